//! A committed command changes the holders, and the client gets its reply.

use smallvec::SmallVec;

use super::{LockTable, Role};
use crate::bug;
use crate::locks::limits::{KEY_BYTES_MAX, LEASE_MS_MAX, SET_KEYS_MAX};
use crate::locks::parts::holders::{Grant, Holder, Removal, Stage, Target};
use crate::locks::parts::in_flight::Completion;
use crate::locks::parts::requests::Parent;
use crate::locks::parts::sets::SetStage;
use crate::locks::rules::deadlines::Phase;
use crate::locks::types::{
    Applied, Attempt, Command, FRONT, GrantRef, HolderId, KeySet, LockId, LockReply, MaxHolders,
    Modes, Outputs, PendingId, Proposer, Refusal, SetId, SetMessage,
};

impl LockTable {
    /// Applies a committed entry. Never fails. The table identifies every entry by its token, which
    /// rises with the log index, and a grant gets the token of its entry.
    ///
    /// Entries must arrive in log order. Those at or below [`LockTable::applied_token`] are ignored.
    pub fn apply(
        &mut self,
        now_ms: u64,
        entry_token: u64,
        key_hash: u64,
        command: Command<'_>,
        proposer: Proposer,
        out: &mut Outputs,
    ) -> Applied {
        self.observe(now_ms);
        let own = proposer == Proposer::Own;
        if entry_token <= self.applied_token {
            self.end_call();
            return Applied::Noop;
        }
        self.applied_token = entry_token;
        if !(1..=KEY_BYTES_MAX).contains(&command.key().len()) {
            self.end_call();
            return Applied::Noop;
        }
        let grant = |lease_ms: u32, max_holders| Grant {
            token: entry_token,
            // An overlong lease would panic the timer wheel. Decoding rejects those too.
            lease_ms: lease_ms.min(LEASE_MS_MAX),
            attempt: command.attempt(),
            credential: command.credential(),
            max_holders,
        };
        let applied = match command {
            Command::Grant {
                key,
                lease_ms,
                max_holders,
                ..
            } => self.apply_grant(key_hash, key, &grant(lease_ms, max_holders), own, out),
            Command::GrantSet {
                keys,
                lease_ms,
                modes,
                ..
            } => self.apply_set_grant(keys, modes, grant(lease_ms, modes.0[0]), own, out),
            Command::Release { key, token } => {
                self.apply_removal(key_hash, key, token, Removal::Release, own, out)
            }
            Command::Expire { key, token } => {
                self.apply_removal(key_hash, key, token, Removal::Expire, own, out)
            }
            Command::ReleaseSet { keys, token } => {
                self.apply_set_removal(keys, token, Removal::Release, own, out)
            }
            Command::ExpireSet { keys, token } => {
                self.apply_set_removal(keys, token, Removal::Expire, own, out)
            }
        };
        self.flush_mailbox(out);
        self.end_call_with(out);
        applied
    }

    fn apply_grant(
        &mut self,
        key_hash: u64,
        key: &[u8],
        grant: &Grant,
        own: bool,
        out: &mut Outputs,
    ) -> Applied {
        let found = self.find_committed(key_hash, key, own);
        let lock = found.unwrap_or_else(|| self.holders.insert_lock(key_hash, key));
        // A Grant from another leader or from before a restart is kept, because a client may hold it.
        let holder = own
            .then(|| self.take_grant(found, grant.attempt, grant.max_holders))
            .flatten();
        if !self.grant_key(Target::Key(lock), holder, grant) {
            if let Some(holder) = holder {
                self.requeue(lock, holder, out);
            }
            self.settle(lock, out);
            return Applied::GrantRejected;
        }
        self.count_if_resumed(key_hash, grant);
        let token = grant.token;
        if let Some(id) = holder {
            let request = self.in_flight.take_requester(id);
            self.deliver(request, GrantRef { holder, token }, out);
        }
        Applied::Granted { token }
    }

