//! The effects of membership changes outside Raft: client addresses move to new nodes, and replaced
//! nodes exit.

use ticketing_raftlog::peers::Reason;
use ticketing_raftlog::raft::{ConfigEntry, Input};

use super::sim::{Event, ProcessEvent, Sim, SocketEvent};
use crate::host::{Process, host_of};
use crate::node::messages::ToShard;
use crate::plan::{MS, SECOND};
use crate::world::events::Us;

/// Retry interval for binding a port that another process holds.
const BIND_RETRY_US: Us = 50 * MS;
/// How long a new node's client port must be open before it accepts a leadership transfer. Clients
/// may still be in reconnect backoff until then.
const FIT_TO_LEAD_US: Us = 4 * SECOND;
/// Minimum and maximum delay before closing the connection to a removed peer. The minimum gives the
/// leader time to send that peer the configuration that removes it.
const REMOVED_PEER_CLOSE_US: (Us, Us) = (1_100 * MS, 2_000 * MS);

/// The host behind one entry (slot) of the clients' address list.
#[derive(Clone, Copy, Debug)]
pub struct Address {
    pub node: usize,
    /// The log index of the membership change that gave this client address to this host.
    pub since: u64,
}

impl Sim {
    /// Opens the client port if the node is a voter. A replacement node that reuses its
    /// predecessor's address first waits for the predecessor to close the port.
    pub(super) fn open_client_port(&mut self, node: usize) {
        let Some(process) = &mut self.hosts[node].process else {
            return;
        };
        // Also keep the port closed if the node was started with a wrong data directory. Such a
        // node could only reply `NoLeader`.
        if process.open
            || process.opening
            || process.port_disabled
            || self.wrong_dirs.kind_of(node).is_some()
        {
            return;
        }
        let Some(slot) = process.replica.slot() else {
            return;
        };
        let slot = usize::from(slot.0);
        let since = process.replica.committed_config().index.0;
        let Address {
            node: holder,
            since: taken,
        } = self.addresses[slot];
        if holder != node {
            let generation = self.hosts[node].generation;
            if since <= taken {
                return;
            }
            let held = self.hosts[holder].process.as_ref();
            if self.plan.shared_addresses && held.is_some_and(|process| process.open) {
                if let Some(process) = &mut self.hosts[node].process {
                    process.opening = true;
                }
                let again = Event::Process(node, generation, ProcessEvent::Open);
                return self.events.after(BIND_RETRY_US, again);
            }
            self.addresses[slot] = Address { node, since };
            self.event_log
                .record(&[15, node as u64, slot as u64, self.events.now_us()]);
            self.trace(|| {
                format!("node {node} starts listening on the client address of slot {slot}")
            });
            self.events.after(
                FIT_TO_LEAD_US,
                Event::Process(node, generation, ProcessEvent::FitToLead),
            );
        }
        if let Some(process) = &mut self.hosts[node].process {
            process.open = true;
            self.checkers.opens(self.events.now_us(), node, process);
        }
    }

    /// Makes the node eligible for leadership transfers if its client port is open.
    pub(super) fn mark_fit(&mut self, node: usize) {
        if self.is_open(node) {
            self.core_input(node, Input::FitToLead { fit: true });
        }
    }

    pub(super) fn is_open(&self, node: usize) -> bool {
        let open = |process: &Process| process.open && !process.stopping;
        self.hosts[node].process.as_ref().is_some_and(open)
    }

    /// Records removed members in the peer registry of `node`, and schedules their disconnection.
    pub(super) fn config_committed(
        &mut self,
        node: usize,
        before: &ConfigEntry,
        now: &ConfigEntry,
    ) {
        self.hosts[node]
            .registry
            .committed(&before.config, &now.config);
        let host = &mut self.hosts[node];
        host.saved_registry.clone_from(&host.registry);
        let retired = |member: &_| !now.config.is_member(*member);
        for member in before.config.members().filter(retired) {
            let (from_us, to_us) = REMOVED_PEER_CLOSE_US;
            let closes_us = self.members_rng.range(from_us, to_us);
            let again = Event::Socket(node, host_of(member), SocketEvent::Connected);
            self.events.after(closes_us, again);
        }
        let index = now.index.0;
        self.event_log
            .record(&[16, node as u64, index, self.events.now_us()]);
        self.trace(|| {
            let (voters, learners) = (now.config.voters().len(), now.config.learners().len());
            let joint = now.config.replacement();
            format!(
                "node {node} commits the configuration at index {index}: {voters} voters, \
                 {learners} learners, replacement {joint:?}"
            )
        });
    }

    /// Whether `node` accepts a connection from `peer`. A removed peer is sent a refusal.
    pub(super) fn accepts_peer(&mut self, node: usize, peer: usize) -> bool {
        if self.plan.checks_identity {
            return self.reconnect(node, peer);
        }
        if !self.hosts[node].registry.was_removed(self.ids[peer]) {
            return true;
        }
        let reach = self.net.reaches(node, peer) && self.net.reaches(peer, node);
        if reach && self.hosts[node].is_up() {
            let delay_us = self.members_rng.range(100, 5_000);
            let refused = Event::Refused {
                node: peer,
                by: node,
                reason: Reason::Replaced,
            };
            self.events.after(delay_us, refused);
        }
        false
    }

    /// Handles a peer's report that this node was replaced. If this node knows no leader to
    /// redirect to, it closes its client port so that clients move to the replacement node.
    pub(super) fn close_client_port(&mut self, node: usize) {
        let Some(process) = &mut self.hosts[node].process else {
            return;
        };
        if process.replica.core().leader().is_some() || process.port_disabled {
            return;
        }
        process.port_disabled = true;
        process.open = false;
        for (connection, shard) in std::mem::take(&mut process.connections) {
            if let Some(process) = &mut self.hosts[node].process {
                process.shard_inbox[usize::from(shard)].push_back(ToShard::Closed(connection));
            }
            self.checkers.disconnected(connection);
            self.close_at_client(connection, 0);
            self.wake_shard(node, usize::from(shard));
        }
        self.trace(|| format!("node {node} closes its client port"));
    }

    /// Lets the client port reopen, because a leader still treats the node as a member.
    pub(super) fn leader_discovered(&mut self, node: usize) {
        if let Some(process) = &mut self.hosts[node].process {
            process.port_disabled = false;
        }
    }

    /// Stops a replaced node permanently.
    pub(super) fn retire(&mut self, node: usize) {
        self.trace(|| format!("node {node} was replaced and exits permanently"));
        self.hosts[node].retired = true;
        self.end_process(node, false);
    }
}
