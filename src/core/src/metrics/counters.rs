//! Per-executor counters and histograms that other threads can read.
//!
//! All accesses are relaxed: each value is atomic, but a set of values is not a consistent
//! snapshot.

use std::array;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ticketing_raftlog::fs::{CallCounter, Space};

use super::health::Health;
use crate::locks::Refusal;

#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Stores a value. Only the owning executor may call this.
    pub fn set(&self, value: u64) {
        self.0.store(value, Ordering::Relaxed);
    }

    /// Adds 1 without an atomic read-modify-write. Only the owning executor may call this.
    pub fn increment(&self) {
        self.set(self.get() + 1);
    }

    /// Adds to the value, from any thread.
    pub fn add(&self, more: u64) {
        self.0.fetch_add(more, Ordering::Relaxed);
    }

    /// Adds 1 unless the value has reached `limit`, from any thread. Returns whether it did.
    pub fn increment_below(&self, limit: u64) -> bool {
        let next = |value| (value < limit).then_some(value + 1);
        self.0
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, next)
            .is_ok()
    }

    /// Subtracts from the value, from any thread.
    pub fn sub(&self, less: u64) {
        self.0.fetch_sub(less, Ordering::Relaxed);
    }
}

/// The powers of two covered by duration histograms: 16 µs to 268 s, beyond the longest wait.
const TIME_BITS: std::ops::Range<u32> = 4..28;
/// The powers of two that the count histogram's buckets span, covering 2 to 65,536.
const COUNT_BITS: std::ops::Range<u32> = 1..16;
/// Two buckets per power of two, plus one each for underflow and overflow.
const fn buckets(bits: &std::ops::Range<u32>) -> usize {
    2 * (bits.end - bits.start) as usize + 2
}

/// A histogram of durations in microseconds.
pub type DurationHistogram = Histogram<{ TIME_BITS.start }, { buckets(&TIME_BITS) }>;
pub type CountHistogram = Histogram<{ COUNT_BITS.start }, { buckets(&COUNT_BITS) }>;

/// Microseconds between two wrapping timestamps, clamped at zero. Each thread caches the time, so
/// `earlier_us` can be slightly later than `now_us`.
#[must_use]
pub fn between_us(earlier_us: u32, now_us: u32) -> u64 {
    let signed = now_us.wrapping_sub(earlier_us).cast_signed();
    u64::from(signed.max(0).cast_unsigned())
}

/// A log-scale histogram. It has a single writer, so recording needs no atomic read-modify-write.
#[derive(Debug)]
pub struct Histogram<const FIRST_BIT: u32, const BUCKETS: usize> {
    counts: [Counter; BUCKETS],
    sum: Counter,
}

impl<const FIRST_BIT: u32, const BUCKETS: usize> Default for Histogram<FIRST_BIT, BUCKETS> {
    fn default() -> Self {
        Self {
            counts: array::from_fn(|_| Counter::default()),
            sum: Counter::default(),
        }
    }
}

impl<const FIRST_BIT: u32, const BUCKETS: usize> Histogram<FIRST_BIT, BUCKETS> {
    /// Records a sample. Only the owning executor may call this.
    pub fn record(&self, value: u64) {
        self.counts[Self::bucket(value)].increment();
        self.sum.set(self.sum.get().wrapping_add(value));
    }

    /// The sum of all samples.
    #[must_use]
    pub fn sum(&self) -> u64 {
        self.sum.get()
    }

    /// Iterates over `(inclusive upper bound, count)`. The last bucket has no bound.
    pub fn buckets(&self) -> impl Iterator<Item = (Option<u64>, u64)> {
        let bound = |at: usize| match at {
            0 => Some(1 << FIRST_BIT),
            _ if at == BUCKETS - 1 => None,
            // There are two buckets per doubling, with upper bounds such as 24, 32, 48, 64.
            _ => Some((3 + (at as u64 - 1) % 2) << (FIRST_BIT as usize + (at - 1) / 2 - 1)),
        };
        let counts = self.counts.iter().enumerate();
        counts.map(move |(at, count)| (bound(at), count.get()))
    }

    fn bucket(value: u64) -> usize {
        let below = value.saturating_sub(1);
        if below >> FIRST_BIT == 0 {
            return 0;
        }
        let bit = below.ilog2();
        let upper_half = (below >> (bit - 1)) & 1;
        let at = 1 + 2 * (bit - FIRST_BIT) as usize + upper_half as usize;
        at.min(BUCKETS - 1)
    }
}

/// The lowest of the last `N` samples. It follows a lasting change, but ignores a spike.
#[derive(Debug, Default)]
pub struct RecentMin<const N: usize>(VecDeque<u64>);

impl<const N: usize> RecentMin<N> {
    pub fn record(&mut self, value: u64) {
        self.0.truncate(N - 1);
        self.0.push_front(value);
    }

