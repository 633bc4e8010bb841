//! The keys in use, their holders and their leases. Only this part has replicated state.
//!
//! A held key set is one *member* holder per key, on that key's shard, and one holder for the whole set, on
//! the shard of its first key. The set's holder has the lease, and is released and expired like any other.
//!
//! Only [`Holders::grant`] and [`Holders::revoke`] change the applied state. They preserve the records that a running
//! snapshot needs.
//!
//! # Invariants
//! - The applied holders of a key obey the *holder rule*: their number is within each one's limit
//!   (`docs/adr/0024-sharing.md`).
//! - The [`Totals`] match the holders.
//! - Only [`Stage::Held`] single keys and whole sets have a lease timer. It is due at [`Holder::lease_end_ms`].
//! - A holder counts toward its credential's quota exactly while it is [active](Holder::is_active).

mod capture;
mod holder;
mod holder_set;
mod invariants;
mod leases;
mod quotas;
mod snapshot;

use std::collections::BTreeMap;

use slab::Slab;
use smallvec::SmallVec;

use capture::Capture;
pub use capture::CaptureChunk;
pub use holder::{Grant, Holder, Removal, Stage, Target};
pub use holder_set::Counted;
use holder_set::HolderSet;
pub use quotas::Quota;
use quotas::Quotas;

use crate::bug;
use crate::locks::collections::{HashIndex, NIL, TimerWheel};
use crate::locks::types::{
    Claim, CommitTimes, HolderId, KeySet, LockId, MaxHolders, Modes, OwnedKeySet, Owner,
};

pub struct Holders {
    locks: Slab<Lock>,
    by_key: HashIndex,
    holders: Slab<Holder>,
    /// The keys and modes of each [`Target::Set`].
    sets: Slab<(OwnedKeySet, Modes)>,
    sets_by_token: BTreeMap<u64, HolderId>,
    leases: TimerWheel,
    /// The scan of [`Holders::backdate`], with the next holder ID.
    backdating: Option<(CommitTimes, u32)>,
    quotas: Quotas,
    /// The number of snapshots begun.
    epoch: u32,
    capture: Option<Capture>,
    totals: Totals,
}

struct Lock {
    /// Most keys fit without an allocation.
    key: SmallVec<[u8; 23]>,
    key_hash: u64,
    holders: HolderSet,
    active_holders: u32,
}

// A million locks, with their keys and index entries, must fit in 300 MiB.
const _: () = assert!(size_of::<Lock>() + size_of::<Holder>() <= 176);

#[derive(Default)]
pub struct Totals {
    /// The applied holders of keys.
    pub held: u64,
    /// Those of `held` that have an owner.
    pub owned: u64,
    /// Those of `held` that are not exclusive.
    pub shared: u64,
    /// The wrapping sum of their hashes.
    pub state_sum: u128,
    /// One more than the highest lock ID ever used.
    pub lock_bound: u32,
    /// One more than the highest holder ID ever used.
    pub holder_bound: u32,
    /// The active holders beyond the first of each key.
    co_holders: usize,
}

/// Keys.
impl Holders {
    pub fn new(capacity: usize, now_ms: u64) -> Self {
        Self {
            locks: Slab::with_capacity(capacity),
            by_key: HashIndex::with_capacity(capacity),
            holders: Slab::with_capacity(capacity),
            sets: Slab::new(),
            sets_by_token: BTreeMap::new(),
            leases: TimerWheel::new(now_ms),
            backdating: None,
            quotas: Quotas::default(),
            epoch: 0,
            capture: None,
            totals: Totals::default(),
        }
    }

    pub fn totals(&self) -> &Totals {
        &self.totals
    }

    /// One per key, and one more for each further active holder.
    pub fn locks_in_use(&self) -> usize {
        self.locks.len() + self.totals.co_holders
    }

    pub fn find_lock(&self, key_hash: u64, key: &[u8]) -> Option<LockId> {
        let same = |id: u32| {
            let lock = self.lock(LockId(id));
            lock.key_hash == key_hash && *lock.key == *key
        };
        self.by_key.find(index_hash(key_hash), same).map(LockId)
    }

