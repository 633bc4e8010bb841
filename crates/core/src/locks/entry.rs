//! Per-key state and its storage.

use slab::Slab;
use smallvec::SmallVec;

use super::collections::hash_index::HashIndex;
use super::collections::wheel::{NIL, TimerArena, TimerNode};
use super::holder::Holder;
use super::holders::HolderSet;
use super::limits::{LEASE_GRACE_MS, LEASE_STRETCH_PER_MILLE};
use super::pending::RequestQueue;
use super::quotas::Quotas;

/// Bits to rotate a key's hash by before using it in the hash table. Keys on the same shard may
/// have equal low or high hash bits, which would otherwise cause collisions.
const INDEX_ROTATION: u32 = 20;

/// One key's holders and wait queue.
#[derive(Debug)]
pub(super) struct Lock {
    /// Most keys fit without an allocation.
    pub(super) key: SmallVec<[u8; 23]>,
    pub(super) key_hash: u64,
    pub(super) holders: HolderSet,
    /// The number of holders for which [`Holder::is_active`] is true.
    pub(super) active_holders: u32,
    /// The FIFO queue of acquires.
    pub(super) waiters: RequestQueue,
}

/// The earliest time at which a lease may be expired, including the clock drift allowance and the
/// grace period.
pub(super) fn lease_end_ms(granted_ms: u64, lease_ms: u32) -> u64 {
    let stretched_ms = (u64::from(lease_ms) * LEASE_STRETCH_PER_MILLE).div_ceil(1_000);
    granted_ms.saturating_add(stretched_ms + LEASE_GRACE_MS)
}

/// All locks of a table, by index and by key.
pub(super) struct Locks {
    pub(super) slab: Slab<Lock>,
    pub(super) holders: Slab<Holder>,
    /// One more than the highest holder index ever used.
    pub(super) holder_bound: u32,
    /// The active holders beyond the first of each key.
    pub(super) co_holders: usize,
    pub(super) quotas: Quotas,
    /// One more than the highest slab index ever used.
    index_bound: u32,
    index: HashIndex,
}

impl Locks {
    pub(super) fn with_capacity(capacity: usize) -> Self {
        Self {
            slab: Slab::with_capacity(capacity),
            holders: Slab::with_capacity(capacity),
            holder_bound: 0,
            co_holders: 0,
            quotas: Quotas::default(),
            index_bound: 0,
            index: HashIndex::with_capacity(capacity),
        }
    }

    /// The number of locks in use: one per key, and one more for each further holder.
    pub(super) fn len(&self) -> usize {
        self.slab.len() + self.co_holders
    }

    pub(super) fn find(&self, key_hash: u64, key: &[u8]) -> Option<u32> {
        let same = |id: u32| {
            let lock = &self.slab[id as usize];
            lock.key_hash == key_hash && *lock.key == *key
        };
        self.index.find(index_hash(key_hash), same)
    }

    pub(super) fn find_or_insert(&mut self, key_hash: u64, key: &[u8]) -> u32 {
        self.find(key_hash, key)
            .unwrap_or_else(|| self.insert(key_hash, key))
    }

    /// An exclusive upper bound of the slab indexes.
    pub(super) fn index_bound(&self) -> u32 {
        self.index_bound
    }

    /// Adds a lock for a new key.
    pub(super) fn insert(&mut self, key_hash: u64, key: &[u8]) -> u32 {
        let id = self.slab.insert(Lock {
            key: SmallVec::from_slice(key),
            key_hash,
            holders: HolderSet::EMPTY,
            active_holders: 0,
            waiters: RequestQueue::new(),
        });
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

    /// Like `holder`, for an `id` that may be stale or `NIL`.
    pub(super) fn lookup_holder(&self, id: u32) -> Option<&Holder> {
        self.holders.get(id as usize)
    }

    pub(super) fn holder(&self, id: u32) -> &Holder {
        &self.holders[id as usize]
    }

    pub(super) fn holder_mut(&mut self, id: u32) -> &mut Holder {
        &mut self.holders[id as usize]
    }

    pub(super) fn key_of(&self, holder: u32) -> &[u8] {
        &self.get(self.holder(holder).lock).key
    }

    /// The index of every lock, ascending.
    pub(super) fn ids(&self) -> impl Iterator<Item = u32> + '_ {
        self.slab.iter().map(|(id, _)| id as u32)
    }
}

impl TimerArena for Locks {
    fn timer_mut(&mut self, id: u32) -> &mut TimerNode {
        &mut self.holder_mut(id).lease_timer
    }
}

fn index_hash(key_hash: u64) -> u64 {
    key_hash.rotate_right(INDEX_ROTATION)
}

#[cfg(test)]
mod tests {
    use super::{Holder, Lock, lease_end_ms};

    #[test]
    fn a_lock_is_at_most_176_bytes() {
        // Keep both small: a million locks, with their keys and hash table entries, must fit in
        // 300 MiB.
        let bytes = size_of::<Lock>() + size_of::<Holder>();
        assert!(bytes <= 176, "{bytes}");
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
