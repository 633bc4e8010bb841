//! An ordered map from numbers to times. Its memory is proportional to its length, even if the numbers are far
//! apart.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::Range;
use std::sync::Arc;

use super::limits::PAGE_NUMBERS;

/// The pages are copy-on-write, so that a snapshot or a new leader can clone the map cheaply.
#[derive(Clone, Debug, Default)]
pub(super) struct NumberMap {
    /// Sorted by `start`. No page is empty.
    pages: Vec<Page>,
    /// The length of each page, in a separate array to make [`Self::rank`] fast: for a million numbers, it
    /// reads only 2 KiB.
    lengths: Vec<u16>,
    len: u64,
}

/// The map's entries for the [`PAGE_NUMBERS`] consecutive numbers that begin at `start`.
#[derive(Clone, Debug)]
struct Page {
    start: u64,
    /// A lower bound on the page's values, which lets searches skip the page. Each removal recomputes it.
    value_min: u32,
    entries: Arc<Vec<Entry>>,
}

#[derive(Clone, Copy, Debug)]
#[repr(C, packed(2))]
struct Entry {
    offset: u16,
    value: u32,
}

impl NumberMap {
    pub fn len(&self) -> u64 {
        self.len
    }

    pub fn page_count(&self) -> u64 {
        self.pages.len() as u64
    }

    pub fn get(&self, number: u64) -> Option<u32> {
        let page = &self.pages[self.find(number).ok()?];
        Some(page.entries[page.find(number).ok()?].value)
    }

    /// How many numbers in the map are lower than `number`.
    pub fn rank(&self, number: u64) -> u32 {
        let (at, in_page) = match self.find(number) {
            Ok(at) => (at, self.pages[at].find(number).unwrap_or_else(|it| it)),
            Err(at) => (at, 0),
        };
        let earlier: u32 = self.lengths[..at].iter().map(|&it| u32::from(it)).sum();
        earlier + in_page as u32
    }

    /// Inserts or overwrites the number's value. Returns whether the number is new.
    pub fn insert(&mut self, number: u64, value: u32) -> bool {
        let at = self.find(number).unwrap_or_else(|at| {
            let page = Page {
                start: page_start(number),
                value_min: value,
                entries: Arc::default(),
            };
            self.pages.insert(at, page);
            self.lengths.insert(at, 0);
            at
        });
        let page = &mut self.pages[at];
        page.value_min = page.value_min.min(value);
        let (found, offset) = (page.find(number), (number - page.start) as u16);
        let entries = Arc::make_mut(&mut page.entries);
        match found {
            Ok(slot) => entries[slot].value = value,
            Err(slot) => {
                if entries.len() == entries.capacity() {
                    entries.reserve_exact(spare_max(entries.len()));
                }
                entries.insert(slot, Entry { offset, value });
                self.lengths[at] += 1;
                self.len += 1;
            }
        }
        found.is_err()
    }

    /// Removes the numbers in `range`, and calls `removed` with each number and its value.
    pub fn remove(&mut self, range: &Range<u64>, mut removed: impl FnMut(u64, u32)) {
        for start in (page_start(range.start)..range.end).step_by(PAGE_NUMBERS as usize) {
            let Ok(at) = self.find(start) else { continue };
            let page = &mut self.pages[at];
            let slot = |number| page.entries.partition_point(|it| it.number(start) < number);
            let slots = slot(range.start)..slot(range.end);
            if !slots.is_empty() {
                for entry in Arc::make_mut(&mut page.entries).drain(slots) {
                    removed(entry.number(start), entry.value);
                }
                self.shrink(at);
            }
        }
    }

    /// Finds the first page at or after `from` that may have a value up to `value_max`, and returns its start.
    pub fn next_page(&self, from: u64, value_max: u32) -> Option<u64> {
        let later = &self.pages[self.pages.partition_point(|it| it.start < from)..];
        Some(later.iter().find(|it| it.value_min <= value_max)?.start)
    }

    /// The numbers of one page with their values, lowest number first.
    pub fn page(&self, start: u64) -> impl Iterator<Item = (u64, u32)> {
        let at = self.find(start).into_iter();
        at.flat_map(|at| self.pages[at].members())
    }

