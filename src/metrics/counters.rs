//! What each core counts, published where another thread may read it.
//!
//! A core owns its counters and stores them without ordering; a reader sees
//! each one whole, but not all of one instant.

use std::array;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// One published number.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// The number as last published.
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Publishes a new value. Only the owning core may.
    pub fn set(&self, value: u64) {
        self.0.store(value, Ordering::Relaxed);
    }

    /// Adds to it. Any core may.
    pub fn add(&self, more: u64) {
        self.0.fetch_add(more, Ordering::Relaxed);
    }

    /// Takes from it. Any core may.
    pub fn sub(&self, less: u64) {
        self.0.fetch_sub(less, Ordering::Relaxed);
    }
}

/// Powers of two between the shortest and the longest time that has a bucket of its own: 16 us and 268 s, which is
/// longer than any request may wait.
const TIME_BITS: std::ops::Range<u32> = 4..28;
/// As `TIME_BITS`, for counts: 2 and 65,536.
const COUNT_BITS: std::ops::Range<u32> = 1..16;
/// A bucket for all that is below, two for each power of two, and one for all that is above.
const fn buckets(bits: &std::ops::Range<u32>) -> usize {
    2 * (bits.end - bits.start) as usize + 2
}

/// How long something took, in microseconds.
pub type Times = Histogram<{ TIME_BITS.start }, { buckets(&TIME_BITS) }>;
/// How many there were of something.
pub type Counts = Histogram<{ COUNT_BITS.start }, { buckets(&COUNT_BITS) }>;

/// Microseconds from one instant to another, both on the clock that all cores share, which wraps around. A core counts
/// all of a round as done when the round began, so what comes from another core can be of a moment later: that took no
/// time.
#[must_use]
pub fn between_us(earlier_us: u32, now_us: u32) -> u64 {
    let signed = now_us.wrapping_sub(earlier_us).cast_signed();
    u64::from(signed.max(0).cast_unsigned())
}

