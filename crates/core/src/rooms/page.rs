//! Maps numbers to pages, and holds one bit for each number of a page.

use super::limits::PAGE_NUMBERS;

/// The page's index, and the offset in it. `number` is at least 1.
pub(super) fn locate(number: u64) -> (u64, usize) {
    let page_numbers = PAGE_NUMBERS as u64;
    (
        (number - 1) / page_numbers,
        ((number - 1) % page_numbers) as usize,
    )
}

pub(super) fn number_at(index: u64, offset: usize) -> u64 {
    index * PAGE_NUMBERS as u64 + offset as u64 + 1
}

/// How many numbers of the page are at most `number`.
pub(super) fn count_up_to(index: u64, number: u64) -> usize {
    (number + 1)
        .saturating_sub(number_at(index, 0))
        .min(PAGE_NUMBERS as u64) as usize
}

/// A set of offsets.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Bitmap([u64; PAGE_NUMBERS / 64]);

impl Bitmap {
    pub fn contains(&self, offset: usize) -> bool {
        self.0[offset / 64] >> (offset % 64) & 1 == 1
    }

    /// Returns whether the bit has changed.
    pub fn set(&mut self, offset: usize, value: bool) -> bool {
        let changes = self.contains(offset) != value;
        self.0[offset / 64] ^= u64::from(changes) << (offset % 64);
        changes
    }

    pub fn count(&self) -> u16 {
        self.count_below(PAGE_NUMBERS)
    }

    pub fn count_below(&self, offset: usize) -> u16 {
        let words = self.0.iter().enumerate();
        words
            .map(|(at, word)| (word & mask_below(at, offset)).count_ones() as u16)
            .sum()
    }

    /// Adds the members of `other` from `offset` on.
    pub fn insert_from(&mut self, other: &Self, offset: usize) {
        for (at, word) in self.0.iter_mut().enumerate() {
            *word |= other.0[at] & !mask_below(at, offset);
        }
    }

    /// In ascending order.
    pub fn offsets(self) -> impl Iterator<Item = usize> {
        (0..PAGE_NUMBERS).filter(move |&it| self.contains(it))
    }
}

fn mask_below(word: usize, offset: usize) -> u64 {
    !u64::MAX.unbounded_shl(offset.saturating_sub(64 * word) as u32)
}