    /// Every shard grants the keys that it owns. The home shard also adds the holder of the whole set.
    fn apply_set_grant(
        &mut self,
        keys: KeySet<'_>,
        modes: Modes,
        mut grant: Grant,
        own: bool,
        out: &mut Outputs,
    ) -> Applied {
        let first_hash = self.sharding.hash_if_owned(keys.first());
        // Granting the first key uses up the reservation that leads to the acquire.
        let acquire = first_hash
            .filter(|_| own)
            .and_then(|hash| self.take_set_grant(hash, keys, grant.attempt));
        let mut is_rejected = false;
        for (key, max_holders) in keys.iter().zip(modes.0) {
            if let Some(hash) = self.sharding.hash_if_owned(key) {
                let lock = self.holders.find_or_insert_lock(hash, key);
                let reserved = own
                    .then(|| self.reserved_for(lock, grant.attempt))
                    .flatten();
                let reserved =
                    reserved.filter(|&it| self.holders.get(it).grant.max_holders == max_holders);
                grant.max_holders = max_holders;
                is_rejected |= !self.grant_key(Target::Member(lock), reserved, &grant);
            }
        }
        if let Some(hash) = first_hash {
            self.holders
                .grant_set(self.now_ms.cast_signed(), keys, modes, &grant);
            self.count_if_resumed(hash, &grant);
        }
        if let Some(id) = acquire {
            self.sets.set_stage(id, SetStage::Applying);
        }
        if own {
            self.report_applied(keys, acquire.map(Completion::Grant), is_rejected, out);
        }
        match is_rejected {
            true => Applied::GrantRejected,
            false => Applied::Granted { token: grant.token },
        }
    }

    /// Returns `false` if the holder rule forbids the grant.
    fn grant_key(&mut self, target: Target, incoming: Option<HolderId>, grant: &Grant) -> bool {
        let holder = self
            .holders
            .grant(self.now_ms.cast_signed(), target, incoming, grant);
        match holder {
            Some(_) => self.counters.grants += 1,
            None => self.counters.grants_rejected += 1,
        }
        holder.is_some()
    }

    fn count_if_resumed(&mut self, key_hash: u64, grant: &Grant) {
        if grant.attempt.is_some_and(Attempt::is_resume) {
            self.count_for_regrants(key_hash, grant, self.now_ms.cast_signed());
        }
    }

    /// Sends a new grant to its requester, or releases it if the requester has stopped waiting. The caller has
    /// taken the request from its parent.
    fn deliver(&mut self, request: Option<PendingId>, grant: GrantRef, out: &mut Outputs) {
        if let Some(id) = request {
            let request = self.requests.get(id);
            let Phase::Granting { queued_ms } = request.phase else {
                unreachable!("a grant for a request in phase {:?}", request.phase);
            };
            let acquired = LockReply::Acquired {
                token: grant.token,
                grant,
                queued_ms,
            };
            let timeout = request.check_deadline(self.now_ms).err();
            out.replies
                .push((self.requests.remove(id), timeout.unwrap_or(acquired)));
            if timeout.is_none() {
                return;
            }
        }
        if !bug::KeepsAbandonedGrants.injected() {
            self.release_abandoned(grant, out);
        }
    }

    /// Returns the requester of a rejected Grant to the head of the queue, or fails it if it cannot wait.
    fn requeue(&mut self, lock: LockId, holder: HolderId, out: &mut Outputs) {
        self.holders.discard(holder);
        let Some(id) = self.in_flight.requester(holder) else {
            return;
        };
        let try_once = self.requests.get(id).requester.claim.try_once;
        if try_once || self.role != Role::Serving {
            return self.finish(id, rejection_reply(try_once), out);
        }
        self.in_flight.detach(holder, id);
        self.requests
            .set_phase(id, Phase::Waiting, Parent::Queue(lock));
        self.queues.insert(self.now_ms, lock, id, Some(FRONT));
        if let Err(reply) = self.requests.get(id).check_deadline(self.now_ms) {
            self.refuse_waiter(id, reply, out);
        }
    }
}

/// The reply if a grant broke the holder rule. NotActive makes the client retry.
fn rejection_reply(try_once: bool) -> LockReply {
    match try_once {
        true => LockReply::Busy(Refusal::KeyHeld),
        false => LockReply::NotActive,
    }
}

/// Release and Expire.
impl LockTable {
    fn apply_removal(
        &mut self,
        key_hash: u64,
        key: &[u8],
        token: u64,
        kind: Removal,
        own: bool,
        out: &mut Outputs,
    ) -> Applied {
        let lock = self.find_committed(key_hash, key, own);
        let mut holder = lock.and_then(|it| self.holders.by_token(it, token));
        let proposed = own.then(|| self.take_removal(holder, kind)).flatten();
        if bug::ExpireWithoutToken.injected() && kind == Removal::Expire {
            holder = holder.or_else(|| self.holders.held(lock?).next());
        }
        let was_held = holder.is_some_and(|it| self.revoke(it, proposed.is_some(), out));
        if let Some(holder) = proposed {
            self.complete_removal(holder, was_held, out);
        }
        if let Some(lock) = lock {
            self.settle(lock, out);
        }
        self.count_removal(kind, was_held)
    }

