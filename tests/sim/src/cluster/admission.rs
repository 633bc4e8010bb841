//! Peer handshakes, using the real admission rules of `ticketing_raftlog::peers`. Two nodes
//! exchange frames only after admitting each other.
//!
//! If `Plan::checks_identity` is off, the handshake is skipped, which exposes the Raft cores to
//! more stray messages.

use ticketing_raftlog::NodeId;
use ticketing_raftlog::peers::{
    Admission, Claim, LiveConnection, Outcome, PeerHistory, ProcessId, Reason,
};
use ticketing_raftlog::raft::{Body, Role};

use super::sim::{Event, Sim, SocketEvent};
use crate::host::Host;
use crate::node::bugs::NodeBug;
use crate::node::messages::PeerFrame;
use crate::plan::MS;
use crate::world::events::Us;

/// Minimum and maximum reconnect delay after a refusal.
const REFUSED_RETRY_US: (Us, Us) = (200 * MS, 1_500 * MS);
/// How often a leader persists the indexes that its peers have acknowledged.
const SAVE_US: Us = ticketing_raftlog::limits::PEERS_SAVE_MS * MS;

/// A connection between two processes.
#[derive(Clone, Copy, Debug)]
pub struct Link {
    /// How many times each of the two hosts had started its process, ordered by host index.
    generations: [u64; 2],
    /// When each process last received a frame from the other.
    heard_us: [Us; 2],
}

#[must_use]
pub fn process_id(machine: usize, generation: u64) -> ProcessId {
    let mut id = [0; 16];
    id[0] = machine as u8 + 1;
    id[8..].copy_from_slice(&generation.to_le_bytes());
    ProcessId(id)
}

fn pair(a: usize, b: usize) -> (usize, usize) {
    (a.min(b), a.max(b))
}

impl Sim {
    /// Whether `from` may send to `to`. Performs the handshake if they are not yet connected.
    pub(super) fn connected(&mut self, from: usize, to: usize) -> bool {
        if !self.plan.checks_identity || from == to {
            return true;
        }
        // The receiver is down, but send anyway: it may restart before the frame arrives.
        if !self.hosts[to].is_up() {
            return self.wrong_dirs.kind_of(from).is_none();
        }
        let connected = self.is_linked(from, to) || self.handshake(from, to);
        if connected {
            let (now_us, kind) = (self.events.now_us(), self.wrong_dirs.kind_of(from));
            self.checkers.frame_delivered(now_us, from, to, kind);
        }
        connected
    }

    /// Handles a connection attempt by `peer`. A removed peer must repeat the handshake.
    pub(super) fn reconnect(&mut self, node: usize, peer: usize) -> bool {
        if !self.hosts[node].is_up() || !self.hosts[peer].is_up() {
            return false;
        }
        if self.hosts[node].registry.was_removed(self.ids[peer]) {
            self.links.remove(&pair(node, peer));
            self.handshake_retry_us.remove(&pair(node, peer));
        }
        self.connected(peer, node)
    }

    fn is_linked(&self, a: usize, b: usize) -> bool {
        let (low, high) = pair(a, b);
        let generations = [self.hosts[low].generation, self.hosts[high].generation];
        self.links
            .get(&(low, high))
            .is_some_and(|link| link.generations == generations)
    }

    /// Records an arriving frame. Returns false, to drop the frame, if the receiver has since
    /// restarted on a wrong data directory.
    pub(super) fn accepts_frame(&mut self, to: usize, from: usize, frame: &PeerFrame) -> bool {
        if !self.plan.checks_identity || from == to {
            return true;
        }
        let linked = self.is_linked(from, to);
        let (has_wrong_dir, now_us) = (self.wrong_dirs.kind_of(to).is_some(), self.events.now_us());
        if linked && let Some(link) = self.links.get_mut(&pair(from, to)) {
            link.heard_us[usize::from(to > from)] = now_us;
        }
        if has_wrong_dir && !linked {
            return false;
        }
        self.note_acknowledgement(to, from, frame);
        true
    }

    /// Records in the leader's peer registry how much of the log a follower has persisted.
    fn note_acknowledgement(&mut self, to: usize, from: usize, frame: &PeerFrame) {
        let PeerFrame::Raft { message, .. } = frame else {
            return;
        };
        let (now_us, id) = (self.events.now_us(), self.ids[from]);
        let Host {
            process,
            registry,
            saved_registry,
            saved_us,
            ..
        } = &mut self.hosts[to];
        let Some(process) = process else {
            return;
        };
        let core = process.replica.core();
        if let Body::Matched { up_to } = message.body
            && core.role() == Role::Leader
            && core.term() == message.term
        {
            if now_us >= *saved_us + SAVE_US {
                saved_registry.clone_from(registry);
                *saved_us = now_us;
            }
            if let Some(history) = registry.of_mut(id) {
                history.record_ack(message.term, up_to);
                history.record_commit(message.term, core.commit());
            }
        }
    }

