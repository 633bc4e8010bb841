//! A key set reserves its keys across shards (`docs/adr/0012-key-sets.md`).
//!
//! The *home shard*, which owns the set's first key, reserves the keys in order and then proposes one GrantSet.

use super::acquire::Claimed;
use super::{LockTable, Role, Vacated};
use crate::locks::parts::requests::{Parent, Requester};
use crate::locks::parts::sets::{SetAcquire, SetStage};
use crate::locks::rules::deadlines::{Deadlines, Phase};
use crate::locks::rules::resume::{Progress, Turn};
use crate::locks::types::{
    Claim, Command, KeySet, LockId, LockReply, Origin, Outputs, Owner, PendingId, Refusal, Request,
    Reservation, SetId, SetMessage,
};

/// On the home shard.
impl LockTable {
    /// `kept` is the acquire of an earlier attempt, whose reservations this one takes over.
    pub(super) fn acquire_set(
        &mut self,
        request: &Request<'_>,
        requester: &Requester,
        keys: KeySet<'_>,
        turn: Turn,
        kept: Option<SetId>,
        out: &mut Outputs,
    ) -> Result<(), LockReply> {
        if turn.prior == Progress::None && self.sets.weight() >= self.limits.waiters_total {
            return Err(LockReply::Busy(Refusal::WaitersPerShard));
        }
        let id = kept.unwrap_or_else(|| self.sets.next_id());
        let pending = self
            .requests
            .insert(requester, Phase::Waiting, Parent::Set(id));
        self.watch_position(request, pending, turn);
        let set = SetAcquire {
            keys: keys.into(),
            modes: request.sharing.modes,
            claim: requester.claim,
            sequence: self.queues.issue(turn.sequence),
            stage: SetStage::Reserving,
            requested: kept.map_or(0, |it| self.sets.remove(it).requested),
            request: Some(pending),
        };
        self.sets.insert(id, set);
        match kept {
            Some(_) => self.locate(pending, out),
            None => self.reserve_remaining(id, turn.prior, out),
        }
        Ok(())
    }

    /// Requests the next keys until the set has to wait for one. Once it has all, proposes the GrantSet.
    fn reserve_remaining(&mut self, id: SetId, prior: Progress, out: &mut Outputs) {
        let Some((set, request)) = self.sets.reserving(id) else {
            return;
        };
        let (set, mut requested) = (set.clone(), set.requested);
        let mut is_reserved = self
            .requests
            .get(request)
            .check_deadline(self.now_ms)
            .map(|()| true);
        let mut remaining = set.keys_in_order(id).skip(requested);
        while matches!(is_reserved, Ok(true))
            && let Some((key_index, key)) = remaining.next()
        {
            requested += 1;
            let reservation = self.reservation(id, key_index);
            let claim = Claim {
                max_holders: set.modes.0[usize::from(key_index)],
                ..set.claim
            };
            let shard = self.sharding.shard_of(key);
            is_reserved = if key_index == 0 {
                let sequence = Some(set.sequence);
                self.reserve(reservation, key, claim, Turn { prior, sequence }, out)
            } else if shard == self.sharding.shard && !self.mailbox.in_grace() {
                self.reserve(reservation, key, claim, Turn::default(), out)
            } else {
                let message = SetMessage::Reserve {
                    reservation,
                    key: key.into(),
                    claim,
                };
                self.mailbox.send(shard, message);
                Ok(false)
            };
        }
        self.sets.set_requested(id, requested);
        match is_reserved {
            Ok(true) => self.propose_set(id, &set, request, out),
            Ok(false) => {}
            Err(reply) => self.finish(request, reply, out),
        }
    }

    fn propose_set(&mut self, id: SetId, set: &SetAcquire, request: PendingId, out: &mut Outputs) {
        out.proposals.push(&[Command::GrantSet {
            keys: set.keys.as_set(),
            lease_ms: set.claim.lease_ms,
            attempt: set.claim.attempt,
            credential: set.claim.credential,
            modes: set.modes,
        }]);
        self.in_flight.begin(None);
        self.sets.set_stage(id, SetStage::Granting);
        let deadlines = self.requests.get(request).requester.deadlines;
        self.requests
            .set_phase(request, deadlines.granting(self.now_ms), Parent::Set(id));
    }

    /// Removes an acquire, and gives up the keys that it has requested.
    pub(super) fn withdraw_set(&mut self, id: SetId) -> Vacated {
        let (set, mut vacated) = (self.sets.remove(id), Vacated::new());
        for (key_index, key) in set.keys_in_order(id).take(set.requested) {
            let (reservation, owner) = (self.reservation(id, key_index), set.claim.owner());
            let shard = self.sharding.shard_of(key);
            if shard == self.sharding.shard {
                vacated.extend(self.withdraw(reservation, key, owner));
            } else {
                let message = SetMessage::Withdraw {
                    reservation,
                    key: key.into(),
                    owner,
                };
                self.mailbox.send(shard, message);
            }
        }
        vacated
    }

    /// Ends an acquire whose GrantSet was dropped or rejected.
    pub(super) fn fail_set(&mut self, id: SetId, reply: LockReply, out: &mut Outputs) {
        if let Some(request) = self.sets.get(id).and_then(|it| it.request) {
            self.finish(request, reply, out);
        }
        let vacated = self.withdraw_set(id);
        self.settle_all(&vacated, out);
    }