    /// Adds a key that is not in use.
    pub fn insert_lock(&mut self, key_hash: u64, key: &[u8]) -> LockId {
        let id = self.locks.insert(Lock {
            key: SmallVec::from_slice(key),
            key_hash,
            holders: HolderSet::EMPTY,
            active_holders: 0,
        });
        let id = raise_bound(&mut self.totals.lock_bound, id);
        let hash_of = |other: u32| index_hash(self.locks[other as usize].key_hash);
        self.by_key.insert(index_hash(key_hash), id, hash_of);
        LockId(id)
    }

    pub fn find_or_insert_lock(&mut self, key_hash: u64, key: &[u8]) -> LockId {
        self.find_lock(key_hash, key)
            .unwrap_or_else(|| self.insert_lock(key_hash, key))
    }

    /// Deletes the lock unless it has a holder in any stage. Returns whether it did.
    pub fn remove_lock_if_unused(&mut self, id: LockId) -> bool {
        let is_unused = self.lock(id).holders.is_empty();
        if is_unused {
            let key_hash = self.locks.remove(id.0 as usize).key_hash;
            self.by_key.remove(index_hash(key_hash), id.0);
        }
        is_unused
    }

    /// For an `id` that may be stale.
    pub fn has_lock(&self, id: LockId) -> bool {
        self.locks.contains(id.0 as usize)
    }

    pub fn key(&self, lock: LockId) -> &[u8] {
        &self.lock(lock).key
    }

    pub fn key_hash(&self, lock: LockId) -> u64 {
        self.lock(lock).key_hash
    }

    fn lock(&self, id: LockId) -> &Lock {
        &self.locks[id.0 as usize]
    }
}

/// Finding holders.
impl Holders {
    pub fn get(&self, id: HolderId) -> &Holder {
        &self.holders[id.0 as usize]
    }

    /// Like `get`, for an `id` that may be stale.
    pub fn lookup(&self, id: HolderId) -> Option<&Holder> {
        self.holders.get(id.0 as usize)
    }

    /// The holder rule: whether one more holder keeps the key within its own and all others' limits.
    pub fn admits(&self, lock: LockId, max_holders: MaxHolders, counted: Counted) -> bool {
        let (count, strictest) = self.count(lock, counted);
        max_holders.allows(count + 1)
            && (strictest.allows(count + 1) || bug::IgnoresHoldersLimit.injected())
    }

    /// The number of counted holders, and their strictest limit.
    pub fn count(&self, lock: LockId, counted: Counted) -> (usize, MaxHolders) {
        self.lock(lock).holders.count(&self.holders, counted)
    }

    pub fn has_active(&self, lock: LockId) -> bool {
        self.lock(lock).active_holders > 0
    }

    /// The key's holders in the applied state, oldest first.
    pub fn held(&self, lock: LockId) -> impl Iterator<Item = HolderId> {
        self.lock(lock).holders.held(&self.holders).map(HolderId)
    }

    /// The key's holder with this token, which may be [`Stage::Removed`].
    #[inline]
    pub fn by_token(&self, lock: LockId, token: u64) -> Option<HolderId> {
        self.lock(lock)
            .holders
            .by_token(&self.holders, token)
            .map(HolderId)
    }

    /// The holder of the key set with this token, which may be [`Stage::Removed`].
    pub fn set_by_token(&self, token: u64) -> Option<HolderId> {
        self.sets_by_token.get(&token).copied()
    }

    /// The holder of `key` with this token in the applied state.
    #[inline]
    pub fn current(&self, key_hash: u64, key: &[u8], token: u64) -> Option<HolderId> {
        self.by_token(self.find_lock(key_hash, key)?, token)
            .filter(|&id| self.get(id).is_held())
    }

    /// A [`Stage::Held`] holder with this token, of a key with this hash.
    pub fn held_by_hash(&self, key_hash: u64, token: u64) -> Option<HolderId> {
        let holder_of = |id| {
            self.by_token(LockId(id), token)
                .filter(|&it| self.get(it).stage == Stage::Held)
        };
        let is_match = |id| self.key_hash(LockId(id)) == key_hash && holder_of(id).is_some();
        holder_of(self.by_key.find(index_hash(key_hash), is_match)?)
    }

