//! Node status for the admin server.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use serde::{Deserialize, Serialize};
use ticketing_core::auth::credentials::Credentials;
use ticketing_core::auth::shared::Shared;
use ticketing_core::channels::Sender;
use ticketing_core::channels::messages::{FromReplica, ToReplica, ToShard};
use ticketing_core::metrics::cluster_view::{ClusterState, ClusterView, Difference};
use ticketing_core::metrics::counters::{Counter, ReplicaCounters, ShardCounters, StallCounters};
use ticketing_core::metrics::health::{Health, Problem};
use ticketing_raftlog::{CommandFormat, Durability, NodeId};
use ticketing_security::certificate::Expiry;

use super::health::{self, HealthProblem};
use crate::config::Placement;
use crate::runtime;

const STARTING: u8 = 0;
const SERVING: u8 = 1;
const STOPPING: u8 = 2;

/// Read-only access to the node's published counters.
#[derive(Debug)]
pub struct NodeView {
    node_id: NodeId,
    durability: Durability,
    placement: Placement,
    phase: AtomicU8,
    pub(crate) stalls: Arc<StallCounters>,
    pub(crate) shards: Vec<Arc<ShardCounters>>,
    pub(crate) consensus: Arc<ReplicaCounters>,
    pub(super) cluster: Option<Arc<ClusterView>>,
    pub(super) started_ms: u64,
    pub(super) channels: Option<Channels>,
    secrets: Shared<SecretsStatus>,
    pub(super) credentials: Shared<Credentials>,
}

/// The cross-core channels, kept only to report their depths.
#[derive(Debug)]
pub struct Channels {
    /// Each shard's inbox for messages from other shards.
    pub to_shards: Vec<Sender<ToShard>>,
    /// The channels that carry committed entries from the replica to each shard.
    pub committed: Vec<Sender<FromReplica>>,
    /// The channel from the shards to the replica.
    pub to_replica: Sender<ToReplica>,
}

impl Channels {
    /// The depth of the fullest channel of each kind.
    pub(super) fn depths(&self) -> [(&'static str, usize); 3] {
        let to_shards = self.to_shards.iter().map(Sender::depth).max();
        let committed = self.committed.iter().map(Sender::depth).max();
        [
            ("to_shard", to_shards.unwrap_or(0)),
            ("committed", committed.unwrap_or(0)),
            ("to_replica", self.to_replica.depth()),
        ]
    }
}

/// The response of `/status` and the output of `ticketing status --json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    pub version: String,
    /// `single` or `cluster`.
    pub mode: String,
    /// `sync` or `memory`.
    pub durability: String,
    /// The newest format that the commands in the node's data directory may have. Release 0.1.0 does not report it,
    /// and reads only format 1.
    #[serde(default)]
    pub command_format: Option<u64>,
    /// `starting`, `serving`, `recovering`, `leaderless`, `catching_up` or `stopping`.
    pub phase: String,
    /// How much longer a single node grants no lock, because of [`Problem::DroppedWrite`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grant_wait_ms: Option<u64>,
    pub shards: usize,
    #[serde(default)]
    pub placement: Placement,
    /// Client connections that have passed the handshake.
    pub connections: u64,
    pub locks_held: u64,
    /// Requests in wait queues.
    pub waiting: u64,
    /// The state of the settings that SIGHUP reloads.
    #[serde(flatten)]
    pub secrets: SecretsStatus,
    /// `None` in single mode.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterStatus>,
    /// The facts that the members have reported to each other. [`Self::health`] judges them.
    #[serde(default)]
    pub problems: Vec<ProblemStatus>,
    /// Release 0.1.0 does not report it, so read it with [`Self::health`].
    #[serde(default)]
    pub health: Option<Vec<HealthProblem>>,
    /// The cluster's members; in single mode only this node.
    pub members: Vec<MemberStatus>,
}

/// One reason why a member is unhealthy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProblemStatus {
    /// The member's node ID, in hex.
    pub node_id: String,
    /// A [`Problem::label`], or [`Difference::REASON`].
    pub reason: String,
    /// Names the member, the problem and the remedy.
    pub message: String,
}