    /// Closes the connections of an exiting process. Peers do not notice after a power loss or
    /// across a partition.
    pub(super) fn close_links(&mut self, node: usize, power_lost: bool) {
        let now_us = self.events.now_us();
        for peer in 0..self.hosts.len() {
            let reaches = self.net.reaches(node, peer) && self.net.reaches(peer, node);
            if !power_lost && reaches {
                self.links.remove(&pair(node, peer));
            }
        }
        self.silence_links(node, now_us);
        let host = &mut self.hosts[node];
        // A crash loses unsaved records of what peers acknowledged, so revert to the saved copy.
        host.registry.clone_from(&host.saved_registry);
    }

    /// Records `now_us` as the last time that reachable peers heard from `node`.
    pub(super) fn silence_links(&mut self, node: usize, now_us: Us) {
        for (&(low, high), link) in &mut self.links {
            let peer = if low == node { high } else { low };
            if (low == node || high == node)
                && self.net.reaches(node, peer)
                && self.net.reaches(peer, node)
            {
                link.heard_us[usize::from(peer == high)] = now_us;
            }
        }
    }

    /// Tries to connect two processes. Each must admit the other.
    fn handshake(&mut self, from: usize, to: usize) -> bool {
        let now_us = self.events.now_us();
        let reach = self.net.reaches(from, to) && self.net.reaches(to, from);
        // Do not connect two processes with the same node ID. Also do not connect a node that has
        // the wrong data directory to a peer that has no way of detecting that.
        if self.ids[from] == self.ids[to]
            || self.wrong_dirs.is_undetectable(from, to)
            || self.wrong_dirs.is_undetectable(to, from)
        {
            return false;
        }
        let waits = self.handshake_retry_us.get(&pair(from, to));
        if !reach
            || self.hosts[to].frozen
            || self.hosts[from].frozen
            || waits.is_some_and(|&again_us| now_us < again_us)
        {
            return false;
        }
        self.event_log.record(&[20, from as u64, to as u64, now_us]);
        if !self.admits(to, from) || !self.admits(from, to) {
            let (from_us, to_us) = REFUSED_RETRY_US;
            let retry_us = self.wrong_dirs.rng.range(from_us, to_us);
            self.handshake_retry_us
                .insert(pair(from, to), now_us + retry_us);
            return false;
        }
        self.handshake_retry_us.remove(&pair(from, to));
        let (low, high) = pair(from, to);
        let link = Link {
            generations: [self.hosts[low].generation, self.hosts[high].generation],
            heard_us: [now_us; 2],
        };
        self.links.insert((low, high), link);
        true
    }

    /// Whether `acceptor` accepts the handshake of `node`. If so, it saves that node's identity; if
    /// not, it informs the node why.
    fn admits(&mut self, acceptor: usize, node: usize) -> bool {
        let now_us = self.events.now_us();
        let Some(claim) = self.claim(node) else {
            return false;
        };
        let live = self.live(acceptor, node);
        let Some(process) = &self.hosts[acceptor].process else {
            return false;
        };
        let core = process.replica.core();
        let config = core.config().config;
        let admission = Admission {
            cluster_id: self.hosts[acceptor].cluster_id,
            config: &config,
            leads: core.role() == Role::Leader,
            registry: &self.hosts[acceptor].registry,
        };
        let bug = self.setup.node_bug;
        let live = live.filter(|_| bug != Some(NodeBug::AdmitsDuplicateProcess));
        let result = admission.check(live.as_ref(), &claim);
        let result = result.map_err(|refusal| refusal.reason());
        let result = match result {
            Err(Reason::StaleStartCounter) if bug == Some(NodeBug::AdmitsStaleDataDir) => {
                Ok(PeerHistory::first(&claim))
            }
            result => result,
        };
        let kinds = (
            self.wrong_dirs.kind_of(acceptor),
            self.wrong_dirs.kind_of(node),
        );
        let id = self.ids[node];
        if kinds.0.is_none() {
            let verdict = result.as_ref().map(|_| ()).map_err(|reason| *reason);
            self.checkers
                .admission_checked(now_us, (acceptor, node), &claim, kinds.1, verdict);
        }
        self.event_log
            .record(&[21, acceptor as u64, node as u64, u64::from(result.is_ok())]);
        match result {
            Ok(history) => {
                let host = &mut self.hosts[acceptor];
                host.registry.remember(&config, id, history);
                host.saved_registry.clone_from(&host.registry);
                // Close any earlier connection with the same node ID.
                let ids = &self.ids;
                self.links.retain(|&(low, high), _| {
                    let other = if low == acceptor { high } else { low };
                    (low != acceptor && high != acceptor) || other == node || ids[other] != id
                });
                if let Some(process) = &mut self.hosts[node].process {
                    process.refusals.record_admission(self.ids[acceptor]);
                }
                true
            }
            Err(reason) => {
                self.trace(|| format!("node {acceptor} refuses node {node}: {reason:?}"));
                // Deliver the refusal only if the refusing node is running on its correct data
                // directory.
                if kinds.0.is_none() {
                    let delay_us = self.wrong_dirs.rng.range(100, 5_000);
                    let by = acceptor;
                    self.events
                        .after(delay_us, Event::Refused { node, by, reason });
                }
                false
            }
        }
    }

