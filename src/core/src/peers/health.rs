//! Exchanges the members' health, links, round-trip times and settings.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use ticketing_raftlog::NodeId;

use super::{ConnectionId, Peers};
use crate::limits::{PEER_ALIVE_MS, PEER_OUTPUT_BYTES};
use crate::metrics::counters::RecentMin;
use crate::metrics::health::{Problem, Problems};
use crate::peers::wire::{Body, DiskWaits, Keepalive};

/// A link counts as broken after this long without a byte. A false alarm only delays a leadership change.
const LINK_SILENT_MS: u64 = 4 * PEER_ALIVE_MS;

/// Describes a node to its peers. It is sent on every connection, and again after a reload.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Profile {
    /// The settings that must be equal on all members, by name.
    pub settings: BTreeMap<String, Setting>,
    /// The number of locks that fit in the node's memory.
    pub locks_capacity: Option<u64>,
    /// The count of waiting room numbers that fit in it.
    pub numbers_capacity: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Setting {
    Value(String),
    /// Stands for a value that is secret or long. It is never displayed.
    Digest(String),
    /// A limit, summed over the node's shards.
    Total {
        value: u64,
        /// The least change of `value`: the number of shards that it is divided among.
        step: u64,
        /// For a default, the highest value that the node has the memory for.
        capacity: Option<u64>,
    },
}

impl Setting {
    /// Whether two members' values of a setting agree.
    #[must_use]
    pub fn agree(a: Option<&Self>, b: Option<&Self>) -> bool {
        a == b
            || a.zip(b)
                .is_some_and(|(a, b)| a.keeps_up_with(b) && b.keeps_up_with(a))
    }

    fn keeps_up_with(&self, other: &Self) -> bool {
        let (
            &Self::Total {
                value,
                step,
                capacity,
            },
            &Self::Total {
                value: wanted,
                step: other_step,
                capacity: other_capacity,
            },
        ) = (self, other)
        else {
            return false;
        };
        match (capacity, other_capacity) {
            // With ample memory, defaults grow with the shards. Only a lack of memory is a mistake.
            (Some(capacity), Some(_)) => capacity >= wanted - wanted / 4,
            _ => wanted.saturating_sub(value) < step.max(other_step),
        }
    }
}

impl Profile {
    /// The name of the setting that holds the server's version.
    pub const VERSION: &str = "version";

    #[must_use]
    pub fn version(&self) -> Option<&str> {
        match self.settings.get(Self::VERSION)? {
            Setting::Value(version) => Some(version),
            _ => None,
        }
    }
}

/// The state that this node's keepalives report.
#[derive(Debug, Default)]
pub struct OwnHealth {
    pub problems: Problems,
    /// The members that lag this leader.
    pub lagging: Vec<NodeId>,
    /// See [`Keepalive::is_willing`].
    pub is_willing: bool,
    /// How long a write to the log takes.
    pub write_ms: u64,
    pub disk_waits_ms: DiskWaits,
}

/// One connection's part of the exchange.
#[derive(Default)]
pub(super) struct Exchange {
    keepalive: Keepalive,
    received_ms: u64,
    round_trip_ms: RecentMin<8>,
    profile: Option<Arc<Profile>>,
    // The version of `Setup::profile` that the peer has.
    profile_sent: Option<u64>,
}

impl Peers {
    pub fn set_health(&mut self, health: OwnHealth) {
        self.health = health;
    }

    /// When a peer last sent anything, and its last keepalive. `None` if it is not connected.
    #[must_use]
    pub fn report_of(&self, node: NodeId) -> Option<(u64, Keepalive)> {
        let all = self.connections.values();
        let connections = all.filter(|it| it.admitted() == Some(node));
        let heard_ms = connections.map(|it| it.heard_ms).max()?;
        Some((heard_ms, self.exchange_with(node)?.keepalive))
    }

    /// Whether two voters exchange messages. At least one must report so, and neither may deny it.
    #[must_use]
    pub fn are_linked(&self, a: NodeId, b: NodeId) -> bool {
        let hears = |listener, speaker| {
            let slots = match listener == self.setup.node_id {
                true => self.heard_slots(),
                false => self.fresh_report_of(listener)?.heard_slots,
            };
            Some(slots & self.slot_bit(speaker) != 0)
        };
        let reports = [hears(a, b), hears(b, a)];
        reports.contains(&Some(true)) && !reports.contains(&Some(false))
    }