    /// Requests the set's position from the shard of the key that it waits for.
    pub(super) fn locate_set(&mut self, id: SetId) {
        if let Some(set) = self.sets.get(id)
            && let Some((key_index, key)) = set.keys_in_order(id).take(set.requested).last()
        {
            let message = SetMessage::Locate(self.reservation(id, key_index));
            self.mailbox.send(self.sharding.shard_of(key), message);
        }
    }

    pub(super) fn reservation(&self, set: SetId, key_index: u8) -> Reservation {
        Reservation {
            home: self.sharding.shard,
            set,
            key_index,
        }
    }
}

/// On the shard of one key.
impl LockTable {
    /// Returns `true` if the key is reserved, `false` if the set waits for it, or else the set's reply.
    fn reserve(
        &mut self,
        reservation: Reservation,
        key: &[u8],
        claim: Claim,
        turn: Turn,
        out: &mut Outputs,
    ) -> Result<bool, LockReply> {
        let requester = Requester {
            origin: Origin::Reservation(reservation),
            claim,
            deadlines: Deadlines::default(),
        };
        let key = self.look_up(self.sharding.hash(key), key);
        let claimed = self.claim_key(&requester, key, turn, out)?;
        Ok(matches!(claimed, Claimed::Holder(_)))
    }

    /// Removes a reservation, whether it is deferred, waiting or made. Returns the lock to settle.
    fn withdraw(
        &mut self,
        reservation: Reservation,
        key: &[u8],
        owner: Option<Owner>,
    ) -> Option<LockId> {
        self.mailbox.withdraw_deferred(reservation);
        let lock = self.holders.find_lock(self.sharding.hash(key), key)?;
        match self
            .holders
            .by_owner(lock, owner, |it| it.stage == reservation.into())
        {
            Some(holder) => self.holders.discard(holder),
            None => {
                _ = self.unlink(
                    self.requests
                        .waiter_by_origin(Origin::Reservation(reservation))?,
                )
            }
        }
        Some(lock)
    }
}

/// Messages.
impl LockTable {
    /// Handles a message from another shard's table.
    pub fn handle_set_message(&mut self, now_ms: u64, message: SetMessage, out: &mut Outputs) {
        self.observe(now_ms);
        // A Withdraw must not overtake a deferred Reserve that has just been requeued.
        self.flush_mailbox(out);
        self.on_set_message(message, out);
        self.flush_mailbox(out);
        self.end_call_with(out);
    }

    /// Handles the queued messages that are addressed to this shard, and moves the rest to `out`.
    #[inline]
    pub(super) fn flush_mailbox(&mut self, out: &mut Outputs) {
        while let Some((to, message)) = self.mailbox.pop() {
            match to == self.sharding.shard {
                true => self.on_set_message(message, out),
                false => out.set_messages.push((to, message)),
            }
        }
    }

    fn on_set_message(&mut self, message: SetMessage, out: &mut Outputs) {
        match message {
            // The sender knows that this node is the leader, but this shard does not yet.
            SetMessage::Reserve { .. } | SetMessage::Check { .. }
                if self.role == Role::Following =>
            {
                self.mailbox.defer(message)
            }
            SetMessage::Reserve { reservation, .. } if self.role == Role::Stopping => {
                self.reply(Origin::Reservation(reservation), LockReply::NotActive, out);
            }
            SetMessage::Reserve { .. } if self.mailbox.in_grace() => self.mailbox.defer(message),
            SetMessage::Reserve {
                reservation,
                key,
                claim,
            } => match self.reserve(reservation, &key, claim, Turn::default(), out) {
                Ok(true) => self
                    .mailbox
                    .send(reservation.home, SetMessage::Reserved(reservation)),
                Ok(false) => {}
                Err(reply) => self.reply(Origin::Reservation(reservation), reply, out),
            },
            SetMessage::Withdraw {
                reservation,
                key,
                owner,
            } => {
                let lock = self.withdraw(reservation, &key, owner);
                self.settle_all(lock.as_slice(), out);
            }
            SetMessage::Check {
                reservation,
                key,
                token,
                dismissal,
            } => {
                let is_current = self.check_key(&key, token, dismissal, out);
                self.mailbox.send(
                    reservation.home,
                    SetMessage::Checked(reservation, is_current),
                );
            }
            SetMessage::Locate(it) => {
                if let Some(waiter) = self.requests.waiter_by_origin(Origin::Reservation(it)) {
                    self.locate(waiter, out);
                }
            }
            SetMessage::Removing {
                term,
                key_hash,
                token,
            } => self.on_removing(term, key_hash, token, out),
            SetMessage::Queued(it, position) => {
                if let Some((set, request)) = self.sets.reserving(it.set) {
                    self.report_position(request, set.sequence, position, out);
                }
            }
            SetMessage::Reserved(it) => self.reserve_remaining(it.set, Progress::None, out),
            SetMessage::Refused(it, reply) => {
                if let Some((_, request)) = self.sets.reserving(it.set) {
                    self.finish(request, reply, out);
                }
            }
            SetMessage::Checked(it, is_current) => self.on_checked(it.set, is_current, out),
            SetMessage::Applied {
                entry_token,
                is_rejected,
            } => self.on_set_applied(entry_token, is_rejected, out),
        }
    }
}