    /// The latest of the owner's holders that `is_match` accepts.
    ///
    /// An owner has at most one active holder per key. So do all version 3 acquires together, which
    /// have no owner, because they are exclusive.
    pub fn by_owner(
        &self,
        lock: LockId,
        owner: Option<Owner>,
        is_match: impl Fn(&Holder) -> bool,
    ) -> Option<HolderId> {
        self.lock(lock)
            .holders
            .by_owner(&self.holders, owner, is_match)
            .map(HolderId)
    }

    /// The holder that stands for the whole grant: the set's for its first member, `None` for a later
    /// member, and otherwise `id` itself.
    pub fn whole(&self, id: HolderId) -> Option<HolderId> {
        let Target::Member(lock) = self.get(id).target else {
            return Some(id);
        };
        self.set_by_token(self.get(id).grant.token)
            .filter(|&set| self.first_key(set) == self.key(lock))
    }

    /// The holder's key, or the first key of a whole set.
    #[inline]
    pub fn first_key(&self, id: HolderId) -> &[u8] {
        match self.get(id).target {
            Target::Key(lock) | Target::Member(lock) => self.key(lock),
            Target::Set(set) => self.sets[set as usize].0.as_set().first(),
        }
    }

    /// The keys and modes of a whole set.
    pub fn key_set(&self, id: HolderId) -> Option<&(OwnedKeySet, Modes)> {
        match self.get(id).target {
            Target::Key(_) | Target::Member(_) => None,
            Target::Set(set) => Some(&self.sets[set as usize]),
        }
    }
}

/// A holder's life cycle.
impl Holders {
    /// Adds a holder that is reserved or being granted. Returns `None` if its credential is at its quota.
    pub fn add_incoming(
        &mut self,
        target: Target,
        stage: Stage,
        claim: &Claim,
        locks_total: usize,
    ) -> Option<HolderId> {
        let fits = self.quotas.try_add(claim.credential, locks_total);
        fits.then(|| self.insert(Holder::new(target, stage, claim.into())))
    }

    /// Adds a grant to the applied state and starts its lease. Returns `None` if that would break the holder
    /// rule. `incoming` is the holder that was set aside for it, with the same owner and limit.
    pub fn grant(
        &mut self,
        granted_ms: i64,
        target: Target,
        incoming: Option<HolderId>,
        grant: &Grant,
    ) -> Option<HolderId> {
        if target
            .lock()
            .is_some_and(|lock| !self.admits(lock, grant.max_holders, Counted::APPLIED))
        {
            return None;
        }
        let counted = incoming.map_or(0, |id| self.get(id).grant.credential);
        if counted != grant.credential {
            self.quotas.add(counted, -1);
            self.quotas.add(grant.credential, 1);
        }
        let id = match incoming {
            Some(id) => {
                self.holders[id.0 as usize].grant = *grant;
                self.set_stage(id, Stage::Held);
                id
            }
            None => self.insert(Holder::new(target, Stage::Held, *grant)),
        };
        self.holders[id.0 as usize].epoch = self.epoch;
        self.start_lease(id, granted_ms);
        self.count_applied(id, 1);
        Some(id)
    }

    /// Like [`Holders::grant`] for a whole key set, whose members are granted separately. They carry the
    /// owner and the credential. Returns `None` if the token is in use.
    pub fn grant_set(
        &mut self,
        granted_ms: i64,
        keys: KeySet<'_>,
        modes: Modes,
        grant: &Grant,
    ) -> Option<HolderId> {
        if self.sets_by_token.contains_key(&grant.token) {
            return None;
        }
        let grant = Grant {
            token: grant.token,
            lease_ms: grant.lease_ms,
            ..Grant::default()
        };
        let target = Target::Set(self.sets.insert((keys.into(), modes)) as u32);
        self.grant(granted_ms, target, None, &grant)
    }

    /// Records that the holder's Release or Expire is proposed.
    pub fn begin_removal(&mut self, id: HolderId, kind: Removal) {
        assert_eq!(
            self.get(id).stage,
            Stage::Held,
            "a second removal of one holder"
        );
        self.leases.cancel(&mut self.holders, id.0);
        self.set_stage(id, Stage::Removing(kind));
    }

