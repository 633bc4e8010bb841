//! The joins that a quiet room holds until it has a spare call.
//!
//! Networks take turns, so that a script's many requests do not keep a crowd behind another address out. All
//! networks of an IPv6 /48 count as one here.

use core::net::IpAddr;
use std::collections::{BTreeMap, VecDeque};

use ticketing_protocol::limits::ROOM_JOIN_HOLD_MS;

use super::network::Network;

/// `R` identifies the sender of a join.
#[derive(Debug)]
pub(super) struct HeldJoins<R> {
    /// Each network's joins, oldest first. No list is empty.
    networks: BTreeMap<Network, VecDeque<Held<R>>>,
    /// The network whose turn it was last.
    served: Network,
    len: usize,
    /// No hold ends before this time.
    deadline_ms: u64,
}

#[derive(Debug)]
struct Held<R> {
    sender: R,
    address: IpAddr,
    until_ms: u64,
}

impl<R> HeldJoins<R> {
    pub fn new() -> Self {
        Self {
            networks: BTreeMap::new(),
            served: Network::default(),
            len: 0,
            deadline_ms: u64::MAX,
        }
    }

    pub fn len(&self) -> usize {
        self.len
    }

    /// How many joins take their turns with one from `address`.
    pub fn len_of(&self, address: IpAddr) -> usize {
        self.networks
            .get(&network_of(address))
            .map_or(0, VecDeque::len)
    }

    /// When to call [`Self::take_overdue`], or `None` if no join is held.
    pub fn deadline_ms(&self) -> Option<u64> {
        (self.len > 0).then_some(self.deadline_ms)
    }

    pub fn push(&mut self, now_ms: u64, sender: R, address: IpAddr) {
        let until_ms = now_ms + ROOM_JOIN_HOLD_MS;
        let held = Held {
            sender,
            address,
            until_ms,
        };
        self.networks
            .entry(network_of(address))
            .or_default()
            .push_back(held);
        self.len += 1;
        self.deadline_ms = self.deadline_ms.min(until_ms);
    }

    /// Removes the oldest join of the network whose turn it is.
    pub fn pop(&mut self) -> Option<(R, IpAddr)> {
        let later = self.networks.range(Network(self.served.0 + 1)..).next();
        self.served = *later.or(self.networks.first_key_value())?.0;
        let joins = self.networks.get_mut(&self.served)?;
        let held = joins.pop_front()?;
        if joins.is_empty() {
            self.networks.remove(&self.served);
        }
        self.len -= 1;
        Some((held.sender, held.address))
    }

    /// Removes the joins whose hold has ended at `now_ms`.
    pub fn take_overdue(&mut self, now_ms: u64) -> Vec<(R, IpAddr)> {
        let mut overdue = Vec::new();
        if now_ms < self.deadline_ms {
            return overdue;
        }
        self.networks.retain(|_, joins| {
            while let Some(held) = joins.pop_front_if(|held| held.until_ms <= now_ms) {
                overdue.push((held.sender, held.address));
            }
            !joins.is_empty()
        });
        self.len -= overdue.len();
        let deadlines = self.networks.values().map(|joins| joins[0].until_ms);
        self.deadline_ms = deadlines.min().unwrap_or(u64::MAX);
        overdue
    }

    pub fn take_all(&mut self) -> Vec<(R, IpAddr)> {
        self.take_overdue(u64::MAX)
    }
}

fn network_of(address: IpAddr) -> Network {
    let network = Network::from(address);
    network.site().unwrap_or(network)
}
