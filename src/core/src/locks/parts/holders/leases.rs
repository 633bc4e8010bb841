//! The holders' lease timers.

use slab::Slab;

use super::Holders;
use super::holder::{Holder, Target};
use crate::locks::collections::{TimerArena, TimerNode};
use crate::locks::limits::ADVANCE_BUDGET;
use crate::locks::types::{CommitTimes, HolderId};

impl Holders {
    pub fn advance_to(&mut self, now_ms: u64) {
        self.leases.advance_to(&mut self.holders, now_ms);
    }

    pub fn next_expiry_ms(&self) -> Option<u64> {
        self.leases.next_deadline_ms()
    }

    /// A holder whose lease has ended. Its timer stops, so the caller must begin its removal.
    pub fn pop_expired(&mut self) -> Option<HolderId> {
        self.leases.pop_due(&mut self.holders).map(HolderId)
    }

    pub fn timers(&self) -> usize {
        self.leases.armed()
    }

    /// Counts the holder's lease from `granted_ms`. Its timer must be stopped.
    pub fn start_lease(&mut self, id: HolderId, granted_ms: i64) {
        let holder = &mut self.holders[id.0 as usize];
        holder.granted_ms = granted_ms;
        if !matches!(holder.target, Target::Member(_)) {
            let end_ms = holder.lease_end_ms();
            self.leases.arm(&mut self.holders, id.0, end_ms);
        }
    }

    /// Starts a scan that counts each lease from its time in `times`, if that is earlier.
    pub fn backdate(&mut self, times: CommitTimes) {
        self.backdating = Some((times, 0));
        self.continue_backdating();
    }

    pub fn is_backdating(&self) -> bool {
        self.backdating.is_some()
    }

    pub fn continue_backdating(&mut self) {
        let Some((times, start)) = self.backdating.take() else {
            return;
        };
        let end = self.totals.holder_bound.min(start + ADVANCE_BUDGET as u32);
        for id in start..end {
            if let Some(holder) = self.holders.get_mut(id as usize).filter(|it| it.is_held())
                && let Some(at_ms) = times
                    .of(holder.grant.token)
                    .filter(|&it| it < holder.granted_ms)
            {
                holder.granted_ms = at_ms;
                if holder.lease_timer.is_armed() {
                    self.leases.cancel(&mut self.holders, id);
                    self.start_lease(HolderId(id), at_ms);
                }
            }
        }
        self.backdating = (end < self.totals.holder_bound).then_some((times, end));
    }
}

impl TimerArena for Slab<Holder> {
    fn timer_mut(&mut self, id: u32) -> &mut TimerNode {
        &mut self[id as usize].lease_timer
    }
}