    /// The identity that a process presents in the handshake.
    fn claim(&self, node: usize) -> Option<Claim> {
        let host = &self.hosts[node];
        let process = host.process.as_ref()?;
        Some(Claim {
            cluster_id: host.cluster_id,
            node_id: self.ids[node],
            incarnation: host.incarnation?,
            starts: host.starts,
            process: process_id(node, host.generation),
            term: process.replica.core().term(),
            last_index: process.log.last().index,
        })
    }

    /// Checks whether `acceptor` is already connected to another process that uses the same ID as
    /// `node`, and returns that connection.
    fn live(&self, acceptor: usize, node: usize) -> Option<LiveConnection> {
        let now_us = self.events.now_us();
        let (id, generation) = (self.ids[node], self.hosts[node].generation);
        let open = |other: usize| {
            let (low, high) = pair(acceptor, other);
            let link = self.links.get(&(low, high))?;
            let at = usize::from(acceptor == low);
            let [other_generation, acceptor_generation] =
                [link.generations[at], link.generations[1 - at]];
            if self.ids[other] != id
                || acceptor_generation != self.hosts[acceptor].generation
                || (other == node && other_generation == generation)
            {
                return None;
            }
            let replies = self.hosts[other].is_up()
                && self.hosts[other].generation == other_generation
                && !self.hosts[other].frozen
                && self.net.reaches(acceptor, other)
                && self.net.reaches(other, acceptor);
            let silent_us = now_us - link.heard_us[1 - at];
            Some(LiveConnection {
                process: process_id(other, other_generation),
                silent_ms: if replies { 0 } else { silent_us / MS },
            })
        };
        (0..self.hosts.len()).find_map(open)
    }

    /// Whether all other `members` are running and have a working connection to `node`.
    pub(super) fn is_connected_to_all(&self, node: usize, members: &[usize]) -> bool {
        let mut others = members.iter().filter(|other| **other != node);
        others.all(|&other| {
            let host = &self.hosts[other];
            host.is_up()
                && !host.frozen
                && self.is_linked(node, other)
                && self.net.reaches(node, other)
                && self.net.reaches(other, node)
        })
    }

    /// Called when peer `by` rejects the handshake of `node`. The node retries, or exits if enough
    /// peers have rejected it.
    pub(super) fn refused(&mut self, node: usize, by: usize, reason: Reason) {
        let now_ms = self.now_ms(node);
        if self.hosts[node].frozen {
            self.deferred[node].push(Event::Refused { node, by, reason });
            return;
        }
        let by_id: NodeId = self.ids[by];
        let Some(process) = &mut self.hosts[node].process else {
            return;
        };
        let config = process.replica.core().config().config;
        process.refusals.refused(&config, by_id, reason, now_ms);
        let outcome = process.refusals.outcome(&config);
        self.event_log
            .record(&[17, node as u64, by as u64, self.events.now_us()]);
        self.trace(|| {
            format!("node {node} was refused by node {by}: {reason:?}; outcome: {outcome:?}")
        });
        match outcome {
            Outcome::Exit(Reason::Replaced) => return self.retire(node),
            Outcome::Exit(reason) => return self.exits(node, reason),
            Outcome::Continue => {}
        }
        if reason == Reason::Replaced {
            self.close_client_port(node);
        }
        let (from_us, to_us) = REFUSED_RETRY_US;
        let retry_us = self.members_rng.range(from_us, to_us);
        self.events
            .after(retry_us, Event::Socket(by, node, SocketEvent::Connected));
    }

    /// Ends a process whose data directory was refused by its peers.
    fn exits(&mut self, node: usize, reason: Reason) {
        let now_us = self.events.now_us();
        self.trace(|| format!("node {node} exits: {reason:?}"));
        self.checkers
            .exited_after_refusal(now_us, node, self.wrong_dirs.kind_of(node));
        self.end_process(node, false);
    }
}
