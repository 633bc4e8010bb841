//! The leader's memory of which numbers are present, and of when the called ones entered.
//!
//! Invariants: it has the same pages as the record, and only uncalled numbers are present. A number
//! stays in the counts after its time, until its page is swept.

use super::limits::{PAGE_NUMBERS, SWEEP_PAGES};
use super::page::{Bitmap, count_up_to, locate, number_at};
use super::record::Record;
use crate::bug;

/// The unit of the stored times, with which 32 bits last for 13 years of leadership.
const TICK_MS: u64 = 100;

#[derive(Debug)]
pub(super) struct Presence {
    began_ms: u64,
    /// Sorted by index.
    pages: Vec<Page>,
    /// The present numbers of each page. They are adjacent, so a position among a million numbers
    /// is the sum of 2 KiB.
    counts: Vec<u16>,
    total: u64,
    /// After an outage, no number up to this one becomes absent before `grace_tick`.
    grace_number: u64,
    grace_tick: u32,
    sweep_cursor: usize,
}

#[derive(Debug, Default)]
struct Page {
    index: u64,
    present: Bitmap,
    /// For an uncalled number, the end of its presence. For a called one, one more than the time of
    /// its entry, or else 0. Allocated on first use, so that a new leader is ready at once.
    ticks: Option<Box<[u32; PAGE_NUMBERS]>>,
    /// No number becomes absent before this time.
    sweep_tick: u32,
    /// The latest end of presence.
    last_tick: u32,
}

impl Presence {
    /// Starts with every number absent.
    pub fn new(now_ms: u64, record: &Record) -> Self {
        let pages = record.uncalled_by_page().map(|(index, _)| Page {
            index,
            ..Page::default()
        });
        Self {
            began_ms: now_ms,
            pages: pages.collect(),
            counts: vec![0; record.page_count() as usize],
            total: 0,
            grace_number: 0,
            grace_tick: 0,
            sweep_cursor: 0,
        }
    }

    pub fn total(&self) -> u64 {
        self.total
    }

    /// Makes every number above the highest called one present, and keeps the present ones so.
    pub fn grant_grace(&mut self, until_ms: u64, record: &Record) {
        if bug::OutageMakesAbsent.injected() {
            return;
        }
        let header = record.header();
        (self.grace_number, self.grace_tick) = (header.issued, self.tick_after(until_ms));
        for (at, (index, uncalled)) in record.uncalled_by_page().enumerate() {
            let page = &mut self.pages[at];
            page.present
                .insert_from(uncalled, count_up_to(index, header.highest_called));
            page.sweep_tick = self.grace_tick;
            self.recount(at);
        }
    }

    /// Adds the next number.
    pub fn issue(&mut self, number: u64, until_ms: u64) {
        if let (index, 0) = locate(number) {
            self.pages.push(Page {
                index,
                ..Page::default()
            });
            self.counts.push(0);
        }
        self.renew(number, until_ms);
    }

    /// Makes an uncalled number present.
    pub fn renew(&mut self, number: u64, until_ms: u64) {
        let ((at, offset), tick) = (self.find(number), self.tick_after(until_ms));
        let page = &mut self.pages[at];
        *page.tick_mut(offset) = tick;
        (page.sweep_tick, page.last_tick) = (page.sweep_tick.min(tick), page.last_tick.max(tick));
        if page.present.set(offset, true) {
            self.recount(at);
        }
    }

    /// `None` while the uncalled number is present.
    pub fn absent_since_ms(&self, number: u64) -> Option<u64> {
        let (at, offset) = self.find(number);
        let page = &self.pages[at];
        (!page.present.contains(offset)).then(|| self.ms_of(page.tick(offset)))
    }

    /// The present numbers below `number`.
    pub fn ahead(&self, number: u64) -> u32 {
        let (at, offset) = self.find(number);
        let earlier: u32 = self.counts[..at].iter().map(|&it| u32::from(it)).sum();
        earlier + u32::from(self.pages[at].present.count_below(offset))
    }

