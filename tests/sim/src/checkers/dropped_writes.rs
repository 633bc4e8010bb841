//! A single node that has dropped an acknowledged write grants none of its keys within their leases, and
//! issues none of its numbers again. No edit of a room is in such a write, and the node waits no longer than its
//! longest lease (docs/adr/0033-dropped-writes.md).

use std::collections::BTreeSet;

use ticketing_core::locks::limits::padded_lease_ms;
use ticketing_core::rooms::RoomCommand;

use super::history::{Granted, obeys_rule};
use super::one_holder::OneHolder;
use super::{Check, Checkers};
use crate::host::Process;
use crate::messages::display_name;
use crate::plan::MS;
use crate::world::events::Us;

#[derive(Debug, Default)]
pub struct DroppedWrites {
    /// The grants that were current when their entries were dropped, by token.
    grants: Vec<(u64, Granted)>,
    /// Every number that a join has received, with its room's ID.
    numbers: BTreeSet<(u64, u64)>,
    /// The index of the last edit of a room that a shard has applied.
    edit_index: u64,
    /// Whether the node waited at its last turn.
    is_waiting: bool,
    /// When its latest wait ends. Until then, acquires are parked.
    pub wait_ends_us: Us,
}

impl DroppedWrites {
    pub fn granted(&self, token: u64, new: &Granted, holders: &OneHolder, now_us: Us) -> Check {
        for (old_token, old) in &self.grants {
            let Some(until_us) = holders.until_us(*old_token).filter(|at_us| now_us < *at_us)
            else {
                continue;
            };
            for (key, mode) in new.keys.iter().zip(new.modes.0) {
                let mut old_modes = old.keys.iter().zip(old.modes.0);
                if old_modes.any(|(of, other)| of == key && !obeys_rule([mode, other].into_iter()))
                {
                    return Err(format!(
                        "{} was granted with token {token}, but the lease of the dropped token \
                         {old_token} lasts until {} ms",
                        display_name(key),
                        until_us / MS
                    ));
                }
            }
        }
        Ok(())
    }

    pub fn joined(&mut self, room_id: u64, number: u64) -> Check {
        match self.numbers.insert((room_id, number)) {
            true => Ok(()),
            false => Err(format!("two visitors got number {number}")),
        }
    }

    pub fn applied(&mut self, index: u64, payload: &[u8]) {
        if RoomCommand::decode(payload).is_ok_and(|command| command.is_edit()) {
            self.edit_index = self.edit_index.max(index);
        }
    }
}

impl Checkers {
    /// Called when a single node has lost its entries from `first_index` on, or its whole log if that is 0.
    pub fn write_dropped(&mut self, first_index: u64) {
        let edit_index = std::mem::take(&mut self.dropped_writes.edit_index);
        if (1..=edit_index).contains(&first_index) && !self.disks_fill {
            let problem =
                format!("the edit of a room at index {edit_index} took effect, and is lost");
            self.check("dropped writes", Err(problem));
        }
        let grants = self.history.grants().iter();
        let current =
            grants.filter(|(_, grant)| grant.index >= first_index && grant.ended.is_none());
        let dropped = &mut self.dropped_writes.grants;
        dropped.extend(current.map(|(token, grant)| (*token, grant.clone())));
        self.history = self.history.before(first_index);
        self.rooms.forget();
    }

    /// Called after each turn of a replica.
    pub(super) fn observe_wait(&mut self, process: &Process) {
        let left_ms = process.counters.grant_wait_ms.get();
        let was_waiting = std::mem::replace(&mut self.dropped_writes.is_waiting, left_ms > 0);
        if left_ms > 0 {
            self.dropped_writes.wait_ends_us = self.now_us + left_ms * MS;
            self.liveness.excuse_until(self.dropped_writes.wait_ends_us);
        }
        if left_ms > padded_lease_ms(self.lease_ms_max) {
            let problem = format!("the node waits for {left_ms} ms, which exceeds every lease");
            self.check("dropped writes", Err(problem));
        }
        if was_waiting && left_ms == 0 {
            self.reached("waits for dropped leases ended");
        }
    }
}
