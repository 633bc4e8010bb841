//! Paces calls with a token bucket, and first entries with the generic cell rate algorithm.

use super::limits::{BURST_MS, DELAY_MS_MAX};
use crate::bug;

/// Each millisecond earns `rate_per_min` credits.
const CREDITS_PER_CALL: u64 = 60_000;
/// The time between first entries at a rate of 1 per minute, so they may come at 1.5 times the rate.
const ENTRY_INTERVAL_US: u64 = 40_000_000;

#[derive(Debug)]
pub(super) struct Pacing {
    rate_per_min: u64,
    credits: u64,
    counted_at_ms: u64,
    next_entry_us: u64,
    is_suspended: bool,
    /// One bit for each second up to `counted_at_ms`, of which the latest is the lowest.
    suspended_seconds: u128,
}

impl Pacing {
    /// Starts without credit, because the previous leader may have just spent it.
    pub fn new(now_ms: u64, rate_per_min: u32) -> Self {
        Self {
            rate_per_min: rate_per_min.into(),
            credits: 0,
            counted_at_ms: now_ms,
            next_entry_us: 0,
            is_suspended: false,
            suspended_seconds: 0,
        }
    }

    pub fn fill(&mut self) {
        self.credits = u64::MAX;
    }

    pub fn set_rate(&mut self, now_ms: u64, rate_per_min: u32) {
        self.spend(now_ms, 0);
        // The entries that are scheduled take less time at a higher rate.
        let backlog_us = self.next_entry_us.saturating_sub(now_ms * 1_000);
        let scaled_us = backlog_us * self.rate_per_min / u64::from(rate_per_min);
        self.next_entry_us = now_ms * 1_000 + backlog_us.min(scaled_us);
        self.rate_per_min = rate_per_min.into();
    }

    /// A suspension earns nothing. It keeps a fraction of a call, so that short healthy periods add up.
    pub fn set_suspended(&mut self, now_ms: u64, is_suspended: bool) {
        self.spend(now_ms, 0);
        self.is_suspended = is_suspended && !bug::SuspensionStoresCalls.injected();
        if self.is_suspended {
            self.credits = self.credits.min(CREDITS_PER_CALL - 1);
        }
    }

    /// The share of the last 128 s without a suspension.
    pub fn calling_per_mille(&self) -> u16 {
        (1_000 * self.suspended_seconds.count_zeros() / u128::BITS) as u16
    }

    pub fn calls_allowed(&self, now_ms: u64) -> u64 {
        self.credits_at(now_ms) / CREDITS_PER_CALL
    }

    /// Whether the rate allows this many calls in less than `within_ms`.
    pub fn allows_within(&self, now_ms: u64, calls: u64, within_ms: u64) -> bool {
        calls * CREDITS_PER_CALL < self.credits_at(now_ms) + within_ms * self.rate_per_min
    }

    pub fn spend(&mut self, now_ms: u64, calls: u64) {
        self.credits = self.credits_at(now_ms) - calls * CREDITS_PER_CALL;
        for _ in (self.counted_at_ms / 1_000..now_ms / 1_000).take(u128::BITS as usize) {
            self.suspended_seconds = self.suspended_seconds << 1 | u128::from(self.is_suspended);
        }
        self.counted_at_ms = now_ms;
    }

    /// Delays the next first entries, to leave time for this many visitors who already have a pass.
    pub fn reserve_entries(&mut self, now_ms: u64, visitors: u64) {
        let reserved_us =
            (visitors * ENTRY_INTERVAL_US / self.rate_per_min).min(DELAY_MS_MAX * 1_000);
        self.next_entry_us = self.next_entry_us.max(now_ms * 1_000 + reserved_us);
    }

    /// Schedules a first entry, and returns how long it must be delayed. It may be `tolerance_ms` early.
    pub fn schedule_entry(&mut self, now_ms: u64, tolerance_ms: u64) -> u64 {
        let latest_ms = now_ms + tolerance_ms + DELAY_MS_MAX;
        let due_us = self.next_entry_us.clamp(now_ms * 1_000, latest_ms * 1_000);
        self.next_entry_us = due_us + ENTRY_INTERVAL_US / self.rate_per_min;
        (due_us / 1_000).saturating_sub(now_ms + tolerance_ms)
    }

    fn credits_at(&self, now_ms: u64) -> u64 {
        let burst_ms = if bug::HoardsRate.injected() {
            60_000
        } else {
            BURST_MS
        };
        let earned = match self.is_suspended {
            true => 0,
            false => now_ms.saturating_sub(self.counted_at_ms) * self.rate_per_min,
        };
        // Rounds the burst up to whole calls, and loses no fraction of a call between two heartbeats.
        let credits_max = burst_ms * self.rate_per_min + CREDITS_PER_CALL - 1;
        self.credits.saturating_add(earned).min(credits_max)
    }
}
