//! The key set requests that this shard coordinates, because it owns their first key
//! (`docs/adr/0012-key-sets.md`). An acquire lasts until it fails or its GrantSet is complete.
//!
//! # Invariants
//! - An acquire requests its keys in ascending order, so that two sets cannot deadlock.
//! - Its GrantSet is proposed only after it has requested them all. Only then can it outlive its request.
//! - No acquire and token check have the same ID.
//! - The index by owner and the counts of keys match the acquires and the checks.

use std::collections::{BTreeMap, BTreeSet};

use crate::bug;
use crate::locks::limits::KEY_BYTES_PER_WAITER;
use crate::locks::types::{Claim, Modes, OwnedKeySet, Owner, PendingId, Sequence, SetId};

#[derive(Default)]
pub struct SetRequests {
    last_id: SetId,
    acquires: BTreeMap<SetId, Box<SetAcquire>>,
    by_owner: BTreeSet<(Owner, SetId)>,
    acquire_key_bytes: usize,
    checks: BTreeMap<SetId, TokenCheck>,
    check_keys: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetStage {
    Reserving,
    /// The GrantSet is in flight.
    Granting,
    /// The GrantSet is applied here, but not yet on every shard.
    Applying,
}

#[derive(Clone)]
pub struct SetAcquire {
    pub keys: OwnedKeySet,
    pub modes: Modes,
    /// The claim on the first key. Those on the others differ only in their mode.
    pub claim: Claim,
    /// For the first key. The other queues are joined at the tail.
    pub sequence: Sequence,
    pub stage: SetStage,
    /// The number of keys that are reserved, plus one while it waits for a key.
    pub requested: usize,
    pub request: Option<PendingId>,
}

/// A release that waits until the shards of its keys have checked its token.
pub struct TokenCheck {
    pub request: PendingId,
    pub keys: OwnedKeySet,
    /// The token of a release that dismisses waiters, and continues afterward.
    pub continues_with: Option<u64>,
    /// The number of replies to wait for.
    pub left: usize,
    /// Whether any key is held with the token.
    pub is_current: bool,
}

impl SetAcquire {
    /// The keys with their indexes, in the order of their reservation.
    pub fn keys_in_order(&self, id: SetId) -> impl Iterator<Item = (u8, &[u8])> {
        let start = 2 * usize::from(bug::ReservesOutOfOrder.injected() && id.0 % 2 == 1);
        let all = || (0..).zip(self.keys.as_set().iter());
        all().skip(start).chain(all().take(start))
    }
}

impl SetRequests {
    pub fn is_empty(&self) -> bool {
        self.acquires.is_empty() && self.checks.is_empty()
    }

    /// The number of waiters that the acquires count as.
    pub fn weight(&self) -> usize {
        self.acquires.len() + self.acquire_key_bytes / KEY_BYTES_PER_WAITER
    }

    /// The total number of keys of the checks.
    pub fn check_keys(&self) -> usize {
        self.check_keys
    }

    /// Returns an empty part that continues this one's IDs, because messages about them may be on their way.
    pub fn successor(&self) -> Self {
        Self {
            last_id: self.last_id,
            ..Self::default()
        }
    }

    pub fn next_id(&mut self) -> SetId {
        loop {
            self.last_id.0 = self.last_id.0.wrapping_add(1);
            if self.get(self.last_id).is_none() && !self.checks.contains_key(&self.last_id) {
                return self.last_id;
            }
        }
    }

    /// Returns `None` if the acquire has ended, as it may have before a message about it arrives.
    pub fn get(&self, id: SetId) -> Option<&SetAcquire> {
        self.acquires.get(&id).map(Box::as_ref)
    }

    /// Like `get`, for an acquire in [`SetStage::Reserving`] and its request.
    pub fn reserving(&self, id: SetId) -> Option<(&SetAcquire, PendingId)> {
        let set = self.get(id).filter(|it| it.stage == SetStage::Reserving)?;
        Some((set, set.request?))
    }

    pub fn of_owner(&self, owner: Owner) -> impl Iterator<Item = &SetAcquire> {
        let rest = self.by_owner.range((owner, SetId(0))..);
        rest.take_while(move |it| it.0 == owner)
            .map(|(_, id)| &*self.acquires[id])
    }

    /// The requests of the acquires, oldest first, and then those of the checks.
    pub fn requests(&self) -> Vec<PendingId> {
        let acquires = self.acquires.values().filter_map(|it| it.request);
        acquires
            .chain(self.checks.values().map(|it| it.request))
            .collect()
    }

    pub fn insert(&mut self, id: SetId, set: SetAcquire) {
        self.by_owner.extend(set.claim.owner().map(|it| (it, id)));
        self.acquire_key_bytes += set.keys.as_set().as_bytes().len();
        self.acquires.insert(id, Box::new(set));
    }

    pub fn set_requested(&mut self, id: SetId, requested: usize) {
        self.acquires.get_mut(&id).expect("an acquire").requested = requested;
    }

