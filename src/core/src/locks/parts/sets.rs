//! The key set requests that this shard coordinates, because it owns their first key
//! (`docs/adr/0012-key-sets.md`).
//!
//! # Invariants
//! - An acquire requests its keys one at a time in ascending order, so that two sets cannot deadlock.
//! - It lasts until it fails or its GrantSet is complete. Once the GrantSet is proposed, it can outlive its request.
//! - An ID is not reused while messages about it may be on their way, even after a reset.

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

    /// Returns an empty part that continues this one's IDs.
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
