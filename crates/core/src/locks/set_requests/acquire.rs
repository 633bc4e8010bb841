//! Acquiring key sets.

use crate::bug;
use crate::locks::acquire::PriorAttempt;
use crate::locks::limits::{KEY_BYTES_PER_WAITER, LEASE_S_MAX, LEASE_S_MIN};
use crate::locks::reservations::{ReservationTerms, ReserveResult, SetMessage};
use crate::locks::table::{LockTable, Role};
use crate::locks::types::command::Command;
use crate::locks::types::key_set::KeySet;
use crate::locks::types::outputs::{GrantRef, LockReply, Outputs};
use crate::locks::types::owner::{Attempt, Waiter};
use crate::locks::types::refusal::Refusal;
use crate::locks::types::request::Request;

use super::{Completion, SetRequest, State};

impl LockTable {
    pub(in crate::locks) fn acquire_set(
        &mut self,
        request: &Request<'_>,
        keys: KeySet<'_>,
        waiter: Waiter,
        lease_s: u8,
        out: &mut Outputs,
    ) {
        assert!(
            (LEASE_S_MIN..=LEASE_S_MAX).contains(&lease_s),
            "acquire_set: lease out of bounds"
        );
        let (origin, arrived_ms) = (request.origin, request.arrived_ms.min(self.now_ms));
        self.flush_set_messages(out);
        let (timeout_ms, overdue_ms) = match self.grant_deadline_ms(arrived_ms, waiter) {
            Ok(deadline) => deadline,
            Err(reply) => return self.reply(origin, reply, out),
        };
        let key_hash = request.key_hash;
        let mut request = SetRequest {
            try_once: waiter.tries_once(),
            overdue_ms,
            lease_s,
            attempt: waiter.attempt(),
            sharing: request.sharing,
            ..SetRequest::new(
                origin,
                State::Reserving { requested: 0 },
                keys,
                arrived_ms,
                timeout_ms,
            )
        };
        let prior = waiter.attempt().map_or(PriorAttempt::None, |attempt| {
            self.earlier_set(attempt, keys, lease_s, request.sharing.modes)
        });
        let waiters =
            self.set_requests.len() + self.set_requests.key_bytes() / KEY_BYTES_PER_WAITER;
        let is_full = waiters >= self.limits.waiters_total && prior == PriorAttempt::None;
        let busy = is_full.then_some(LockReply::Busy(Refusal::WaitersPerShard));
        if let Some(reply) = prior.rejection(waiter.attempt()).or(busy) {
            return self.reply(origin, reply, out);
        }
        if request.sharing.watches_position {
            self.positions.watch(self.now_ms, origin, None);
        }
        let claimed = prior.position().or(waiter.sequence());
        let allowed =
            self.allowed_position(key_hash, keys.first(), request.attempt, prior, claimed);
        request.sequence = Some(self.queues.sequence(allowed));
        if let Some(request) = self.take_over_set(request, out) {
            let number = self.set_requests.insert(request);
            self.reserve_remaining(number, out);
        }
        if let PriorAttempt::Holder(token) = prior {
            self.propose_set_release(token, None, out);
        }
        self.flush_set_messages(out);
    }

    pub(in crate::locks) fn on_reserved(&mut self, number: u32, out: &mut Outputs) {
        self.reserve_remaining(number, out);
    }

    /// Reserves the remaining keys one at a time, then proposes the GrantSet. Reserving in
    /// ascending key order prevents deadlock between sets.
    fn reserve_remaining(&mut self, number: u32, out: &mut Outputs) {
        let Some(request) = self.set_requests.requests.get_mut(&number) else {
            return;
        };
        let State::Reserving { mut requested } = request.state else {
            return;
        };
        let (try_once, attempt, sequence) = (request.try_once, request.attempt, request.sequence);
        let (sharing, credential) = (request.sharing, request.credential);
        // Move the keys out temporarily, so that `self` can be borrowed mutably.
        let encoded = std::mem::take(&mut request.keys);
        let keys = KeySet::known(&encoded);
        let mut last = ReserveResult::Reserved;
        let mut rest = super::reservation_order(number, keys).skip(requested);
        while last == ReserveResult::Reserved
            && let Some((key_index, key)) = rest.next()
        {
            requested += 1;
            let (reservation, shard) = (
                self.reservation(number, key_index),
                self.sharding.shard_of(key),
            );
            let is_first = key_index == 0;
            let terms = ReservationTerms {
                try_once,
                attempt,
                credential,
                max_holders: sharing.modes.0[key_index],
                dismissible: sharing.dismissible,
            };
            last = if shard == self.sharding.shard && (is_first || !self.in_grace) {
                self.reserve(reservation, key, terms, sequence.filter(|_| is_first), out)
            } else {
                let key = key.into();
                self.send_set_message(
                    shard,
                    SetMessage::Reserve {
                        reservation,
                        key,
                        terms,
                    },
                );
                ReserveResult::Queued
            };
        }
        drop(rest);
        if let Some(request) = self.set_requests.requests.get_mut(&number) {
            request.keys = encoded;
            request.state = State::Reserving { requested };
        }
        match last {
            ReserveResult::Reserved => self.propose_set(number, out),
            ReserveResult::Queued => {}
            ReserveResult::Refused(reply) => self.end_set_request(number, reply, out),
        }
    }