    /// Up to `count` of the lowest numbers that are present at `at_ms`.
    pub fn lowest(&mut self, at_ms: u64, count: usize) -> Vec<u64> {
        let mut numbers = Vec::new();
        for at in 0..self.pages.len() {
            if numbers.len() >= count.min(self.total as usize) {
                break;
            }
            if self.counts[at] > 0 {
                self.sweep_page(at, at_ms);
                let page = &self.pages[at];
                let present = page.present.offsets().map(|it| number_at(page.index, it));
                numbers.extend(present.take(count - numbers.len()));
            }
        }
        numbers
    }

    pub fn called(&mut self, number: u64) {
        let (at, offset) = self.find(number);
        *self.pages[at].tick_mut(offset) = 0;
        self.pages[at]
            .present
            .set(offset, bug::CallsTwice.injected());
        self.recount(at);
    }

    /// When a called number enters, which `schedule` decides the first time. So a reload neither
    /// shortens its delay nor lengthens that of others.
    pub fn entry_ms(&mut self, number: u64, schedule: impl FnOnce() -> u64) -> u64 {
        let (at, offset) = self.find(number);
        if self.pages[at].tick(offset) == 0 {
            *self.pages[at].tick_mut(offset) = self.tick_before(schedule()) + 1;
        }
        self.ms_of(self.pages[at].tick(offset) - 1)
    }

    /// Updates the next [`SWEEP_PAGES`] pages to `at_ms`. For each that has no present number, calls
    /// `vacant` with its index and the time since which that is so.
    pub fn sweep(&mut self, at_ms: u64, mut vacant: impl FnMut(u64, u64)) {
        for _ in 0..self.pages.len().min(SWEEP_PAGES) {
            let at = self.sweep_cursor % self.pages.len();
            self.sweep_cursor = at + 1;
            self.sweep_page(at, at_ms);
            if self.counts[at] == 0 {
                vacant(self.pages[at].index, self.ms_of(self.pages[at].last_tick));
            }
        }
    }

    pub fn retire(&mut self, index: u64) {
        let (at, _) = self.find(number_at(index, 0));
        self.pages.remove(at);
        self.total -= u64::from(self.counts.remove(at));
    }

    fn sweep_page(&mut self, at: usize, at_ms: u64) {
        let now_tick = self.tick_before(at_ms);
        let page = &mut self.pages[at];
        if page.sweep_tick > now_tick || bug::CallsAbsent.injected() {
            return;
        }
        page.sweep_tick = u32::MAX;
        let in_grace = count_up_to(page.index, self.grace_number);
        for offset in page.present.offsets() {
            let until = page.tick(offset).max(if offset < in_grace {
                self.grace_tick
            } else {
                0
            });
            if until > now_tick {
                page.sweep_tick = page.sweep_tick.min(until);
            } else {
                page.present.set(offset, false);
            }
        }
        self.recount(at);
    }

    fn recount(&mut self, at: usize) {
        let count = self.pages[at].present.count();
        self.total = self.total + u64::from(count) - u64::from(self.counts[at]);
        self.counts[at] = count;
    }

    fn find(&self, number: u64) -> (usize, usize) {
        let (index, offset) = locate(number);
        let at = self.pages.binary_search_by_key(&index, |it| it.index);
        (at.expect("the record has the same pages"), offset)
    }

    fn tick_before(&self, at_ms: u64) -> u32 {
        (at_ms.saturating_sub(self.began_ms) / TICK_MS) as u32
    }

    fn tick_after(&self, at_ms: u64) -> u32 {
        self.tick_before(at_ms + TICK_MS - 1)
    }

    fn ms_of(&self, tick: u32) -> u64 {
        self.began_ms + u64::from(tick) * TICK_MS
    }
}

impl Page {
    fn tick(&self, offset: usize) -> u32 {
        self.ticks.as_ref().map_or(0, |it| it[offset])
    }

    fn tick_mut(&mut self, offset: usize) -> &mut u32 {
        &mut self.ticks.get_or_insert_with(|| Box::new([0; _]))[offset]
    }
}