    pub fn set_stage(&mut self, id: SetId, stage: SetStage) {
        self.acquires.get_mut(&id).expect("an acquire").stage = stage;
    }

    pub fn remove(&mut self, id: SetId) -> Box<SetAcquire> {
        let set = self.acquires.remove(&id).expect("an acquire");
        self.acquire_key_bytes -= set.keys.as_set().as_bytes().len();
        if let Some(owner) = set.claim.owner() {
            self.by_owner.remove(&(owner, id));
        }
        set
    }

    /// Detaches a proposed acquire from its request, or removes a token check.
    pub fn detach(&mut self, id: SetId) {
        match self.acquires.get_mut(&id) {
            Some(set) => set.request = None,
            None => drop(self.remove_check(id)),
        }
    }

    pub fn insert_check(&mut self, id: SetId, check: TokenCheck) {
        self.check_keys += check.keys.as_set().len();
        self.checks.insert(id, check);
    }

    /// Records one key's reply. After the last one, removes the check and returns it.
    pub fn checked(&mut self, id: SetId, is_current: bool) -> Option<TokenCheck> {
        let check = self.checks.get_mut(&id)?;
        check.left -= 1;
        check.is_current |= is_current;
        (check.left == 0).then(|| self.remove_check(id))?
    }

    fn remove_check(&mut self, id: SetId) -> Option<TokenCheck> {
        let check = self.checks.remove(&id)?;
        self.check_keys -= check.keys.as_set().len();
        Some(check)
    }
}

/// Invariants, and the views that those of the table need.
impl SetRequests {
    pub fn check_invariants(&self) {
        assert!(self.keys_are_requested_in_ascending_order());
        assert!(self.stages_follow_the_reservations());
        assert!(self.ids_are_unique());
        assert!(self.index_and_counts_match());
    }

    pub fn acquires(&self) -> impl Iterator<Item = (SetId, &SetAcquire)> {
        self.acquires.iter().map(|(&id, set)| (id, &**set))
    }

    pub fn checks(&self) -> impl Iterator<Item = (SetId, &TokenCheck)> {
        self.checks.iter().map(|(&id, check)| (id, check))
    }

    fn keys_are_requested_in_ascending_order(&self) -> bool {
        self.acquires().all(|(id, set)| {
            let keys = set
                .keys_in_order(id)
                .take(set.requested)
                .map(|(_, key)| key);
            keys.is_sorted_by(|earlier, later| earlier < later)
        })
    }

    fn stages_follow_the_reservations(&self) -> bool {
        self.acquires.values().all(|set| match set.stage {
            SetStage::Reserving => {
                set.request.is_some() && (1..=set.keys.as_set().len()).contains(&set.requested)
            }
            SetStage::Granting | SetStage::Applying => set.requested == set.keys.as_set().len(),
        })
    }

    fn ids_are_unique(&self) -> bool {
        !self.checks.keys().any(|id| self.acquires.contains_key(id))
    }

    fn index_and_counts_match(&self) -> bool {
        let owned = || {
            self.acquires()
                .filter_map(|(id, set)| Some((set.claim.owner()?, id)))
        };
        let bytes = self
            .acquires
            .values()
            .map(|set| set.keys.as_set().as_bytes().len());
        let keys = self.checks.values().map(|check| check.keys.as_set().len());
        owned().count() == self.by_owner.len()
            && owned().all(|entry| self.by_owner.contains(&entry))
            && (bytes.sum(), keys.sum()) == (self.acquire_key_bytes, self.check_keys)
    }
}

#[test]
fn each_invariant_can_fail() {
    use crate::locks::types::{FRONT, KeySet};

    const ID: SetId = SetId(1);
    let keys = || KeySet::known(b"\x03\x01a\x01b\x01c").into();
    let violates = |invariant, corrupt: &dyn Fn(&mut SetRequests)| {
        let mut sets = SetRequests::default();
        let set = SetAcquire {
            keys: keys(),
            modes: Modes::default(),
            claim: Claim::default(),
            sequence: FRONT,
            stage: SetStage::Reserving,
            requested: 2,
            request: Some(PendingId(0)),
        };
        sets.insert(ID, set);
        crate::locks::assert_violates(sets, SetRequests::check_invariants, invariant, corrupt);
    };
    violates("stages_follow_the_reservations", &|sets| sets.detach(ID));
    violates("stages_follow_the_reservations", &|sets| {
        sets.set_stage(ID, SetStage::Granting);
    });
    violates("ids_are_unique", &|sets| {
        let check = TokenCheck {
            request: PendingId(1),
            keys: keys(),
            continues_with: None,
            left: 2,
            is_current: false,
        };
        sets.insert_check(ID, check);
    });
    violates("index_and_counts_match", &|sets| sets.acquires.clear());
    violates("keys_are_requested_in_ascending_order", &|_| {
        bug::ReservesOutOfOrder.inject()
    });
}