    /// Proposes the GrantSet once all keys are reserved.
    fn propose_set(&mut self, number: u32, out: &mut Outputs) {
        let Some(request) = self.set_requests.requests.get(&number) else {
            return;
        };
        if self.now_ms >= request.deadline_ms {
            // The deadline has passed; the timer will fail the request.
            return;
        }
        let (keys, attempt) = (request.keys(), request.attempt);
        let lease_ms = u32::from(request.lease_s) * 1_000;
        out.proposals.push(&[Command::GrantSet {
            keys,
            lease_ms,
            attempt,
            credential: request.credential,
            modes: request.sharing.modes,
        }]);
        self.stats.in_flight += 1;
        let delay_ms = self.indeterminate_delay_ms(request.try_once, attempt, request.overdue_ms);
        let queued_ms = self.queued_ms(request.arrived_ms);
        if let Some(request) = self.set_requests.requests.get_mut(&number) {
            (request.state, request.queued_ms) = (State::Granting, queued_ms);
            let deadlines = &mut self.set_requests.deadlines;
            deadlines.remove(&(request.deadline_ms, number));
            request.deadline_ms += delay_ms;
            deadlines.insert((request.deadline_ms, number));
        }
    }

    pub(in crate::locks) fn on_refused(
        &mut self,
        number: u32,
        reply: LockReply,
        out: &mut Outputs,
    ) {
        let request = self.set_requests.requests.get(&number);
        if request.is_some_and(|r| matches!(r.state, State::Reserving { .. })) {
            self.end_set_request(number, reply, out);
        }
    }

    /// Called after applying a GrantSet that this shard proposed. `all` is true if the set got
    /// every key that it needs from this shard.
    pub(in crate::locks) fn set_granted(
        &mut self,
        request: Option<u32>,
        entry_token: u64,
        keys: KeySet<'_>,
        all: bool,
        out: &mut Outputs,
    ) {
        let Some(number) = request else {
            self.stats.unexpected += 1;
            return;
        };
        self.stats.in_flight -= 1;
        if let Some(request) = self.set_requests.requests.get_mut(&number) {
            request.state = State::Applying;
        }
        self.applied_here(entry_token, keys, Completion::Granted(number), all, out);
    }

    /// Finds the request that proposed the GrantSet for `keys`, by looking up which request has
    /// reserved the first key.
    pub(in crate::locks) fn granting(
        &self,
        keys: KeySet<'_>,
        attempt: Option<Attempt>,
    ) -> Option<u32> {
        let hash = self.sharding.hash_if_owned(keys.first())?;
        let holder = self.reserved_for(self.locks.find(hash, keys.first())?, attempt)?;
        let reservation = self.locks.holder(holder).reservation()?;
        let request = self.set_requests.requests.get(&reservation.set)?;
        let matches = reservation.home == self.sharding.shard
            && request.state == State::Granting
            && *request.keys == *keys.as_bytes();
        matches.then_some(reservation.set)
    }

    /// Replies once every shard has applied the GrantSet. Releases the set if the requester is gone
    /// or a key was not granted.
    pub(super) fn deliver_set(&mut self, number: u32, token: u64, all: bool, out: &mut Outputs) {
        let Some(request) = self.set_requests.requests.get(&number) else {
            return;
        };
        let in_time = self.now_ms < request.deadline_ms;
        let is_wanted = request.origin.is_some() && in_time && all;
        let reply = if is_wanted {
            let grant = GrantRef {
                holder: None,
                token,
            };
            LockReply::Acquired {
                token,
                grant,
                queued_ms: request.queued_ms,
            }
        } else if all {
            LockReply::Indeterminate
        } else if request.try_once {
            LockReply::Busy(Refusal::KeyHeld)
        } else {
            // The grant failed because a key was unexpectedly held. Reply NotActive so that the
            // client retries.
            LockReply::NotActive
        };
        self.end_set_request(number, reply, out);
        if !is_wanted {
            self.release_abandoned_set(token, out);
        }
    }

    /// Releases a granted key set whose token could not be delivered to the client.
    fn release_abandoned_set(&mut self, token: u64, out: &mut Outputs) {
        self.stats.grants_abandoned += 1;
        if bug::KeepsAbandonedGrants.injected() {
            return;
        }
        if self.role == Role::Following {
            return self.orphan_set(token, out);
        }
        self.propose_set_release(token, None, out);
    }

    /// Releases a key set whose reply could not be written to the socket.
    pub(in crate::locks) fn undelivered_set(&mut self, token: u64, out: &mut Outputs) {
        if self.sets.is_releasable(token) {
            self.release_abandoned_set(token, out);
            self.flush_set_messages(out);
        }
    }

    /// Called when a proposed GrantSet is dropped. Sends `reply` to the request waiting for it.
    pub(in crate::locks) fn dropped_grant_set(
        &mut self,
        keys: KeySet<'_>,
        attempt: Option<Attempt>,
        reply: LockReply,
        out: &mut Outputs,
    ) {
        let Some(number) = self.granting(keys, attempt) else {
            self.stats.unexpected += 1;
            return;
        };
        self.stats.in_flight -= 1;
        self.end_set_request(number, reply, out);
    }
}
