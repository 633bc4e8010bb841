//! The leader's index of the places that present numbers have drawn.
//!
//! Everything else is stored by number. This index gives the order of the calls and the positions within a draw. It
//! is built in steps, at the opening and by each new leader, so that a large draw does not stall the shard's locks.

use std::ops::Range;

use roaring::RoaringTreemap;

use super::limits::{INDEXED_PAGES_PER_STEP, PAGE_NUMBERS};
use super::number_map::NumberMap;
use super::shuffle::Shuffle;

#[derive(Debug)]
pub(super) struct Places {
    shuffle: Shuffle,
    /// The places of the present numbers that are in the draw and below `indexed_end`.
    present: RoaringTreemap,
    indexed_end: u64,
}

impl Places {
    pub fn new(shuffle: Shuffle) -> Self {
        Self {
            indexed_end: shuffle.range().start,
            present: RoaringTreemap::new(),
            shuffle,
        }
    }

    pub fn range(&self) -> Range<u64> {
        self.shuffle.range()
    }

    pub fn is_complete(&self) -> bool {
        self.indexed_end == self.range().end
    }

    /// Indexes the next pages of the present `numbers`.
    pub fn build_step(&mut self, numbers: &NumberMap) {
        let end = self.range().end;
        for _ in 0..INDEXED_PAGES_PER_STEP {
            let from = self.indexed_end;
            let page = numbers.next_page(from - from % PAGE_NUMBERS, u32::MAX);
            let Some(start) = page.filter(|&start| start.max(from) < end) else {
                self.indexed_end = end;
                return;
            };
            self.indexed_end = end.min(start + PAGE_NUMBERS);
            for (number, _) in numbers.page(start) {
                self.insert(number);
            }
        }
    }

    /// Call when a number becomes present.
    pub fn insert(&mut self, number: u64) {
        if self.is_indexed(number) {
            self.present.insert(self.shuffle.place_of(number));
        }
    }

    /// Call when a number stops being present.
    pub fn remove(&mut self, number: u64) {
        if self.is_indexed(number) {
            self.present.remove(self.shuffle.place_of(number));
        }
    }

    /// The present number that has `rank` others of the draw ahead of it. The index must be complete.
    pub fn number_with_rank(&self, rank: u64) -> Option<u64> {
        assert!(self.is_complete());
        Some(self.shuffle.number_at(self.present.select(rank)?))
    }

    /// How many of the present `numbers` have a lower place than `number`.
    ///
    /// Until the index is complete, this is the expected count. Present numbers are spread randomly over the places,
    /// so its error is about its square root.
    pub fn ahead(&self, number: u64, numbers: &NumberMap) -> u32 {
        let range = self.range();
        if !range.contains(&number) {
            return numbers.rank(number);
        }
        let place = self.shuffle.place_of(number);
        let before_draw = numbers.rank(range.start);
        if self.is_complete() {
            return before_draw + self.present.rank(place - 1) as u32;
        }
        let in_draw = numbers.rank(range.end) - before_draw;
        let fraction = (place - range.start) as f64 / (range.end - range.start) as f64;
        before_draw + (fraction * f64::from(in_draw)) as u32
    }

    fn is_indexed(&self, number: u64) -> bool {
        (self.range().start..self.indexed_end).contains(&number)
    }
}
