//! Acquires of single keys, their resumption and cancellation (`docs/adr/0017-resuming.md`).

use super::collections::wheel::NIL;
use super::holder::{Holder, Removal, Stage};
use super::limits::{
    FRESH_LEADER_MS, FRESH_LEADER_SHORTEN_MS, FRESH_LEADER_WAIT_S_MIN, GRANT_REPLY_MS,
    KEY_BYTES_MAX, LEASE_S_MAX, LEASE_S_MIN, TRY_REPLY_MS,
};
use super::pending::{Pending, Phase};
use super::queues::FRONT;
use super::table::{LockTable, Role};
use super::types::outputs::{LockReply, Outputs};
use super::types::owner::{Attempt, Owner, Sequence, Waiter};
use super::types::refusal::Refusal;
use super::types::request::{Operation, Request};
use crate::bug;

/// The grant that remains to be released after [`LockTable::cancel`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GrantToRelease {
    /// The owner has no grant.
    None,
    /// The owner's grant is in flight. The table releases it once it is applied.
    InFlight,
    /// The owner holds the key or key set with this token.
    Held(u64),
}

/// The result of looking up an attempt's owner.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PriorAttempt {
    None,
    /// The same or a higher attempt.
    Conflict,
    /// An attempt with different keys, modes or lease.
    Mismatch,
    /// A lower attempt was waiting at this position.
    Waiter(Sequence),
    /// A lower attempt's grant is in flight.
    Granting,
    /// A lower attempt holds the lock with this token.
    Holder(u64),
}

impl PriorAttempt {
    /// The reply to a new attempt that may not replace this one.
    pub(super) fn rejection(self, new: Option<Attempt>) -> Option<LockReply> {
        match self {
            // Its caller chose the name, and needs to know of the mistake.
            Self::Mismatch if new.is_some_and(Attempt::is_named) => Some(LockReply::GroupMismatch),
            Self::Mismatch | Self::Conflict => Some(LockReply::Stale),
            _ => None,
        }
    }

    /// The queue position that the new attempt takes over.
    pub(super) fn position(self) -> Option<Sequence> {
        match self {
            Self::None | Self::Conflict | Self::Mismatch => None,
            Self::Waiter(sequence) => Some(sequence),
            Self::Granting | Self::Holder(_) => Some(FRONT),
        }
    }
}

