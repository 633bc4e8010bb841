//! The lock table's limits and deadlines.

use super::collections::HORIZON_MS;

/// Longest key, in bytes.
pub const KEY_BYTES_MAX: usize = 128;
/// Most keys in a set.
pub const SET_KEYS_MAX: usize = 16;
/// Shortest lease a request may specify, in seconds.
pub const LEASE_S_MIN: u8 = 1;
/// Longest lease a request may specify, in seconds.
pub const LEASE_S_MAX: u8 = 250;
/// Longest lease that a Grant may carry, in milliseconds.
pub const LEASE_MS_MAX: u32 = LEASE_S_MAX as u32 * 1_000;

/// Grace period added to every lease before an Expire is proposed.
pub const LEASE_GRACE_MS: u64 = 20;
/// Allowance for clock drift: leases are multiplied by this value divided by 1,000.
pub const LEASE_STRETCH_PER_MILLE: u64 = 1_001;

/// The time from a grant until its lease may be expired, with the drift allowance and the grace period.
pub const fn padded_lease_ms(lease_ms: u32) -> u64 {
    (lease_ms as u64 * LEASE_STRETCH_PER_MILLE).div_ceil(1_000) + LEASE_GRACE_MS
}

/// Reply deadline for an acquire with wait 0.
pub const TRY_REPLY_MS: u64 = 4_500;
/// How long after the end of its wait an extended acquire still waits for its grant to commit.
pub const GRANT_REPLY_MS: u64 = 1_000;
/// The resolution of commit times, and so the most that a lease gains from any number of restarts.
pub const COMMIT_TIME_STEP_MS: i64 = 250;
/// The age from which commit times need not be told apart, because every lease has ended.
pub const COMMIT_AGE_MS_MAX: i64 = LEASE_END_MS_MAX as i64 + 1_000;
/// The most commit times that a node keeps: one per step, and the newest of the older ones.
pub const COMMIT_MARKS_MAX: usize = (COMMIT_AGE_MS_MAX / COMMIT_TIME_STEP_MS) as usize + 3;

/// Reply deadline for a release.
pub const RELEASE_REPLY_MS: u64 = 1_500;
/// A new leader times out waiters early for this long after it starts serving.
///
/// After a failover, the `ticketing` 0.4 client rounds its remaining wait up to whole seconds, so an
/// on-time TimedOut would arrive after the client's real deadline.
pub const FRESH_LEADER_MS: u64 = 5_000;
/// How much a new leader shortens wait timeouts during its first [`FRESH_LEADER_MS`].
pub const FRESH_LEADER_SHORTEN_MS: u64 = 1_000;
/// A newly elected leader shortens only wait timeouts of at least this many seconds.
pub const FRESH_LEADER_WAIT_S_MIN: u8 = 2;

/// The keys of pending key sets count as one more waiter for every this many bytes.
pub const KEY_BYTES_PER_WAITER: usize = 1_024;

/// Default of [`TableLimits::wait_margin_ms`].
pub const WAIT_MARGIN_MS_DEFAULT: u64 = 50;
/// Largest [`TableLimits::wait_margin_ms`]. It must be well below the shortest wait, one second.
pub const WAIT_MARGIN_MS_MAX: u64 = 500;

/// Timers of each kind handled per call of `advance`, so that a burst of deadlines cannot stall the
/// executor.
pub const ADVANCE_BUDGET: usize = 8_192;

/// Waiters handled per turn when many are affected at once. This takes under a millisecond.
pub const WAITERS_PER_SLICE: usize = 1_024;

/// How often the position of a waiter that watches it is checked.
pub const POSITION_INTERVAL_MS: u64 = 1_000;
/// The most positions that one call checks, so that a grant does not wait for thousands.
pub const POSITION_CHECKS_PER_SLICE: usize = 128;

/// The shortest time between a waiter's position updates: a second, and one more for every 100 waiters ahead, up
/// to 30. The longest queue then causes under 1,000 updates a second.
pub fn position_interval_ms(ahead: u32) -> u64 {
    POSITION_INTERVAL_MS * u64::from(1 + ahead / 100).min(30)
}
/// An estimated wait is based on the grants of the last one to two such periods.
pub const GRANT_RATE_PERIOD_MS: u64 = 10_000;

/// The most keys whose dismissal one shard remembers. Beyond that it forgets the oldest, which is harmless.
pub const DISMISSALS_MAX: usize = 4_096;

