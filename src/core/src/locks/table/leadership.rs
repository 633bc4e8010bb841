//! The node starts or stops serving, and learns the outcome of its uncommitted proposals.

use super::{LockTable, Role};
use crate::bug;
use crate::locks::parts::holders::{Removal, Stage, Target};
use crate::locks::rules::deadlines::{Phase, StepDown};
use crate::locks::types::{
    Command, HolderId, LockId, LockReply, Outputs, PendingId, ProposalOutcome, Proposer,
};

impl LockTable {
    /// Sets the term of the sequence numbers issued from now on.
    pub fn set_term(&mut self, term: u64) {
        self.queues.set_term(term);
        self.end_call();
    }

    /// Starts or resumes accepting requests. The next [`LockTable::advance`] expires overdue leases.
    pub fn set_ready(&mut self, now_ms: u64) {
        self.observe(now_ms);
        (self.role, self.ready_ms) = (Role::Serving, self.now_ms);
        self.mailbox.requeue_deferred(self.sharding.shard);
        self.end_call();
    }

    /// Keeps key sets from reserving any but their first key until [`LockTable::end_grace`], so
    /// that they cannot overtake the waiters that are about to resume on the other keys.
    pub fn begin_grace(&mut self) {
        self.mailbox.begin_grace();
    }

    /// Lets key sets reserve their remaining keys.
    pub fn end_grace(&mut self, out: &mut Outputs) {
        self.flush_mailbox(out);
        self.mailbox.requeue_deferred(self.sharding.shard);
        self.flush_mailbox(out);
        self.end_call_with(out);
    }

    /// Begins a graceful shutdown. Waiters and new acquires get NotActive, and leases stop
    /// expiring. Releases and in-flight commands continue; see [`LockTable::is_quiet`]. Does
    /// nothing on a follower.
    pub fn stop_acquires(&mut self, now_ms: u64, out: &mut Outputs) {
        self.observe(now_ms);
        if self.role != Role::Following {
            self.role = Role::Stopping;
            self.redirect_waiters(out);
            self.flush_mailbox(out);
        }
        self.end_call_with(out);
    }

    /// Stops accepting requests after a loss of leadership. Does nothing on a follower.
    ///
    /// Waiters get NotActive. In-flight releases get Indeterminate, since retrying them is
    /// harmless. An acquire whose Grant is in flight keeps waiting for [`LockTable::apply`],
    /// [`LockTable::dropped`] or its deadline.
    pub fn step_down(&mut self, now_ms: u64, out: &mut Outputs) {
        self.become_follower(now_ms, StepDown::Unplanned, out);
    }

    /// Like [`LockTable::step_down`], but for a leadership transfer. The new leader is reachable
    /// and will soon settle every proposal, so in-flight releases wait for their outcome too.
    pub fn step_down_planned(&mut self, now_ms: u64, out: &mut Outputs) {
        self.become_follower(now_ms, StepDown::Planned, out);
    }