impl LockTable {
    pub(super) fn acquire(
        &mut self,
        request: &Request<'_>,
        waiter: Waiter,
        lease_s: u8,
        out: &mut Outputs,
    ) {
        let (origin, key_hash, key) = (request.origin, request.key_hash, &*request.key);
        assert!(
            (1..=KEY_BYTES_MAX).contains(&key.len()),
            "acquire: key length out of bounds"
        );
        assert!(
            (LEASE_S_MIN..=LEASE_S_MAX).contains(&lease_s),
            "acquire: lease out of bounds"
        );
        let arrived_ms = request.arrived_ms.min(self.now_ms);
        let (timeout_ms, overdue_ms) = match self.grant_deadline_ms(arrived_ms, waiter) {
            Ok(deadline) => deadline,
            Err(reply) => return self.reply(origin, reply, out),
        };
        let (found, try_once) = (self.locks.find(key_hash, key), waiter.tries_once());
        let mut pending = Pending::new(origin, NIL, Phase::Queued);
        (pending.try_once, pending.lease_s) = (try_once, lease_s);
        (pending.attempt, pending.arrived_ms) = (waiter.attempt(), arrived_ms);
        pending.overdue_ms = overdue_ms;
        pending.max_holders = request.sharing.modes.0[0];
        pending.dismissible = request.sharing.dismissible;
        let prior = match (found, waiter.attempt()) {
            (_, Some(attempt)) if !self.sets_of(attempt.owner).is_empty() => PriorAttempt::Mismatch,
            (Some(lock), Some(attempt)) => self.supersede(lock, attempt, &pending, out),
            _ => PriorAttempt::None,
        };
        if let Some(reply) = prior.rejection(waiter.attempt()) {
            return self.reply(origin, reply, out);
        }
        let claimed = match (prior.position(), waiter.sequence()) {
            // A delayed copy of its first request may have queued a named acquire again, at the tail.
            (Some(known), Some(own)) if pending.attempt.is_some_and(Attempt::is_named) => {
                Some(known.min(own))
            }
            (known, own) => known.or(own),
        };
        let presented = self.allowed_position(key_hash, key, pending.attempt, prior, claimed);
        let immediate = found.is_none_or(|lock| self.is_immediate(lock, &pending));
        let refusal = match prior {
            // `locks_total` also applies to a key that is being released, because a new grant would
            // keep the key in the table.
            _ if immediate => self.admit_holder(pending.credential, true).err(),
            PriorAttempt::Granting | PriorAttempt::Holder(_) if presented == Some(FRONT) => None,
            _ if try_once => Some(Refusal::KeyHeld),
            PriorAttempt::Waiter(_) => None,
            _ => found.and_then(|lock| self.queue_limit(lock)),
        };
        let dismissed = self.dismissed(key, 0, &pending, presented);
        if let Some(reply) = dismissed.or(refusal.map(LockReply::Busy)) {
            self.reply(origin, reply, out);
            if let Some(lock) = found.filter(|_| prior != PriorAttempt::None) {
                self.settle_after_resume(lock, prior, out);
            }
            return;
        }

        let lock = found.unwrap_or_else(|| self.locks.insert(key_hash, key));
        pending.parent = lock;
        let (watches_position, request) = (
            request.sharing.watches_position,
            self.requests.insert(pending),
        );
        if immediate {
            let holder = self.mark_granting(request, timeout_ms);
            return out.proposals.push(&[self.grant_command(holder)]);
        }
        let sequence = self.queues.sequence(presented);
        self.enqueue(request, sequence);
        self.waits.arm(&mut self.requests, request, timeout_ms);
        if waiter.attempt().is_some() && sequence != FRONT {
            let position = self.position(request);
            self.reply(origin, LockReply::Queued { sequence, position }, out);
            if watches_position || bug::UpdatesAllPositions.injected() {
                self.positions
                    .watch(self.now_ms, origin, Some(position.ahead));
            }
        }
        // A resume can become the head of the queue.
        if prior != PriorAttempt::None || waiter.sequence().is_some() {
            self.settle_after_resume(lock, prior, out);
        }
    }

    /// Releases the grant that a resume has given up, if any, and serves the queue.
    fn settle_after_resume(&mut self, lock: u32, prior: PriorAttempt, out: &mut Outputs) {
        if let PriorAttempt::Holder(token) = prior
            && let Some(holder) = self.locks.by_token(lock, token)
        {
            return self.propose_removal(holder, Removal::Release, NIL, out);
        }
        self.settle(lock, out);
    }

    /// Replies Stale to the pending acquire of `owner`, if any. `key` is its key, or the first key
    /// of its set.
    pub fn cancel(
        &mut self,
        now_ms: u64,
        owner: Owner,
        key_hash: u64,
        key: &[u8],
        out: &mut Outputs,
    ) -> GrantToRelease {
        self.observe(now_ms);
        let set_in_flight = self.cancel_set(owner, key, out);
        let Some(lock) = self.locks.find(key_hash, key) else {
            return GrantToRelease::None;
        };
        self.end_attempt(lock, owner, out);
        let is_first = |token| {
            self.sets
                .keys_of(token)
                .is_some_and(|keys| keys.first() == key)
        };
        let remaining = match self.held_by(lock, owner) {
            _ if set_in_flight || self.granting_to(lock, owner).is_some() => {
                GrantToRelease::InFlight
            }
            Some(it) if !it.is_set_member || is_first(it.token) => GrantToRelease::Held(it.token),
            _ => GrantToRelease::None,
        };
        self.settle(lock, out);
        self.flush_set_messages(out);
        remaining
    }

