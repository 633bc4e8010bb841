//! Limits how fast numbers are called, and how fast the called visitors reach the shop.
//!
//! # Calls: a token bucket
//!
//! The bucket fills with credits at the room's rate, and each call spends some (RFC 3290, appendix A). It holds
//! only the credits of [`BURST_MS`], so an idle or paused room cannot save up for a rush. At 600 calls a
//! minute, a call is earned every 100 ms, and at most 20 can be made at once.
//!
//! # First entries: the generic cell rate algorithm (GCRA)
//!
//! A visitor learns of its call only at its next poll. Many called visitors may poll at the same moment, so
//! even steady calls can reach the shop in a burst. The gateway therefore delays each first entry by a time
//! that is computed here.
//!
//! GCRA (ITU-T I.371, annex A) stores one value: the time at which the next entry is due. Each visitor is given
//! that time, which then advances by a fixed interval. The visitor waits until its due time minus a tolerance.
//!
//! At 600 calls a minute the interval is 67 ms. With a tolerance of 200 ms, four of 100 simultaneous visitors
//! enter at once, and the last after 6.4 s.

use super::limits::{BURST_MS, DELAY_MS_MAX, SPARE_MS};
use crate::bug;

/// The cost of a call. It equals the milliseconds in a minute, so each millisecond earns exactly `rate_per_min`
/// credits, and nothing is lost to rounding.
const CREDITS_PER_CALL: u64 = 60_000;
/// The highest rate of first entries, as a percentage of the room's rate. It must exceed 100, or the delays
/// after a burst would never shrink. The value is our own compromise between short delays and the load on the
/// shop.
const ENTRY_RATE_PERCENT: u64 = 150;
const MINUTE_US: u64 = 60_000_000;

#[derive(Debug)]
pub(super) struct Pacing {
    rate_per_min: u64,
    /// The content of the token bucket at `counted_at_ms`.
    credits: u64,
    counted_at_ms: u64,
    /// When the next first entry is due; GCRA's "theoretical arrival time".
    next_entry_us: u64,
    /// Whether the health check has suspended the calls. The bucket does not fill meanwhile.
    is_suspended: bool,
    /// The last 128 seconds, with a set bit for each in which calls were suspended. Bit 0 is the latest.
    suspended_seconds: u128,
}

impl Pacing {
    /// Starts with an empty bucket, because the previous leader may have just spent a full one.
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

    /// Fills the bucket. [`Self::credits_at`] caps the value at the bucket's capacity.
    pub fn fill(&mut self) {
        self.credits = u64::MAX;
    }

    pub fn set_rate(&mut self, now_ms: u64, rate_per_min: u32) {
        self.spend(now_ms, 0);
        // A higher rate shortens the wait for the next entry in proportion. A lower rate does not lengthen it.
        let backlog_us = self.next_entry_us.saturating_sub(now_ms * 1_000);
        let scaled_us = backlog_us * self.rate_per_min / u64::from(rate_per_min);
        self.next_entry_us = now_ms * 1_000 + backlog_us.min(scaled_us);
        self.rate_per_min = rate_per_min.into();
    }

    /// Starts or ends a suspension. Starting one cuts the bucket to less than one call. That fraction is kept,
    /// so that several short healthy periods can add up to a call.
    pub fn set_suspended(&mut self, now_ms: u64, is_suspended: bool) {
        self.spend(now_ms, 0);
        self.is_suspended = is_suspended && !bug::SuspensionStoresCalls.injected();
        if self.is_suspended {
            self.credits = self.credits.min(CREDITS_PER_CALL - 1);
        }
    }

    /// The part of the last 128 s in which calls were not suspended, from 0 to 1,000.
    pub fn calling_per_mille(&self) -> u16 {
        (1_000 * self.suspended_seconds.count_zeros() / u128::BITS) as u16
    }

