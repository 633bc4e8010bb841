//! Request timeouts and lease expiry.

use super::collections::wheel::NIL;
use super::holder::Removal;
use super::limits::ADVANCE_BUDGET;
use super::pending::Phase;
use super::table::{LockTable, Role};
use super::types::outputs::{LockReply, Outputs};
use crate::bug;

impl LockTable {
    /// Advances time: fails requests past their deadline, then proposes lease expiries.
    ///
    /// Handles at most [`ADVANCE_BUDGET`] of each. If more are due, [`LockTable::next_deadline_ms`]
    /// returns the current time.
    pub fn advance(&mut self, now_ms: u64, out: &mut Outputs) {
        self.observe(now_ms);
        self.continue_backlog(out);
        for _ in 0..ADVANCE_BUDGET {
            let Some(request) = self.waits.pop_due(&mut self.requests) else {
                break;
            };
            self.time_out(request, out);
        }
        for _ in 0..ADVANCE_BUDGET {
            let Some(number) = self.set_requests.pop_due(self.now_ms) else {
                break;
            };
            self.time_out_set(number, out);
        }
        self.report_positions(out);
        self.flush_set_messages(out);
        self.continue_backdating();
        // Only the leader expires leases. Other nodes keep overdue leases until they become leader.
        if self.role != Role::Serving {
            return;
        }
        for _ in 0..ADVANCE_BUDGET {
            let Some(holder) = self.leases.pop_due(&mut self.locks) else {
                break;
            };
            self.expire_lease(holder, out);
        }
        for _ in 0..ADVANCE_BUDGET {
            let Some(set) = self.sets.pop_due() else {
                break;
            };
            self.expire_set_lease(set, out);
        }
        self.flush_set_messages(out);
    }

    /// When to call [`LockTable::advance`] next, or `None` if no timer is set.
    pub fn next_deadline_ms(&self) -> Option<u64> {
        let waits_ms = self.waits.next_deadline_ms();
        let leases_ms = self
            .leases
            .next_deadline_ms()
            .into_iter()
            .chain(self.sets.next_deadline_ms())
            .filter(|_| self.role == Role::Serving);
        let sets_ms = self.set_requests.next_deadline_ms();
        let has_work =
            !self.set_messages.is_empty() || self.backdating.is_some() || !self.backlog.is_empty();
        let at_once_ms = has_work.then_some(self.now_ms);
        waits_ms
            .into_iter()
            .chain(leases_ms)
            .chain(sets_ms)
            .chain(self.positions.next_deadline_ms())
            .chain(at_once_ms)
            .min()
    }

    fn time_out(&mut self, request: u32, out: &mut Outputs) {
        let reply = match self.requests.get(request).phase {
            Phase::Queued => self.requests.get(request).timeout_reply(),
            Phase::Granting | Phase::Releasing | Phase::Duplicate => LockReply::Indeterminate,
        };
        let queue = self.detach(request);
        self.reply_and_remove(request, reply, out);
        if let Some(lock) = queue
            && !bug::StallsAfterHeadLeaves.injected()
        {
            self.settle(lock, out);
        }
    }

    fn expire_lease(&mut self, holder: u32, out: &mut Outputs) {
        let restarted_ms = self.ready_ms + u64::from(self.locks.holder(holder).lease_ms);
        if bug::LeaseRestarted.injected() && self.now_ms < restarted_ms {
            return self.leases.arm(&mut self.locks, holder, restarted_ms);
        }
        self.propose_removal(holder, Removal::Expire, NIL, out);
    }
}
