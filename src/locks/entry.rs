//! Per-key state and its storage.

use slab::Slab;
use xxhash_rust::xxh3::xxh3_128;

use super::index::HashIndex;
use super::limits::{KEY_BYTES_MAX, LEASE_GRACE_MS, LEASE_STRETCH_PER_MILLE};
use super::owner::{ATTEMPT_BYTES, Attempt, Owner};
use super::pending::RequestQueue;
use super::reservations::Reservation;
use super::wheel::{NIL, TimerArena, TimerNode};
use crate::bug;

/// Bits to rotate a key's hash by before using it in the hash table. Keys on the same shard may
/// have equal low or high hash bits, which would otherwise cause collisions.
const INDEX_ROTATION: u32 = 20;

/// A Release or Expire that is proposed but not yet applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Removal {
    None,
    Release,
    Expire,
}

/// The next holder of a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PendingGrant {
    None,
    /// A Grant is in flight for this request.
    For(u32),
    /// A Grant is in flight, but its requester has disconnected or already has a reply.
    Abandoned,
    /// The key is reserved for a key set.
    Reserved(Reservation),
}

/// One key's applied state, in-flight commands and wait queue.
#[derive(Debug)]
pub(super) struct Lock {
    pub(super) key: Box<[u8]>,
    pub(super) key_hash: u64,
    /// The holder's fencing token, or 0 if the lock is free.
    pub(super) token: u64,
    /// The holder, if it used an extended acquire.
    pub(super) attempt: Option<Attempt>,
    /// When the current lease began. Negative if that was before the process started.
    pub(super) granted_ms: i64,
    /// Fires at [`lease_end_ms`]. Disarmed while a Release or Expire is in flight.
    pub(super) lease_timer: TimerNode,
    pub(super) lease_ms: u32,
    /// Whether the key is held as part of a key set. If so, the set has the lease timer, not this
    /// lock.
    pub(super) is_set_member: bool,
    /// A snapshot sequence number. If it matches the snapshot being taken, that snapshot skips this
    /// lock, which was already copied or was created after the snapshot began.
    pub(super) epoch: u32,
    pub(super) removal: Removal,
    /// The fencing token named by the pending Release or Expire. It equals `token`, unless another
    /// leader's entry has changed the holder since.
    pub(super) removal_token: u64,
    /// The release request to reply to once the pending Release is applied, or `NIL`.
    pub(super) releaser: u32,
    pub(super) grant: PendingGrant,
    /// The FIFO queue of acquires.
    pub(super) waiters: RequestQueue,
    /// Duplicate releases that arrived while a Release or Expire was in flight.
    pub(super) duplicates: RequestQueue,
}

impl Lock {
    fn new(key: &[u8], key_hash: u64, epoch: u32) -> Self {
        Self {
            key: key.into(),
            key_hash,
            token: 0,
            attempt: None,
            granted_ms: 0,
            lease_timer: TimerNode::idle(),
            lease_ms: 0,
            is_set_member: false,
            epoch,
            removal: Removal::None,
            removal_token: 0,
            releaser: NIL,
            grant: PendingGrant::None,
            waiters: RequestQueue::new(),
            duplicates: RequestQueue::new(),
        }
    }

    pub(super) fn is_held(&self) -> bool {
        self.token != 0
    }

    /// The attempt with which `owner` holds the lock.
    pub(super) fn held_by(&self, owner: Owner) -> Option<Attempt> {
        self.attempt.filter(|attempt| attempt.owner == owner)
    }

    /// Whether a release of `token` frees the lock. The token of an owner's earlier attempt must not.
    pub(super) fn is_released_by(&self, token: u64) -> bool {
        (self.is_held() && self.token == token)
            || (bug::ReleasesByOwner.injected() && self.attempt.is_some_and(Attempt::is_resume))
    }

    /// Whether the next waiter can be granted the lock: no other grant is pending, and the lock is
    /// free or its release or expiry has been proposed.
    pub(super) fn awaits_grant(&self) -> bool {
        self.grant == PendingGrant::None && (!self.is_held() || self.removal != Removal::None)
    }

    /// Whether the lock is free with nothing in flight, which implies an empty wait queue.
    pub(super) fn is_idle(&self) -> bool {
        !self.is_held() && self.removal == Removal::None && self.grant == PendingGrant::None
    }
}

/// The earliest time at which a lease may be expired, including the clock drift allowance and the
/// grace period.
pub(super) fn lease_end_ms(granted_ms: u64, lease_ms: u32) -> u64 {
    let stretched_ms = (u64::from(lease_ms) * LEASE_STRETCH_PER_MILLE).div_ceil(1_000);
    granted_ms.saturating_add(stretched_ms + LEASE_GRACE_MS)
}

