//! A leader suspends a room only after two failures in a row, from any gateways, and resumes it only after a
//! success. The simulated operator never changes the check.

use std::collections::BTreeMap;

use ticketing_core::rooms::Update;
use ticketing_protocol::extension::RoomRequest;

use super::{Arrived, Proposal};
use crate::checkers::Check;
use crate::plan::SECOND;
use crate::world::events::Us;

/// Results that different shards read this far apart may still reach the room in the other order.
const REORDER_US: Us = SECOND;

#[derive(Debug, Default)]
pub struct Health {
    is_suspended: bool,
    /// When each node last got a failure (true) or a success (false).
    results_us: BTreeMap<(usize, bool), Us>,
    /// When each node last got a reason to suspend (true) or to resume (false).
    reasons_us: BTreeMap<(usize, bool), Us>,
}

impl Health {
    pub fn arrived(&mut self, arrived: &Arrived) {
        if let RoomRequest::Checked { failure, .. } = arrived.request {
            let success_us = self.results_us.get(&(arrived.node, false)).copied();
            let previous_us = self
                .results_us
                .insert((arrived.node, failure.is_some()), arrived.at_us);
            let is_in_a_row =
                previous_us.is_some_and(|at_us| Some(at_us + REORDER_US) > success_us);
            if failure.is_none() || is_in_a_row {
                self.reasons_us
                    .insert((arrived.node, failure.is_some()), arrived.at_us);
            }
        }
    }

    pub fn committed(&mut self, proposal: Proposal, update: &Update) -> Check {
        let Some(settings) = &update.settings else {
            return Ok(());
        };
        let was_suspended =
            std::mem::replace(&mut self.is_suspended, settings.suspension.is_some());
        // A result may have arrived just before the leader was ready, or during a stall.
        let is_recent =
            |&at_us: &Us| at_us + SECOND > proposal.ready_us || at_us <= proposal.stalled_until_us;
        let has_reason = self
            .reasons_us
            .get(&(proposal.leader, self.is_suspended))
            .is_some_and(is_recent);
        // A stalled shard can hold a failure back for longer.
        let was_stalled =
            self.is_suspended && proposal.at_us < proposal.stalled_until_us + REORDER_US;
        match was_suspended == self.is_suspended || has_reason || was_stalled {
            true => Ok(()),
            false => Err(format!(
                "the suspension became {:?} without such a result",
                settings.suspension
            )),
        }
    }
}
