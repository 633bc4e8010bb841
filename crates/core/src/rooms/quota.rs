//! Counts the rooms and pages of all shards. A room lives on one shard, so a limit per shard would
//! leave most of the memory unused.

use std::sync::Arc;

use super::limits::{PAGE_NUMBERS, ROOMS_MAX};
use crate::metrics::counters::Counter;

/// Shared by the room tables of one node.
#[derive(Debug, Default)]
pub struct Quota {
    rooms: Counter,
    /// Includes one for each room's other state.
    pages: Counter,
    /// 0 until a voter has reported its capacity.
    cluster_numbers_max: Counter,
}

/// One room's part of the [`Quota`], which it returns when dropped.
#[derive(Debug)]
pub(super) struct Share {
    quota: Arc<Quota>,
    pages: u64,
}

impl Quota {
    /// Sets the most numbers that every voter has the memory for.
    pub fn set_cluster_numbers_max(&self, numbers: Option<u64>) {
        self.cluster_numbers_max.set(numbers.unwrap_or(0));
    }

    fn pages_max(&self, own_numbers_max: u64) -> u64 {
        let numbers = match self.cluster_numbers_max.get() {
            0 => own_numbers_max,
            numbers => numbers.min(own_numbers_max),
        };
        numbers / PAGE_NUMBERS as u64
    }
}

impl Share {
    /// Ignores the limits, as applying a command must.
    pub fn new(quota: &Arc<Quota>) -> Self {
        quota.rooms.add(1);
        quota.pages.add(1);
        Self {
            quota: Arc::clone(quota),
            pages: 0,
        }
    }

    /// Succeeds if the limits allow another room with one page.
    pub fn try_new(quota: &Arc<Quota>, numbers_max: u64) -> Option<Self> {
        let mut share = Self::new(quota);
        (quota.rooms.get() <= ROOMS_MAX && share.try_add_page(numbers_max)).then_some(share)
    }

    /// One room's crowd must leave pages for the other rooms.
    pub fn try_add_page(&mut self, numbers_max: u64) -> bool {
        let pages_max = self.quota.pages_max(numbers_max);
        let fits = self.pages < pages_max * 3 / 4 && self.quota.pages.increment_below(pages_max);
        self.pages += u64::from(fits);
        fits
    }

    /// Ignores the limits.
    pub fn set_pages(&mut self, pages: u64) {
        // One wrapping addition, so that no other shard sees the pages counted twice.
        self.quota.pages.add(pages.wrapping_sub(self.pages));
        self.pages = pages;
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.quota.rooms.sub(1);
        self.quota.pages.sub(self.pages + 1);
    }
}