/// One held lock's contribution to the state hash.
pub(super) fn lock_hash(lock: &Lock) -> u128 {
    let (key, token, lease_ms) = (&lock.key, lock.token, lock.lease_ms);
    const NUMBERS: usize = size_of::<u64>() + size_of::<u32>();
    let mut bytes = [0; KEY_BYTES_MAX + NUMBERS + ATTEMPT_BYTES];
    let mut end = key.len() + NUMBERS;
    bytes[..key.len()].copy_from_slice(key);
    bytes[key.len()..end - 4].copy_from_slice(&token.to_le_bytes());
    bytes[end - 4..end].copy_from_slice(&lease_ms.to_le_bytes());
    if let Some(attempt) = lock.attempt {
        bytes[end..end + ATTEMPT_BYTES].copy_from_slice(&attempt.to_bytes());
        end += ATTEMPT_BYTES;
    }
    xxh3_128(&bytes[..end])
}

/// All locks of a table, by index and by key.
pub(super) struct Locks {
    slab: Slab<Lock>,
    /// One more than the highest slab index ever used.
    index_bound: u32,
    index: HashIndex,
}

impl Locks {
    pub(super) fn with_capacity(capacity: usize) -> Self {
        Self {
            slab: Slab::with_capacity(capacity),
            index_bound: 0,
            index: HashIndex::with_capacity(capacity),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.slab.len()
    }

    pub(super) fn find(&self, key_hash: u64, key: &[u8]) -> Option<u32> {
        let same = |id: u32| {
            let lock = &self.slab[id as usize];
            lock.key_hash == key_hash && *lock.key == *key
        };
        self.index.find(index_hash(key_hash), same)
    }

    /// An exclusive upper bound of the slab indexes.
    pub(super) fn index_bound(&self) -> u32 {
        self.index_bound
    }

    /// Adds a lock for a new key. `epoch` identifies the latest snapshot, which must skip this lock
    /// because the snapshot began before the lock existed.
    pub(super) fn insert(&mut self, key_hash: u64, key: &[u8], epoch: u32) -> u32 {
        let id = self.slab.insert(Lock::new(key, key_hash, epoch));
        assert!(id < NIL as usize, "lock index exceeds 32 bits");
        let id = id as u32;
        self.index_bound = self.index_bound.max(id + 1);
        let slab = &self.slab;
        self.index.insert(index_hash(key_hash), id, |other| {
            index_hash(slab[other as usize].key_hash)
        });
        id
    }

    pub(super) fn remove(&mut self, id: u32) {
        let lock = self.slab.remove(id as usize);
        assert!(
            !lock.lease_timer.is_armed(),
            "a lock was removed with its lease running"
        );
        assert!(
            lock.duplicates.is_empty(),
            "a lock was removed while duplicate releases were waiting on it"
        );
        self.index.remove(index_hash(lock.key_hash), id);
    }

    /// Like `get`, for an `id` that may be stale.
    pub(super) fn lookup(&self, id: u32) -> Option<&Lock> {
        self.slab.get(id as usize)
    }

    pub(super) fn get(&self, id: u32) -> &Lock {
        &self.slab[id as usize]
    }

    pub(super) fn get_mut(&mut self, id: u32) -> &mut Lock {
        &mut self.slab[id as usize]
    }

    /// Iterates in slab order, which is deterministic.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Lock> {
        self.slab.iter().map(|(_, lock)| lock)
    }

    /// The index of every lock, ascending.
    pub(super) fn ids(&self) -> impl Iterator<Item = u32> + '_ {
        self.slab.iter().map(|(id, _)| id as u32)
    }
}

impl TimerArena for Locks {
    fn timer_mut(&mut self, id: u32) -> &mut TimerNode {
        &mut self.slab[id as usize].lease_timer
    }
}

fn index_hash(key_hash: u64) -> u64 {
    key_hash.rotate_right(INDEX_ROTATION)
}

#[cfg(test)]
mod tests {
    use super::{Lock, lease_end_ms};

    #[test]
    fn a_lock_is_at_most_160_bytes() {
        // Keep `Lock` small: a million locks, with their keys and hash table entries, must fit in
        // 300 MiB.
        assert!(size_of::<Lock>() <= 160, "{}", size_of::<Lock>());
    }

    #[test]
    fn lease_end_includes_drift_and_grace() {
        assert_eq!(lease_end_ms(0, 1_000), 1_001 + 20);
        assert_eq!(lease_end_ms(7, 1_001), 7 + 1_003 + 20);
        assert_eq!(lease_end_ms(0, 250_000), 250_250 + 20);
        assert_eq!(lease_end_ms(0, 1), 2 + 20);
        assert_eq!(lease_end_ms(u64::MAX, 1), u64::MAX);
    }
}
