//! An acquire takes a free key, or joins its wait queue. A key set does that for each of its keys.

use super::{LockTable, Role, Vacated};
use crate::bug;
use crate::locks::limits::{KEY_BYTES_MAX, LEASE_S_MAX, LEASE_S_MIN};
use crate::locks::parts::requests::{Parent, Pending, Requester};
use crate::locks::rules::deadlines::{Phase, parked_timeout_reply};
use crate::locks::rules::resume::{Progress, Turn};
use crate::locks::types::{
    Claim, FRONT, HolderId, LockId, LockReply, Outputs, PendingId, Position, Refusal, Request,
    Sequence, SetMessage, Waiter,
};

/// A key that this table owns, with its lock if it is in use.
#[derive(Clone, Copy)]
pub(super) struct Key<'a> {
    pub bytes: &'a [u8],
    pub hash: u64,
    pub lock: Option<LockId>,
}

/// The result of [`LockTable::claim_key`].
pub(super) enum Claimed {
    Holder(HolderId),
    Waiter(PendingId),
}

impl LockTable {
    /// Starts the acquire of a key or key set, or returns the reply that rejects it without any effect.
    pub(super) fn acquire(
        &mut self,
        request: &Request<'_>,
        waiter: Waiter,
        lease_s: u8,
        out: &mut Outputs,
    ) -> Result<(), LockReply> {
        let key = self.look_up(request.key_hash, request.first_key());
        assert!(
            (1..=KEY_BYTES_MAX).contains(&key.bytes.len()),
            "acquire: key length out of bounds"
        );
        assert!(
            (LEASE_S_MIN..=LEASE_S_MAX).contains(&lease_s),
            "acquire: lease out of bounds"
        );
        if self.role != Role::Serving {
            return Err(LockReply::NotActive);
        }
        let Some(deadlines) = self.deadlines(request).start(self.now_ms) else {
            return Err(parked_timeout_reply(request));
        };
        let claim = Claim {
            attempt: waiter.attempt(),
            credential: request.origin.credential(),
            lease_ms: u32::from(lease_s) * 1_000,
            max_holders: request.sharing.modes.0[0],
            try_once: waiter.tries_once(),
            dismissible: request.sharing.dismissible,
        };
        let requester = Requester {
            origin: request.origin,
            claim,
            deadlines,
        };
        let (turn, earlier) = self.find_turn(request, key.lock, &claim, waiter.sequence())?;

        let (mut kept_set, mut vacated) = (None, Vacated::new());
        if let Some(earlier) = earlier {
            (kept_set, vacated) = self.end_earlier_attempt(earlier, &claim, turn, out);
        }
        let started = match request.key_set() {
            None => self.acquire_key(request, &requester, key, turn, out),
            Some(keys) => self.acquire_set(request, &requester, keys, turn, kept_set, out),
        };
        if let Err(reply) = started {
            self.reply(request.origin, reply, out);
        }

        // Only now that a resume has its position may the keys of its earlier attempt go to a waiter.
        if let Progress::Holding(token) = turn.prior {
            self.release_superseded(key.hash, key.bytes, token, out);
        }
        // With a sequence number, it can also have become the head of the queue.
        if turn.sequence.is_some() {
            vacated.extend(key.lock);
            self.settle_all(&vacated, out);
        }
        Ok(())
    }

    fn acquire_key(
        &mut self,
        request: &Request<'_>,
        requester: &Requester,
        key: Key<'_>,
        turn: Turn,
        out: &mut Outputs,
    ) -> Result<(), LockReply> {
        match self.claim_key(requester, key, turn, out)? {
            Claimed::Holder(holder) => {
                let phase = requester.deadlines.granting(self.now_ms);
                let pending = self
                    .requests
                    .insert(requester, phase, Parent::Holder(holder));
                self.in_flight.set_requester(holder, pending);
                self.propose([holder], out);
            }
            Claimed::Waiter(waiter) => self.watch_position(request, waiter, turn),
        }
        Ok(())
    }

