//! Statistics and read-only views of the lock table.

use super::key_set::KeySet;
use super::owner::Attempt;
use ticketing_protocol::extension::MaxHolders;

/// Gauges and counters of one table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TableStats {
    /// Gauge: locks held, counting each holder of a key.
    pub held: u64,
    /// Gauge: those of `held` that are shared locks or permits.
    pub shared: u64,
    /// Gauge: held locks that have an owner.
    pub owned: u64,
    /// Gauge: keys that are held or have a command in flight, plus their holders beyond the first.
    pub locks: u64,
    /// Gauge: acquires in wait queues.
    pub waiting: u64,
    /// Gauge: requests awaiting a reply, including waiters.
    pub requests: u64,
    /// Gauge: duplicate releases waiting for an in-flight Release or Expire.
    pub duplicate_releases: u64,
    /// Gauge: own commands proposed and not yet applied.
    pub in_flight: u64,
    /// Gauge: armed timers.
    pub timers: u64,
    /// Releases that got Indeterminate because of the limit on `duplicate_releases`.
    pub duplicate_releases_refused: u64,
    /// Grants applied.
    pub grants: u64,
    /// Grants rejected because they broke the holder rule.
    pub grants_rejected: u64,
    /// Releases that freed a lock.
    pub releases: u64,
    /// Releases whose token was not current.
    pub releases_missed: u64,
    /// Expire commands that freed a lock.
    pub expires: u64,
    /// Expire commands whose token was not current.
    pub expires_missed: u64,
    /// Grants released because the client had disconnected or timed out.
    pub grants_abandoned: u64,
    /// Committed commands that this table supposedly proposed but has no record of. Should stay 0.
    pub unexpected: u64,
}

/// The state of a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockState {
    /// A Grant is in flight.
    Granting,
    /// Held, with no Release or Expire in flight.
    Held,
    /// A Release is in flight.
    Releasing {
        /// Whether a waiter has already been picked to get the lock next.
        next: bool,
    },
    /// An Expire is in flight.
    Expiring {
        /// Whether the next holder is chosen.
        next: bool,
    },
}

/// A lock and one of its holders, by default the oldest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockView<'a> {
    /// The lock's name.
    pub key: &'a [u8],
    /// The key's hash.
    pub key_hash: u64,
    /// The number of holders.
    pub holders: usize,
    /// The number of reservations and grants in flight.
    pub incoming: usize,
    /// This holder's limit.
    pub max_holders: MaxHolders,
    /// The current token; `None` while the lock is not held.
    pub token: Option<u64>,
    /// The holder, if it used an extended acquire.
    pub attempt: Option<Attempt>,
    /// The ID of the holder's named credential, or 0.
    pub credential: u32,
    /// The current grant's lease, in milliseconds; 0 without a holder.
    pub lease_ms: u32,
    /// The remaining lease in milliseconds, excluding the grace period.
    pub lease_left_ms: u64,
    /// How long it has been held, in milliseconds.
    pub held_for_ms: u64,
    /// Length of the wait queue.
    pub waiters: usize,
    /// Whether the lock is held or in transition.
    pub state: LockState,
}

/// A held key or key set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GrantView<'a> {
    /// The key, or the first key of the set.
    pub key: &'a [u8],
    /// `None` for a single key.
    pub set: Option<KeySet<'a>>,
    /// The fencing token.
    pub token: u64,
    /// The ID of the holder's named credential, or 0.
    pub credential: u32,
}
