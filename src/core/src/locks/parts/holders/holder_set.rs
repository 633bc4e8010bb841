//! The set of a key's holders.
//!
//! Two holders, which is all that an exclusive lock needs for a handoff, are stored inline and
//! scanned. More are indexed, so that no operation visits them all.

use std::collections::BTreeMap;
use std::hash::BuildHasher;

use hashbrown::{DefaultHashBuilder, HashTable};
use slab::Slab;

use super::holder::{Holder, Stage};
use crate::locks::collections::NIL;
use crate::locks::types::{MaxHolders, Owner};

/// Selects the holders that the holder rule counts: whether they are incoming, held or being removed.
#[derive(Clone, Copy)]
pub struct Counted([bool; 3]);

impl Counted {
    /// For a committed grant.
    pub const APPLIED: Self = Self([false, true, true]);
    /// For a new grant, which follows the proposed removals in the log.
    pub const ACTIVE: Self = Self([true, true, false]);
    pub const INCOMING: Self = Self([true, false, false]);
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
pub enum HolderSet {
    /// Unused positions are `NIL`.
    Inline([u32; 2]),
    Indexed(Box<Index>),
}

#[derive(Debug, Default)]
pub struct Index {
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
        if holder.grant.token != 0 {
            self.by_token.insert(holder.grant.token, id);
        }
        self.tally(holder, holder.stage, 1);
    }

    fn remove(&mut self, id: u32, holder: &Holder) {
        let hash = self.hasher.hash_one(holder.owner());
        match self.by_owner.find_entry(hash, |it| it.1 == id) {
            Ok(entry) => drop(entry.remove()),
            Err(_) => unreachable!("holder {id} is missing from its key's index"),
        }
        self.by_token.remove(&holder.grant.token);
        self.tally(holder, holder.stage, -1);
    }

    fn tally(&mut self, holder: &Holder, stage: Stage, change: i8) {
        let Some(class) = class(stage) else {
            return;
        };
        let (total, by_limit) = &mut self.tallies[class];
        let count = by_limit.entry(holder.grant.max_holders).or_default();
        *total = total.strict_add_signed(change.into());
        *count = count.strict_add_signed(change.into());
        if *count == 0 {
            by_limit.remove(&holder.grant.max_holders);
        }
    }
}

/// `all` has the holders of all keys.
impl HolderSet {
    pub const EMPTY: Self = Self::Inline([NIL; 2]);

    pub fn is_empty(&self) -> bool {
        matches!(self, Self::Inline([NIL, NIL]))
    }

    #[inline]
    pub fn count(&self, all: &Slab<Holder>, Counted(counted): Counted) -> (usize, MaxHolders) {
        let (mut count, mut strictest) = (0, MaxHolders::SHARED);
        let mut add = |class: Option<usize>, holders: usize, limit: MaxHolders| {
            if class.is_some_and(|class| counted[class]) {
                (count, strictest) = (count + holders, strictest.min(limit));
            }
        };
        match self {
            Self::Inline(ids) => {
                for holder in ids.iter().filter_map(|&id| all.get(id as usize)) {
                    add(class(holder.stage), 1, holder.grant.max_holders);
                }
            }
            Self::Indexed(index) => {
                for (class, (total, by_limit)) in index.tallies.iter().enumerate() {
                    if let Some((&limit, _)) = by_limit.first_key_value() {
                        add(Some(class), *total, limit);
                    }
                }
            }
        }
        (count, strictest)
    }

    #[inline]
    pub fn by_token(&self, all: &Slab<Holder>, token: u64) -> Option<u32> {
        let has_token =
            |&id: &u32| id != NIL && token != 0 && all[id as usize].grant.token == token;
        match self {
            Self::Inline(ids) => ids.iter().copied().find(has_token),
            Self::Indexed(index) => index.by_token.get(&token).copied(),
        }
    }

    pub fn by_owner(
        &self,
        all: &Slab<Holder>,
        owner: Option<Owner>,
        is_match: impl Fn(&Holder) -> bool,
    ) -> Option<u32> {
        let accepts = |&id: &u32| {
            all.get(id as usize)
                .is_some_and(|it| it.owner() == owner && is_match(it))
        };
        let age = |&id: &u32| (all[id as usize].grant.token, id);
        match self {
            Self::Inline([only, NIL] | [NIL, only]) => accepts(only).then_some(*only),
            Self::Inline(ids) => ids.iter().copied().filter(accepts).max_by_key(age),
            Self::Indexed(index) => {
                let similar = index.by_owner.iter_hash(index.hasher.hash_one(owner));
                similar.map(|it| it.1).filter(accepts).max_by_key(age)
            }
        }
    }

    pub fn held(&self, all: &Slab<Holder>) -> impl Iterator<Item = u32> {
        let (mut inline, indexed) = match self {
            Self::Inline(ids) => (*ids, None),
            Self::Indexed(index) => ([NIL; 2], Some(index.by_token.values().copied())),
        };
        inline.sort_unstable_by_key(|&id| all.get(id as usize).map(|it| it.grant.token));
        let ids = inline.into_iter().chain(indexed.into_iter().flatten());
        ids.filter(|&id| all.get(id as usize).is_some_and(Holder::is_held))
    }

    pub fn insert(&mut self, all: &Slab<Holder>, id: u32) {
        match self {
            Self::Inline([free @ NIL, _] | [_, free @ NIL]) => *free = id,
            Self::Inline([first, second]) => {
                let mut index = Box::<Index>::default();
                for id in [*first, *second, id] {
                    index.insert(id, &all[id as usize]);
                }
                *self = Self::Indexed(index);
            }
            Self::Indexed(index) => index.insert(id, &all[id as usize]),
        }
    }

    /// Call after a holder has left the stage `before`. It gets its token when it becomes held.
    pub fn update(&mut self, id: u32, holder: &Holder, before: Stage) {
        if let Self::Indexed(index) = self {
            index.tally(holder, before, -1);
            index.tally(holder, holder.stage, 1);
            if holder.stage == Stage::Held {
                index.by_token.insert(holder.grant.token, id);
            }
        }
    }

    pub fn remove(&mut self, id: u32, holder: &Holder) {
        match self {
            Self::Inline(ids) => ids[usize::from(ids[1] == id)] = NIL,
            Self::Indexed(index) => {
                index.remove(id, holder);
                if index.by_owner.len() == 1
                    && let Some(&(_, last)) = index.by_owner.iter().next()
                {
                    *self = Self::Inline([last, NIL]);
                }
            }
        }
    }
}
