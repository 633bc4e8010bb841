//! Caches the leader's refusals of joins, so that a script's retries do not reach the leader. Each reply to a
//! heartbeat clears the cache. The counts are then reported to the leader.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::net::Ipv6Addr;

use ticketing_core::rooms::Network;
use ticketing_protocol::extension::RoomRefusal::{Full, NetworkShare, PassLimit};
use ticketing_protocol::extension::{RoomReply, RoomRequest};

use super::limits::{NETWORKS_REPORTED, REFUSED_NETWORKS_MAX};

/// The cached refusals, and counts of the requests that this gateway has refused without asking the leader.
#[derive(Default)]
pub(super) struct RecentRefusals {
    networks: HashMap<Network, u32>,
    /// How many joins were refused because the room is full. `None` until the leader says that it is full.
    full: Option<u32>,
    passes: u32,
    /// Whether the leader has refused a [`RoomRequest::TryJoin`].
    pub has_queue: bool,
}

impl RecentRefusals {
    /// Returns and counts the cached refusal for a join from `network`, if there is one.
    pub fn repeat(&mut self, network: Network) -> Option<RoomReply> {
        let (count, reply) = match self.networks.get_mut(&network) {
            Some(count) => (count, RoomReply::Limited),
            None => (self.full.as_mut()?, RoomReply::Full),
        };
        *count = count.saturating_add(1);
        Some(reply)
    }

    /// Caches the leader's reply to a join, if it is a refusal.
    pub fn remember(&mut self, network: Network, reply: &RoomReply) {
        match reply {
            RoomReply::Limited if self.networks.len() < REFUSED_NETWORKS_MAX => {
                self.networks.entry(network).or_default();
            }
            RoomReply::Full => self.full = self.full.or(Some(0)),
            _ => {}
        }
    }

    /// Counts a request that was refused by the pass limit.
    pub fn count_pass(&mut self) {
        self.passes = self.passes.saturating_add(1);
    }

    pub fn into_reports(self) -> impl Iterator<Item = RoomRequest> {
        let mut named = Vec::from_iter(self.networks);
        named.sort_by_key(|it| Reverse(it.1));
        let others = named.drain(NETWORKS_REPORTED.min(named.len())..);
        let totals = [
            (
                NetworkShare,
                others.map(|it| it.1).fold(0, u32::saturating_add),
            ),
            (Full, self.full.unwrap_or(0)),
            (PassLimit, self.passes),
        ];
        named
            .into_iter()
            .map(|(network, count)| (NetworkShare, network.address(), count))
            .chain(totals.map(|(reason, count)| (reason, Ipv6Addr::UNSPECIFIED.into(), count)))
            .filter(|it| it.2 > 0)
            .map(|(reason, address, count)| RoomRequest::Refused {
                reason,
                address,
                count,
            })
    }
}

#[test]
fn a_botnet_takes_bounded_memory_and_few_reports() {
    let mut refusals = RecentRefusals::default();
    for n in 0..2 * REFUSED_NETWORKS_MAX {
        let network = Network(n as u64);
        assert_eq!(refusals.repeat(network), None);
        refusals.remember(network, &RoomReply::Limited);
        assert_eq!(refusals.repeat(network).is_some(), n < REFUSED_NETWORKS_MAX);
    }
    let counts = Vec::from_iter(refusals.into_reports().map(|it| match it {
        RoomRequest::Refused { count, .. } => count as usize,
        other => panic!("{other:?}"),
    }));
    assert_eq!(counts.len(), NETWORKS_REPORTED + 1);
    assert_eq!(counts.iter().sum::<usize>(), REFUSED_NETWORKS_MAX);
}