    /// Reports that `command`, proposed by this table, will never be applied here.
    ///
    /// If it is a Release whose client cannot be redirected, the lock is reported as an
    /// [`crate::locks::Orphan`].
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
            self.apply(
                now_ms,
                self.applied_token + 1,
                key_hash,
                command,
                Proposer::Own,
                out,
            );
            return;
        }
        let reply = match outcome {
            ProposalOutcome::Dropped => LockReply::NotActive,
            ProposalOutcome::Unknown => LockReply::Indeterminate,
        };
        let lock = self.holders.find_lock(key_hash, command.key());
        let holder_with = |token| match command.keys() {
            Some(_) => self.holders.set_by_token(token),
            None => self.holders.by_token(lock?, token),
        };
        match command {
            Command::Grant {
                attempt,
                max_holders,
                ..
            } => {
                if let Some(holder) = self.take_grant(lock, attempt, max_holders) {
                    self.finish_requester(holder, reply, out);
                    self.holders.discard(holder);
                }
            }
            Command::GrantSet { keys, attempt, .. } => {
                if let Some(id) = self.take_set_grant(key_hash, keys, attempt) {
                    self.fail_set(id, reply, out);
                }
            }
            Command::Release { token, .. } | Command::ReleaseSet { token, .. } => {
                self.abort_removal(holder_with(token), Removal::Release, reply, out);
            }
            Command::Expire { token, .. } | Command::ExpireSet { token, .. } => {
                self.abort_removal(holder_with(token), Removal::Expire, reply, out);
            }
        }
        self.settle_all(lock.as_slice(), out);
        self.flush_mailbox(out);
        self.end_call_with(out);
    }

    fn become_follower(&mut self, now_ms: u64, step_down: StepDown, out: &mut Outputs) {
        self.observe(now_ms);
        if self.role == Role::Following {
            return;
        }
        self.role = Role::Following;
        self.redirect_waiters(out);
        self.queues.end_term();
        if !bug::DismissalSurvivesTerm.injected() {
            self.dismissals = Default::default();
        }
        for request in self.sets.requests() {
            self.step_down_request(request, step_down, out);
        }
        for id in (0..self.holders.totals().holder_bound).map(HolderId) {
            match self.holders.lookup(id).map(|it| (it.stage, it.target)) {
                None | Some((Stage::Held, _)) => {}
                // This reservation is needed to find the acquire if its GrantSet commits.
                Some(_) if self.proposed_set(id).is_some() => {}
                Some((Stage::Reserved { .. }, target)) => {
                    self.holders.discard(id);
                    self.settle_all(target.lock().as_slice(), out);
                }
                // Only the home shard learns whether the set's removal is dropped.
                Some((Stage::Removing(_), Target::Member(_)))
                    if self
                        .holders
                        .set_by_token(self.holders.get(id).grant.token)
                        .is_none() =>
                {
                    self.holders.abort_removal(id)
                }
                Some(_) => {
                    if let Some(request) = self.in_flight.requester(id) {
                        self.step_down_request(request, step_down, out);
                    }
                    if let Some(reply) = Phase::Duplicate.step_down_reply(step_down) {
                        self.finish_duplicates(id, reply, out);
                    }
                }
            }
        }
        self.flush_mailbox(out);
        self.end_call_with(out);
    }

    fn step_down_request(&mut self, request: PendingId, step_down: StepDown, out: &mut Outputs) {
        if let Some(reply) = self.requests.get(request).phase.step_down_reply(step_down) {
            self.finish(request, reply, out);
        }
    }

    /// Replies in queue order, so that the waiters reach the next leader in about the same order.
    fn redirect_waiters(&mut self, out: &mut Outputs) {
        while let Some(lock) = self.queues.next_contended(LockId(0)) {
            while let Some(waiter) = self.queues.head(lock) {
                self.refuse_waiter(waiter, LockReply::NotActive, out);
            }
        }
        for request in self.sets.requests() {
            if self.requests.get(request).phase == Phase::Waiting {
                self.finish(request, LockReply::NotActive, out);
            }
        }
    }

    fn abort_removal(
        &mut self,
        holder: Option<HolderId>,
        kind: Removal,
        reply: LockReply,
        out: &mut Outputs,
    ) {
        let Some(holder) = self.take_removal(holder, kind) else {
            return;
        };
        let is_redirected =
            self.finish_requester(holder, reply, out) && reply == LockReply::NotActive;
        self.finish_duplicates(holder, reply, out);
        if !self.holders.get(holder).is_held() {
            return self.holders.discard(holder);
        }
        let members = self.members_of(holder, Stage::Removing(kind));
        for id in members.into_iter().chain([holder]) {
            self.holders.abort_removal(id);
        }
        // A redirected client retries at the new leader, and must find its lock still held.
        if kind == Removal::Release && !is_redirected {
            self.orphan(holder, out);
        }
    }
}