    pub(super) fn look_up<'a>(&self, hash: u64, bytes: &'a [u8]) -> Key<'a> {
        let lock = self.holders.find_lock(hash, bytes);
        Key { bytes, hash, lock }
    }

    /// Makes an acquire or a reservation an incoming holder of `key`, or queues it, or returns its reply.
    pub(super) fn claim_key(
        &mut self,
        requester: &Requester,
        key: Key<'_>,
        turn: Turn,
        out: &mut Outputs,
    ) -> Result<Claimed, LockReply> {
        let (claim, key_index) = (&requester.claim, requester.origin.key_index());
        if turn.is_dismissible(claim)
            && let Some(reason) = self.dismissals.reason(self.now_ms, key.bytes)
        {
            return Err(LockReply::Dismissed { key_index, reason });
        }
        let Some(lock) = key.lock.filter(|&it| !self.is_free_for(it, requester)) else {
            // A full table refuses a new acquire even of a key that is being released, because the grant would
            // keep that key in the table. An acquire that is under way may take it, as in a handoff.
            let is_new = key_index == 0 && !matches!(turn.prior, Progress::Waiting(_));
            if is_new || key.lock.is_none_or(|it| self.holders.has_active(it)) {
                self.check_capacity()?;
            }
            let lock = key
                .lock
                .unwrap_or_else(|| self.holders.insert_lock(key.hash, key.bytes));
            let holder = self.add_holder(lock, requester);
            return holder
                .map(Claimed::Holder)
                .inspect_err(|_| self.delete_if_unused(lock));
        };
        let follows_itself =
            key_index > 0 && self.queues.len(lock) == 0 && self.is_held_by_owner(lock, claim);
        if let Some(refusal) = turn.refusal(claim, follows_itself, self.queue_limit(lock)) {
            return Err(LockReply::Busy(refusal));
        }
        let waiter = self
            .requests
            .insert(requester, Phase::Waiting, Parent::Queue(lock));
        self.queues.insert(self.now_ms, lock, waiter, turn.sequence);
        self.locate(waiter, out);
        Ok(Claimed::Waiter(waiter))
    }

    /// Whether a new request need not queue.
    fn is_free_for(&self, lock: LockId, requester: &Requester) -> bool {
        // In version 3, wait 0 also fails on a key that is being released.
        !(requester.claim.try_once && requester.claim.attempt.is_none())
            && (self.queues.len(lock) == 0 || bug::PassesBlockedHead.injected())
            && self.is_admissible(lock, requester)
    }

    /// The limit that keeps another waiter out of the lock's queue, if any.
    fn queue_limit(&self, lock: LockId) -> Option<Refusal> {
        if self.queues.len(lock) >= self.limits.waiters_per_key {
            return Some(Refusal::WaitersPerKey);
        }
        (self.queues.total() >= self.limits.waiters_total).then_some(Refusal::WaitersPerShard)
    }
}

/// Queued replies.
impl LockTable {
    /// Defers position updates, which would otherwise pile up for a stalled shard.
    pub fn suspend_positions(&mut self, is_suspended: bool) {
        self.requests.suspend_watchers(is_suspended);
    }

    pub(super) fn watch_position(&mut self, request: &Request<'_>, waiter: PendingId, turn: Turn) {
        if (request.sharing.watches_position || bug::UpdatesAllPositions.injected())
            && !turn.is_regrant()
        {
            self.requests.watch(self.now_ms, waiter);
        }
    }

    /// Finds the position of a waiter, and reports it. For a key set that takes two messages.
    pub(super) fn locate(&mut self, waiter: PendingId, out: &mut Outputs) {
        let Pending {
            requester, parent, ..
        } = self.requests.get(waiter);
        match *parent {
            _ if requester.claim.try_once => {}
            Parent::Queue(lock) => {
                let position = self.queues.position(self.now_ms, lock, waiter);
                match requester.origin.reservation() {
                    Some(it) => self.mailbox.send(it.home, SetMessage::Queued(it, position)),
                    None => {
                        self.report_position(waiter, self.queues.sequence(waiter), position, out)
                    }
                }
            }
            Parent::Set(set) => self.locate_set(set),
            Parent::Holder(_) => unreachable!("a waiter has no command in flight"),
        }
    }

    pub(super) fn report_position(
        &mut self,
        waiter: PendingId,
        sequence: Sequence,
        position: Position,
        out: &mut Outputs,
    ) {
        if sequence != FRONT && self.requests.update_position(waiter, position.ahead) {
            let origin = self.requests.get(waiter).requester.origin;
            self.reply(origin, LockReply::Queued { sequence, position }, out);
        }
    }
}