    /// The profile of this node or of a connected peer.
    #[must_use]
    pub fn profile_of(&self, node: NodeId) -> Option<&Arc<Profile>> {
        match node == self.setup.node_id {
            true => Some(&self.profile.1),
            false => self.exchange_with(node)?.profile.as_ref(),
        }
    }

    /// Only the receiver is told of `link_problem`.
    pub(super) fn send_keepalive(
        &mut self,
        id: ConnectionId,
        to: NodeId,
        link_problem: Option<Problem>,
    ) {
        self.send_profile(id);
        let (now_ms, exchange) = (self.now_ms, &self.connections[&id].exchange);
        let body = Body::Alive(Keepalive {
            problems: self.health.problems.with(link_problem).bits(),
            receiver_lags: self.health.lagging.contains(&to),
            durable_commit: self.raft.durable_commit,
            is_willing: self.health.is_willing,
            commit_ms: self.commit_ms().unwrap_or(u64::MAX),
            disk_waits_ms: self.health.disk_waits_ms,
            heard_slots: self.heard_slots(),
            sent_ms: now_ms,
            echo_ms: match exchange.keepalive.sent_ms {
                0 => 0,
                sent_ms => sent_ms.saturating_add(now_ms.saturating_sub(exchange.received_ms)),
            },
        });
        self.send_on(id, self.raft.term, body);
    }

    pub(super) fn on_keepalive(&mut self, id: ConnectionId, keepalive: Keepalive) {
        let (now_ms, exchange) = (self.now_ms, &mut self.connection(id).exchange);
        (exchange.keepalive, exchange.received_ms) = (keepalive, now_ms);
        if keepalive.echo_ms > 0 {
            let round_trip_ms = now_ms.saturating_sub(keepalive.echo_ms);
            exchange.round_trip_ms.record(round_trip_ms);
        }
    }

    pub(super) fn on_profile(&mut self, id: ConnectionId, from: NodeId, json: &[u8]) {
        match serde_json::from_slice(json) {
            Ok(profile) => self.connection(id).exchange.profile = Some(Arc::new(profile)),
            Err(error) => {
                tracing::warn!(node = %from, "ignoring a peer's invalid settings: {error}")
            }
        }
    }

    /// Picks up a reload.
    pub(super) fn refresh_profile(&mut self) {
        let version = self.setup.profile.version();
        if version != self.profile.0 {
            self.profile = (version, self.setup.profile.get());
        }
    }

    fn send_profile(&mut self, id: ConnectionId) {
        let version = Some(self.profile.0);
        // A full output drops frames, so leave the profile to a later keepalive.
        if self.output(id).len() < PEER_OUTPUT_BYTES
            && std::mem::replace(&mut self.connection(id).exchange.profile_sent, version) != version
        {
            let json = serde_json::to_vec(&*self.profile.1).expect("strings are serializable");
            self.send_on(id, self.raft.term, Body::Profile(&json));
        }
    }

    /// One log write, plus the round trip to the nearest majority. That includes the leader, even
    /// if it is about to restart, because its successor stays.
    fn commit_ms(&self) -> Option<u64> {
        let config = self.raft.config.settled();
        let mut round_trips_ms =
            Vec::from_iter(config.voters().iter().filter_map(|&node| {
                match node == self.setup.node_id {
                    true => Some(0),
                    false => self.exchange_with(node)?.round_trip_ms.get(),
                }
            }));
        round_trips_ms.sort_unstable();
        Some(round_trips_ms.get(config.voters().len() / 2)? + self.health.write_ms)
    }

    fn fresh_report_of(&self, node: NodeId) -> Option<Keepalive> {
        let (heard_ms, report) = self.report_of(node)?;
        (self.now_ms.saturating_sub(heard_ms) < LINK_SILENT_MS).then_some(report)
    }

    fn heard_slots(&self) -> u8 {
        let members = self.raft.config.members();
        let heard = members.filter(|&node| self.fresh_report_of(node).is_some());
        heard.fold(0, |slots, node| slots | self.slot_bit(node))
    }

    /// 0 for a node that is not a voter.
    fn slot_bit(&self, node: NodeId) -> u8 {
        self.raft.config.slot_of(node).map_or(0, |slot| 1 << slot.0)
    }

    /// Of the connections to `node`, the one with the latest keepalive.
    fn exchange_with(&self, node: NodeId) -> Option<&Exchange> {
        let all = self.connections.values();
        let connections = all.filter(|it| it.admitted() == Some(node));
        connections
            .map(|it| &it.exchange)
            .max_by_key(|it| it.received_ms)
    }
}
