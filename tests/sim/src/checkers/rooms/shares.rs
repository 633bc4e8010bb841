//! Under one leader, a network gets a burst of 5 to 20 numbers, and then its share of the queue's movement. An
//! exempt network is never refused.
//!
//! Only the leader knows whether a calling room is quiet. There, a network's numbers that have to wait may come from
//! two bursts within a short time: the quiet room's, and that of a rush.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ticketing_core::rooms::{Settings, Update};
use ticketing_protocol::extension::{RoomReply, RoomRequest};

use super::Proposal;
use crate::checkers::Check;
use crate::plan::{EXEMPT_ADDRESS, SECOND};
use crate::world::events::Us;

/// Shorter than the time for which a quiet room counts a number.
const WINDOW_US: Us = 5 * SECOND;

#[derive(Debug, Default)]
pub struct Shares {
    issued: u64,
    /// The thousandths of a number that each network has earned.
    earned: u64,
    /// For each number that counts, the start of its leader's term, and `earned` at its issue.
    counted: BTreeMap<u64, (Us, u64)>,
    taken: BTreeMap<(Us, IpAddr), BTreeSet<u64>>,
    /// The proposal and `earned` of each number that a calling room issued without calling them at once.
    queued: BTreeMap<u64, (Proposal, u64)>,
    queued_by_network: BTreeMap<(Us, IpAddr), Vec<Us>>,
}

impl Shares {
    /// `settings` include the update's.
    pub fn committed(&mut self, proposal: Proposal, settings: &Settings, update: &Update) {
        let share = u64::from(settings.network_share_per_mille);
        for _ in 0..update.joins {
            self.issued += 1;
            if share > 0 && !settings.allows_calls() {
                self.counted
                    .insert(self.issued, (proposal.ready_us, self.earned));
            } else if share > 0 && !update.calls.numbers().any(|called| called == self.issued) {
                self.queued.insert(self.issued, (proposal, self.earned));
            }
            self.earned += share;
        }
        self.earned += share * update.calls.len();
    }

    pub fn replied(&mut self, request: &RoomRequest, reply: &RoomReply) -> Check {
        let &RoomRequest::Join { address, .. } = request else {
            return Ok(());
        };
        match (address == EXEMPT_ADDRESS, reply) {
            (true, RoomReply::Limited) => Err(format!("{address} is exempt, but was refused")),
            (false, RoomReply::Waiting { number, .. } | RoomReply::Undrawn { number, .. }) => {
                let network = match address {
                    IpAddr::V6(address) => IpAddr::V6((address.to_bits() >> 72 << 72).into()),
                    IpAddr::V4(_) => address,
                };
                self.take(network, *number)
                    .and(self.queue(network, *number))
            }
            _ => Ok(()),
        }
    }

    fn queue(&mut self, network: IpAddr, number: u64) -> Check {
        let Some((proposal, earned)) = self.queued.remove(&number) else {
            return Ok(());
        };
        let queued = self
            .queued_by_network
            .entry((proposal.ready_us, network))
            .or_default();
        queued.push(proposal.at_us);
        let window = proposal.at_us.saturating_sub(WINDOW_US)..=proposal.at_us;
        let count = queued.iter().filter(|at_us| window.contains(at_us)).count() as u64;
        // A quiet room pays the share of the numbers before the window too, so allow all that was ever earned.
        match count > 2 * burst_before(number) + earned / 1_000 {
            true => Err(format!(
                "{network} fills the queue with {count} numbers up to {number}"
            )),
            false => Ok(()),
        }
    }

    fn take(&mut self, network: IpAddr, number: u64) -> Check {
        let Some((ready_us, earned)) = self.counted.remove(&number) else {
            return Ok(());
        };
        let taken = self.taken.entry((ready_us, network)).or_default();
        taken.insert(earned);
        let burst = burst_before(number);
        for (count, first) in (1..).zip(taken.range(..=earned).rev()) {
            if count > burst + (earned - first) / 1_000 {
                return Err(format!(
                    "{network} exceeds its share with {count} numbers up to {number}"
                ));
            }
        }
        Ok(())
    }
}

/// The largest burst when `number` was issued. Only lower numbers can have been present.
fn burst_before(number: u64) -> u64 {
    (5 + (number - 1) / 100).min(20)
}
