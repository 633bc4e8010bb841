//! Serves the head of a wait queue, and dismisses waiters (`docs/adr/0024-sharing.md`).
//!
//! Either can affect a whole queue, so the work is done in slices. A lock with work left is in the
//! *backlog*, and grants nothing until [`LockTable::advance`] continues it.

use std::collections::{BTreeMap, VecDeque};

use super::holder::{Holder, Removal, Stage};
use super::holders::Counted;
use super::pending::{Pending, Phase};
use super::queues::{FRONT, Span};
use super::reservations::SetMessage;
use super::table::LockTable;
use super::types::command::Command;
use super::types::outputs::{LockReply, Outputs};
use super::types::request::Origin;
use super::{Dismissal, Reason};
use crate::bug;

/// The locks with work left. They stay in the table meanwhile, so their indexes remain valid.
#[derive(Default)]
pub(super) struct Backlog {
    round_robin: VecDeque<u32>,
    /// Each lock, with the waiters that its dismissal has yet to visit.
    locks: BTreeMap<u32, Option<(Span, Reason)>>,
}

impl Backlog {
    pub(super) fn is_empty(&self) -> bool {
        self.locks.is_empty()
    }

    /// A dismissal must not reach the waiters of a later term.
    pub(super) fn forget_dismissals(&mut self) {
        self.locks.values_mut().for_each(|rest| *rest = None);
    }

    fn contains(&self, lock: u32) -> bool {
        self.locks.contains_key(&lock)
    }

    fn add(&mut self, lock: u32) -> &mut Option<(Span, Reason)> {
        self.locks.entry(lock).or_insert_with(|| {
            self.round_robin.push_back(lock);
            None
        })
    }
}

impl LockTable {
    /// Call after a holder or a waiter has left: grants the lock, or deletes it if it is unused.
    pub(super) fn settle(&mut self, lock: u32, out: &mut Outputs) {
        let mut budget = self.limits.waiters_per_slice;
        self.settle_within(lock, &mut budget, out);
    }

    /// Has the next [`LockTable::advance`] grant the lock, if a waiter has become admissible.
    pub(super) fn settle_later(&mut self, lock: u32) {
        if self.next_waiter(lock).is_some() && !bug::StallsAfterHeadLeaves.injected() {
            self.backlog.add(lock);
        }
    }

    /// Does one slice of the backlog's work.
    pub(super) fn continue_backlog(&mut self, out: &mut Outputs) {
        let mut budget = self.limits.waiters_per_slice;
        while budget > 0
            && let Some(lock) = self.backlog.round_robin.pop_front()
        {
            if let Some((span, reason)) = self.backlog.locks.remove(&lock).flatten() {
                self.dismiss_within(lock, span, reason, &mut budget, out);
            }
            self.settle_within(lock, &mut budget, out);
            budget = budget.saturating_sub(1);
        }
    }

    /// Proposes a holder's Release or Expire. The next waiter's Grant is proposed with it, so that
    /// both commit together. `releaser` is the request to reply to afterward, or `NIL` for none.
    pub(super) fn propose_removal(
        &mut self,
        holder: u32,
        kind: Removal,
        releaser: u32,
        out: &mut Outputs,
    ) {
        self.leases.cancel(&mut self.locks, holder);
        let entry = self.locks.holder_mut(holder);
        assert_eq!(entry.stage, Stage::Held, "a second removal of one holder");
        entry.request = releaser;
        let (lock, token) = (entry.lock, entry.token);
        self.locks.set_stage(holder, Stage::Removing(kind));
        self.proposed.push_back(lock);
        self.stats.in_flight += 1;

        let mut budget = self.limits.waiters_per_slice;
        let next = match bug::SplitsHandoff.injected() {
            true => None,
            false => self.choose_next(lock, &mut budget, out),
        };
        let key = &*self.locks.get(lock).key;
        let removal = match kind {
            Removal::Expire => Command::Expire { key, token },
            Removal::Release => Command::Release { key, token },
        };
        let Some(next) = next else {
            return out.proposals.push(&[removal]);
        };
        out.proposals.push(&[removal, self.grant_command(next)]);
        self.settle_within(lock, &mut budget, out);
    }

