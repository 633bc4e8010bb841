//! Acquires of single keys, their resumption and cancellation (`docs/adr/0017-resuming.md`).

use super::entry::{PendingGrant, Removal};
use super::limits::{
    FRESH_LEADER_MS, FRESH_LEADER_SHORTEN_MS, FRESH_LEADER_WAIT_S_MIN, GRANT_REPLY_MS,
    KEY_BYTES_MAX, LEASE_S_MAX, LEASE_S_MIN, TRY_REPLY_MS,
};
use super::owner::{Attempt, Owner, Sequence, Waiter};
use super::pending::{Pending, Phase};
use super::queues::FRONT;
use super::refusal::Refusal;
use super::request::Request;
use super::table::{LockTable, Role};
use super::types::{LockReply, Outputs};
use super::wheel::NIL;

/// The grant that remains to be released after [`LockTable::cancel`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remaining {
    /// The owner has no grant.
    Nothing,
    /// The owner's grant is in flight. The table releases it once it is applied.
    InFlight,
    /// The owner holds the key or key set with this token.
    Held(u64),
}

/// The result of looking up an attempt's owner.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Earlier {
    Nothing,
    /// The same or a higher attempt, or one for different keys.
    Conflict,
    /// A lower attempt was waiting at this position.
    Waiter(Sequence),
    /// A lower attempt's grant is in flight.
    Granting,
    /// A lower attempt holds the lock with this token.
    Holder(u64),
}

