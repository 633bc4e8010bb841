//! A holder's Release or Expire is proposed.

use smallvec::SmallVec;

use super::{LockTable, Role};
use crate::bug;
use crate::locks::limits::SET_KEYS_MAX;
use crate::locks::parts::holders::{Removal, Stage, Target};
use crate::locks::parts::requests::{Parent, Requester};
use crate::locks::parts::sets::TokenCheck;
use crate::locks::rules::deadlines::Phase;
use crate::locks::types::{
    Claim, Dismissal, GrantRef, HolderId, KeySet, LockReply, Modes, Orphan, Outputs, Request,
    Scope, SetId, SetMessage, shard_of,
};

impl LockTable {
    /// Releases a lock whose Acquired reply could not be sent, unless that grant has already ended.
    pub fn undelivered(&mut self, now_ms: u64, grant: GrantRef, out: &mut Outputs) {
        self.observe(now_ms);
        self.release_abandoned(grant, out);
        self.flush_mailbox(out);
        self.end_call_with(out);
    }

    /// Starts the release of a key or key set, or returns the reply if it has nothing to wait for.
    pub(super) fn release(
        &mut self,
        request: &Request<'_>,
        scope: Scope,
        token: u64,
        out: &mut Outputs,
    ) -> Result<(), LockReply> {
        if self.role == Role::Following {
            return Err(LockReply::NotActive);
        }
        let requester = Requester {
            origin: request.origin,
            claim: Claim::default(),
            deadlines: self.deadlines(request),
        };
        let dismissal = request.dismissal.as_deref();
        if let Some(keys) = request.key_set() {
            return self.release_set(&requester, keys, token, dismissal, out);
        }
        let mut current = self.holders.current(request.key_hash, &request.key, token);
        if bug::ReleasesByOwner.injected() || bug::DismissesWithStaleToken.injected() {
            current = current.or_else(|| self.ignore_token(request, out));
        }
        // NotFound is safe even for a token above `applied_token`, since no acknowledged grant can
        // still be unapplied: a single node applies before replying, and a cluster leader has done
        // a ReadIndex before this call.
        let mut holder = current.ok_or(LockReply::NotFound)?;
        if let Target::Member(_) = self.holders.get(holder).target {
            holder = match self.holders.whole(holder) {
                Some(set) if scope == Scope::FirstKey => set,
                _ if bug::ReleasesPartOfSet.injected() => holder,
                _ => return Err(LockReply::GroupMismatch),
            };
        }
        if let Some(dismissal) = dismissal {
            self.dismiss(holder, dismissal, out);
        }
        self.release_holder(&requester, holder, out)
    }

    fn release_holder(
        &mut self,
        requester: &Requester,
        holder: HolderId,
        out: &mut Outputs,
    ) -> Result<(), LockReply> {
        let parent = Parent::Holder(holder);
        if self.holders.get(holder).stage == Stage::Held {
            let request = self.requests.insert(requester, Phase::Releasing, parent);
            self.in_flight.set_requester(holder, request);
            self.propose_removal(holder, Removal::Release, out);
        } else if self.in_flight.duplicate_count() < self.limits.duplicate_releases {
            let request = self.requests.insert(requester, Phase::Duplicate, parent);
            self.in_flight.add_duplicate(holder, request);
        } else {
            // Indeterminate is safe, because retrying a release is harmless.
            self.counters.duplicate_releases_refused += 1;
            return Err(LockReply::Indeterminate);
        }
        Ok(())
    }

    /// Proposes the Release or Expire of a held key or key set, and hands its keys to their next waiters.
    pub(super) fn propose_removal(&mut self, holder: HolderId, kind: Removal, out: &mut Outputs) {
        self.holders.begin_removal(holder, kind);
        if let Some(lock) = self.holders.get(holder).target.lock() {
            return self.hand_off(lock, holder, out);
        }
        self.propose([holder], out);
        let (term, token) = (self.queues.term(), self.holders.get(holder).grant.token);
        let mut members = SmallVec::<[HolderId; SET_KEYS_MAX]>::new();
        let (keys, _) = self.holders.key_set(holder).expect("a whole set");
        for key in keys.as_set().iter() {
            let key_hash = self.sharding.hash(key);
            match shard_of(key_hash, self.sharding.shards) {
                shard if shard == self.sharding.shard => {
                    members.extend(self.holders.current(key_hash, key, token))
                }
                shard => self.mailbox.send(
                    shard,
                    SetMessage::Removing {
                        term,
                        key_hash,
                        token,
                    },
                ),
            }
        }
        for member in members {
            self.hand_off_member(member, kind, out);
        }
    }

    /// Handles [`SetMessage::Removing`].
    pub(super) fn on_removing(&mut self, term: u64, key_hash: u64, token: u64, out: &mut Outputs) {
        // A removal from another term may have been dropped.
        if self.role != Role::Following
            && term == self.queues.term()
            && let Some(member) = self.holders.held_by_hash(key_hash, token)
        {
            // Only the home shard distinguishes a release from an expiry.
            self.hand_off_member(member, Removal::Release, out);
        }
    }

    fn hand_off_member(&mut self, member: HolderId, kind: Removal, out: &mut Outputs) {
        self.holders.begin_removal(member, kind);
        self.settle_all(self.holders.get(member).target.lock().as_slice(), out);
    }

