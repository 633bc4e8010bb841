//! Limits how many responses the gateway delays at a time. It delays them to spread out first entries.

use std::cell::RefCell;
use std::collections::HashMap;

use tokio::sync::OwnedSemaphorePermit;

use super::limits::DELAYS_PER_NUMBER_MAX;
use crate::Capacity;

/// A room's ID, and a visitor's ID in that room.
pub(super) type Key = (u64, u64);

pub(super) struct Delays {
    capacity: Capacity,
    counts: RefCell<HashMap<Key, usize>>,
}

/// One delayed response, which counts toward the limits until this guard is dropped.
pub(super) struct Delay<'a> {
    delays: &'a Delays,
    key: Key,
    _permit: OwnedSemaphorePermit,
}

#[derive(Debug, PartialEq)]
pub(super) enum Limit {
    Number,
    Gateway,
}

impl Delays {
    pub fn new(limit: usize) -> Self {
        Self {
            capacity: Capacity::new(limit),
            counts: RefCell::default(),
        }
    }

    pub fn try_take(&self, key: Key) -> Result<Delay<'_>, Limit> {
        let mut counts = self.counts.borrow_mut();
        if counts.get(&key) == Some(&DELAYS_PER_NUMBER_MAX) {
            return Err(Limit::Number);
        }
        let _permit = self.capacity.try_take().ok_or(Limit::Gateway)?;
        *counts.entry(key).or_default() += 1;
        Ok(Delay {
            delays: self,
            key,
            _permit,
        })
    }

    pub fn count(&self) -> usize {
        self.capacity.used()
    }
}

impl Drop for Delay<'_> {
    fn drop(&mut self) {
        let mut counts = self.delays.counts.borrow_mut();
        if let Some(count @ 2..) = counts.remove(&self.key) {
            counts.insert(self.key, count - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replays_leave_capacity_for_other_numbers() {
        let delays = Delays::new(DELAYS_PER_NUMBER_MAX + 1);
        let mut taken = Vec::from_iter((0..100).flat_map(|_| delays.try_take((1, 1))));
        taken.push(delays.try_take((2, 1)).unwrap());
        assert_eq!(delays.try_take((1, 1)).err(), Some(Limit::Number));
        assert_eq!(delays.try_take((1, 2)).err(), Some(Limit::Gateway));
        drop(taken);
        assert_eq!((delays.count(), delays.counts.borrow().len()), (0, 0));
    }
}