    /// Whether the request is the Cancel of a named acquire that has the same or a later attempt.
    pub fn is_superseded(&self, request: &Request<'_>) -> bool {
        let Operation::Cancel {
            owner,
            attempt: Some(attempt),
        } = request.operation
        else {
            return false;
        };
        let lock = self.locks.find(request.key_hash, &request.key);
        let known = lock.into_iter().flat_map(|lock| {
            let waiter = self
                .queues
                .find(lock, owner)
                .map(|id| self.requests.get(id));
            let holders = [self.granting_to(lock, owner), self.held_by(lock, owner)];
            holders
                .into_iter()
                .flatten()
                .map(|it| it.attempt)
                .chain(waiter.map(|it| it.attempt))
        });
        known
            .chain(self.set_attempts(owner))
            .flatten()
            .any(|it| !attempt.supersedes(it) && !bug::CancelIgnoresAttempts.injected())
    }

    /// Whether the acquire's owner is waiting for its keys, so that a resume adds nothing.
    pub fn is_waiting(&self, request: &Request<'_>, owner: Owner) -> bool {
        match request.key_set() {
            Some(_) => self
                .sets_of(owner)
                .iter()
                .any(|&it| !self.set_requests.is_in_flight(it)),
            None => (self.locks.find(request.key_hash, &request.key)).is_some_and(|lock| {
                self.queues
                    .find(lock, owner)
                    .is_some_and(|id| self.requests.get(id).sequence != FRONT)
            }),
        }
    }

    /// The reply to a new request for a key whose waiters were dismissed. An owner that has had its turn
    /// keeps it.
    pub(super) fn dismissed(
        &self,
        key: &[u8],
        key_index: u8,
        request: &Pending,
        sequence: Option<Sequence>,
    ) -> Option<LockReply> {
        if !request.dismissible || sequence == Some(FRONT) {
            return None;
        }
        let reason = self.dismissals.reason(self.now_ms, key)?;
        Some(LockReply::Dismissed { key_index, reason })
    }

    /// Whether the acquire's owner is waiting for its keys, or has a grant of them, applied or not.
    pub fn knows_owner(&self, request: &Request<'_>) -> bool {
        let Operation::Acquire {
            waiter: Waiter::Owned { attempt, .. },
            lease_s,
        } = request.operation
        else {
            return false;
        };
        if let Some(keys) = request.key_set() {
            return self.earlier_set(attempt, keys, lease_s, request.sharing.modes)
                != PriorAttempt::None;
        }
        let found = self.locks.find(request.key_hash, &request.key);
        found.is_some_and(|lock| {
            self.awaits_key(lock, attempt.owner) || self.held_by(lock, attempt.owner).is_some()
        })
    }

    /// When an acquire's wait ends.
    pub fn timeout_ms(&self, arrived_ms: u64, waiter: Waiter) -> u64 {
        arrived_ms.saturating_add(match waiter {
            _ if waiter.tries_once() => TRY_REPLY_MS,
            Waiter::Owned { wait_ms, .. } => wait_ms.into(),
            Waiter::Anonymous { wait_s } => {
                let fresh = arrived_ms <= self.ready_ms.saturating_add(FRESH_LEADER_MS);
                let shorten_ms = match fresh && wait_s >= FRESH_LEADER_WAIT_S_MIN {
                    true => FRESH_LEADER_SHORTEN_MS,
                    false => 0,
                };
                u64::from(wait_s) * 1_000 - shorten_ms - self.limits.wait_margin_ms
            }
        })
    }

    /// The time from the end of an acquire's wait until it gets Indeterminate, if its grant is still
    /// in flight.
    pub(super) fn indeterminate_delay_ms(
        &self,
        try_once: bool,
        attempt: Option<Attempt>,
        overdue_ms: u16,
    ) -> u64 {
        match attempt {
            _ if try_once => 0,
            // The client's deadline does not move when the wait is extended.
            Some(_) => GRANT_REPLY_MS - u64::from(overdue_ms),
            None => self.limits.wait_margin_ms.div_ceil(2),
        }
    }