impl Earlier {
    /// The queue position that the new attempt takes over.
    pub(super) fn position(self) -> Option<Sequence> {
        match self {
            Self::Nothing | Self::Conflict => None,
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
        let timeout_ms = match self.grant_deadline_ms(arrived_ms, waiter) {
            Ok(timeout_ms) => timeout_ms,
            Err(reply) => return self.reply(origin, reply, out),
        };
        let (found, try_once) = (self.locks.find(key_hash, key), waiter.tries_once());
        let earlier = match (found, waiter.attempt()) {
            (Some(lock), Some(attempt)) => self.supersede(lock, attempt, out),
            _ => Earlier::Nothing,
        };
        // A lock that is being released can be granted right away only if no request is queued for
        // it. A multi-key acquire from another shard may still be in the queue.
        let immediate = found.is_none_or(|lock| {
            let lock = self.locks.get(lock);
            !try_once && lock.awaits_grant() && lock.waiters.is_empty()
        });
        let refusal = match earlier {
            Earlier::Conflict => return self.reply(origin, LockReply::Stale, out),
            Earlier::Granting | Earlier::Holder(_) => None,
            Earlier::Waiter(_) => try_once.then_some(Refusal::KeyHeld),
            // `locks_total` also applies to a key that is being released, because a new grant would
            // keep the key in the table.
            Earlier::Nothing if immediate => {
                (self.locks.len() >= self.limits.locks_total).then_some(Refusal::LocksPerShard)
            }
            Earlier::Nothing if try_once => Some(Refusal::KeyHeld),
            Earlier::Nothing => found.and_then(|lock| self.queue_limit(lock)),
        };
        if let Some(refusal) = refusal {
            return self.reply(origin, LockReply::Busy(refusal), out);
        }

        let lock = found.unwrap_or_else(|| self.locks.insert(key_hash, key, self.epoch));
        let mut request = Pending::new(origin, lock, Phase::Queued);
        (request.try_once, request.lease_s) = (try_once, lease_s);
        (request.attempt, request.arrived_ms) = (waiter.attempt(), arrived_ms);
        let request = self.requests.insert(request);
        if immediate {
            self.mark_granting(request, timeout_ms);
            return out.proposals.push(self.grant_command(lock, lease_s));
        }
        let sequence = self
            .queues
            .sequence(earlier.position().or(waiter.sequence()));
        let ahead = self.enqueue(request, sequence);
        self.waits.arm(&mut self.requests, request, timeout_ms);
        if let Earlier::Holder(_) = earlier {
            self.propose_removal(lock, Removal::Release, NIL, out);
        } else if waiter.attempt().is_some() && sequence != FRONT {
            self.reply(origin, LockReply::Queued { sequence, ahead }, out);
        }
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
    ) -> Remaining {
        self.observe(now_ms);
        let set_in_flight = self.cancel_set(owner, key, out);
        let Some(lock) = self.locks.find(key_hash, key) else {
            return Remaining::Nothing;
        };
        self.dismiss(lock, owner, out);
        let entry = self.locks.get(lock);
        let is_first = |token| {
            self.sets
                .keys_of(token)
                .is_some_and(|keys| keys.first() == key)
        };
        if set_in_flight || self.granting_to(lock, owner).is_some() {
            Remaining::InFlight
        } else if entry.held_by(owner).is_some() && (!entry.is_set_member || is_first(entry.token))
        {
            Remaining::Held(entry.token)
        } else {
            Remaining::Nothing
        }
    }

    /// Whether the acquire's owner is waiting for its keys, or has a grant of them, applied or not.
    pub fn knows_owner(&self, request: &Request<'_>) -> bool {
        let Some(attempt) = request.waiter().and_then(Waiter::attempt) else {
            return false;
        };
        if let Some(keys) = request.key_set() {
            return self.earlier_set(attempt, keys) != Earlier::Nothing;
        }
        let found = self.locks.find(request.key_hash, &request.key);
        found.is_some_and(|lock| {
            self.queues.find(lock, attempt.owner).is_some()
                || self.granting_to(lock, attempt.owner).is_some()
                || self.locks.get(lock).held_by(attempt.owner).is_some()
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
    pub(super) fn indeterminate_delay_ms(&self, try_once: bool, attempt: Option<Attempt>) -> u64 {
        match attempt {
            _ if try_once => 0,
            Some(_) => GRANT_REPLY_MS,
            None => self.limits.wait_margin_ms.div_ceil(2),
        }
    }

    /// Returns the deadline for proposing a new acquire's grant, or the reply that refuses it.
    pub(super) fn grant_deadline_ms(
        &self,
        arrived_ms: u64,
        waiter: Waiter,
    ) -> Result<u64, LockReply> {
        let timeout_ms = self.timeout_ms(arrived_ms, waiter);
        if self.role != Role::Serving {
            Err(LockReply::NotActive)
        } else if self.now_ms < timeout_ms {
            Ok(timeout_ms)
        } else if waiter.tries_once() {
            Err(LockReply::Busy(Refusal::Deadline))
        } else if waiter.attempt().is_some() && self.now_ms < timeout_ms + GRANT_REPLY_MS {
            // The wait ran out while the request was forwarded or parked. Extend it just enough to
            // grant the lock if it is free.
            Ok(self.now_ms + 1)
        } else {
            Err(LockReply::TimedOut)
        }
    }

    /// A lower bound on the time since `arrived_ms`, given that both readings are rounded down.
    pub(super) fn queued_ms(&self, arrived_ms: u64) -> u32 {
        self.now_ms.saturating_sub(arrived_ms + 1) as u32
    }

    /// Looks up the attempt's owner, and dismisses the request of a lower attempt.
    fn supersede(&mut self, lock: u32, attempt: Attempt, out: &mut Outputs) -> Earlier {
        let (entry, owner) = (self.locks.get(lock), attempt.owner);
        let waiter = self
            .queues
            .find(lock, owner)
            .map(|id| self.requests.get(id));
        let (granting, holder) = (self.granting_to(lock, owner), entry.held_by(owner));
        let mut known = [waiter.and_then(|waiter| waiter.attempt), granting, holder]
            .into_iter()
            .flatten();
        if !known.all(|known| attempt.supersedes(known))
            || (holder.is_some() && entry.is_set_member)
        {
            return Earlier::Conflict;
        }
        let earlier = match waiter {
            _ if holder.is_some() && entry.removal == Removal::None => Earlier::Holder(entry.token),
            _ if granting.is_some() => Earlier::Granting,
            Some(waiter) => Earlier::Waiter(waiter.sequence),
            None => return Earlier::Nothing,
        };
        self.dismiss(lock, owner, out);
        earlier
    }

    /// Replies Stale to the owner's pending request. Its in-flight Grant is released once applied.
    fn dismiss(&mut self, lock: u32, owner: Owner, out: &mut Outputs) {
        let request = match self.locks.get(lock).grant {
            PendingGrant::For(request) if self.granting_to(lock, owner).is_some() => Some(request),
            _ => self.queues.find(lock, owner),
        };
        if let Some(request) = request {
            self.detach(request);
            self.reply_and_remove(request, LockReply::Stale, out);
        }
    }

    fn granting_to(&self, lock: u32, owner: Owner) -> Option<Attempt> {
        self.granting_attempt(lock)
            .filter(|attempt| attempt.owner == owner)
    }

    /// The attempt named by the lock's in-flight Grant.
    pub(super) fn granting_attempt(&self, lock: u32) -> Option<Attempt> {
        match self.locks.get(lock).grant {
            PendingGrant::For(request) => self.requests.get(request).attempt,
            PendingGrant::Abandoned => self.abandoned.get(&lock).copied(),
            PendingGrant::None | PendingGrant::Reserved(_) => None,
        }
    }
}
