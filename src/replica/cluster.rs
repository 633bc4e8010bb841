//! The cluster-only parts of the Raft loop: peer events, ReadIndex, and this node's membership.

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ticketing_protocol::peer::Body as WireBody;
use ticketing_raftlog::peers::{Outcome, Reason, RefusalTracker};
use ticketing_raftlog::raft::{
    Body, Config, ConfigEntry, Core, EntryId, Extent, ExtentKind, Input, Message, Start, Timing,
};
use ticketing_raftlog::{
    ClusterId, Log, LogIndex, NodeId, PeersFile, RecordKind, Reserve, SnapshotReader, Term,
};

use crate::channels::messages::{FromReplica, LeaderState};
use crate::fatal::Fatal;
use crate::limits::{FIT_TO_LEAD_AFTER_MS, PEER_EVENTS_PER_TURN, REMOVED_LEADER_EXIT_DELAY};
use crate::locks::ProposalOutcome;
use crate::metrics::cluster_view::ClusterView;
use crate::peers::{self, Event, Peers, RaftState, Received};
use crate::runtime;
use crate::security::shared::Shared;
use crate::security::tls::PeerTls;

use super::Setup;
use super::admin::AdminState;
use super::hashes::Hashes;
use super::install::{Incoming, Sending, identity_of};
use super::outcomes::{Pending, PendingOutcomes};
use super::shutdown::ShutdownPhase;
use super::state::Replica;

/// The extra parameters that the Raft loop needs in cluster mode.
#[derive(Debug)]
pub struct ClusterSetup {
    /// This node's position in the voter list.
    pub slot: u8,
    /// Parameters of the peer transport.
    pub peers: peers::Setup,
    /// TLS between the nodes, if they use it.
    pub tls: Option<Shared<PeerTls>>,
    /// The persisted identities and progress of the other nodes.
    pub file: PeersFile,
    /// The membership configurations recovered from the snapshot and the log.
    pub configs: Vec<ConfigEntry>,
    /// Seed for randomized election timeouts.
    pub seed: u64,
    /// Raft's timeouts.
    pub timing: Timing,
    /// Where the cluster state is published for the admin server to read.
    pub view: Arc<ClusterView>,
}

/// Replica state that exists only in cluster mode.
pub(super) struct Cluster {
    pub(super) peers: Peers,
    pub(super) outcomes: PendingOutcomes,
    pub(super) sending: Sending,
    pub(super) incoming: Incoming,
    pub(super) slot: u8,
    pub(super) data_dir: PathBuf,
    pub(super) cluster_id: ClusterId,
    pub(super) view: Arc<ClusterView>,
    // `(time, (ready, leader slot))` as of the last status update. If readiness or the leader
    // changes, the status is updated immediately.
    pub(super) published: (u64, (bool, Option<u8>)),
    pub(super) admin: AdminState,
    pub(super) hashes: Hashes,
    refusals: RefusalTracker,
    pending_reads: BTreeMap<u64, (u16, u64)>,
    last_read_id: u64,
    // Confirmed ReadIndex requests, as `(read index, shard, request)`. Each completes once the
    // shards have been sent all entries up to its read index.
    read_ready: VecDeque<(LogIndex, u16, u64)>,
    committed: Config,
    listening_since_ms: Option<u64>,
    is_eligible: bool,
    quorum_had_space: bool,
    // This leader was removed from the cluster, and exits after stepping down.
    is_leaving: bool,
}

impl ClusterSetup {
    /// Builds the Raft core's initial state.
    pub(super) fn start(&self, setup: &Setup) -> Start {
        let index = setup.log.index();
        Start {
            node_id: setup.node_id,
            hard_state: setup.hard_state,
            base: EntryId {
                term: index.base_term(),
                index: index.base(),
            },
            extents: extents(&setup.log),
            snapshot: setup.snapshot.as_ref().map(identity_of),
            configs: self.configs.clone(),
            timing: self.timing,
            seed: self.seed,
        }
    }
}