    /// Returns the deadline for proposing a new acquire's grant and how much that extends its wait, or
    /// the reply that refuses it.
    pub(super) fn grant_deadline_ms(
        &self,
        arrived_ms: u64,
        waiter: Waiter,
    ) -> Result<(u64, u16), LockReply> {
        let timeout_ms = self.timeout_ms(arrived_ms, waiter);
        if self.role != Role::Serving {
            Err(LockReply::NotActive)
        } else if self.now_ms < timeout_ms {
            Ok((timeout_ms, 0))
        } else if waiter.tries_once() {
            Err(LockReply::Busy(Refusal::Deadline))
        } else if waiter.attempt().is_some() && self.now_ms < timeout_ms + GRANT_REPLY_MS {
            // The wait ran out while the request was forwarded or parked. Extend it just enough to
            // grant the lock if it is free.
            Ok((self.now_ms + 1, (self.now_ms + 1 - timeout_ms) as u16))
        } else {
            Err(LockReply::TimedOut)
        }
    }

    /// A lower bound on the time since `arrived_ms`, given that both readings are rounded down.
    pub(super) fn queued_ms(&self, arrived_ms: u64) -> u32 {
        self.now_ms.saturating_sub(arrived_ms + 1) as u32
    }

    /// Looks up the attempt's owner, and ends the request of a lower attempt.
    ///
    /// A resume must repeat the lease and the mode. Otherwise it could use its owner's turn to make a
    /// shared grant exclusive.
    fn supersede(
        &mut self,
        lock: u32,
        attempt: Attempt,
        new: &Pending,
        out: &mut Outputs,
    ) -> PriorAttempt {
        let owner = attempt.owner;
        let waiter = self
            .queues
            .find(lock, owner)
            .map(|id| self.requests.get(id));
        let (granting, holder) = (self.granting_to(lock, owner), self.held_by(lock, owner));
        let lease_ms = |request: &Pending| u32::from(request.lease_s) * 1_000;
        let of_holder = |it: &Holder| (it.attempt, it.max_holders, it.lease_ms);
        let known = [
            waiter.map(|it| (it.attempt, it.max_holders, lease_ms(it))),
            granting.map(of_holder),
            holder.map(of_holder),
        ];
        let known = || known.into_iter().flatten();
        if known().any(|(_, mode, lease)| (mode, lease) != (new.max_holders, lease_ms(new)))
            || holder.is_some_and(|it| it.is_set_member)
        {
            return PriorAttempt::Mismatch;
        }
        if !known()
            .filter_map(|it| it.0)
            .all(|it| attempt.supersedes(it))
        {
            return PriorAttempt::Conflict;
        }
        let prior = match (holder, granting, waiter) {
            (Some(holder), ..) if holder.stage == Stage::Held => PriorAttempt::Holder(holder.token),
            (_, Some(_), _) => PriorAttempt::Granting,
            (.., Some(waiter)) => PriorAttempt::Waiter(waiter.sequence),
            _ => return PriorAttempt::None,
        };
        self.end_attempt(lock, owner, out);
        prior
    }

    /// Replies Stale to the owner's pending request. Its in-flight Grant is released once applied.
    fn end_attempt(&mut self, lock: u32, owner: Owner, out: &mut Outputs) {
        let granting = self.granting_to(lock, owner).map(|holder| holder.request);
        let request = granting
            .filter(|&id| id != NIL)
            .or_else(|| self.queues.find(lock, owner));
        if let Some(request) = request {
            self.detach(request);
            self.reply_and_remove(request, LockReply::Stale, out);
        }
    }

    /// Whether the owner's acquire of this single key is queued, or has its Grant in flight.
    pub(super) fn awaits_key(&self, lock: u32, owner: Owner) -> bool {
        self.queues.find(lock, owner).is_some() || self.granting_to(lock, owner).is_some()
    }

    fn granting_to(&self, lock: u32, owner: Owner) -> Option<&Holder> {
        let id = self
            .locks
            .by_owner(lock, Some(owner), |it| it.stage == Stage::Granting)?;
        Some(self.locks.holder(id))
    }

    pub(super) fn held_by(&self, lock: u32, owner: Owner) -> Option<&Holder> {
        let id = self.locks.by_owner(lock, Some(owner), Holder::is_held)?;
        Some(self.locks.holder(id))
    }
}
