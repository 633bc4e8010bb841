//! How the lock table handles a loss of leadership, including its uncommitted proposals.

use super::command::Command;
use super::entry::{PendingGrant, Removal};
use super::table::{LockTable, Role};
use super::types::{LockReply, Outputs};
use super::wheel::NIL;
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
                    true => drop(self.remove_request(waiter)),
                    false => self.reply_and_remove(waiter, LockReply::NotActive, out),
                }
            }
            let releaser = self.locks.get(lock).releaser;
            if releaser != NIL && !planned {
                self.detach(releaser);
                self.reply_and_remove(releaser, LockReply::Indeterminate, out);
            }
            while let Some(request) = self.locks.get(lock).duplicates.head() {
                self.detach(request);
                let reply = match planned {
                    true => LockReply::NotActive,
                    false => LockReply::Indeterminate,
                };
                self.reply_and_remove(request, reply, out);
            }
            self.drop_reservation(lock, out);
        }
        self.step_down_sets(planned, out);
        self.flush_set_messages(out);
    }

    /// Reports that `command`, proposed by this table, will never be applied here.
    ///
    /// `command` must be the oldest in-flight command of its kind for the key. If it is a Release
    /// whose client cannot be redirected, the lock is reported as an [`super::Orphan`].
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
            Command::Grant { .. } => match self.take_grant(lock) {
                PendingGrant::For(request) => {
                    self.waits.cancel(&mut self.requests, request);
                    self.reply_and_remove(request, outcome.reply(), out);
                }
                PendingGrant::Abandoned => {}
                PendingGrant::None | PendingGrant::Reserved(_) => self.stats.unexpected += 1,
            },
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
        let releaser = self.take_removal(lock, kind, token);
        if releaser != NIL {
            self.waits.cancel(&mut self.requests, releaser);
            self.reply_and_remove(releaser, outcome.reply(), out);
            if outcome == ProposalOutcome::Dropped {
                // The client retries at the new leader, and must find its lock still held.
                return;
            }
        }
        let entry = self.locks.get(lock);
        if kind == Removal::Release && entry.is_held() && entry.token == token {
            // The client's Release was lost in the leader change, so request the new leader to
            // release the lock.
            self.orphan(lock, out);
        }
    }
}