    fn apply_set_removal(
        &mut self,
        keys: KeySet<'_>,
        token: u64,
        kind: Removal,
        own: bool,
        out: &mut Outputs,
    ) -> Applied {
        let (mut any_held, mut completion) = (false, None);
        for key in keys.iter() {
            if let Some(hash) = self.sharding.hash_if_owned(key)
                && let Some(lock) = self.holders.find_lock(hash, key)
                && let Some(member) = self.holders.by_token(lock, token)
            {
                let is_proposed = false;
                any_held |= self.revoke(member, is_proposed, out);
                self.settle(lock, out);
            }
        }
        if self.sharding.shard_of(keys.first()) == self.sharding.shard {
            let holder = self.holders.set_by_token(token);
            let proposed = own.then(|| self.take_removal(holder, kind)).flatten();
            let was_held = holder.is_some_and(|it| self.revoke(it, proposed.is_some(), out));
            completion = proposed.map(|holder| Completion::Removal { holder, was_held });
            any_held |= was_held;
        }
        if own {
            let is_rejected = false;
            self.report_applied(keys, completion, is_rejected, out);
        }
        self.count_removal(kind, any_held)
    }

    /// Takes a holder out of the applied state, and returns whether it was in it. `is_proposed` means that
    /// this table proposed the removal, and will call [`LockTable::complete_removal`].
    fn revoke(&mut self, id: HolderId, is_proposed: bool, out: &mut Outputs) -> bool {
        let holder = self.holders.get(id);
        if !holder.is_held() {
            return false;
        }
        // A follower may apply a grant and its release together, as it does after a restart.
        if self.role != Role::Following && holder.target.lock().is_some() {
            out.held_ms
                .push(self.now_ms.saturating_add_signed(-holder.granted_ms));
        }
        let awaits = match (holder.stage, holder.target) {
            // The holder of the whole set awaits the command.
            (_, Target::Member(_)) if !is_proposed => None,
            (Stage::Removing(kind), _) => Some(kind),
            _ => None,
        };
        self.holders.revoke(id, awaits);
        if awaits.is_some() && !is_proposed {
            self.finish_duplicates(id, LockReply::NotFound, out);
        }
        true
    }

    fn complete_removal(&mut self, holder: HolderId, was_held: bool, out: &mut Outputs) {
        let reply = match was_held {
            true => LockReply::Released,
            false => LockReply::NotFound,
        };
        self.finish_requester(holder, reply, out);
        self.finish_duplicates(holder, LockReply::NotFound, out);
        self.holders.discard(holder);
    }

    fn count_removal(&mut self, kind: Removal, existed: bool) -> Applied {
        let all = &mut self.counters;
        let (counter, applied) = match (kind, existed) {
            (Removal::Release, true) => (&mut all.releases, Applied::Released),
            (Removal::Release, false) => (&mut all.releases_missed, Applied::NotFound),
            (Removal::Expire, true) => (&mut all.expires, Applied::Expired { existed }),
            (Removal::Expire, false) => (&mut all.expires_missed, Applied::Expired { existed }),
        };
        *counter += 1;
        applied
    }
}

/// A key set's client gets its reply once the shards of all its keys have applied the command.
impl LockTable {
    /// Reports the entry that was just applied to the home shard, which alone has a `completion`.
    fn report_applied(
        &mut self,
        keys: KeySet<'_>,
        completion: Option<Completion>,
        is_rejected: bool,
        out: &mut Outputs,
    ) {
        let entry_token = self.applied_token;
        let Some(completion) = completion else {
            let message = SetMessage::Applied {
                entry_token,
                is_rejected,
            };
            return self
                .mailbox
                .send(self.sharding.shard_of(keys.first()), message);
        };
        let mut others = SmallVec::<[u16; SET_KEYS_MAX]>::new();
        for shard in keys.iter().skip(1).map(|it| self.sharding.shard_of(it)) {
            if shard != self.sharding.shard && !others.contains(&shard) {
                others.push(shard);
            }
        }
        if others.is_empty() || bug::RepliesBeforeAllApplied.injected() {
            return self.complete_set(entry_token, completion, is_rejected, out);
        }
        self.in_flight
            .expect_reports(entry_token, completion, 1 + others.len() as u32);
        self.on_set_applied(entry_token, is_rejected, out);
    }

