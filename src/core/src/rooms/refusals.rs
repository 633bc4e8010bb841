//! The leader's statistics of refused requests, and of the networks that they come from.

use core::net::IpAddr;
use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use ticketing_protocol::extension::RoomRefusal;

use super::network::Network;
use super::settings::Settings;

/// A network is certain to be tracked if it has more than one in this many of the refusals.
const NETWORKS_TRACKED: usize = 64;
const NETWORKS_SHOWN: usize = 5;
/// The dominant network is sought among this many of the latest joins.
const JOINS_SAMPLED: usize = 128;
/// An operator's own few requests make no network dominant.
const DOMINANT_JOINS_MIN: usize = 20;

/// Counts requests since the last leader change, including those that gateways refused by themselves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusals {
    /// Joins beyond their network's share.
    pub network_share: u64,
    /// Joins in a full room.
    pub full: u64,
    /// Requests with a pass that is used too often, or from too many networks.
    pub pass_limit: u64,
    /// The largest parts of `network_share`, in descending order.
    pub networks: Vec<NetworkRefusals>,
    /// The network of most of the latest joins, unless it is exempt.
    pub dominant_network: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkRefusals {
    /// An IPv4 address, or an IPv6 prefix in CIDR notation.
    pub network: String,
    /// May be too low if very many networks are refused.
    pub refused: u64,
}

#[derive(Debug, Default)]
pub(super) struct RefusalCounters {
    totals: [u64; RoomRefusal::ALL.len()],
    /// The Space-Saving algorithm (Metwally et al., 2005, section 3.1).
    networks: Vec<Tracked>,
    joins: VecDeque<IpAddr>,
}

#[derive(Clone, Copy, Debug)]
struct Tracked {
    network: Network,
    count: u64,
    /// The total of the networks that this one has displaced.
    inherited: u64,
}

impl RefusalCounters {
    /// Records a join, whether or not it gets a number.
    pub fn sample_join(&mut self, address: IpAddr) {
        self.joins.truncate(JOINS_SAMPLED - 1);
        self.joins.push_front(address);
    }

    /// An unspecified address adds only to the total.
    pub fn add(&mut self, reason: RoomRefusal, address: IpAddr, count: u32) {
        let (network, count) = (address.into(), u64::from(count));
        self.totals[reason as usize] += count;
        if reason != RoomRefusal::NetworkShare || address.is_unspecified() {
            return;
        }
        let new = |inherited| Tracked {
            network,
            count,
            inherited,
        };
        let total = |it: &&mut Tracked| it.count + it.inherited;
        if let Some(tracked) = self.networks.iter_mut().find(|it| it.network == network) {
            tracked.count += count;
        } else if self.networks.len() < NETWORKS_TRACKED {
            self.networks.push(new(0));
        } else if let Some(least) = self.networks.iter_mut().min_by_key(total) {
            *least = new(total(&least));
        }
    }

    pub fn summary(&self, settings: &Settings) -> Refusals {
        let mut networks = self.networks.clone();
        networks.sort_by_key(|it| Reverse(it.count));
        let networks = networks.iter().map(|it| NetworkRefusals {
            network: it.network.to_string(),
            refused: it.count,
        });
        let mut joins = BTreeMap::<Network, usize>::new();
        for &address in self.joins.iter().filter(|it| !settings.exempts(**it)) {
            *joins.entry(address.into()).or_default() += 1;
        }
        let majority = DOMINANT_JOINS_MIN.max(self.joins.len() / 2 + 1);
        let dominant = joins.into_iter().find(|it| it.1 >= majority);
        let [network_share, full, pass_limit] = self.totals;
        Refusals {
            network_share,
            full,
            pass_limit,
            networks: networks.take(NETWORKS_SHOWN).collect(),
            dominant_network: dominant.map(|it| it.0.to_string()),
        }
    }
}
