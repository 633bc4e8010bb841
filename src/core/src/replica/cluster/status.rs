//! Publishes the cluster state for the admin server and for clients.

use std::sync::Arc;

use ticketing_protocol::extension::Topology;
use ticketing_protocol::handshake::cluster_fingerprint;
use ticketing_raftlog::raft::{ConfigEntry, Core, Role};
use ticketing_raftlog::{Identity, NodeId};

use super::health::{HealthMonitor, name_of};
use super::settings::Comparison;
use super::uncertain_tail;
use crate::metrics::cluster_view::{ClusterState, ClusterView, MemberView};
use crate::peers::{Peers, Quarantine};
use crate::replica::Now;
use crate::replica::leadership::leader_slot;

/// How often the replica publishes the cluster state for the admin server.
const PUBLISH_CLUSTER_MS: u64 = 50;

/// The components that know about the members.
type Members<'a> = (&'a Peers, &'a HealthMonitor, &'a Comparison);

#[derive(Debug)]
pub(crate) struct StatusPublisher {
    view: Arc<ClusterView>,
    node_id: NodeId,
    // The fields of the state that never change.
    template: ClusterState,
    due_ms: u64,
    // This node's readiness and the leader's slot, as last published.
    published: (bool, Option<u8>),
    // The leader's commit index when this node first reached it since it last knew no leader.
    caught_up_at: Option<u64>,
    blocked: Option<String>,
    // The inputs of the last topology.
    topology_of: Option<(ConfigEntry, Option<NodeId>, u64)>,
}

impl StatusPublisher {
    pub(super) fn new(view: Arc<ClusterView>, identity: &Identity, slot: u8) -> Self {
        let fingerprint = cluster_fingerprint(&identity.cluster_id.0);
        let template = ClusterState {
            cluster_id: identity.cluster_id.to_string(),
            fingerprint: fingerprint.map(|byte| format!("{byte:02x}")).concat(),
            slot,
            ..ClusterState::default()
        };
        Self {
            view,
            node_id: identity.node_id,
            template,
            due_ms: 0,
            published: (false, None),
            caught_up_at: None,
            blocked: None,
            topology_of: None,
        }
    }

    /// Whether the log already says why this node can have no leader.
    pub(crate) fn is_blocked(&self) -> bool {
        self.blocked.is_some()
    }

    /// The topology for clients, if it may have changed since the last call.
    pub(super) fn poll_topology(&mut self, core: &Core, peers: &Peers) -> Option<Topology> {
        let inputs = (
            core.config().to_owned(),
            core.leader(),
            peers.client_address_changes(),
        );
        (self.topology_of.replace(inputs) != Some(inputs))
            .then(|| peers.topology(&inputs.0, inputs.1))
    }

    /// Publishes periodically, and at once when leadership changes. Returns whether it changed.
    pub(super) fn publish(
        &mut self,
        now: Now,
        core: &Core,
        is_ready: bool,
        members: Members<'_>,
    ) -> bool {
        let leader_slot = leader_slot(core);
        let changed = self.published != (is_ready, leader_slot);
        if !changed && now.ms() < self.due_ms {
            return false;
        }
        self.published = (is_ready, leader_slot);
        self.due_ms = now.ms() + PUBLISH_CLUSTER_MS;
        self.update_blocked(core, members);
        self.update_caught_up(core, is_ready, members.0);
        let entry = core.config();
        let non_member = (!entry.config.is_member(self.node_id)).then_some(self.node_id);
        let nodes = entry.config.members().chain(non_member);
        let state = ClusterState {
            term: core.term().0,
            leader_slot,
            successor_slot: core
                .known_successor()
                .and_then(|it| Some(entry.config.slot_of(it)?.0)),
            is_ready,
            last_index: core.last_index().0,
            catch_up_index: self.caught_up_at.unwrap_or(u64::MAX),
            term_entries: core
                .term_start()
                .map(|start| core.last_index().next().0.saturating_sub(start.0)),
            config_index: entry.index.0,
            config_committed: entry.index <= core.commit(),
            blocked: self.blocked.clone(),
            members: nodes
                .map(|node| self.member(now.ms(), node, core, members))
                .collect(),
            ..self.template.clone()
        };
        self.view.set(now.unix_ms, state);
        changed
    }

