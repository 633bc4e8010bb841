//! Connections between nodes, as a sans-IO state machine that the replica owns.
//!
//! Each node dials all configured and gossiped addresses. It accepts peers that know the peer token
//! and pass the identity checks of [`ticketing_raftlog::admission`]. Connections carry traffic both
//! ways, so a node at an unknown address is reachable as soon as it dials in.
//!
//! This file has the replica's side of [`Peers`]. The network driver's side starts at
//! [`Peers::poll_action`].

mod address_table;
mod admission;
mod connection;
mod dialer;
mod disk;
#[cfg(any(test, feature = "test-util"))]
pub mod fixture;
mod handshake;
mod health;
mod incompatible;
mod network;
mod quarantine;
mod received;
pub mod wire;

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use address_table::AddressTable;
use connection::{CloseReason, Connection, State};
use dialer::Dialer;
use disk::RegistryStore;
pub use disk::{DiskDone, DiskOp};
pub use health::{OwnHealth, Profile, Setting};
use incompatible::Incompatibility;
pub use network::{Action, ConnectionId};
pub use quarantine::Quarantine;
pub use received::Received;
use ticketing_raftlog::admission::{
    AdmissionError, Incarnation, PeerHistory, ProcessId, RefusalTracker, StartHistory,
};
use ticketing_raftlog::fs::Fs;
use ticketing_raftlog::raft::{Config, EntryId};
use ticketing_raftlog::{ClusterId, CommandFormat, LogIndex, NodeId, PeersFile, Reserve, Term};
use wire::{Body, Frame};

use crate::address::Address;
use crate::auth::shared::Shared;
use crate::auth::token::AuthTokens;
use crate::bug;
use crate::channels::Doorbell;
use crate::limits::{PEER_ALIVE_MS, PEER_INPUT_BYTES, PEER_OUTPUT_BYTES};

/// How long a dial by name may take to try all of the name's IP addresses.
const PEER_DIAL_BY_NAME_TIMEOUT: Duration = Duration::from_secs(30);
/// How long connecting to one IP address of a peer may take. See also `PEER_TIMEOUT_DOUBLINGS`.
const PEER_CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// Delay before disconnecting a removed peer, so that a removed leader can transfer leadership.
const REMOVED_PEER_CLOSE_MS: u64 = 1_000;

/// Parameters of the peer transport.
#[derive(Debug)]
pub struct Setup {
    pub cluster_id: ClusterId,
    pub node_id: NodeId,
    /// This node's position in the voter list, or `None` if it has no position.
    pub slot: Option<u8>,
    /// Identifies this node's data directory.
    pub incarnation: Incarnation,
    /// How many times a node has started on the data directory.
    pub starts: u64,
    /// A random ID chosen at startup (not the PID).
    pub process: ProcessId,
    /// The data directory's last starts, including this one.
    pub start_history: StartHistory,
    /// The address at which peers reach this node.
    pub advertised: Address,
    /// The address at which clients reach this node.
    pub client_address: Address,
    /// The configured peer addresses in slot order.
    pub dial: Vec<Address>,
    /// The data directory, where the address table is saved.
    pub data_dir: PathBuf,
    /// The secrets that authenticate peers.
    pub tokens: Shared<AuthTokens>,
    /// A reload replaces it.
    pub profile: Shared<Profile>,
    /// The file system that holds `data_dir`.
    pub fs: Fs,
    /// Handshake nonces are derived from this seed. It must be secret and new at every start.
    pub nonce_seed: [u8; 32],
    /// Rung when there is an event, a disk operation or an earlier deadline.
    pub doorbell: Arc<Doorbell>,
}

/// An event from a peer connection, to be handled by the replica.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "almost every value is the large variant, so boxing it would not save memory"
)]
pub enum Event {
    /// Frames to this peer now use a new connection. Earlier frames may have been lost.
    Connected(NodeId),
    /// The last connection to this peer has closed.
    Lost(NodeId),
    /// The peer's host refused the connection, so its process is probably dead.
    Refused(NodeId),
    Frame(NodeId, Received),
    /// Part of a large frame from this peer has arrived.
    Receiving(NodeId),
    /// A peer rejected this node's identity; see [`Peers::refusal_outcome`].
    Rejected,
}