/// The state of the settings that SIGHUP reloads.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SecretsStatus {
    /// The certificates in use, which may be older than those on disk.
    pub certificates: Vec<Expiry>,
    /// Why the last reload failed, if it did.
    pub reload_error: Option<String>,
}

/// The cluster as seen by the reporting node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// The cluster ID, in hex.
    pub cluster_id: String,
    /// The fingerprint that clients use to identify the cluster, in hex.
    pub identity_fingerprint: String,
    /// The reporting node's position in the voter list.
    pub slot: u8,
    pub leader_slot: Option<u8>,
    /// The slot that would take over if the reporting node, as the leader, stopped now.
    pub successor_slot: Option<u8>,
    /// Whether the reporting node is the leader and ready to serve.
    pub is_ready: bool,
    /// Log index of the current membership configuration.
    pub config_index: u64,
    pub config_committed: bool,
    /// Why the reporting node cannot take part in an election: a peer refuses it, most voters
    /// are incompatible with it, or the first election is waiting for a voter.
    pub blocked: Option<String>,
}

/// One member as seen by the reporting node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberStatus {
    /// Position in the clients' address list; `None` for learners and in single mode.
    pub slot: Option<u8>,
    /// The node ID, in hex.
    pub node_id: String,
    /// `leader`, `follower`, `candidate`, `learner`, or `joining` (replacing a voter).
    pub role: String,
    /// Whether this member is the reporting node.
    pub is_self: bool,
    /// Whether the reporting node is connected to this member.
    pub is_connected: bool,
    /// Current term. `/status` has it only for the reporting node.
    pub term: Option<u64>,
    /// Commit index. `/status` has it only for the reporting node.
    pub commit_index: Option<u64>,
    /// Log index applied on every shard. `/status` has it only for the reporting node.
    pub applied_index: Option<u64>,
    /// Last persisted log index. Only the leader knows it for other members.
    pub synced_index: Option<u64>,
    /// Log entries by which this member lags the leader, if known.
    pub lag: Option<u64>,
    /// Milliseconds since the leader last heard from this member, if known.
    pub last_contact_ms: Option<u64>,
    /// The address of a disconnected member, and why the last attempt to reach it failed.
    pub last_error: Option<String>,
    /// Where clients reach it; `None` in single mode.
    pub address: Option<String>,
    /// `None` while it is disconnected.
    pub version: Option<String>,
    /// The newest format of commands that it could read when it last connected to the reporting node.
    #[serde(default)]
    pub readable_format: Option<u64>,
}

impl NodeStatus {
    /// Whether the reporting node is the leader and ready to serve. Always true in single mode.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.cluster.as_ref().is_none_or(|cluster| cluster.is_ready)
    }

    pub fn problems_of(&self, member: &MemberStatus) -> impl Iterator<Item = &ProblemStatus> {
        self.problems
            .iter()
            .filter(|it| it.node_id == member.node_id)
    }

    /// Whether a leader is known. Always true in single mode.
    #[must_use]
    pub fn knows_leader(&self) -> bool {
        self.cluster
            .as_ref()
            .is_none_or(|cluster| cluster.leader_slot.is_some())
    }

    /// The other members to which the reporting node is connected.
    pub fn connected_peers(&self) -> impl Iterator<Item = &MemberStatus> {
        self.members
            .iter()
            .filter(|it| it.is_connected && !it.is_self)
    }
}

impl MemberStatus {
    /// `slot K`, or `node ID` for a member without a slot.
    #[must_use]
    pub fn name(&self) -> String {
        member_name(self.slot, &self.node_id)
    }
}

pub(super) fn member_name(slot: Option<u8>, node_id: &str) -> String {
    slot.map_or_else(|| format!("node {node_id}"), |slot| format!("slot {slot}"))
}

impl NodeView {
    /// Creates the view in the `starting` phase.
    #[must_use]
    pub fn new(
        node_id: NodeId,
        durability: Durability,
        shards: Vec<Arc<ShardCounters>>,
        consensus: Arc<ReplicaCounters>,
        cluster: Option<Arc<ClusterView>>,
    ) -> Self {
        Self {
            node_id,
            durability,
            placement: Placement::default(),
            phase: AtomicU8::new(STARTING),
            stalls: Arc::default(),
            shards,
            consensus,
            cluster,
            started_ms: runtime::unix_ms(),
            channels: None,
            secrets: Shared::new(SecretsStatus::default()),
            credentials: Shared::new(Credentials::default()),
        }
    }