    /// Calls `revise` for each number in one page whose value is at most `value_max`. `revise` returns the new
    /// value, or `None` to remove the number.
    pub fn revise_page(
        &mut self,
        start: u64,
        value_max: u32,
        mut revise: impl FnMut(u64, u32) -> Option<u32>,
    ) {
        if let Ok(at) = self.find(start)
            && self.pages[at].value_min <= value_max
        {
            Arc::make_mut(&mut self.pages[at].entries).retain_mut(|it| {
                it.value > value_max
                    || revise(it.number(start), it.value)
                        .map(|value| it.value = value)
                        .is_some()
            });
            self.shrink(at);
        }
    }

    /// Removes the first page, and returns its numbers with their values.
    pub fn pop_page(&mut self) -> Option<Vec<(u64, u32)>> {
        let members = Vec::from_iter(self.pages.first()?.members());
        self.pages[0].entries = Arc::default();
        self.shrink(0);
        Some(members)
    }

    /// The numbers whose value is less than `limit`, in ascending order.
    pub fn with_value_below(&self, limit: u32) -> impl Iterator<Item = u64> {
        let pages = self.pages.iter().filter(move |it| it.value_min < limit);
        pages
            .flat_map(Page::members)
            .filter_map(move |(number, value)| (value < limit).then_some(number))
    }

    /// All numbers, sorted by their value. Those with equal values are in ascending order.
    pub fn by_value(&self) -> impl Iterator<Item = u64> {
        let pages = self.pages.iter().enumerate();
        let mut heap = BinaryHeap::from_iter(pages.map(|(at, it)| Reverse((it.value_min, at))));
        std::iter::from_fn(move || {
            let Reverse((value, at)) = heap.pop()?;
            let page = &self.pages[at];
            let higher = page.members().map(|it| it.1).filter(|&it| it > value);
            heap.extend(higher.min().map(|it| Reverse((it, at))));
            Some(page.members().filter(move |it| it.1 == value))
        })
        .flatten()
        .map(|it| it.0)
    }

    fn find(&self, number: u64) -> Result<usize, usize> {
        self.pages
            .binary_search_by_key(&page_start(number), |it| it.start)
    }

    /// Updates the lengths and `value_min` after removals from a page, and frees unused memory.
    fn shrink(&mut self, at: usize) {
        let page = &mut self.pages[at];
        let entries = Arc::make_mut(&mut page.entries);
        self.len -= u64::from(self.lengths[at]) - entries.len() as u64;
        let Some(value_min) = entries.iter().map(|it| it.value).min() else {
            self.pages.remove(at);
            self.lengths.remove(at);
            if self.pages.capacity() > 4 * self.pages.len() {
                self.pages.shrink_to_fit();
                self.lengths.shrink_to_fit();
            }
            return;
        };
        (page.value_min, self.lengths[at]) = (value_min, entries.len() as u16);
        if entries.capacity() > entries.len() + spare_max(entries.len()) {
            // Shrinking in place would leave holes in the heap that are too small for a full page.
            *entries = entries.clone();
        }
    }
}

impl Page {
    fn find(&self, number: u64) -> Result<usize, usize> {
        let offset = (number - self.start) as u16;
        match self.entries.get(usize::from(offset)) {
            // Most pages have no gaps, so the offset is usually the index.
            Some(entry) if entry.offset == offset => Ok(offset.into()),
            _ => self.entries.binary_search_by_key(&offset, |it| it.offset),
        }
    }

    fn members(&self) -> impl Iterator<Item = (u64, u32)> {
        let entries = self.entries.iter();
        entries.map(|it| (it.number(self.start), it.value))
    }
}

impl Entry {
    fn number(self, page_start: u64) -> u64 {
        page_start + u64::from(self.offset)
    }
}

fn page_start(number: u64) -> u64 {
    number - number % PAGE_NUMBERS
}

/// The unused capacity that a page of this length may have. A `Vec`'s usual doubling would exceed the memory
/// budget.
fn spare_max(len: usize) -> usize {
    (len / 8 + 4).min(PAGE_NUMBERS as usize - len)
}