    #[must_use]
    pub fn get(&self) -> Option<u64> {
        self.0.iter().copied().min()
    }
}

#[derive(Debug, Default)]
pub struct ShardCounters {
    /// Connections that have passed the handshake.
    pub connections: Counter,
    /// Connections in the handshake.
    pub unauthenticated: Counter,
    /// Connections accepted since the start.
    pub accepted: Counter,
    /// Failed accept calls, usually for lack of file descriptors.
    pub accept_errors: Counter,
    /// Handshakes that failed authentication.
    pub handshakes_refused: Counter,
    /// Handshakes that were aborted or timed out.
    pub handshakes_dropped: Counter,
    /// Connections closed for malformed framing.
    pub malformed: Counter,
    /// Connections closed for missing heartbeats or a TCP timeout.
    pub silent: Counter,
    /// Acquires received with an attempt number above 1.
    pub resumes: Counter,
    /// Resumes with a sequence number that arrived outside a grace period.
    pub late_resumes: Counter,
    pub cancels: Counter,
    /// Attempts that got a Stale reply.
    pub stale_attempts: Counter,
    pub acquires: Counter,
    pub releases: Counter,
    /// Requests whose key belongs to another shard.
    pub forwarded: Counter,
    pub locks_held: Counter,
    /// Those of `locks_held` that are shared locks or permits.
    pub locks_shared: Counter,
    /// The most locks that the shard admits as leader.
    pub locks_limit: Counter,
    /// Requests in wait queues.
    pub waiting: Counter,
    pub replies_acquired: Counter,
    pub replies_released: Counter,
    pub replies_not_found: Counter,
    pub replies_timed_out: Counter,
    pub replies_busy: Counter,
    pub replies_dismissed: Counter,
    pub replies_indeterminate: Counter,
    pub replies_error: Counter,
    /// Redirects to the leader sent.
    pub replies_moved: Counter,
    pub expired: Counter,
    /// Grants released because the client had disconnected or timed out.
    pub grants_abandoned: Counter,
    pub force_releases: Counter,
    /// Committed grants rejected because the key was held. Should stay 0.
    pub grants_rejected: Counter,
    pub applied_index: Counter,
    /// Latency of granted acquires, including time in the wait queue.
    pub acquire_us: DurationHistogram,
    /// Latency of successful releases.
    pub release_us: DurationHistogram,
    /// Time from a grant to its release or expiry, in whole milliseconds. Only on the leader.
    pub hold_us: DurationHistogram,
    /// Time from reading requests until the shard's main loop routes them.
    pub parse_us: DurationHistogram,
    /// Time from the commit of this node's proposals until the shard starts applying them.
    pub apply_us: DurationHistogram,
    /// Time to apply entries and write the replies to their sockets.
    pub reply_us: DurationHistogram,
    /// Iterations of the main loop, for the watchdog.
    pub turns: Counter,
    refusals: [Counter; Refusal::ALL.len()],
}

impl ShardCounters {
    /// The requests or connections refused for this reason.
    #[must_use]
    pub fn refusals(&self, refusal: Refusal) -> &Counter {
        &self.refusals[refusal as usize]
    }
}

/// The metrics of the replica and its log.
#[derive(Debug, Default)]
pub struct ReplicaCounters {
    /// This node's problems.
    pub health: Health,
    /// The file system calls of the consensus thread, which the watchdog times.
    pub executor_calls: CallCounter,
    /// The file system calls of the audit log, which the replica times.
    pub audit_calls: CallCounter,
    pub disk_free_bytes: Counter,
    /// 0 if the data directory's file system could not be measured.
    pub disk_size_bytes: Counter,
    pub term: Counter,
    /// Last log index appended.
    pub last_index: Counter,
    pub persisted_index: Counter,
    pub commit_index: Counter,
    /// Last log index processed by the dispatcher, including entries that concern no shard.
    pub dispatched_index: Counter,
    /// The last log index dispatched to each shard.
    pub dispatched_to: Vec<Counter>,
    /// Log batches written.
    pub batches: Counter,
    /// Log entries written.
    pub commands: Counter,
    /// Entries per non-empty batch.
    pub batch_entries: CountHistogram,
    /// Bytes appended, padding included.
    pub bytes: Counter,
    pub syncs: Counter,
    /// Time to write and sync a batch.
    pub append_us: DurationHistogram,
    /// Time that proposals wait before they are appended.
    pub queue_us: DurationHistogram,
    /// Time from appending a batch to its commit.
    pub commit_us: DurationHistogram,
    /// Bytes of proposals that wait for the next batch.
    pub waiting_bytes: Counter,
    /// Segment files, including preallocated ones.
    pub segments: Counter,
    /// 1 while the disk is too full for a new segment.
    pub log_full: Counter,
    pub scrubbed_bytes: Counter,
    pub scrub_passes: Counter,
    /// Completed checks of the data directory.
    pub dir_checks: Counter,
    /// Damaged files found.
    pub storage_errors: Counter,
    /// 1 until the damaged files have been replaced.
    pub storage_damaged: Counter,
    /// 1 if synced writes to the data directory would not survive a power loss.
    pub storage_volatile: Counter,
    /// How much longer a single node waits out the leases of a dropped write, or 0.
    pub grant_wait_ms: Counter,
    /// The newest format that the data directory's commands may have.
    pub command_format: Counter,
    /// The memory that the process may use.
    pub memory_limit_bytes: Counter,
    pub snapshots: Counter,
    /// Last log index in the newest snapshot.
    pub snapshot_index: Counter,
    /// Size of the newest snapshot, in bytes.
    pub snapshot_bytes: Counter,
    /// Iterations of the main loop, for the watchdog.
    pub turns: Counter,
}

