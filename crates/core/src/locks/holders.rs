//! The set of a key's holders, and the holder rule (`docs/adr/0024-sharing.md`).
//!
//! Two holders, which is all that an exclusive lock needs for a handoff, are stored inline and
//! scanned. More are indexed, so that no operation visits them all.

use std::collections::BTreeMap;
use std::hash::BuildHasher;

use hashbrown::{DefaultHashBuilder, HashTable};

use super::MaxHolders;
use super::collections::wheel::{NIL, TimerNode};
use super::entry::Locks;
use super::holder::{Holder, Stage};
use super::types::owner::{Attempt, Owner};
use crate::bug;

/// Selects the holders that the rule counts: whether they are incoming, held or being removed.
#[derive(Clone, Copy)]
pub(super) struct Counted([bool; 3]);

impl Counted {
    /// For a committed grant.
    pub(super) const APPLIED: Self = Self([false, true, true]);
    /// For a grant that this shard proposes, and that therefore follows its proposed removals.
    pub(super) const ACTIVE: Self = Self([true, true, false]);
    /// For a grant that another shard proposes, which can overtake this shard's removals.
    pub(super) const ALL: Self = Self([true, true, true]);
    pub(super) const INCOMING: Self = Self([true, false, false]);
}

/// The stage's position in [`Counted`].
fn class(stage: Stage) -> Option<usize> {
    match stage {
        Stage::Reserved { .. } | Stage::Granting => Some(0),
        Stage::Held => Some(1),
        Stage::Removing(_) => Some(2),
        Stage::Removed(_) => None,
    }
}

#[derive(Debug)]
pub(super) enum HolderSet {
    /// Unused positions are `NIL`.
    Inline([u32; 2]),
    Indexed(Box<Index>),
}

impl HolderSet {
    pub(super) const EMPTY: Self = Self::Inline([NIL; 2]);

    pub(super) fn is_empty(&self) -> bool {
        matches!(self, Self::Inline([NIL, NIL]))
    }
}

#[derive(Debug, Default)]
pub(super) struct Index {
    /// Every holder, with the hash of its owner. The order is random, so no result may depend on it.
    by_owner: HashTable<(u64, u32)>,
    hasher: DefaultHashBuilder,
    by_token: BTreeMap<u64, u32>,
    /// For each [`class`], the number of holders in total and by limit.
    tallies: [(usize, BTreeMap<MaxHolders, u32>); 3],
}

impl Index {
    fn insert(&mut self, id: u32, holder: &Holder) {
        let hash = self.hasher.hash_one(holder.owner());
        self.by_owner.insert_unique(hash, (hash, id), |it| it.0);
        if holder.token != 0 {
            self.by_token.insert(holder.token, id);
        }
        self.tally(holder, 1);
    }

    fn remove(&mut self, id: u32, holder: &Holder) {
        let hash = self.hasher.hash_one(holder.owner());
        match self.by_owner.find_entry(hash, |it| it.1 == id) {
            Ok(entry) => drop(entry.remove()),
            Err(_) => unreachable!("holder {id} is missing from its key's index"),
        }
        self.by_token.remove(&holder.token);
        self.tally(holder, -1);
    }

    fn tally(&mut self, holder: &Holder, change: i8) {
        let Some(class) = class(holder.stage) else {
            return;
        };
        let (total, by_limit) = &mut self.tallies[class];
        let count = by_limit.entry(holder.max_holders).or_default();
        *total = total.strict_add_signed(change.into());
        *count = count.strict_add_signed(change.into());
        if *count == 0 {
            by_limit.remove(&holder.max_holders);
        }
    }
}

impl Locks {
    /// The holder rule: whether one more holder keeps the key within its own and all others' limits.
    pub(super) fn admits(&self, lock: u32, max_holders: MaxHolders, counted: Counted) -> bool {
        let (count, strictest) = self.count(lock, counted);
        max_holders.allows(count + 1)
            && (strictest.allows(count + 1) || bug::IgnoresHoldersLimit.injected())
    }

    /// The number of counted holders, and their strictest limit.
    pub(super) fn count(&self, lock: u32, Counted(counted): Counted) -> (usize, MaxHolders) {
        let (mut count, mut strictest) = (0, MaxHolders::SHARED);
        let mut add = |class: Option<usize>, holders: usize, limit: MaxHolders| {
            if class.is_some_and(|class| counted[class]) {
                (count, strictest) = (count + holders, strictest.min(limit));
            }
        };
        match &self.get(lock).holders {
            HolderSet::Inline(ids) => {
                for holder in ids.iter().filter_map(|&id| self.lookup_holder(id)) {
                    add(class(holder.stage), 1, holder.max_holders);
                }
            }
            HolderSet::Indexed(index) => {
                for (class, (total, by_limit)) in index.tallies.iter().enumerate() {
                    if let Some((&limit, _)) = by_limit.first_key_value() {
                        add(Some(class), *total, limit);
                    }
                }
            }
        }
        (count, strictest)
    }

    /// The holder with this token, which may be [`Stage::Removed`].
    pub(super) fn by_token(&self, lock: u32, token: u64) -> Option<u32> {
        match &self.get(lock).holders {
            HolderSet::Inline(ids) => ids
                .iter()
                .copied()
                .find(|&id| id != NIL && token != 0 && self.holder(id).token == token),
            HolderSet::Indexed(index) => index.by_token.get(&token).copied(),
        }
    }