    /// Dismisses the waiters of the holder's key or reopens it, unless the holder is being removed.
    pub(super) fn dismiss(&mut self, holder: u32, dismissal: &Dismissal, out: &mut Outputs) {
        let Holder { lock, stage, .. } = *self.locks.holder(holder);
        let entry = self.locks.get(lock);
        match dismissal.reason {
            _ if stage != Stage::Held => {}
            None if bug::IgnoresReopen.injected() => {}
            None => _ = self.dismissals.remove(&entry.key),
            Some(reason) => {
                self.dismissals.add(
                    self.limits.dismissals,
                    self.now_ms,
                    &entry.key,
                    dismissal.duration_ms,
                    reason,
                );
                let mut budget = self.limits.waiters_per_slice;
                if !entry.waiters.is_empty() {
                    self.dismiss_within(lock, self.queues.span(lock), reason, &mut budget, out);
                }
            }
        }
    }

    /// Whether an acquire or a reservation may become a holder, if it is its turn.
    pub(super) fn is_admissible(&self, lock: u32, waiter: &Pending) -> bool {
        let counted = match waiter.origin {
            Origin::Reservation(it) if it.home != self.sharding.shard => Counted::ALL,
            _ => Counted::ACTIVE,
        };
        // A resume replaces its owner's grant. Holding both would leave one behind after a Cancel.
        self.locks.admits(lock, waiter.max_holders, counted) && !self.follows_itself(lock, waiter)
    }

    /// Whether a new request need not queue.
    pub(super) fn is_immediate(&self, lock: u32, request: &Pending) -> bool {
        // In version 3, wait 0 also fails on a key that is being released.
        !(request.try_once && request.attempt.is_none())
            && (self.locks.get(lock).waiters.is_empty() || bug::PassesBlockedHead.injected())
            && self.is_admissible(lock, request)
    }

    /// Whether the waiter's owner has a grant or a reservation of the lock that is not being removed.
    pub(super) fn follows_itself(&self, lock: u32, waiter: &Pending) -> bool {
        waiter
            .attempt
            .and_then(|it| self.locks.by_owner(lock, Some(it.owner), Holder::is_active))
            .is_some()
    }

    /// Makes an unlinked acquire a holder, and returns that. The caller must propose the Grant.
    pub(super) fn mark_granting(&mut self, request: u32, timeout_ms: u64) -> u32 {
        let entry = self.requests.get(request);
        let indeterminate_ms = timeout_ms
            + self.indeterminate_delay_ms(entry.try_once, entry.attempt, entry.overdue_ms);
        let queued_ms = self.queued_ms(entry.arrived_ms);
        self.waits
            .arm(&mut self.requests, request, indeterminate_ms);
        let entry = self.requests.get_mut(request);
        let id = self.locks.add_holder(
            entry.parent,
            Stage::Granting,
            entry.attempt,
            entry.credential,
            entry.max_holders,
        );
        (entry.phase, entry.parent, entry.queued_ms) = (Phase::Granting, id, queued_ms);
        let holder = self.locks.holder_mut(id);
        (holder.request, holder.lease_ms) = (request, u32::from(entry.lease_s) * 1_000);
        self.proposed.push_back(holder.lock);
        self.stats.in_flight += 1;
        id
    }