/// The Raft state that handshakes need.
#[derive(Clone, Copy, Debug)]
pub struct RaftState {
    /// The latest configuration in the log.
    pub config: Config,
    pub is_leader: bool,
    pub term: Term,
    pub last: EntryId,
    /// Whether this node may have lost acknowledged entries after `last`.
    pub tail_uncertain: bool,
    /// The last committed entry that this node has persisted.
    pub durable_commit: EntryId,
    /// The newest format that this node's commands may have. A peer that cannot read it is refused.
    pub command_format: CommandFormat,
}

/// This node's connections to its peers.
pub struct Peers {
    setup: Setup,
    raft: RaftState,
    store: RegistryStore,
    refusals: RefusalTracker,
    // The members that this node has refused for lost state, and has not admitted since.
    refused: BTreeMap<NodeId, AdmissionError>,
    incompatible: BTreeMap<NodeId, Incompatibility>,
    token_offsets: BTreeMap<Term, u64>,
    command_formats: BTreeMap<NodeId, CommandFormat>,
    // Some address has not been tried since the process started.
    is_starting: bool,
    addresses: AddressTable,
    dialer: Dialer,
    connections: BTreeMap<ConnectionId, Connection>,
    last_id: ConnectionId,
    // The connection on which frames are sent to each connected peer.
    routes: BTreeMap<NodeId, ConnectionId>,
    events: VecDeque<Event>,
    event_bytes: usize,
    actions: VecDeque<Action>,
    admin_messages: VecDeque<(NodeId, Vec<u8>)>,
    now_ms: u64,
    // When the last membership change committed.
    committed_ms: u64,
    // How often the send timeout is doubled, and when that was last needed.
    send_backoff: (u32, u64),
    // No timer expires before this time.
    deadline_ms: Option<u64>,
    ended: bool,
    health: OwnHealth,
    // A copy of `setup.profile` with its version, which can be read without a lock.
    profile: (u64, Arc<Profile>),
}

impl Peers {
    /// Reads the saved address table, which blocks, and starts dialing.
    pub fn new(
        now_us: u64,
        setup: Setup,
        raft: RaftState,
        file: PeersFile,
        reserve: Reserve,
    ) -> Self {
        let mut peers = Self {
            refusals: RefusalTracker::new(setup.node_id, file.registry()),
            refused: BTreeMap::new(),
            incompatible: BTreeMap::new(),
            token_offsets: BTreeMap::new(),
            command_formats: BTreeMap::new(),
            is_starting: true,
            addresses: AddressTable::load(&setup.fs, &setup.data_dir),
            profile: (setup.profile.version(), setup.profile.get()),
            setup,
            raft,
            store: RegistryStore::new(file, reserve),
            dialer: Dialer::default(),
            connections: BTreeMap::new(),
            last_id: ConnectionId(0),
            routes: BTreeMap::new(),
            events: VecDeque::new(),
            event_bytes: 0,
            actions: VecDeque::new(),
            admin_messages: VecDeque::new(),
            now_ms: now_us / 1_000,
            committed_ms: 0,
            send_backoff: (0, 0),
            deadline_ms: None,
            ended: false,
            health: OwnHealth::default(),
        };
        peers.dial();
        peers
    }

