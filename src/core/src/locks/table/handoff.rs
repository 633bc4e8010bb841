//! A waiter is granted the lock, or dismissed (`docs/adr/0024-sharing.md`).
//!
//! Either can affect a whole queue, so the work is done in slices of a *budget* of waiters. A lock with work
//! left is in the backlog, and grants nothing until [`LockTable::advance`] continues it.

use super::LockTable;
use crate::bug;
use crate::locks::parts::holders::{Counted, Holder, Removal, Stage, Target};
use crate::locks::parts::queues::Sweep;
use crate::locks::parts::requests::{Parent, Requester};
use crate::locks::types::{
    Claim, Command, Dismissal, FRONT, HolderId, LockId, LockReply, Outputs, PendingId, Refusal,
    SetMessage,
};

impl LockTable {
    /// Call after a holder or a waiter has left: grants the lock, or deletes it if it is unused.
    pub(super) fn settle(&mut self, lock: LockId, out: &mut Outputs) {
        if self.queues.len(lock) == 0 {
            return self.delete_if_unused(lock);
        }
        let mut budget = self.limits.waiters_per_slice;
        self.settle_within(lock, &mut budget, out);
    }

    /// Skips the locks that have been deleted meanwhile.
    pub(super) fn settle_all(&mut self, locks: &[LockId], out: &mut Outputs) {
        for &lock in locks {
            if self.holders.has_lock(lock) {
                self.settle(lock, out);
            }
        }
    }

    /// Like `settle`, but leaves the grants to the next [`LockTable::advance`].
    pub(super) fn settle_later(&mut self, lock: LockId) {
        match self.next_waiter(lock) {
            Some(_) => self.queues.add_to_backlog(lock, None),
            None => self.delete_if_unused(lock),
        }
    }

    /// Proposes the removal of a key's `holder` together with the next waiter's Grant, so that a lock handoff
    /// takes one commit.
    pub(super) fn hand_off(&mut self, lock: LockId, holder: HolderId, out: &mut Outputs) {
        let mut budget = self.limits.waiters_per_slice;
        if !bug::SplitsHandoff.injected()
            && let Some(next) = self.choose_next(lock, &mut budget, out)
        {
            self.propose([holder, next], out);
            return self.settle_within(lock, &mut budget, out);
        }
        self.propose([holder], out);
    }

    /// Does one slice of the backlog's work.
    pub(super) fn continue_backlog(&mut self, out: &mut Outputs) {
        let mut budget = self.limits.waiters_per_slice;
        while budget > 0
            && let Some((lock, sweep)) = self.queues.pop_backlog()
        {
            if let Some(sweep) = sweep {
                self.dismiss_within(lock, sweep, &mut budget, out);
            }
            self.settle_within(lock, &mut budget, out);
            budget = budget.saturating_sub(1);
        }
    }

    fn settle_within(&mut self, lock: LockId, budget: &mut usize, out: &mut Outputs) {
        while let Some(holder) = self.choose_next(lock, budget, out) {
            self.propose([holder], out);
        }
        self.delete_if_unused(lock);
    }

    pub(super) fn delete_if_unused(&mut self, lock: LockId) {
        if !self.queues.is_in_backlog(lock) && self.holders.remove_lock_if_unused(lock) {
            self.queues.forget(lock);
        }
    }

    /// Serves admissible waiters until one needs a Grant, which the caller must propose.
    fn choose_next(
        &mut self,
        lock: LockId,
        budget: &mut usize,
        out: &mut Outputs,
    ) -> Option<HolderId> {
        while let Some(waiter) = self.next_waiter(lock) {
            if *budget == 0 || self.queues.is_in_backlog(lock) {
                self.queues.add_to_backlog(lock, None);
                break;
            }
            *budget -= 1;
            let granted = match self.requests.get(waiter).check_deadline(self.now_ms) {
                Ok(()) => self.grant_to_waiter(lock, waiter),
                Err(_) if bug::GrantsAfterTimedOut.injected() => self.grant_late(lock, waiter, out),
                Err(reply) => Err(reply),
            };
            match granted {
                Ok(Some(holder)) => return Some(holder),
                Ok(None) => {}
                Err(reply) => self.refuse_waiter(waiter, reply, out),
            }
        }
        None
    }

    /// The head of the queue, unless it is blocked.
    pub(super) fn next_waiter(&self, lock: LockId) -> Option<PendingId> {
        let head = self.queues.head(lock)?;
        self.is_admissible(lock, &self.requests.get(head).requester)
            .then_some(head)
    }

    /// Makes a waiter an incoming holder, and returns the holder. Returns `None` for a reservation.
    pub(super) fn grant_to_waiter(
        &mut self,
        lock: LockId,
        waiter: PendingId,
    ) -> Result<Option<HolderId>, LockReply> {
        // A holder that replaces another takes no more space.
        if self.holders.has_active(lock) && self.queues.sequence(waiter) != FRONT {
            self.check_capacity()?;
        }
        let requester = self.requests.get(waiter).requester;
        let holder = self.add_holder(lock, &requester)?;
        self.queues.remove_granted(self.now_ms, lock, waiter);
        if let Some(reservation) = requester.origin.reservation() {
            self.requests.remove(waiter);
            self.mailbox
                .send(reservation.home, SetMessage::Reserved(reservation));
            return Ok(None);
        }
        let phase = requester.deadlines.granting(self.now_ms);
        self.requests
            .set_phase(waiter, phase, Parent::Holder(holder));
        self.in_flight.set_requester(holder, waiter);
        Ok(Some(holder))
    }

