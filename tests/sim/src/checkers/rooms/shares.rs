//! Under one leader, a network gets a burst of 5 to 20 numbers, and then its share of the queue's movement. An
//! exempt network is never refused.
//!
//! Only the leader knows whether a calling room is quiet, so the numbers of such a room do not count.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ticketing_core::rooms::{Settings, Update};
use ticketing_protocol::extension::{RoomReply, RoomRequest};

use super::Proposal;
use crate::checkers::Check;
use crate::plan::EXEMPT_ADDRESS;
use crate::world::events::Us;

#[derive(Debug, Default)]
pub struct Shares {
    issued: u64,
    /// The thousandths of a number that each network has earned.
    earned: u64,
    /// For each number that counts, the start of its leader's term, and `earned` at its issue.
    counted: BTreeMap<u64, (Us, u64)>,
    taken: BTreeMap<(Us, IpAddr), BTreeSet<u64>>,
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
            (false, RoomReply::Waiting { number, .. }) => self.take(address, *number),
            _ => Ok(()),
        }
    }

    fn take(&mut self, address: IpAddr, number: u64) -> Check {
        let Some((ready_us, earned)) = self.counted.remove(&number) else {
            return Ok(());
        };
        let network = match address {
            IpAddr::V6(it) => IpAddr::V6((it.to_bits() >> 72 << 72).into()),
            IpAddr::V4(_) => address,
        };
        let taken = self.taken.entry((ready_us, network)).or_default();
        taken.insert(earned);
        // Only lower numbers can have been present.
        let burst = (5 + (number - 1) / 100).min(20);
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