    /// Runs the timers that are due.
    pub fn tick(&mut self, now_us: u64) {
        self.now_ms = now_us / 1_000;
        let now_ms = self.now_ms;
        if self.next_deadline_ms().is_none_or(|at_ms| now_ms < at_ms) {
            return;
        }
        self.refresh_profile();
        for id in self.select(|connection| connection.deadline_ms <= now_ms) {
            let Some(node) = self.connection(id).admitted() else {
                self.close(id, &CloseReason::TimedOut);
                continue;
            };
            // A node can miss the commit of its own removal. It then learns of it by being refused.
            if now_ms >= self.committed_ms + REMOVED_PEER_CLOSE_MS
                && self.was_removed(node) == Some(true)
                && !self.raft.config.is_member(node)
                && !bug::KeepsRemovedPeers.injected()
            {
                self.close(id, &CloseReason::Evicted);
                continue;
            }
            // Align the keepalives of all connections, so that they share one wake-up.
            self.connection(id).deadline_ms = (now_ms + 1).next_multiple_of(PEER_ALIVE_MS);
            self.send_keepalive(id, node, None);
        }
        self.dial();
        let deadlines = self.connections.values().map(|c| c.deadline_ms);
        self.deadline_ms = deadlines
            .chain(self.dialer.next_deadline_ms())
            .chain(self.store.due_ms().filter(|&at_ms| at_ms > now_ms))
            .min();
    }

    /// When to call [`Peers::tick`], followed by [`Peers::poll_disk_op`].
    #[must_use]
    pub fn next_deadline_ms(&self) -> Option<u64> {
        self.deadline_ms.filter(|_| !self.ended)
    }

    pub fn next_event(&mut self) -> Option<Event> {
        let event = self.events.pop_front()?;
        if let Event::Frame(_, received) = &event {
            let was_full = self.is_input_full();
            self.event_bytes -= received.byte_len();
            if was_full && !self.is_input_full() {
                let ids = self.connections.keys().copied();
                self.actions.extend(ids.map(Action::Read));
            }
        }
        Some(event)
    }

    /// Updates the Raft state used in handshakes.
    pub fn set_raft_state(&mut self, raft: RaftState) {
        let config_changed = self.raft.config != raft.config;
        self.raft = raft;
        if config_changed {
            self.refused.retain(|&node, _| raft.config.is_member(node));
            self.dial();
        }
    }

    /// Sends a frame on a best-effort basis. It is dropped if the peer is disconnected or its
    /// buffer is full.
    pub fn send(&mut self, to: NodeId, term: Term, body: Body<'_>) {
        if let Some(&id) = self.routes.get(&to) {
            self.send_on(id, term, body);
        }
    }

    #[must_use]
    pub fn is_connected(&self, node: NodeId) -> bool {
        self.routes.contains_key(&node)
    }

    /// Whether `node` is connected, other than for another attempt after an incompatibility.
    #[must_use]
    pub fn has_working_link(&self, node: NodeId) -> bool {
        self.is_connected(node) && self.incompatibility(node).is_none()
    }

    /// The address of a disconnected member, and why the last attempt to reach it there failed.
    #[must_use]
    pub fn last_error(&self, node: NodeId) -> Option<String> {
        if self.has_working_link(node) {
            return None;
        }
        let address = self.dial_address_of(node)?;
        let cause = self.incompatibility(node);
        let cause = cause.or_else(|| self.dialer.last_error(address))?;
        Some(format!("{address}: {cause}"))
    }

    /// Records that `node` has acknowledged the log up to `up_to`, so that a later loss of those
    /// entries is detected.
    pub fn acknowledged(&mut self, node: NodeId, term: Term, up_to: LogIndex, commit: LogIndex) {
        self.record_progress(node, |history| {
            history.record_ack(term, up_to);
            history.record_commit(term, commit);
        });
    }

    /// Whether `node` is a former member. `None` while its removal is not yet saved.
    #[must_use]
    pub fn was_removed(&self, node: NodeId) -> Option<bool> {
        self.store.was_removed(node)
    }

    /// The former members, oldest first, including those whose removal is not yet saved.
    #[must_use]
    pub fn removed(&self) -> &[NodeId] {
        self.store.registry().removed()
    }

    /// Records the former members that a snapshot lists.
    pub fn record_removed(&mut self, nodes: &[NodeId]) {
        self.store.record_removed(nodes, self.now_ms);
        self.wake_at(self.store.due_ms());
    }

