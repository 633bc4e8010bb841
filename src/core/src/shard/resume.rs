//! A new leader's grace period, and Cancel (`docs/adr/0017-resuming.md`).
//!
//! After a dropped write, a single node's grace period lasts until it may grant again
//! (`docs/adr/0033-dropped-writes.md`).

use crate::bug;
use crate::limits::LOST_STATE_MS;
use crate::locks::{
    GrantToRelease, LockReply, Origin, Owner, Refusal, Request, Waiter, parked_targets,
    parked_timeout_reply,
};

use super::leadership::ReadIndex;
use super::waitlist::Waitlist;
use super::{Shard, Start, earliest};

/// A ready leader's requests that wait because of the resume extension.
#[derive(Default)]
pub(super) struct Resumption {
    ready_ms: u64,
    grace: Grace,
    /// Acquires waiting for the end of the grace period.
    acquires: Waitlist,
    /// Cancels waiting for their owner's in-flight grant, whose token is not known yet.
    cancels: Waitlist,
}

#[derive(Clone, Copy, Default)]
enum Grace {
    #[default]
    Over,
    /// No extended client is known, so acquires are served until one connects.
    Dormant {
        ends_ms: u64,
    },
    Parking {
        ends_ms: u64,
    },
    /// The parked acquires are being queued.
    Ending,
}

impl Resumption {
    /// Forgets a parked acquire whose client has disconnected.
    pub fn disconnect(&mut self, origin: Origin) {
        self.acquires.cancel(origin);
    }

    pub fn acquires_waiting(&self) -> usize {
        self.acquires.len()
    }

    pub fn releases_waiting(&self) -> usize {
        self.cancels.key_count()
    }

    pub fn next_deadline_ms(&self) -> Option<u64> {
        let ends_ms = match self.grace {
            Grace::Parking { ends_ms } => Some(ends_ms),
            Grace::Over | Grace::Ending | Grace::Dormant { .. } => None,
        };
        earliest([
            ends_ms,
            self.acquires.next_deadline_ms(),
            self.cancels.next_deadline_ms(),
        ])
    }
}

impl Shard {
    /// Starts the grace period of a leader that has just become ready.
    pub(super) fn begin_grace(&mut self) {
        self.resumption.ready_ms = self.now_ms();
        if self.setup.is_cluster || self.setup.start != Start::Fresh {
            let ends_ms = self.now_ms() + u64::from(self.setup.limits.resume_grace_ms);
            if self.is_waiting_out_leases() {
                let ends_ms = ends_ms.max(self.setup.flags.grants_from_ms());
                self.resumption.grace = Grace::Parking { ends_ms };
                return self.table.begin_grace();
            }
            self.resumption.grace = Grace::Dormant { ends_ms };
            self.poll_grace();
        }
    }

    /// Whether a client may still hold any key through a grant that recovery dropped.
    fn is_waiting_out_leases(&self) -> bool {
        self.now_ms() < self.setup.flags.grants_from_ms() && !bug::GrantsDuringWait.injected()
    }

    /// Returns whether acquires must be parked.
    pub(super) fn poll_grace(&mut self) -> bool {
        if let Grace::Dormant { ends_ms } = self.resumption.grace {
            if self.now_ms() >= ends_ms {
                self.resumption.grace = Grace::Over;
            } else if self.setup.flags.has_extended_clients() || self.table.stats().owned > 0 {
                self.resumption.grace = Grace::Parking { ends_ms };
                self.table.begin_grace();
            }
        }
        matches!(self.resumption.grace, Grace::Parking { .. })
    }

    pub(super) fn park_for_grace(&mut self, request: &Request<'_>) {
        let is_waiting_out_leases = self.is_waiting_out_leases();
        let parked = &mut self.resumption.acquires;
        let has_capacity = parked.has_capacity(request, &self.setup);
        if is_waiting_out_leases {
            match has_capacity && !request.waiter().is_some_and(Waiter::tries_once) {
                true => parked.push(self.table.wait_timeout_ms(request), request),
                false => self.refuse(request, LockReply::Busy(Refusal::DroppedWrite)),
            }
        } else if has_capacity {
            parked.push(self.table.parked_timeout_ms(request), request);
        } else {
            self.refuse_to_park(request);
        }
    }

