//! A leader suspends a room only after a gateway's second failure in a row, and resumes it only after a
//! success. The simulated operator never changes the check.

use std::collections::BTreeMap;

use ticketing_core::rooms::Update;
use ticketing_protocol::extension::RoomRequest;

use super::{Arrived, Proposal};
use crate::checkers::Check;
use crate::host::SocketId;
use crate::plan::SECOND;
use crate::world::events::Us;

#[derive(Debug, Default)]
pub struct Health {
    is_suspended: bool,
    has_failed: BTreeMap<SocketId, bool>,
    /// When each node last got a reason to suspend (true) or to resume (false).
    reasons_us: BTreeMap<(usize, bool), Us>,
}

impl Health {
    pub fn arrived(&mut self, arrived: &Arrived) {
        if let RoomRequest::Checked { failure, .. } = arrived.request {
            let had_failed = self.has_failed.insert(arrived.socket, failure.is_some());
            if failure.is_none() || had_failed == Some(true) {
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
        match was_suspended == self.is_suspended || has_reason {
            true => Ok(()),
            false => Err(format!(
                "the suspension became {:?} without such a result",
                settings.suspension
            )),
        }
    }
}