    /// Records the members removed by the committed change from `before` to `now`.
    pub fn committed(&mut self, before: Config, now: Config) {
        self.committed_ms = self.now_ms;
        self.store.committed(&before, &now, self.now_ms);
        self.wake_at(self.store.due_ms());
    }

    /// Flushes and closes all connections, and makes no new ones.
    pub fn end(&mut self) {
        self.ended = true;
        self.routes.clear();
        for id in self.select(|c| !matches!(c.state, State::Closing { .. })) {
            match self.connection(id).admitted() {
                Some(_) => self.finish(id, None),
                None => self.close(id, &CloseReason::Shutdown),
            }
        }
    }

    /// Dials the configured addresses and the members' addresses, unless they are connected or
    /// backing off.
    fn dial(&mut self) {
        if self.ended {
            return;
        }
        let members = self.raft.config.members();
        let wanted: Vec<Address> = members
            .filter(|&node| node != self.setup.node_id)
            .filter_map(|node| self.addresses.of(node))
            .chain(&self.setup.dial)
            .filter(|&address| *address != self.setup.advertised)
            .cloned()
            .collect();
        for address in self.dialer.start_due(&wanted, self.now_ms) {
            let id = self.open(Some(address.clone()));
            let per_ip = self.dialer.target(&address).extend(PEER_CONNECT_TIMEOUT);
            let timeout = match address.numeric() {
                Some(_) => per_ip,
                None => PEER_DIAL_BY_NAME_TIMEOUT,
            };
            self.enter(id, State::Connecting, timeout);
            self.actions.push_back(Action::Dial(id, address, per_ip));
        }
        self.check_started();
        self.wake_at(self.dialer.next_deadline_ms());
    }

    /// The announced address of `node`, or else the configured one of its slot.
    fn dial_address_of(&self, node: NodeId) -> Option<&Address> {
        let configured = || {
            self.setup
                .dial
                .get(usize::from(self.raft.config.slot_of(node)?.0))
        };
        self.addresses.of(node).or_else(configured)
    }

    fn record_progress(&mut self, node: NodeId, record: impl FnOnce(&mut PeerHistory)) {
        self.store.record_progress(node, self.now_ms, record);
        self.wake_at(self.store.due_ms());
    }

    fn send_on(&mut self, id: ConnectionId, term: Term, body: Body<'_>) {
        self.write(id, |out| Frame { term, body }.encode(out));
    }

    /// Calls `encode` to append to a connection's output, unless the output is full.
    fn write(&mut self, id: ConnectionId, encode: impl FnOnce(&mut Vec<u8>)) {
        let output = &mut self.connection(id).output;
        let unsent = output.unsent().len();
        if unsent < PEER_OUTPUT_BYTES {
            output.append(encode);
        }
        if unsent == 0 {
            self.actions.push_back(Action::Write(id));
        }
    }

    fn push(&mut self, event: Event) {
        if let Event::Frame(_, received) = &event {
            self.event_bytes += received.byte_len();
        }
        self.events.push_back(event);
        self.setup.doorbell.ring();
    }

    fn is_input_full(&self) -> bool {
        self.event_bytes >= PEER_INPUT_BYTES
    }

    fn wake_at(&mut self, at_ms: Option<u64>) {
        if at_ms.unwrap_or(u64::MAX) < self.deadline_ms.unwrap_or(u64::MAX) {
            self.deadline_ms = at_ms;
            self.setup.doorbell.ring();
        }
    }

    fn connection(&mut self, id: ConnectionId) -> &mut Connection {
        self.connections.get_mut(&id).expect("an open connection")
    }

    /// The connections that satisfy `filter`, oldest first.
    fn select(&self, filter: impl Fn(&Connection) -> bool) -> Vec<ConnectionId> {
        let selected = self.connections.iter().filter(|(_, c)| filter(c));
        selected.map(|(&id, _)| id).collect()
    }
}

#[cfg(test)]
mod tests;