    /// Enables the channel depth and certificate metrics, and reports the placement.
    #[must_use]
    pub fn with(
        self,
        channels: Channels,
        secrets: Shared<SecretsStatus>,
        credentials: Shared<Credentials>,
        placement: Placement,
    ) -> Self {
        Self {
            placement,
            channels: Some(channels),
            secrets,
            credentials,
            ..self
        }
    }

    pub fn set_serving(&self) {
        self.phase.store(SERVING, Ordering::Release);
    }

    pub fn set_stopping(&self) {
        self.phase.store(STOPPING, Ordering::Release);
    }

    /// Includes the phase `recovering`, in which the node serves releases and rooms, and queues acquires.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        let state = self.cluster.as_ref().map(|cluster| cluster.get());
        matches!(self.phase(state.as_ref()), "serving" | "recovering")
    }

    fn grant_wait_ms(&self) -> Option<u64> {
        Some(self.consensus.grant_wait_ms.get()).filter(|left_ms| *left_ms > 0)
    }

    fn phase(&self, cluster: Option<&ClusterState>) -> &'static str {
        match self.phase.load(Ordering::Acquire) {
            SERVING => match cluster {
                Some(state)
                    if state.leader_slot.is_some()
                        && self.consensus.applied_index(&self.shards) < state.catch_up_index =>
                {
                    "catching_up"
                }
                None if self.grant_wait_ms().is_some() => "recovering",
                _ => cluster.map_or("serving", ClusterState::phase),
            },
            STOPPING => "stopping",
            _ => "starting",
        }
    }

    pub(crate) fn health(&self) -> &Health {
        &self.consensus.health
    }

    fn problems(&self, cluster: Option<&ClusterState>) -> Vec<ProblemStatus> {
        let status = |node_id: &str, slot: Option<u8>, problem: Problem| ProblemStatus {
            node_id: node_id.to_owned(),
            reason: problem.label().to_owned(),
            message: match (slot, cluster) {
                (Some(slot), _) => format!("slot {slot} is unhealthy: {problem}"),
                (None, Some(_)) => format!("node {node_id} is unhealthy: {problem}"),
                (None, None) if problem == Problem::DroppedWrite => format!(
                    "this node grants locks again in {} s: {problem}",
                    self.consensus.grant_wait_ms.get().div_ceil(1_000)
                ),
                (None, None) => format!("this node is unhealthy: {problem}"),
            },
        };
        let (own_id, own_slot) = (self.node_id.to_string(), cluster.map(|state| state.slot));
        let own = self.health().get().iter();
        let members = cluster.into_iter().flat_map(|state| &state.members);
        let differing = members.clone().filter(|it| !it.differences.is_empty());
        let differing = differing.map(|member| {
            let name = member_name(member.slot, &member.node_id);
            ProblemStatus {
                node_id: member.node_id.clone(),
                reason: Difference::REASON.to_owned(),
                message: Difference::message(&name, &member.differences),
            }
        });
        let others = members.flat_map(|member| {
            let problems = member.problems.iter();
            problems.map(|problem| {
                let mut status = status(&member.node_id, member.slot, problem);
                // Each side reports this of the other, and a deployment prints both.
                if problem == Problem::Incompatible {
                    status.message += &format!(" (reported by {})", member_name(own_slot, &own_id));
                }
                status
            })
        });
        own.map(|problem| status(&own_id, own_slot, problem))
            .chain(others)
            .chain(differing)
            .collect()
    }

    /// Sums a counter over all shards.
    pub(super) fn sum(&self, of: impl Fn(&ShardCounters) -> &Counter) -> u64 {
        self.shards.iter().map(|shard| of(shard).get()).sum()
    }

    /// The status for an operator. Unlike [`Self::status`], it reads every thread's affinity from the kernel.
    pub(super) fn report(&self) -> NodeStatus {
        self.status_with(self.placement.current())
    }

    /// Reports the CPU placement that was chosen at startup, which may have changed since.
    #[must_use]
    pub fn status(&self) -> NodeStatus {
        self.status_with(self.placement.clone())
    }

    fn status_with(&self, placement: Placement) -> NodeStatus {
        let applied_index = self.consensus.applied_index(&self.shards);
        let own = MemberStatus {
            slot: None,
            node_id: self.node_id.to_string(),
            role: "leader".to_owned(),
            is_self: true,
            is_connected: true,
            term: Some(self.consensus.term.get()),
            commit_index: Some(self.consensus.commit_index.get()),
            applied_index: Some(applied_index),
            synced_index: Some(self.consensus.persisted_index.get()),
            lag: Some(0),
            last_contact_ms: None,
            last_error: None,
            address: None,
            version: Some(ticketing_console::version::get().to_owned()),
            readable_format: Some(CommandFormat::NEWEST as u64),
        };
        let state = self.cluster.as_ref().map(|cluster| cluster.get());
        let members = match &state {
            None => vec![own],
            Some(state) => state
                .members
                .iter()
                .map(|member| {
                    let of_self = |of: &MemberStatus| {
                        if member.is_self {
                            of.clone()
                        } else {
                            MemberStatus::default()
                        }
                    };
                    MemberStatus {
                        slot: member.slot,
                        node_id: member.node_id.clone(),
                        role: member.role.to_owned(),
                        is_self: member.is_self,
                        is_connected: member.is_connected,
                        synced_index: member.synced_index,
                        lag: member
                            .synced_index
                            .filter(|_| !member.is_self)
                            .map(|synced| state.last_index.saturating_sub(synced)),
                        last_contact_ms: member.last_contact_ms,
                        last_error: member.last_error.clone(),
                        address: member.address.clone(),
                        version: member.version.clone(),
                        readable_format: member.command_format.map(|format| format as u64),
                        ..of_self(&own)
                    }
                })
                .collect(),
        };
        let mut status = NodeStatus {
            version: ticketing_console::version::get().to_owned(),
            mode: if self.cluster.is_some() {
                "cluster"
            } else {
                "single"
            }
            .to_owned(),
            durability: match self.durability {
                Durability::Sync => "sync",
                Durability::Memory => "memory",
            }
            .to_owned(),
            command_format: Some(self.consensus.command_format.get()),
            phase: self.phase(state.as_ref()).to_owned(),
            grant_wait_ms: self.grant_wait_ms(),
            shards: self.shards.len(),
            placement,
            connections: self.sum(|shard| &shard.connections),
            locks_held: self.sum(|shard| &shard.locks_held),
            waiting: self.sum(|shard| &shard.waiting),
            secrets: (*self.secrets.get()).clone(),
            cluster: state.as_ref().map(|state| ClusterStatus {
                cluster_id: state.cluster_id.clone(),
                identity_fingerprint: state.fingerprint.clone(),
                slot: state.slot,
                leader_slot: state.leader_slot,
                successor_slot: state.successor_slot,
                is_ready: state.is_ready,
                config_index: state.config_index,
                config_committed: state.config_committed,
                blocked: state.blocked.clone(),
            }),
            problems: self.problems(state.as_ref()),
            health: None,
            members,
        };
        status.health = Some(health::judge(&status));
        status
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_without_a_leader_is_not_serving() {
        let cluster = Arc::new(ClusterView::default());
        let (id, counters) = (NodeId([1; 16]), Arc::new(ReplicaCounters::new(0)));
        let view = NodeView::new(
            id,
            Durability::Sync,
            Vec::new(),
            counters,
            Some(cluster.clone()),
        );
        let check = |leader_slot, phase| {
            cluster.set(
                0,
                ClusterState {
                    leader_slot,
                    ..ClusterState::default()
                },
            );
            assert_eq!(view.status().phase, phase);
            assert_eq!(view.is_serving(), phase == "serving");
        };
        check(None, "starting");
        view.set_serving();
        check(Some(1), "serving");
        check(None, "leaderless");
        view.set_stopping();
        check(None, "stopping");
    }
}