/// Summarizes the log as runs of entries with the same term and kind.
fn extents(log: &Log) -> Vec<Extent> {
    let mut extents: Vec<Extent> = Vec::new();
    let mut encoded = Vec::new();
    for location in log.batches() {
        // Never merge entries from different batches into one run, so that runs stay small.
        let mut in_batch = false;
        for (_, record) in location.entries() {
            let kind = match record.kind {
                RecordKind::Noop => ExtentKind::Noop,
                RecordKind::Config => ExtentKind::Config,
                _ => ExtentKind::Commands,
            };
            encoded.clear();
            record.encode(&mut encoded);
            let bytes = encoded.len() as u64;
            match extents.last_mut() {
                Some(last)
                    if in_batch
                        && kind == ExtentKind::Commands
                        && last.kind == kind
                        && last.term == record.term =>
                {
                    last.last_index = record.index;
                    last.bytes += bytes;
                }
                _ => extents.push(Extent {
                    last_index: record.index,
                    term: record.term,
                    bytes,
                    kind,
                }),
            }
            in_batch = true;
        }
    }
    extents
}

/// Exits permanently because this node was removed from the cluster.
fn retire(data_dir: &Path) -> ! {
    Fatal::Replaced.retire(
        data_dir,
        "this node was replaced; its data directory can be deleted",
    )
}

impl Cluster {
    /// Listens for the other nodes and dials them.
    pub(super) fn start_with(
        now_us: u64,
        setup: ClusterSetup,
        core: &Core,
        snapshot: Option<&SnapshotReader>,
        reserve: Reserve,
    ) -> Self {
        let known = known(core);
        let node_id = setup.peers.node_id;
        let cluster_id = setup.peers.cluster_id;
        let data_dir = setup.peers.data_dir.clone();
        let peers = Peers::new(now_us, setup.peers, known, setup.file, reserve);
        Self {
            peers,
            outcomes: PendingOutcomes::default(),
            sending: Sending::new(snapshot),
            incoming: Incoming::default(),
            slot: setup.slot,
            data_dir,
            cluster_id,
            view: setup.view,
            published: (0, (false, None)),
            admin: AdminState::default(),
            hashes: Hashes::default(),
            refusals: RefusalTracker::new(node_id),
            pending_reads: BTreeMap::new(),
            last_read_id: 0,
            read_ready: VecDeque::new(),
            committed: core
                .config_at(core.commit())
                .map_or(Config::unknown(), |entry| entry.config),
            listening_since_ms: None,
            is_eligible: false,
            quorum_had_space: true,
            is_leaving: false,
        }
    }
}

fn known(core: &Core) -> RaftState {
    let last = core.last_index();
    RaftState {
        config: core.config().config,
        is_leader: core.role() == ticketing_raftlog::raft::Role::Leader,
        term: core.term(),
        last: EntryId {
            term: core.term_at(last).unwrap_or_default(),
            index: last,
        },
    }
}

impl Replica {
    pub(crate) fn peers_mut(&mut self) -> Option<&mut Peers> {
        Some(&mut self.cluster.as_mut()?.peers)
    }

    /// Handles queued peer events.
    pub(super) fn handle_peer_events(&mut self, now_ms: u64) {
        for _ in 0..PEER_EVENTS_PER_TURN {
            let Some(cluster) = &mut self.cluster else {
                return;
            };
            let Some(event) = cluster.peers.next_event() else {
                return;
            };
            match event {
                Event::Connected(peer) => {
                    tracing::info!(%peer, "peer connected");
                    self.step(Input::PeerConnected { peer });
                    if self.ready
                        && let Some(term) = self.leading
                    {
                        self.send_wire(peer, term, WireBody::Ready);
                    }
                }
                Event::Lost(peer) => {
                    tracing::info!(%peer, "peer disconnected");
                    self.step(Input::PeerLost { peer });
                }
                Event::Refused(peer) => self.step(Input::PeerRefused { peer }),
                Event::Frame(from, received) => self.handle_frame(from, received, now_ms),
                Event::Accepted(by) => {
                    if let Some(cluster) = &mut self.cluster {
                        cluster.refusals.record_admission(by);
                    }
                }
                Event::Rejected(by, reason) => self.on_rejected(by, reason, now_ms),
            }
        }
        // More events may be queued. Continue in the next iteration.
        self.doorbell.ring();
    }

    fn handle_frame(&mut self, from: NodeId, received: Received, now_ms: u64) {
        match received {
            Received::Raft { message, bytes } => {
                self.note_acknowledgement(from, &message, now_ms);
                self.received = bytes;
                self.step(Input::Received { from, message });
                self.received = Vec::new();
            }
            Received::Ready { term } => {
                let slot = self.core.config().config.slot_of(from);
                if term == self.core.term()
                    && self.core.leader() == Some(from)
                    && let Some(slot) = slot
                {
                    self.dispatcher
                        .broadcast(|| FromReplica::LeaderReady(slot.0));
                }
            }
            Received::Release { number, token, key } => {
                if self.ready {
                    self.dispatcher
                        .send_to_owner(&key, |key| FromReplica::PeerRelease {
                            peer: from,
                            number,
                            key: key.to_vec(),
                            token,
                        });
                }
            }
            Received::ReleaseReply { number } => {
                self.dispatcher
                    .broadcast(|| FromReplica::OrphanDone { token: number });
            }
            Received::StateHash { index, hash } => self.on_peer_hash(from, index, hash),
        }
    }