/// How often a number was how large. One core owns it, so that noting one is two loads and two stores.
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
    /// Notes one. Only the owning core may.
    pub fn note(&self, value: u64) {
        let count = &self.counts[Self::bucket(value)];
        count.set(count.get() + 1);
        self.sum.set(self.sum.get().wrapping_add(value));
    }

    /// The sum of all that were noted.
    #[must_use]
    pub fn sum(&self) -> u64 {
        self.sum.get()
    }

    /// Each bucket: the largest number that goes into it, none for the last, and how many have.
    pub fn buckets(&self) -> impl Iterator<Item = (Option<u64>, u64)> {
        let bound = |at: usize| match at {
            0 => Some(1 << FIRST_BIT),
            _ if at == BUCKETS - 1 => None,
            // One and a half times a power of two, and the next power.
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

/// What one shard publishes.
#[derive(Debug, Default)]
pub struct ShardCounters {
    /// Connections that have passed the handshake.
    pub connections: Counter,
    /// Connections in the handshake.
    pub unauthenticated: Counter,
    /// Connections accepted since the start.
    pub accepted: Counter,
    /// Connections closed at once, because there were too many.
    pub turned_away: Counter,
    /// Accepts that the kernel refused (out of descriptors, mostly).
    pub accept_errors: Counter,
    /// Handshakes refused for a wrong answer.
    pub handshakes_refused: Counter,
    /// Handshakes that were broken off or took too long.
    pub handshakes_dropped: Counter,
    /// Connections closed for malformed framing.
    pub malformed: Counter,
    /// Connections closed because they took no bytes, or left no room.
    pub stalled: Counter,
    /// Acquires received.
    pub acquires: Counter,
    /// Releases received.
    pub releases: Counter,
    /// Requests whose key belongs to another shard.
    pub forwarded: Counter,
    /// Acquires answered Busy because proposals or a lane were backed up.
    pub admission_refused: Counter,
    /// Locks held now.
    pub locks_held: Counter,
    /// Waiters in line now.
    pub waiting: Counter,
    /// Answers sent: acquired.
    pub answered_acquired: Counter,
    /// Answers sent: released.
    pub answered_released: Counter,
    /// Answers sent: not found, or not current.
    pub answered_not_found: Counter,
    /// Answers sent: the wait ran out.
    pub answered_timed_out: Counter,
    /// Answers sent: busy.
    pub answered_busy: Counter,
    /// Answers sent: indeterminate.
    pub answered_indeterminate: Counter,
    /// Answers sent: an error with a code.
    pub answered_error: Counter,
    /// Replies M.
    pub answered_moved: Counter,
    /// Leases that ran out and took a lock back.
    pub expired: Counter,
    /// Grants released because their requester was gone.
    pub ghosts: Counter,
    /// Locks that operators took back.
    pub taken_back: Counter,
    /// Grants that met a held key, which a healthy server never sees.
    pub grants_rejected: Counter,
    /// Log index applied last.
    pub applied_index: Counter,
    /// From when an acquire was read to its grant's answer, standing in line included.
    pub acquire_us: Times,
    /// From when a release was read to its answer "released".
    pub release_us: Times,
    /// From when a connection was read until its shard's next round, which passes on what it asks.
    pub parse_us: Times,
    /// From a commit to the round in which the shard that owns the keys applies it, of what this node proposed.
    pub apply_us: Times,
    /// How long rounds took that answered somebody, until the kernel had the answers.
    pub reply_us: Times,
    /// Rounds of the pump.
    pub rounds: Counter,
}

/// What the consensus role publishes.
#[derive(Debug, Default)]
pub struct ConsensusCounters {
    /// Current term.
    pub term: Counter,
    /// Last log index appended.
    pub last_index: Counter,
    /// Last log index known durable (in page cache, in memory durability).
    pub persisted_index: Counter,
    /// Last log index committed.
    pub commit_index: Counter,
    /// Last log index handed out to the shards, whatever it holds.
    pub handed_index: Counter,
    /// Of each shard: the last log index that it was handed something for.
    pub handed_to: Vec<Counter>,
    /// Log batches written.
    pub batches: Counter,
    /// Commands in them.
    pub commands: Counter,
    /// The same of each batch that has any.
    pub batch_entries: Counts,
    /// Bytes appended, padding included.
    pub bytes: Counter,
    /// Syncs done.
    pub syncs: Counter,
    /// How long the write of a batch took, its sync included.
    pub append_us: Times,
    /// From when a shard proposed something to when all of it was taken into the log.
    pub queue_us: Times,
    /// From when what the shards propose was taken into the log to when it was committed, batch by batch.
    pub commit_us: Times,
    /// Bytes of proposals that wait for the next batch.
    pub waiting_bytes: Counter,
    /// Segment files of the log, those that wait to be used again included.
    pub segments: Counter,
    /// 1 while there is no room on the disk for the next segment.
    pub log_full: Counter,
    /// Snapshots written.
    pub snapshots: Counter,
    /// Last log index in the newest one.
    pub snapshot_index: Counter,
    /// Its size, in bytes.
    pub snapshot_bytes: Counter,
    /// Rounds of the consensus loop.
    pub rounds: Counter,
}

impl ConsensusCounters {
    /// All at zero, for a node of `shards` shards.
    #[must_use]
    pub fn new(shards: usize) -> Self {
        Self {
            handed_to: (0..shards).map(|_| Counter::default()).collect(),
            ..Self::default()
        }
    }

    /// The log index up to which the node has applied everything, with what each shard applied last.
    ///
    /// A shard sees only what concerns its keys: it is as far as the node once it has applied the last
    /// entry that it was handed.
    #[must_use]
    pub fn applied_index(&self, shards: &[Arc<ShardCounters>]) -> u64 {
        // In this order, so that what is handed out meanwhile makes the answer smaller and not larger.
        let handed = self.handed_index.get();
        let of_shard = |(to, shard): (&Counter, &Arc<ShardCounters>)| {
            let due = to.get();
            let applied = shard.applied_index.get();
            if applied >= due { handed } else { applied }
        };
        let all = self.handed_to.iter().zip(shards).map(of_shard);
        all.min().unwrap_or(0)
    }
}

/// Executor stalls, published by the watchdog.
#[derive(Debug, Default)]
pub struct StallCounters {
    /// Shard and consensus loops that are stalled now.
    pub current: Counter,
    /// Stalls since startup.
    pub total: Counter,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_number_is_in_the_first_bucket_that_has_room_for_it() {
        let histogram = Times::default();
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
                assert_eq!(Some(Times::bucket(value)), first, "{value}");
                histogram.note(value);
            }
        }
        histogram.note(u64::MAX);
        assert_eq!(histogram.buckets().last(), Some((None, 2)));
        assert_eq!(histogram.sum(), sum.wrapping_add(u64::MAX));
        assert_eq!(Times::bucket(0), 0);
        let counts = Counts::default();
        let bounds: Vec<_> = counts.buckets().map(|(bound, _)| bound).collect();
        assert_eq!(bounds[..5], [2, 3, 4, 6, 8].map(Some));
    }

    #[test]
    fn what_is_of_a_moment_later_took_no_time() {
        assert_eq!(between_us(7, 9), 2);
        assert_eq!(between_us(u32::MAX, 1), 2, "it wraps around");
        assert_eq!(between_us(8, 7), 0);
        assert_eq!(between_us(0, u32::MAX), 0);
    }

    #[test]
    fn applied_is_what_the_slowest_shard_has_of_what_it_was_handed() {
        let counters = ConsensusCounters::new(2);
        let shards: Vec<Arc<ShardCounters>> = (0..2).map(|_| Arc::default()).collect();
        assert_eq!(counters.applied_index(&shards), 0);
        // A no-op at 9, behind a command of shard 0 at 7 and one of shard 1 at 8.
        counters.handed_index.set(9);
        counters.handed_to[0].set(7);
        counters.handed_to[1].set(8);
        shards[0].applied_index.set(7);
        shards[1].applied_index.set(5);
        assert_eq!(counters.applied_index(&shards), 5);
        shards[1].applied_index.set(8);
        assert_eq!(counters.applied_index(&shards), 9, "the no-op needs nobody");
    }
}
