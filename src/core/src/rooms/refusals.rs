//! The leader's statistics of refused requests, and of the networks that they come from.

use core::net::IpAddr;
use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use ticketing_protocol::extension::RoomRefusal;

use super::network::Network;
use super::settings::Settings;

/// How many networks have a counter. Any network with over 1/64 of the refusals is certain to have one.
const NETWORKS_TRACKED: usize = 64;
const NETWORKS_SHOWN: usize = 5;
/// How many of the latest joins are examined for [`Refusals::dominant_network`].
const JOINS_SAMPLED: usize = 128;
/// A dominant network needs this many joins or refusals, so that an operator's few test requests cause no warning.
const DOMINANT_JOINS_MIN: usize = 20;

/// Counts the refused requests since the last leader change, including those that gateways refused without
/// asking the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusals {
    /// Joins beyond their network's share.
    pub network_share: u64,
    /// Joins in a full room.
    pub full: u64,
    /// Requests with a pass that is used too often, or from too many networks.
    pub pass_limit: u64,
    /// The networks that were refused most often for exceeding their share, highest count first.
    pub networks: Vec<NetworkRefusals>,
    /// The network from which over half of the latest joins came, unless it is exempt. This usually means that
    /// the proxy reports a CDN's address instead of the visitor's.
    pub dominant_network: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkRefusals {
    /// An IPv4 address, or an IPv6 prefix in CIDR notation.
    pub network: String,
    /// A lower bound, because only the most refused networks are tracked.
    pub refused: u64,
}

#[derive(Debug, Default)]
pub(super) struct RefusalCounters {
    totals: [u64; RoomRefusal::ALL.len()],
    /// The most refused networks, found in fixed memory by the Space-Saving algorithm (Metwally et al., 2005,
    /// section 3.1). When the list is full, a new network replaces the one with the lowest total.
    networks: Vec<Tracked>,
    joins: VecDeque<IpAddr>,
}

#[derive(Clone, Copy, Debug)]
struct Tracked {
    network: Network,
    count: u64,
    /// The total of the network that this one replaced in the list. It counts only when choosing the next
    /// network to replace.
    inherited: u64,
}

impl RefusalCounters {
    /// Records a join, whether or not it gets a number.
    pub fn sample_join(&mut self, address: IpAddr) {
        self.joins.truncate(JOINS_SAMPLED - 1);
        self.joins.push_front(address);
    }

    /// Counts `count` refusals. If `address` is unspecified (`::`), they are not attributed to any network.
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
        let dominant = joins.into_iter().find(|&(network, joins)| {
            // Gateways repeat a refusal themselves, so few of a refused network's joins reach the leader.
            let tracked = self.networks.iter().find(|it| it.network == network);
            let refused = tracked.map_or(0, |it| it.count as usize);
            joins > self.joins.len() / 2 && joins.max(refused) >= DOMINANT_JOINS_MIN
        });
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