    pub(super) fn count_if_late(&self, waiter: Waiter) {
        if waiter.sequence().is_some() && !matches!(self.resumption.grace, Grace::Ending) {
            self.setup.counters.late_resumes.add(1);
        }
    }

    pub(super) fn advance_resumption(&mut self) {
        let now_ms = self.now_ms();
        if matches!(self.resumption.grace, Grace::Parking { ends_ms } if ends_ms <= now_ms || self.shutdown.is_requested())
        {
            self.end_grace();
        }
        while let Some(request) = self.resumption.acquires.pop_due(now_ms) {
            self.refuse(&request, parked_timeout_reply(&request));
        }
        while let Some(request) = self.resumption.cancels.pop_due(now_ms) {
            self.refuse(&request, parked_timeout_reply(&request));
        }
    }

    /// Redirects the waiting requests after a loss of leadership.
    pub(super) fn abort_resumption(&mut self) {
        self.end_grace();
        for mut request in self.resumption.cancels.take_all() {
            self.execute(&mut request, ReadIndex::NotDone);
        }
    }

    fn end_grace(&mut self) {
        if self.is_waiting_out_leases() {
            // The node is stopping, but its table may not refuse acquires yet.
            for request in self.resumption.acquires.take_all() {
                self.refuse(&request, LockReply::NotActive);
            }
            return;
        }
        self.resumption.grace = Grace::Ending;
        let mut acquires = self.resumption.acquires.take_all();
        // The sort is stable, so acquires without a sequence number stay in arrival order.
        acquires.sort_by_cached_key(|request| {
            let sequence = request.waiter().and_then(Waiter::sequence);
            (
                self.table.has_used_its_regrants(request),
                sequence.is_none(),
                sequence,
            )
        });
        for mut request in acquires {
            self.execute(&mut request, ReadIndex::NotDone);
        }
        self.resumption.grace = Grace::Over;
        self.table.end_grace(&mut self.outputs);
    }

    /// Whether the acquire may have been sent before this node lost its locks.
    pub(super) fn predates_lost_state(&self, waiter: Waiter) -> bool {
        self.setup.start == Start::LostState
            && waiter.is_resume()
            && self.now_ms() < self.resumption.ready_ms + LOST_STATE_MS
            && waiter.sequence().map(|sequence| sequence.term)
                != self.leadership.term().map(|term| term.0)
    }

    /// Replies Stale to the owner's parked or pending acquires.
    pub(super) fn end_attempts(&mut self, owner: Owner, cancel: &Request<'_>) -> GrantToRelease {
        let (key_hash, key) = (cancel.key_hash, &*cancel.key);
        if self.table.is_superseded(cancel) {
            return GrantToRelease::None;
        }
        if let Some(target) = parked_targets(cancel) {
            let parked = self.leadership.take_parked(target);
            for request in parked
                .into_iter()
                .chain(self.resumption.acquires.take_acquires(target))
            {
                self.refuse(&request, LockReply::Stale);
            }
        }
        self.table
            .cancel(self.now_ms(), owner, key_hash, key, &mut self.outputs)
    }

    /// Serves a Cancel once ReadIndex has confirmed leadership. If the owner holds the lock, the
    /// Cancel is handled as a release. The client sees Released and NotFound as Cancelled.
    pub(super) fn execute_cancel(&mut self, request: &Request<'_>, owner: Owner) {
        if self.end_attempts(owner, request) == GrantToRelease::InFlight {
            let deadline_ms = self.table.parked_timeout_ms(request);
            return self.resumption.cancels.push(deadline_ms, request);
        }
        self.table
            .execute(self.now_ms(), request, &mut self.outputs);
    }

    /// Continues the Cancels that were waiting for a grant that has now been applied.
    pub(super) fn continue_cancels(&mut self, owner: Owner, key_hash: u64) {
        for request in self.resumption.cancels.take_cancels(owner, key_hash) {
            self.execute_cancel(&request, owner);
        }
    }
}