    /// Undoes [`Holders::begin_removal`], because the command was dropped.
    pub fn abort_removal(&mut self, id: HolderId) {
        self.set_stage(id, Stage::Held);
        self.start_lease(id, self.get(id).granted_ms);
    }

    /// Takes a holder out of the applied state. It stays as [`Stage::Removed`] if the table still `awaits`
    /// a removal of its own, and is deleted otherwise.
    pub fn revoke(&mut self, id: HolderId, awaits: Option<Removal>) {
        self.preserve(id);
        self.leases.cancel(&mut self.holders, id.0);
        self.count_applied(id, -1);
        match awaits {
            Some(kind) => self.set_stage(id, Stage::Removed(kind)),
            None => self.delete(id),
        }
    }

    /// Deletes a holder that is not in the applied state.
    pub fn discard(&mut self, id: HolderId) {
        assert!(!self.get(id).is_held(), "discarded an applied holder");
        self.delete(id);
    }

    /// Moves this table's holders from the present quotas, which it returns, to `quotas`.
    pub fn replace_quotas(&mut self, quotas: BTreeMap<u32, Quota>) -> BTreeMap<u32, Quota> {
        self.quotas.replace(quotas)
    }

    fn insert(&mut self, holder: Holder) -> HolderId {
        let (lock, token) = (holder.target.lock(), holder.grant.token);
        let id = raise_bound(&mut self.totals.holder_bound, self.holders.insert(holder));
        match lock {
            Some(lock) => {
                self.locks[lock.0 as usize]
                    .holders
                    .insert(&self.holders, id);
                self.count_active(lock, 1);
            }
            None => _ = self.sets_by_token.insert(token, HolderId(id)),
        }
        HolderId(id)
    }

    fn set_stage(&mut self, id: HolderId, stage: Stage) {
        let holder = &mut self.holders[id.0 as usize];
        let (was_active, before) = (holder.is_active(), holder.stage);
        holder.stage = stage;
        let Some(lock) = holder.target.lock() else {
            return;
        };
        self.locks[lock.0 as usize]
            .holders
            .update(id.0, holder, before);
        if holder.is_active() != was_active {
            let change = if was_active { -1 } else { 1 };
            self.quotas.add(holder.grant.credential, change.into());
            self.count_active(lock, change);
        }
    }

    fn delete(&mut self, id: HolderId) {
        let holder = self.holders.remove(id.0 as usize);
        match holder.target {
            Target::Key(lock) | Target::Member(lock) => {
                self.locks[lock.0 as usize].holders.remove(id.0, &holder);
                if holder.is_active() {
                    self.quotas.add(holder.grant.credential, -1);
                    self.count_active(lock, -1);
                }
            }
            Target::Set(set) => {
                self.sets.remove(set as usize);
                self.sets_by_token.remove(&holder.grant.token);
            }
        }
    }

    #[inline]
    fn count_active(&mut self, lock: LockId, change: i32) {
        let active = &mut self.locks[lock.0 as usize].active_holders;
        self.totals.co_holders -= active.saturating_sub(1) as usize;
        *active = active.strict_add_signed(change);
        self.totals.co_holders += active.saturating_sub(1) as usize;
    }

    #[inline(always)]
    fn count_applied(&mut self, id: HolderId, change: i64) {
        let Holder { target, grant, .. } = &self.holders[id.0 as usize];
        let Some(lock) = target.lock() else { return };
        let hash = grant.hash(self.key(lock));
        let totals = &mut self.totals;
        totals.state_sum = match change > 0 {
            true => totals.state_sum.wrapping_add(hash),
            false => totals.state_sum.wrapping_sub(hash),
        };
        totals.held = totals.held.strict_add_signed(change);
        if grant.attempt.is_some() {
            totals.owned = totals.owned.strict_add_signed(change);
        }
        if !grant.max_holders.is_exclusive() {
            totals.shared = totals.shared.strict_add_signed(change);
        }
    }
}

/// Keys on one shard may have equal low or high hash bits, which would collide in the index.
fn index_hash(key_hash: u64) -> u64 {
    key_hash.rotate_right(20)
}

fn raise_bound(bound: &mut u32, index: usize) -> u32 {
    assert!(index < NIL as usize, "a slab index exceeds 32 bits");
    *bound = (*bound).max(index as u32 + 1);
    index as u32
}