    /// The holder of `key` with this token in the applied state.
    pub(super) fn current(&self, key_hash: u64, key: &[u8], token: u64) -> Option<u32> {
        self.by_token(self.find(key_hash, key)?, token)
            .filter(|&id| self.holder(id).is_held())
    }

    /// The latest of the owner's holders that `is_match` accepts.
    ///
    /// An owner has at most one active holder per key. So do all version 3 acquires together, which
    /// have no owner, because they are exclusive.
    pub(super) fn by_owner(
        &self,
        lock: u32,
        owner: Option<Owner>,
        is_match: impl Fn(&Holder) -> bool,
    ) -> Option<u32> {
        let accepts = |id: &u32| {
            self.lookup_holder(*id)
                .is_some_and(|it| it.owner() == owner && is_match(it))
        };
        let age = |id: &u32| (self.holder(*id).token, *id);
        match &self.get(lock).holders {
            HolderSet::Inline(ids) => ids.iter().copied().filter(accepts).max_by_key(age),
            HolderSet::Indexed(index) => {
                let similar = index.by_owner.iter_hash(index.hasher.hash_one(owner));
                similar.map(|it| it.1).filter(accepts).max_by_key(age)
            }
        }
    }

    /// The holders in the applied state, oldest first.
    pub(super) fn held(&self, lock: u32) -> impl Iterator<Item = u32> {
        let (mut inline, indexed) = match &self.get(lock).holders {
            HolderSet::Inline(ids) => (*ids, None),
            HolderSet::Indexed(index) => ([NIL; 2], Some(index.by_token.values().copied())),
        };
        inline.sort_unstable_by_key(|&id| self.lookup_holder(id).map(|it| it.token));
        let all = inline.into_iter().chain(indexed.into_iter().flatten());
        all.filter(|&id| self.lookup_holder(id).is_some_and(Holder::is_held))
    }

    /// Adds a holder that is reserved or being granted. The caller counts it toward the quota.
    pub(super) fn add_holder(
        &mut self,
        lock: u32,
        stage: Stage,
        attempt: Option<Attempt>,
        credential: u32,
        max_holders: MaxHolders,
    ) -> u32 {
        let id = self.holders.insert(Holder {
            lock,
            stage,
            max_holders,
            token: 0,
            attempt,
            credential,
            request: NIL,
            granted_ms: 0,
            lease_timer: TimerNode::idle(),
            lease_ms: 0,
            is_set_member: false,
            epoch: 0,
        });
        assert!(id < NIL as usize, "holder index exceeds 32 bits");
        let id = id as u32;
        self.holder_bound = self.holder_bound.max(id + 1);
        let set = &mut self.slab[lock as usize].holders;
        match set {
            HolderSet::Inline([free @ NIL, _] | [_, free @ NIL]) => *free = id,
            HolderSet::Inline([first, second]) => {
                let mut index = Box::<Index>::default();
                for id in [*first, *second, id] {
                    index.insert(id, &self.holders[id as usize]);
                }
                *set = HolderSet::Indexed(index);
            }
            HolderSet::Indexed(index) => index.insert(id, &self.holders[id as usize]),
        }
        self.count_active(lock, false, true);
        id
    }

    pub(super) fn set_stage(&mut self, id: u32, stage: Stage) {
        let holder = &mut self.holders[id as usize];
        let (lock, was_active) = (holder.lock, holder.is_active());
        match &mut self.slab[lock as usize].holders {
            HolderSet::Inline(_) => holder.stage = stage,
            HolderSet::Indexed(index) => {
                index.tally(holder, -1);
                holder.stage = stage;
                index.tally(holder, 1);
            }
        }
        let is_active = holder.is_active();
        self.quotas.add(
            holder.credential,
            i64::from(is_active) - i64::from(was_active),
        );
        self.count_active(lock, was_active, is_active);
    }

    /// Makes an incoming holder [`Stage::Held`].
    pub(super) fn set_token(&mut self, id: u32, token: u64) {
        let holder = &mut self.holders[id as usize];
        holder.token = token;
        if let HolderSet::Indexed(index) = &mut self.slab[holder.lock as usize].holders {
            index.by_token.insert(token, id);
        }
        self.set_stage(id, Stage::Held);
    }

    pub(super) fn remove_holder(&mut self, id: u32) {
        let holder = self.holders.remove(id as usize);
        assert!(
            !holder.lease_timer.is_armed() && holder.request == NIL,
            "a holder was removed with its lease running or a request waiting"
        );
        let set = &mut self.slab[holder.lock as usize].holders;
        match set {
            HolderSet::Inline(ids) => ids[usize::from(ids[1] == id)] = NIL,
            HolderSet::Indexed(index) => {
                index.remove(id, &holder);
                if index.by_owner.len() == 1
                    && let Some(&(_, last)) = index.by_owner.iter().next()
                {
                    *set = HolderSet::Inline([last, NIL]);
                }
            }
        }
        self.quotas
            .add(holder.credential, -i64::from(holder.is_active()));
        self.count_active(holder.lock, holder.is_active(), false);
    }

    fn count_active(&mut self, lock: u32, before: bool, after: bool) {
        let active_holders = &mut self.slab[lock as usize].active_holders;
        self.co_holders -= active_holders.saturating_sub(1) as usize;
        *active_holders = *active_holders + u32::from(after) - u32::from(before);
        self.co_holders += active_holders.saturating_sub(1) as usize;
    }
}