    /// Releases a grant that no client will use, unless it is being removed already.
    pub(super) fn release_abandoned(&mut self, grant: GrantRef, out: &mut Outputs) {
        if let Some(id) = grant
            .holder
            .or_else(|| self.holders.set_by_token(grant.token))
            && let Some(holder) = self.holders.lookup(id)
            && (holder.grant.token, holder.stage) == (grant.token, Stage::Held)
        {
            self.counters.grants_abandoned += 1;
            match self.role {
                Role::Following => self.orphan(id, out),
                Role::Serving | Role::Stopping => self.propose_removal(id, Removal::Release, out),
            }
        }
    }

    /// Requests the new leader to release the holder's grant.
    pub(super) fn orphan(&self, holder: HolderId, out: &mut Outputs) {
        out.orphans.push(Orphan {
            key: self.holders.first_key(holder).into(),
            token: self.holders.get(holder).grant.token,
        });
    }

    /// This shard's members in `stage`, if the holder is that of a whole key set.
    pub(super) fn members_of(
        &self,
        holder: HolderId,
        stage: Stage,
    ) -> SmallVec<[HolderId; SET_KEYS_MAX]> {
        let token = self.holders.get(holder).grant.token;
        let keys = self
            .holders
            .key_set(holder)
            .into_iter()
            .flat_map(|it| it.0.as_set().iter());
        keys.filter_map(|key| {
            self.holders
                .current(self.sharding.hash_if_owned(key)?, key, token)
        })
        .filter(|&it| self.holders.get(it).stage == stage)
        .collect()
    }
}

/// Matching the keys of a release with those of its token.
impl LockTable {
    fn release_set(
        &mut self,
        requester: &Requester,
        keys: KeySet<'_>,
        token: u64,
        dismissal: Option<&Dismissal>,
        out: &mut Outputs,
    ) -> Result<(), LockReply> {
        let Some(holder) = self.holders.set_by_token(token) else {
            self.check_token(requester, keys, token, None);
            return Ok(());
        };
        let (held, modes) = self.holders.key_set(holder).expect("a whole set");
        let held = held.as_set();
        match (self.holders.get(holder).stage, dismissal) {
            // Other shards may still hold some keys, so every release of the token waits for them.
            (Stage::Removed(_), _) => self.release_holder(requester, holder, out),
            _ if held != keys => {
                let overlaps = held.iter().any(|key| keys.iter().any(|it| it == key));
                Err(wrong_keys_reply(overlaps))
            }
            // If the release were proposed now, another shard could choose the next holder before it dismisses.
            (Stage::Held, Some(dismissal))
                if (0..keys.len()).any(|it| dismissal.selects(it, &modes.0)) =>
            {
                self.check_token(requester, keys, token, Some((*dismissal, *modes)));
                Ok(())
            }
            _ => self.release_holder(requester, holder, out),
        }
    }

    /// Has each key's shard check whether the key is held with `token`. With a `dismissal`, only the
    /// selected keys are checked, and their waiters are dismissed.
    fn check_token(
        &mut self,
        requester: &Requester,
        keys: KeySet<'_>,
        token: u64,
        dismissal: Option<(Dismissal, Modes)>,
    ) {
        let id = self.sets.next_id();
        let mut check = TokenCheck {
            request: self
                .requests
                .insert(requester, Phase::Checking, Parent::Set(id)),
            keys: keys.into(),
            continues_with: dismissal.map(|_| token),
            left: 0,
            is_current: false,
        };
        for (key_index, key) in (0..).zip(keys.iter()) {
            if dismissal.is_none_or(|(it, modes)| it.selects(usize::from(key_index), &modes.0)) {
                let message = SetMessage::Check {
                    reservation: self.reservation(id, key_index),
                    key: key.into(),
                    token,
                    dismissal: dismissal.map(|it| it.0),
                };
                self.mailbox.send(self.sharding.shard_of(key), message);
                check.left += 1;
            }
        }
        self.sets.insert_check(id, check);
    }

    /// Handles [`SetMessage::Check`], and returns whether the token is current.
    pub(super) fn check_key(
        &mut self,
        key: &[u8],
        token: u64,
        dismissal: Option<Dismissal>,
        out: &mut Outputs,
    ) -> bool {
        let holder = self.holders.current(self.sharding.hash(key), key, token);
        if let (Some(holder), Some(dismissal)) = (holder, dismissal) {
            self.dismiss(holder, &dismissal, out);
            // The new head may be admissible beside a holder that is not exclusive.
            self.settle_all(self.holders.get(holder).target.lock().as_slice(), out);
        }
        holder.is_some()
    }

    pub(super) fn on_checked(&mut self, id: SetId, is_current: bool, out: &mut Outputs) {
        let Some(check) = self.sets.checked(id, is_current) else {
            return;
        };
        let requester = self.requests.get(check.request).requester;
        self.requests.remove(check.request);
        let result = match check.continues_with {
            // The grant may have ended meanwhile, so the release starts over.
            Some(token) => self.release_set(&requester, check.keys.as_set(), token, None, out),
            None => Err(wrong_keys_reply(check.is_current)),
        };
        if let Err(reply) = result {
            self.reply(requester.origin, reply, out);
        }
    }
}

fn wrong_keys_reply(token_holds_any: bool) -> LockReply {
    match token_holds_any {
        true => LockReply::GroupMismatch,
        false => LockReply::NotFound,
    }
}