    pub(super) fn on_set_applied(
        &mut self,
        entry_token: u64,
        is_rejected: bool,
        out: &mut Outputs,
    ) {
        if let Some((completion, is_rejected)) =
            self.in_flight
                .report(entry_token, is_rejected, self.applied_token)
        {
            self.complete_set(entry_token, completion, is_rejected, out);
        }
    }

    fn complete_set(
        &mut self,
        entry_token: u64,
        completion: Completion,
        is_rejected: bool,
        out: &mut Outputs,
    ) {
        let grant = GrantRef {
            holder: None,
            token: entry_token,
        };
        match completion {
            Completion::Grant(id) if is_rejected => {
                let try_once = self.sets.get(id).is_some_and(|it| it.claim.try_once);
                self.fail_set(id, rejection_reply(try_once), out);
                self.release_abandoned(grant, out);
            }
            // The grant has used up every reservation.
            Completion::Grant(id) => {
                let request = self.sets.remove(id).request;
                self.deliver(request, grant, out);
            }
            Completion::Removal { holder, was_held } => {
                self.complete_removal(holder, was_held, out)
            }
        }
    }
}

/// Finding the record of a command that is no longer in flight. The order of proposals does not identify it,
/// because a later one can be dropped before an earlier one commits.
impl LockTable {
    fn find_committed(&self, key_hash: u64, key: &[u8], own: bool) -> Option<LockId> {
        let has_key =
            |&it: &LockId| own && self.holders.has_lock(it) && self.holders.key(it) == key;
        self.in_flight
            .next_lock()
            .filter(has_key)
            .or_else(|| self.holders.find_lock(key_hash, key))
    }

    pub(super) fn take_grant(
        &mut self,
        lock: Option<LockId>,
        attempt: Option<Attempt>,
        max_holders: MaxHolders,
    ) -> Option<HolderId> {
        let is_match = |it: &Holder| {
            (it.stage, it.grant.attempt, it.grant.max_holders)
                == (Stage::Granting, attempt, max_holders)
        };
        let holder = lock.and_then(|lock| {
            self.holders
                .by_owner(lock, attempt.map(|it| it.owner), is_match)
        });
        self.end_command(lock, holder)
    }

    /// The reservation of the first key leads to the acquire.
    pub(super) fn take_set_grant(
        &mut self,
        first_hash: u64,
        keys: KeySet<'_>,
        attempt: Option<Attempt>,
    ) -> Option<SetId> {
        let find = || {
            let lock = self.holders.find_lock(first_hash, keys.first())?;
            let id = self.proposed_set(self.reserved_for(lock, attempt)?)?;
            (self.sets.get(id)?.keys.as_set() == keys).then_some(id)
        };
        self.end_command(None, find())
    }

    pub(super) fn take_removal(
        &mut self,
        holder: Option<HolderId>,
        kind: Removal,
    ) -> Option<HolderId> {
        let stages = [Stage::Removing(kind), Stage::Removed(kind)];
        let awaits = |&id: &HolderId| stages.contains(&self.holders.get(id).stage);
        let lock = holder.and_then(|it| self.holders.get(it).target.lock());
        self.end_command(lock, holder.filter(awaits))
    }

    fn end_command<T>(&mut self, lock: Option<LockId>, record: Option<T>) -> Option<T> {
        match record {
            Some(_) => self.in_flight.end(lock),
            None => self.counters.unexpected += 1,
        }
        record
    }

    /// The holder that reserves `lock` for the key set of `attempt`, or for an earlier attempt.
    fn reserved_for(&self, lock: LockId, attempt: Option<Attempt>) -> Option<HolderId> {
        let is_reserved = |it: &Holder| matches!(it.stage, Stage::Reserved { .. });
        self.holders
            .by_owner(lock, attempt.map(|it| it.owner), is_reserved)
    }

    /// The acquire whose first key this holder reserves, if its GrantSet is in flight.
    pub(super) fn proposed_set(&self, holder: HolderId) -> Option<SetId> {
        let Stage::Reserved { set, key_index, .. } = self.holders.get(holder).stage else {
            return None;
        };
        (key_index == 0 && self.sets.get(set)?.stage == SetStage::Granting).then_some(set)
    }
}