    /// Records a follower's persisted index in the peers file.
    fn note_acknowledgement(&mut self, from: NodeId, message: &Message, now_ms: u64) {
        if let (Some(cluster), Some(term), Body::Matched { up_to }) =
            (&mut self.cluster, self.leading, message.body)
            && message.term == term
        {
            let commit = self.core.commit();
            cluster
                .peers
                .acknowledged(from, term, up_to, commit, now_ms);
        }
    }

    fn on_rejected(&mut self, by: NodeId, reason: Reason, now_ms: u64) {
        let config = self.core.config().config;
        let Some(cluster) = &mut self.cluster else {
            return;
        };
        cluster.refusals.refused(&config, by, reason, now_ms);
        if let Outcome::Exit(reason) = cluster.refusals.outcome(&config) {
            match reason {
                // Two processes claim this node ID. Exit, but leave this data directory usable: it
                // may be the original, and the other process may be using the copy.
                Reason::DuplicateProcess => Fatal::Rejected.exit(reason),
                Reason::Replaced => Fatal::Replaced.retire(&cluster.data_dir, reason),
                _ => Fatal::Rejected.retire(&cluster.data_dir, reason),
            }
        }
        if reason == Reason::Replaced && self.core.leader().is_none() && !self.flags.suspended() {
            tracing::warn!(
                %by,
                "a minority of peers report that this node was replaced; disconnecting clients \
                 until a leader makes contact"
            );
            self.flags.set_suspended(true);
            self.dispatcher
                .broadcast(|| FromReplica::LeaderState(LeaderState::Follower(None)));
        }
    }

    /// Sends a Raft message with its payload.
    pub(super) fn send(&mut self, to: NodeId, message: &Message) {
        let Some(cluster) = &self.cluster else {
            unreachable!("a node in single mode must not send Raft messages");
        };
        if !cluster.peers.is_connected(to) {
            return;
        }
        let (mut bytes, mut config) = (Vec::new(), Vec::new());
        if self.bytes_of(message, &mut bytes).is_some() {
            let body = peers::body(message, &bytes, &mut config);
            self.send_wire(to, message.term, body);
        }
    }

    pub(super) fn send_wire(&mut self, to: NodeId, term: Term, body: WireBody<'_>) {
        if let Some(cluster) = &mut self.cluster {
            cluster.peers.send(to, term, body);
        }
    }

    /// Announces to peers and local clients that this leader is ready.
    pub(super) fn announce_ready(&mut self, term: Term) {
        let Some(cluster) = &self.cluster else {
            return;
        };
        let slot = cluster.slot;
        for member in self.core.config().config.members() {
            self.send_wire(member, term, WireBody::Ready);
        }
        self.dispatcher.broadcast(|| FromReplica::LeaderReady(slot));
    }

    /// At step-down, remembers this node's proposals that the shards have not yet seen commit, so
    /// that their outcome can be reported later.
    pub(super) fn track_pending_proposals(&mut self) {
        let (Some(cluster), Some(term)) = (&mut self.cluster, self.leading) else {
            return;
        };
        let first = self.dispatcher.next();
        // Do not use `core.last_index()`: it already counts appends and truncations that the Raft
        // core has requested but this loop has not processed.
        let last = self.last;
        if first <= last {
            // Ignore an incomplete read: an entry that never reached the log has no outcome to
            // track.
            self.tail
                .read(&self.log, first, last.0 - first.0 + 1, |record| {
                    if record.term == term && record.kind == RecordKind::Command {
                        cluster.outcomes.open(Pending {
                            index: record.index,
                            term,
                            payload: record.payload.to_vec(),
                        });
                    }
                });
        }
        self.leading = None;
    }

