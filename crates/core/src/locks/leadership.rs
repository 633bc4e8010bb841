//! How the lock table handles a loss of leadership, including its uncommitted proposals.

use super::holder::{Removal, Stage};
use super::table::{LockTable, Role};
use super::types::command::Command;
use super::types::outputs::{LockReply, Outputs};
use crate::bug;

/// The outcome of a proposal that this table will never apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProposalOutcome {
    /// The proposal did not commit: it was never appended, or another leader overwrote its entry.
    Dropped,
    /// The proposal may or may not have committed: a snapshot from the leader covers its index.
    Unknown,
}

impl ProposalOutcome {
    /// The reply to the request that made the proposal.
    pub(super) fn reply(self) -> LockReply {
        match self {
            Self::Dropped => LockReply::NotActive,
            Self::Unknown => LockReply::Indeterminate,
        }
    }
}

impl LockTable {
    /// Stops accepting requests after a loss of leadership. Does nothing on a follower.
    ///
    /// Waiters get NotActive. In-flight releases get Indeterminate, since retrying them is
    /// harmless. An acquire whose Grant is in flight keeps waiting for [`LockTable::apply`],
    /// [`LockTable::dropped`] or its deadline.
    pub fn step_down(&mut self, now_ms: u64, out: &mut Outputs) {
        self.become_follower(now_ms, false, out);
    }

    /// Like [`LockTable::step_down`], but for a leadership transfer. The new leader is reachable
    /// and will soon settle every proposal, so in-flight releases wait for their outcome too.
    pub fn step_down_planned(&mut self, now_ms: u64, out: &mut Outputs) {
        self.become_follower(now_ms, true, out);
    }

    fn become_follower(&mut self, now_ms: u64, planned: bool, out: &mut Outputs) {
        self.observe(now_ms);
        if self.role == Role::Following {
            return;
        }
        self.role = Role::Following;
        // Collect the IDs because the loop mutates `self.locks`. Stepping down is rare, so
        // allocating is fine.
        let locks: Vec<u32> = self.locks.ids().collect();
        for lock in locks {
            while let Some(waiter) = self.locks.get(lock).waiters.head() {
                self.dequeue(lock, waiter);
                match self.requests.get(waiter).is_reservation() {
                    true => _ = self.requests.remove(waiter),
                    false => self.reply_and_remove(waiter, LockReply::NotActive, out),
                }
            }
        }
        self.backlog.forget_dismissals();
        if !bug::DismissalSurvivesTerm.injected() {
            self.dismissals = Default::default();
        }
        self.positions = Default::default();
        for holder in 0..self.locks.holder_bound {
            match self.locks.lookup_holder(holder).map(|it| it.stage) {
                Some(Stage::Removing(_)) if planned => {
                    self.reply_to_duplicates(holder, LockReply::NotActive, out)
                }
                Some(Stage::Removing(_) | Stage::Removed(_)) if !planned => {
                    self.reply_for(holder, LockReply::Indeterminate, out);
                    self.reply_to_duplicates(holder, LockReply::Indeterminate, out);
                }
                Some(Stage::Reserved { .. }) => self.drop_reservation(holder, out),
                _ => {}
            }
        }
        self.step_down_sets(planned, out);
        self.flush_set_messages(out);
    }

    /// Reports that `command`, proposed by this table, will never be applied here.
    ///
    /// If it is a Release whose client cannot be redirected, the lock is reported as an
    /// [`super::Orphan`].
    pub fn dropped(
        &mut self,
        now_ms: u64,
        key_hash: u64,
        command: Command<'_>,
        outcome: ProposalOutcome,
        out: &mut Outputs,
    ) {
        self.observe(now_ms);
        if bug::AcquiredFromSnapshot.injected() && outcome == ProposalOutcome::Unknown {
            self.apply(now_ms, self.applied_token + 1, key_hash, command, true, out);
            return;
        }
        if command.keys().is_some() {
            self.dropped_set(command, outcome, out);
            return self.flush_set_messages(out);
        }
        let Some(lock) = self.locks.find(key_hash, command.key()) else {
            self.stats.unexpected += 1;
            return;
        };
        match command {
            Command::Grant {
                attempt,
                max_holders,
                ..
            } => {
                if let Some(holder) = self.take_grant(lock, attempt, max_holders) {
                    self.reply_for(holder, outcome.reply(), out);
                    self.locks.remove_holder(holder);
                }
            }
            Command::Release { token, .. } => {
                self.dropped_removal(lock, Removal::Release, token, outcome, out)
            }
            Command::Expire { token, .. } => {
                self.dropped_removal(lock, Removal::Expire, token, outcome, out)
            }
            Command::GrantSet { .. } | Command::ReleaseSet { .. } | Command::ExpireSet { .. } => {
                unreachable!("key set commands are handled above")
            }
        }
        self.settle(lock, out);
        self.flush_set_messages(out);
    }

    fn dropped_removal(
        &mut self,
        lock: u32,
        kind: Removal,
        token: u64,
        outcome: ProposalOutcome,
        out: &mut Outputs,
    ) {
        let Some(holder) = self.take_removal(lock, kind, token) else {
            return;
        };
        let replied = self.reply_for(holder, outcome.reply(), out);
        self.reply_to_duplicates(holder, outcome.reply(), out);
        if !self.locks.holder(holder).is_held() {
            return self.locks.remove_holder(holder);
        }
        self.locks.set_stage(holder, Stage::Held);
        let lease_end_ms = self.locks.holder(holder).lease_timer.deadline_ms();
        self.leases.arm(&mut self.locks, holder, lease_end_ms);
        // A redirected client retries at the new leader, and must find its lock still held.
        if kind == Removal::Release && !(replied && outcome == ProposalOutcome::Dropped) {
            self.orphan(holder, out);
        }
    }
}
