//! Counts the rooms and their memory on all shards. A room lives on one shard, so a limit per shard
//! would leave most of the memory unused. The unit is the memory of one number.

use std::sync::Arc;

use super::limits::{ROOM_OVERHEAD_NUMBERS, ROOMS_MAX};
use crate::metrics::counters::Counter;

/// Shared by the room tables of one node.
#[derive(Debug, Default)]
pub struct Quota {
    rooms: Counter,
    /// Excludes each room's overhead.
    numbers: Counter,
    /// 0 until a voter has reported its capacity.
    cluster_numbers_max: Counter,
}

/// One room's part of the [`Quota`], which it returns when dropped.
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
    /// Ignores the limits, as applying a command must.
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

    /// How many absent numbers the room should give up now.
    ///
    /// A newcomer can displace only the absent numbers of its own room. So the rooms that are larger
    /// than the average also keep a sixteenth of the memory free for the others.
    pub fn excess(&self) -> u64 {
        let (own_max, total_max) = self.limits();
        let watermark = total_max - total_max / 16;
        let shortage = self.quota.numbers.get().saturating_sub(watermark);
        let equal_part = watermark / self.quota.rooms.get();
        let for_others = shortage.min(self.numbers.saturating_sub(equal_part));
        for_others.max(self.numbers.saturating_sub(own_max))
    }

    /// Ignores the limits.
    pub fn set_numbers(&mut self, numbers: u64) {
        // One wrapping addition, so that no other shard sees the numbers counted twice.
        self.quota.numbers.add(numbers.wrapping_sub(self.numbers));
        self.numbers = numbers;
    }

    /// For this room, whose crowd must leave memory for the others, and for all rooms together.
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