    /// Reports the outcomes of earlier terms' proposals to their shards.
    pub(super) fn report_outcomes(&mut self, decided: Vec<(Pending, ProposalOutcome)>) {
        for (pending, outcome) in decided {
            let Ok(command) = crate::locks::Command::decode(&pending.payload) else {
                unreachable!("a locally encoded command failed to decode");
            };
            self.dispatcher
                .send_to_owner(command.key(), |_| FromReplica::Dropped {
                    commands: vec![pending.payload.clone()],
                    outcome,
                });
        }
    }

    pub(super) fn read_index(&mut self, shard: u16, request: u64) {
        let Some(cluster) = &mut self.cluster else {
            unreachable!("a node in single mode must not request ReadIndex");
        };
        cluster.last_read_id += 1;
        let name = cluster.last_read_id;
        cluster.pending_reads.insert(name, (shard, request));
        self.step(Input::ReadIndex { request: name });
    }

    pub(super) fn read_ready(&mut self, name: u64, index: Option<LogIndex>) {
        let Some(cluster) = &mut self.cluster else {
            return;
        };
        let Some((shard, request)) = cluster.pending_reads.remove(&name) else {
            return;
        };
        match index {
            Some(index) => cluster.read_ready.push_back((index, shard, request)),
            None => {
                let is_leader = false;
                self.dispatcher
                    .send_to(shard, FromReplica::ReadIndexResult { request, is_leader });
            }
        }
    }

    pub(super) fn request_release(&mut self, key: &[u8], token: u64) {
        if let Some(leader) = self.core.leader() {
            let number = token;
            self.send_wire(
                leader,
                self.core.term(),
                WireBody::Release { number, token, key },
            );
        }
    }

    pub(super) fn reply_to_release(&mut self, peer: NodeId, number: u64) {
        self.send_wire(peer, self.core.term(), WireBody::ReleaseReply { number });
    }

    pub(super) fn config_committed(&mut self, config: Config) {
        let Some(cluster) = &mut self.cluster else {
            return;
        };
        if cluster.committed == config {
            return;
        }
        let before = std::mem::replace(&mut cluster.committed, config);
        cluster.peers.committed(before, config);
        if before.is_member(self.node_id) && !config.is_member(self.node_id) {
            if self.leading.is_none() {
                retire(&cluster.data_dir);
            }
            // This node was removed while it is the leader. Delay its exit until it has transferred
            // leadership.
            cluster.is_leaving = true;
        }
    }

    /// Cluster housekeeping, run in every loop iteration.
    pub(super) fn pump_cluster(&mut self, now_ms: u64) {
        let dispatched = self.dispatcher.next();
        let known = known(&self.core);
        let has_space = self.core.quorum_has_space();
        let Some(cluster) = &mut self.cluster else {
            return;
        };
        cluster.peers.set_raft_state(known);
        if self.leading.is_none() && std::mem::take(&mut cluster.is_leaving) {
            let data_dir = cluster.data_dir.clone();
            runtime::spawn_local(async move {
                runtime::sleep(REMOVED_LEADER_EXIT_DELAY).await;
                retire(&data_dir);
            });
        }
        while let Some(&(index, shard, request)) = cluster.read_ready.front() {
            if dispatched <= index {
                break;
            }
            cluster.read_ready.pop_front();
            let is_leader = true;
            self.dispatcher
                .send_to(shard, FromReplica::ReadIndexResult { request, is_leader });
        }
        // Open the client port once this node's promotion to voter has committed, even if there is
        // no leader. Until then, the node being replaced may still be serving the same clients.
        let is_voter = cluster.committed.voters().contains(&self.node_id);
        if cluster.listening_since_ms.is_none() && is_voter && self.restore.is_none() {
            cluster.listening_since_ms = Some(now_ms);
            self.flags.want_port();
        }
        let quorum_had_space = std::mem::replace(&mut cluster.quorum_had_space, has_space);
        let since = cluster.listening_since_ms;
        let fit = !self.flags.shutdown_requested()
            && !cluster.admin.drained
            && since.is_some_and(|since_ms| now_ms >= since_ms + FIT_TO_LEAD_AFTER_MS);
        let was_fit = std::mem::replace(&mut cluster.is_eligible, fit);
        if quorum_had_space != has_space {
            self.update_admission();
        }
        if was_fit != fit {
            self.step(Input::FitToLead { fit });
        }
    }

    /// Closes the peer connections before the log is closed.
    pub(super) fn leave_cluster(&mut self) {
        debug_assert_ne!(self.stop, ShutdownPhase::Serving);
        if let Some(cluster) = &mut self.cluster {
            cluster.peers.end();
        }
    }
}
