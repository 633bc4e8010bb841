//! The lists of numbers in a command.

use std::ops::Range;

use super::limits::{LIST_NUMBERS_MAX, LIST_RANGES_MAX};

/// At most [`LIST_NUMBERS_MAX`] numbers, in at most [`LIST_RANGES_MAX`] ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ranges {
    ranges: Vec<Range<u64>>,
    len: u64,
}

impl Ranges {
    /// Returns `None` if there are too many ranges or numbers.
    pub fn new(ranges: Vec<Range<u64>>) -> Option<Self> {
        let len = ranges.iter().map(|it| it.end - it.start).sum();
        (ranges.len() <= LIST_RANGES_MAX && len <= LIST_NUMBERS_MAX).then_some(Self { ranges, len })
    }

    pub fn as_slice(&self) -> &[Range<u64>] {
        &self.ranges
    }

    pub fn numbers(&self) -> impl Iterator<Item = u64> {
        self.ranges.iter().cloned().flatten()
    }

    /// How many numbers all ranges have together.
    pub fn len(&self) -> u64 {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Whether further numbers must wait for the next command.
    pub fn is_full(&self) -> bool {
        self.ranges.len() == LIST_RANGES_MAX || self.len == LIST_NUMBERS_MAX
    }

    /// Appends numbers until the list is full, and returns how many it appended.
    pub(super) fn fill(&mut self, numbers: impl IntoIterator<Item = u64>) -> u64 {
        let (mut numbers, before) = (numbers.into_iter(), self.len);
        while !self.is_full()
            && let Some(number) = numbers.next()
        {
            match self.ranges.last_mut() {
                Some(last) if last.end == number => last.end += 1,
                _ => self.ranges.push(number..number + 1),
            }
            self.len += 1;
        }
        self.len - before
    }
}