    /// Whether an acquire or a reservation may become a holder, if it is its turn.
    pub(super) fn is_admissible(&self, lock: LockId, requester: &Requester) -> bool {
        // A resume replaces its owner's grant. Holding both would leave one behind after a Cancel.
        self.holders
            .admits(lock, requester.claim.max_holders, Counted::ACTIVE)
            && !self.is_held_by_owner(lock, &requester.claim)
    }

    /// Whether the claim's owner has a grant or a reservation of the lock that is not being removed.
    pub(super) fn is_held_by_owner(&self, lock: LockId, claim: &Claim) -> bool {
        claim.attempt.is_some()
            && self
                .holders
                .by_owner(lock, claim.owner(), Holder::is_active)
                .is_some()
    }

    pub(super) fn check_capacity(&self) -> Result<(), LockReply> {
        match self.holders.locks_in_use() < self.limits.locks_total {
            true => Ok(()),
            false => Err(LockReply::Busy(Refusal::LocksPerShard)),
        }
    }

    pub(super) fn add_holder(
        &mut self,
        lock: LockId,
        requester: &Requester,
    ) -> Result<HolderId, LockReply> {
        let (target, stage) = match requester.origin.reservation() {
            Some(reservation) => (Target::Member(lock), reservation.into()),
            None => (Target::Key(lock), Stage::Granting),
        };
        let holder =
            self.holders
                .add_incoming(target, stage, &requester.claim, self.limits.locks_total);
        holder.ok_or(LockReply::Busy(Refusal::CredentialLocks))
    }

    /// Proposes the command that each holder's stage calls for. They are adjacent in the log.
    pub(super) fn propose<const N: usize>(&mut self, holders: [HolderId; N], out: &mut Outputs) {
        for holder in holders {
            self.in_flight.begin(self.holders.get(holder).target.lock());
        }
        out.proposals.push(&holders.map(|it| self.command_for(it)));
    }

    #[inline]
    fn command_for(&self, holder: HolderId) -> Command<'_> {
        let Holder { stage, grant, .. } = self.holders.get(holder);
        let (key, token) = (self.holders.first_key(holder), grant.token);
        match (stage, self.holders.key_set(holder).map(|it| it.0.as_set())) {
            (Stage::Granting, None) => Command::Grant {
                key,
                lease_ms: grant.lease_ms,
                attempt: grant.attempt,
                credential: grant.credential,
                max_holders: grant.max_holders,
            },
            (Stage::Removing(Removal::Release), None) => Command::Release { key, token },
            (Stage::Removing(Removal::Release), Some(keys)) => Command::ReleaseSet { keys, token },
            (Stage::Removing(Removal::Expire), None) => Command::Expire { key, token },
            (Stage::Removing(Removal::Expire), Some(keys)) => Command::ExpireSet { keys, token },
            _ => unreachable!("a holder in stage {stage:?} has no command to propose"),
        }
    }
}

/// Dismissals.
impl LockTable {
    /// Dismisses the waiters of the holder's key or reopens it, unless the holder is being removed. The caller
    /// settles the lock.
    pub(super) fn dismiss(&mut self, holder: HolderId, dismissal: &Dismissal, out: &mut Outputs) {
        let holder = self.holders.get(holder);
        let (Stage::Held, Some(lock)) = (holder.stage, holder.target.lock()) else {
            return;
        };
        let key = self.holders.key(lock);
        match dismissal.reason {
            None if bug::IgnoresReopen.injected() => {}
            None => _ = self.dismissals.remove(key),
            Some(reason) => {
                let (limit, mut budget) = (self.limits.dismissals, self.limits.waiters_per_slice);
                self.dismissals
                    .add(limit, self.now_ms, key, dismissal.duration_ms, reason);
                self.dismiss_within(lock, self.queues.sweep(lock, reason), &mut budget, out);
            }
        }
    }

    fn dismiss_within(
        &mut self,
        lock: LockId,
        mut sweep: Sweep,
        budget: &mut usize,
        out: &mut Outputs,
    ) {
        while *budget > 0 {
            let Some(waiter) = self.queues.next_in(&mut sweep) else {
                return;
            };
            *budget -= 1;
            let Requester { origin, claim, .. } = self.requests.get(waiter).requester;
            if claim.dismissible || (bug::DismissesAllWaiters.injected() && claim.attempt.is_some())
            {
                let (key_index, reason) = (origin.key_index(), sweep.reason);
                self.refuse_waiter(waiter, LockReply::Dismissed { key_index, reason }, out);
            }
        }
        self.queues.add_to_backlog(lock, Some(sweep));
    }
}
