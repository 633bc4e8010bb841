//! A lease expires, or a request times out. Single keys and key sets share the same timers.

use super::{LockTable, Role};
use crate::bug;
use crate::locks::limits::{ADVANCE_BUDGET, POSITION_CHECKS_PER_SLICE};
use crate::locks::parts::holders::Removal;
use crate::locks::rules::deadlines::{Deadlines, Phase};
use crate::locks::types::{CommitTimes, Outputs, Request};

impl LockTable {
    /// Advances time: fails requests past their deadline, then proposes lease expiries.
    ///
    /// Handles at most [`ADVANCE_BUDGET`] of each. If more are due, [`LockTable::next_deadline_ms`]
    /// returns the current time.
    pub fn advance(&mut self, now_ms: u64, out: &mut Outputs) {
        self.observe(now_ms);
        self.continue_backlog(out);
        self.time_out_requests(out);
        self.update_positions(out);
        self.flush_mailbox(out);
        self.holders.continue_backdating();
        // Other nodes keep overdue leases until they become leader.
        if self.role == Role::Serving {
            self.expire_leases(out);
        }
        self.end_call_with(out);
    }

    /// When to call [`LockTable::advance`] next, or `None` if no timer is set.
    pub fn next_deadline_ms(&self) -> Option<u64> {
        if !self.mailbox.is_empty() || self.queues.has_backlog() || self.holders.is_backdating() {
            return Some(self.now_ms);
        }
        let expiry_ms = (self.role == Role::Serving).then(|| self.holders.next_expiry_ms());
        self.requests
            .next_deadline_ms()
            .into_iter()
            .chain(expiry_ms.flatten())
            .min()
    }

    /// When a request times out that waits outside the table, as for the grace period or for ReadIndex.
    pub fn parked_timeout_ms(&self, request: &Request<'_>) -> u64 {
        let margin_ms = self.limits.wait_margin_ms;
        Deadlines::new(request, request.arrived_ms, self.ready_ms, margin_ms).parked_timeout_ms()
    }

    /// When an acquire's own wait ends. Unlike [`LockTable::parked_timeout_ms`], it leaves no time for a late grant.
    pub fn wait_timeout_ms(&self, request: &Request<'_>) -> u64 {
        let margin_ms = self.limits.wait_margin_ms;
        Deadlines::new(request, request.arrived_ms, self.ready_ms, margin_ms)
            .timeout_ms(Phase::Waiting)
    }

    /// Counts the held locks' leases from `times` wherever this table applied a grant later, as it
    /// does after a restart. [`LockTable::advance`] continues the work in a large table.
    pub fn backdate_leases(&mut self, times: CommitTimes) {
        self.holders.backdate(times);
        self.end_call();
    }

    #[inline]
    pub(super) fn observe(&mut self, now_ms: u64) {
        if now_ms > self.now_ms {
            self.now_ms = now_ms;
            self.requests.advance_to(now_ms);
            self.holders.advance_to(now_ms);
        }
    }

    pub(super) fn deadlines(&self, request: &Request<'_>) -> Deadlines {
        Deadlines::new(
            request,
            self.now_ms,
            self.ready_ms,
            self.limits.wait_margin_ms,
        )
    }

    /// Proposes an Expire for the holders whose lease has ended. They lose their keys when it is applied.
    fn expire_leases(&mut self, out: &mut Outputs) {
        for _ in 0..ADVANCE_BUDGET {
            let Some(holder) = self.holders.pop_expired() else {
                return;
            };
            if !(bug::LeaseRestarted.injected() && self.restart_lease(holder)) {
                self.propose_removal(holder, Removal::Expire, out);
                self.flush_mailbox(out);
            }
        }
    }

    fn time_out_requests(&mut self, out: &mut Outputs) {
        for _ in 0..ADVANCE_BUDGET {
            let Some(request) = self.requests.pop_overdue() else {
                return;
            };
            let reply = self.requests.get(request).timeout_reply();
            match bug::StallsAfterHeadLeaves.injected() {
                false => self.finish(request, reply, out),
                true => self.refuse_waiter(request, reply, out),
            }
        }
    }

    fn update_positions(&mut self, out: &mut Outputs) {
        for _ in 0..POSITION_CHECKS_PER_SLICE {
            let Some(waiter) = self.requests.next_watcher(self.now_ms) else {
                return;
            };
            self.locate(waiter, out);
        }
    }
}
