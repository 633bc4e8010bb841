//! Limits how many rooms a node has, and how much memory they use. Memory is counted in multiples of
//! [`super::limits::NUMBER_BYTES`], the size of one number.
//!
//! The limits cover all shards together. A room lives on one shard, so a limit per shard would let a big sale
//! use only a fraction of the memory.

use std::sync::Arc;

use super::limits::{ROOM_OVERHEAD_NUMBERS, ROOMS_MAX};
use crate::metrics::counters::Counter;

/// Shared by the room tables of one node.
#[derive(Debug, Default)]
pub struct Quota {
    rooms: Counter,
    /// The memory in use, without the fixed overhead of each room.
    numbers: Counter,
    /// The capacity of the voter with the least memory, or 0 until one has reported it.
    cluster_numbers_max: Counter,
}

/// One room's part of the [`Quota`]. Dropping it frees that part.
#[derive(Debug)]
pub(super) struct Reservation {
    quota: Arc<Quota>,
    node_numbers_max: u64,
    numbers: u64,
}

impl Quota {
    /// Sets the most numbers that every voter has the memory for.
    pub fn set_cluster_numbers_max(&self, numbers: Option<u64>) {
        self.cluster_numbers_max.set(numbers.unwrap_or(0));
    }
}

impl Reservation {
    /// Counts a room without checking the limits, because a committed command cannot be refused.
    pub fn new(quota: &Arc<Quota>, node_numbers_max: u64) -> Self {
        quota.rooms.add(1);
        Self {
            quota: Arc::clone(quota),
            node_numbers_max,
            numbers: 0,
        }
    }

    /// Succeeds if the limits allow another room with one number.
    pub fn try_new(quota: &Arc<Quota>, node_numbers_max: u64) -> Option<Self> {
        let mut new = Self::new(quota, node_numbers_max);
        (quota.rooms.get() <= ROOMS_MAX && new.try_add_number()).then_some(new)
    }

    pub fn try_add_number(&mut self) -> bool {
        let (own_max, total_max) = self.limits();
        let fits = self.numbers < own_max && self.quota.numbers.increment_below(total_max);
        self.numbers += u64::from(fits);
        fits
    }

    /// How many absent numbers the room should evict now.
    ///
    /// A join can evict numbers only in its own room, so a large room could starve the others. So when less
    /// than 1/16 of the memory is free, a room evicts if it uses more than an even split would give it.
    pub fn excess(&self) -> u64 {
        let (own_max, total_max) = self.limits();
        let watermark = total_max - total_max / 16;
        let shortage = self.quota.numbers.get().saturating_sub(watermark);
        let equal_part = watermark / self.quota.rooms.get();
        let for_others = shortage.min(self.numbers.saturating_sub(equal_part));
        for_others.max(self.numbers.saturating_sub(own_max))
    }

    /// Records the room's actual memory, even if it exceeds the limits.
    pub fn set_numbers(&mut self, numbers: u64) {
        // Add the difference in one atomic step, so that other shards never see an intermediate total.
        self.quota.numbers.add(numbers.wrapping_sub(self.numbers));
        self.numbers = numbers;
    }

    /// Returns the limit for this room, and the limit for all rooms together.
    fn limits(&self) -> (u64, u64) {
        let numbers = match self.quota.cluster_numbers_max.get() {
            0 => self.node_numbers_max,
            numbers => numbers.min(self.node_numbers_max),
        };
        let overhead = self.quota.rooms.get() * ROOM_OVERHEAD_NUMBERS;
        (numbers * 3 / 4, numbers.saturating_sub(overhead))
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.quota.rooms.sub(1);
        self.quota.numbers.sub(self.numbers);
    }
}