    pub fn calls_allowed(&self, now_ms: u64) -> u64 {
        self.credits_at(now_ms) / CREDITS_PER_CALL
    }

    /// How many of [`Self::calls_allowed`] are about to be lost, because the bucket is as good as full.
    pub fn spare_calls(&self, now_ms: u64) -> u64 {
        self.calls_allowed(now_ms)
            .saturating_sub(self.reserved_calls())
    }

    /// When the bucket will have a spare call, if no call is made meanwhile. It is after the last [`Self::spend`].
    pub fn next_spare_ms(&self) -> u64 {
        let missing = ((self.reserved_calls() + 1) * CREDITS_PER_CALL).saturating_sub(self.credits);
        self.counted_at_ms + missing.div_ceil(self.rate_per_min).max(1)
    }

    /// Whether the rate allows this many calls in less than `within_ms`.
    pub fn allows_within(&self, now_ms: u64, calls: u64, within_ms: u64) -> bool {
        calls * CREDITS_PER_CALL < self.credits_at(now_ms) + within_ms * self.rate_per_min
    }

    /// Adds the credits earned until now, and pays for `calls`, which must not exceed [`Self::calls_allowed`].
    pub fn spend(&mut self, now_ms: u64, calls: u64) {
        self.credits = self.credits_at(now_ms) - calls * CREDITS_PER_CALL;
        for _ in (self.counted_at_ms / 1_000..now_ms / 1_000).take(u128::BITS as usize) {
            self.suspended_seconds = self.suspended_seconds << 1 | u128::from(self.is_suspended);
        }
        self.counted_at_ms = now_ms;
    }

    /// Delays the next first entries, to leave time for this many visitors who already have a pass.
    pub fn reserve_entries(&mut self, now_ms: u64, visitors: u64) {
        let reserved_us = self.time_for_entries_us(visitors).min(DELAY_MS_MAX * 1_000);
        self.next_entry_us = self.next_entry_us.max(now_ms * 1_000 + reserved_us);
    }

    /// Schedules a first entry, and returns its delay in milliseconds, at most [`DELAY_MS_MAX`]. The visitor
    /// may enter up to `tolerance_ms` before the entry is due.
    pub fn schedule_entry(&mut self, now_ms: u64, tolerance_ms: u64) -> u64 {
        let latest_ms = now_ms + tolerance_ms + DELAY_MS_MAX;
        let due_us = self.next_entry_us.clamp(now_ms * 1_000, latest_ms * 1_000);
        self.next_entry_us = due_us + self.time_for_entries_us(1);
        (due_us / 1_000).saturating_sub(now_ms + tolerance_ms)
    }

    /// How many calls the rate earns in this time, rounded up.
    pub fn calls_in(&self, duration_ms: u64) -> u64 {
        (duration_ms * self.rate_per_min).div_ceil(CREDITS_PER_CALL)
    }

    /// The calls in a full bucket that are not spare.
    fn reserved_calls(&self) -> u64 {
        self.calls_in(BURST_MS) - self.calls_in(SPARE_MS)
    }

    fn time_for_entries_us(&self, entries: u64) -> u64 {
        entries * (MINUTE_US * 100 / ENTRY_RATE_PERCENT) / self.rate_per_min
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
        // The capacity is the burst plus almost one call. Without that addition, a slow room could never save
        // up for a whole call.
        let credits_max = burst_ms * self.rate_per_min + CREDITS_PER_CALL - 1;
        self.credits.saturating_add(earned).min(credits_max)
    }
}

#[test]
fn the_examples_in_the_module_docs_hold() {
    let mut pacing = Pacing::new(0, 600);
    assert_eq!(
        [99, 100, 60_000].map(|it| pacing.calls_allowed(it)),
        [0, 1, 20]
    );
    let delays_ms = [(); 100].map(|()| pacing.schedule_entry(0, 200));
    assert_eq!([3, 4, 99].map(|it| delays_ms[it]), [0, 66, 6_399]);
}