    /// A follower has caught up once it has committed what the leader's last keepalive reported.
    fn update_caught_up(&mut self, core: &Core, is_ready: bool, peers: &Peers) {
        let reached = |leader| {
            let (_, keepalive) = peers.report_of(leader)?;
            let is_received = keepalive.sent_ms > 0;
            Some(keepalive.durable_commit.index.0)
                .filter(|&it| is_received && it <= core.commit().0)
        };
        self.caught_up_at = match core.leader() {
            None => None,
            Some(_) if is_ready => Some(0),
            Some(leader) => self.caught_up_at.or_else(|| reached(leader)),
        };
    }

    /// Finds out why this node cannot take part in an election, and logs a change.
    fn update_blocked(&mut self, core: &Core, (peers, health, _): Members<'_>) {
        let name = |node| name_of(node, &core.config().config);
        let config = core.config().config;
        let voters = config.voters();
        let mut incompatible = voters.to_vec();
        incompatible.retain(|&node| peers.incompatibility(node).is_some());
        let blocked = match peers.quarantine() {
            Some(Quarantine::Refused(by, reason)) => Some(format!(
                "this node neither votes nor serves, because {} refuses it (peer id {by}): {}",
                name(by),
                match peers.is_refusal_mutual(by) {
                    true => "each has evidence that the other has the wrong data directory; find \
                             out which one has before replacing either"
                        .to_owned(),
                    false => reason.to_string(),
                }
            )),
            Some(Quarantine::Starting) => None,
            _ if !config.is_voter(self.node_id) => None,
            _ if core.leader().is_none() && 2 * incompatible.len() >= voters.len() => {
                Some(format!(
                    "this node cannot join a majority, because its build is incompatible with that \
                     of {}; give all nodes the same binary",
                    Vec::from_iter(incompatible.into_iter().map(name)).join(", ")
                ))
            }
            _ if core.is_bootstrapped() => uncertain_tail::blocked(core, peers, health),
            _ if peers.absent_voters().next().is_none() => None,
            _ => Some(format!(
                "waiting for {}: the first election of a new cluster needs every voter. If this \
                 cluster has run before, this node has lost its data and must be replaced",
                Vec::from_iter(peers.absent_voters().map(name)).join(", ")
            )),
        };
        if blocked != self.blocked {
            match &blocked {
                Some(message) => tracing::warn!("{message}"),
                None => tracing::info!("this node can take part in elections now"),
            }
            self.blocked = blocked;
        }
    }

    fn member(
        &self,
        now_ms: u64,
        node: NodeId,
        core: &Core,
        (peers, health, settings): Members<'_>,
    ) -> MemberView {
        let (config, is_leader) = (core.config().config, core.role() == Role::Leader);
        let is_self = node == self.node_id;
        let progress = core.peers().find(|peer| peer.node == node);
        let is_connected = is_self || peers.has_working_link(node);
        let role = if config.learners().contains(&node) {
            "learner"
        } else if config.replacement().is_some_and(|r| r.new == node) {
            "joining"
        } else if core.leader() == Some(node) {
            "leader"
        } else if is_self && core.role() != Role::Follower {
            "candidate"
        } else {
            "follower"
        };
        let heard = progress.filter(|_| is_leader && !is_self);
        MemberView {
            slot: config.slot_of(node).map(|slot| slot.0),
            node_id: node.to_string(),
            role,
            is_self,
            synced_index: match heard {
                // The match index is 0 until the member has replied to this leader.
                Some(peer) => Some(peer.matched.0).filter(|index| *index > 0),
                None => is_self.then(|| core.persisted().0),
            },
            last_contact_ms: heard.map(|peer| now_ms.saturating_sub(peer.heard_ms)),
            is_connected,
            problems: health.problems_of(node),
            last_error: peers.last_error(node).filter(|_| !is_self),
            address: peers.client_address_of(node).map(ToString::to_string),
            version: peers
                .profile_of(node)
                .and_then(|it| it.version())
                .map(str::to_owned),
            command_format: peers.command_format_of(node),
            differences: settings.lasting(node),
        }
    }
}