impl ReplicaCounters {
    pub(crate) fn set_disk_space(&self, space: Option<Space>) {
        self.disk_size_bytes
            .set(space.map_or(0, |it| it.size_bytes));
        self.disk_free_bytes
            .set(space.map_or(0, |it| it.free_bytes));
    }

    /// Creates zeroed counters for a node with `shards` shards.
    #[must_use]
    pub fn new(shards: usize) -> Self {
        Self {
            dispatched_to: (0..shards).map(|_| Counter::default()).collect(),
            ..Self::default()
        }
    }

    /// The log index up to which every shard has applied its entries.
    ///
    /// A shard receives only entries for its keys, so it is up to date once it has applied the last
    /// one dispatched to it.
    #[must_use]
    pub fn applied_index(&self, shards: &[Arc<ShardCounters>]) -> u64 {
        // Read `dispatched_index` before the per-shard counters, so that a race cannot make the
        // result too high.
        let dispatched = self.dispatched_index.get();
        let of_shard = |(to, shard): (&Counter, &Arc<ShardCounters>)| {
            let due = to.get();
            let applied = shard.applied_index.get();
            if applied >= due { dispatched } else { applied }
        };
        let all = self.dispatched_to.iter().zip(shards).map(of_shard);
        all.min().unwrap_or(0)
    }
}

/// Executor stalls, published by the watchdog.
#[derive(Debug, Default)]
pub struct StallCounters {
    /// Shard and consensus loops that are stalled now.
    pub current: Counter,
    /// Event loop stalls detected since startup.
    pub total: Counter,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_fall_in_the_first_bucket_that_fits() {
        let histogram = DurationHistogram::default();
        let bounds: Vec<Option<u64>> = histogram.buckets().map(|(bound, _)| bound).collect();
        assert_eq!(bounds[..6], [16, 24, 32, 48, 64, 96].map(Some));
        assert_eq!(bounds[bounds.len() - 2..], [Some(1 << 28), None]);
        assert!(bounds[..bounds.len() - 1].is_sorted());
        let mut sum = 0;
        for bound in bounds.iter().flatten() {
            for value in [bound - 1, *bound, bound + 1] {
                sum += value;
                let first = bounds
                    .iter()
                    .position(|bound| bound.is_none_or(|bound| value <= bound));
                assert_eq!(Some(DurationHistogram::bucket(value)), first, "{value}");
                histogram.record(value);
            }
        }
        histogram.record(u64::MAX);
        assert_eq!(histogram.buckets().last(), Some((None, 2)));
        assert_eq!(histogram.sum(), sum.wrapping_add(u64::MAX));
        assert_eq!(DurationHistogram::bucket(0), 0);
        let counts = CountHistogram::default();
        let bounds: Vec<_> = counts.buckets().map(|(bound, _)| bound).collect();
        assert_eq!(bounds[..5], [2, 3, 4, 6, 8].map(Some));
    }

    #[test]
    fn elapsed_time_wraps_and_clamps_at_zero() {
        assert_eq!(between_us(7, 9), 2);
        assert_eq!(
            between_us(u32::MAX, 1),
            2,
            "the timestamp should wrap around"
        );
        assert_eq!(between_us(8, 7), 0);
        assert_eq!(between_us(0, u32::MAX), 0);
    }

    #[test]
    fn applied_index_follows_the_slowest_shard() {
        let counters = ReplicaCounters::new(2);
        let shards: Vec<Arc<ShardCounters>> = (0..2).map(|_| Arc::default()).collect();
        assert_eq!(counters.applied_index(&shards), 0);
        // Entry 7 is for shard 0, entry 8 for shard 1, and entry 9 is a no-op.
        counters.dispatched_index.set(9);
        counters.dispatched_to[0].set(7);
        counters.dispatched_to[1].set(8);
        shards[0].applied_index.set(7);
        shards[1].applied_index.set(5);
        assert_eq!(counters.applied_index(&shards), 5);
        shards[1].applied_index.set(8);
        assert_eq!(
            counters.applied_index(&shards),
            9,
            "the no-op should count as applied although no shard receives it"
        );
    }
}