/// A shard remembers at least this many of the latest regrant windows, and one more per holder. Each takes about
/// 64 bytes, and twice as many may exist. An owner whose window was forgotten gets a new one.
pub const REGRANT_WINDOWS_MIN: usize = 1_024;
/// Holders add at most one regrant window for this many of [`TableLimits::locks_total`].
pub const LOCKS_PER_REGRANT_WINDOW: usize = 16;

/// The maximum for any count in [`TableLimits`]. It keeps the sum of the counts within the 32-bit
/// indexes that the records share.
pub const COUNT_MAX: usize = 1 << 28;

// The server times out a wait slightly early. Even the shortest wait must stay above zero.
const _: () = assert!(WAIT_MARGIN_MS_MAX < 1_000);
const _: () =
    assert!(FRESH_LEADER_WAIT_S_MIN as u64 * 1_000 > FRESH_LEADER_SHORTEN_MS + WAIT_MARGIN_MS_MAX);
// Up to `COUNT_MAX` requests can be in each of five phases. They all share one slab, so the total
// must fit a 32-bit index.
const _: () = assert!(5 * COUNT_MAX < u32::MAX as usize);
const _: () = assert!(KEY_BYTES_MAX <= u8::MAX as usize);
// The timer wheel must cover the longest lease and the longest wait.
const LEASE_END_MS_MAX: u64 = padded_lease_ms(LEASE_MS_MAX);
const _: () =
    assert!(LEASE_END_MS_MAX < HORIZON_MS && u8::MAX as u64 * 1_000 + GRANT_REPLY_MS < HORIZON_MS);

/// The bounds of one shard's lock table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableLimits {
    /// Waiters per key. Further acquires get Busy.
    pub waiters_per_key: usize,
    /// Maximum number of waiters across all keys. Further acquires get Busy.
    pub waiters_total: usize,
    /// The maximum number of holders, including incoming ones. A key that is being released counts as
    /// one. Further acquires get Busy.
    pub locks_total: usize,
    /// How many waiters are granted, dismissed or disconnected before other work gets a turn. Not 0.
    pub waiters_per_slice: usize,
    /// Maximum duplicate releases that may wait for a pending Release or Expire to commit. Further
    /// duplicates get Indeterminate, which is safe because a release can be retried.
    pub duplicate_releases: usize,
    /// The keys whose dismissal is remembered. Not 0.
    pub dismissals: usize,
    /// How long before its deadline a waiter is sent TimedOut, in milliseconds.
    pub wait_margin_ms: u64,
    /// Hash seed of the request index. It should be secret, because clients choose request IDs.
    pub origin_seed: u64,
    /// Whether a debug build checks the table's invariants after each call, which takes O(n). For the
    /// simulator and the tests. A release build contains no such checks.
    pub checks_invariants: bool,
}

impl Default for TableLimits {
    fn default() -> Self {
        Self {
            waiters_per_key: 1 << 17,
            waiters_total: 1 << 19,
            locks_total: 1 << 21,
            waiters_per_slice: WAITERS_PER_SLICE,
            duplicate_releases: 1 << 15,
            dismissals: DISMISSALS_MAX,
            wait_margin_ms: WAIT_MARGIN_MS_DEFAULT,
            origin_seed: 0,
            checks_invariants: false,
        }
    }
}

impl TableLimits {
    /// Panics if a value is out of range. Config validation rejects such values earlier.
    pub(super) fn assert_valid(&self) {
        assert!(
            self.wait_margin_ms <= WAIT_MARGIN_MS_MAX,
            "wait_margin_ms is above WAIT_MARGIN_MS_MAX"
        );
        assert!(self.waiters_per_slice > 0, "waiters_per_slice is 0");
        let counts = [
            self.waiters_per_key,
            self.waiters_total,
            self.locks_total,
            self.duplicate_releases,
        ];
        assert!(
            counts.iter().all(|&count| count <= COUNT_MAX),
            "every count in TableLimits must be at most COUNT_MAX"
        );
    }
}

/// A batch of proposals ends with the command, or the lock handoff, that reaches this size.
pub const PROPOSAL_BATCH_BYTES: usize = 128 * 1024;

#[cfg(test)]
mod tests {
    #[test]
    fn padding_includes_drift_and_grace() {
        let padded_ms = [1, 1_000, 1_001, 250_000].map(super::padded_lease_ms);
        assert_eq!(padded_ms, [2, 1_001, 1_003, 250_250].map(|it| it + 20));
    }
}