    pub(super) fn grant_command(&self, holder: u32) -> Command<'_> {
        let entry = self.locks.holder(holder);
        Command::Grant {
            key: self.locks.key_of(holder),
            lease_ms: entry.lease_ms,
            attempt: entry.attempt,
            credential: entry.credential,
            max_holders: entry.max_holders,
        }
    }

    /// Fails a queued acquire, or the key set of a queued reservation.
    pub(super) fn refuse_waiter(&mut self, waiter: u32, reply: LockReply, out: &mut Outputs) {
        self.detach(waiter);
        match self.requests.remove(waiter) {
            Origin::Reservation(reservation) => self.refuse_reservation(reservation, reply),
            origin => self.reply(origin, reply, out),
        }
    }

    fn settle_within(&mut self, lock: u32, budget: &mut usize, out: &mut Outputs) {
        while let Some(holder) = self.choose_next(lock, budget, out) {
            out.proposals.push(&[self.grant_command(holder)]);
        }
        let entry = self.locks.get(lock);
        if entry.holders.is_empty() && !self.backlog.contains(lock) {
            assert!(entry.waiters.is_empty(), "a free key has waiters");
            self.locks.remove(lock);
            self.positions.rates.remove(&lock);
        }
    }

    /// Serves admissible waiters until one needs a Grant, which the caller must propose.
    fn choose_next(&mut self, lock: u32, budget: &mut usize, out: &mut Outputs) -> Option<u32> {
        while let Some(waiter) = self.next_waiter(lock) {
            if *budget == 0 || self.backlog.contains(lock) {
                self.backlog.add(lock);
                break;
            }
            *budget -= 1;
            let entry = *self.requests.get(waiter);
            let timeout_ms = entry.timer.deadline_ms();
            let takes_space = self.locks.get(lock).active_holders > 0 && entry.sequence != FRONT;
            if !entry.is_reservation() && self.now_ms >= timeout_ms {
                if bug::GrantsAfterTimedOut.injected() {
                    self.dequeue(lock, waiter);
                    let holder = self.mark_granting(waiter, timeout_ms);
                    self.refuse_waiter(waiter, LockReply::TimedOut, out);
                    return Some(holder);
                }
                self.refuse_waiter(waiter, entry.timeout_reply(), out);
            } else if let Err(refusal) = self.admit_holder(entry.credential, takes_space) {
                self.refuse_waiter(waiter, LockReply::Busy(refusal), out);
            } else if let Origin::Reservation(reservation) = entry.origin {
                self.locks.add_holder(
                    lock,
                    reservation.into(),
                    entry.attempt,
                    entry.credential,
                    entry.max_holders,
                );
                self.dequeue_for_grant(lock, waiter);
                self.requests.remove(waiter);
                self.send_set_message(reservation.home, SetMessage::Reserved { reservation });
            } else {
                self.dequeue_for_grant(lock, waiter);
                return Some(self.mark_granting(waiter, timeout_ms));
            }
        }
        None
    }

    fn dequeue_for_grant(&mut self, lock: u32, waiter: u32) {
        // Replacing an owner's grant does not move the queue.
        if self.requests.get(waiter).sequence != FRONT
            && let Some(rate) = self.positions.rates.get_mut(&lock)
        {
            rate.record_grant(self.now_ms);
        }
        self.dequeue(lock, waiter);
    }

    /// The head of the queue, unless it is blocked.
    fn next_waiter(&self, lock: u32) -> Option<u32> {
        let waiters = &self.locks.get(lock).waiters;
        let next = match bug::LifoQueue.injected() {
            true => waiters.tail(),
            false => waiters.head(),
        };
        next.filter(|&waiter| self.is_admissible(lock, self.requests.get(waiter)))
    }

    fn dismiss_within(
        &mut self,
        lock: u32,
        mut span: Span,
        reason: Reason,
        budget: &mut usize,
        out: &mut Outputs,
    ) {
        while *budget > 0 {
            let Some(waiter) = self.queues.next_in(&mut span) else {
                return;
            };
            *budget -= 1;
            let entry = self.requests.get(waiter);
            if entry.dismissible || (bug::DismissesAllWaiters.injected() && entry.attempt.is_some())
            {
                let key_index = match entry.origin {
                    Origin::Reservation(reservation) => reservation.key_index,
                    _ => 0,
                };
                self.refuse_waiter(waiter, LockReply::Dismissed { key_index, reason }, out);
            }
        }
        *self.backlog.add(lock) = Some((span, reason));
    }
}
