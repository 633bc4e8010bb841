//! The peer transport. It runs on the replica's executor.
//!
//! Each node dials all configured and gossiped addresses. It accepts peers that know the peer token
//! and pass the identity checks of [`ticketing_raftlog::peers`]. Connections carry traffic both
//! ways, so a node at an unknown address is reachable as soon as it dials in.

mod address_table;
mod connection;
mod convert;
mod dialer;
mod handshake;
mod unauthenticated;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;

use ticketing_protocol::peer::{Body, Frame};
use ticketing_raftlog::peers::{Incarnation, LiveConnection, ProcessId, Reason};
use ticketing_raftlog::raft::{Config, EntryId};
use ticketing_raftlog::{ClusterId, LogIndex, NodeId, PeersFile, Reserve, Term};

use crate::channels::Doorbell;
use crate::limits::PEER_OUTPUT_BYTES;
use crate::runtime::{Clock, ThreadedListener, spawn_local};
use crate::security::shared::Shared;
use crate::security::tls::PeerTls;
use crate::security::token::Tokens;

use address_table::AddressTable;
use connection::Connection;
pub use convert::{Received, body};
use handshake::IdentityChecks;
use unauthenticated::PendingConnections;

/// Parameters of the peer transport.
#[derive(Debug)]
pub struct Setup {
    /// The cluster's ID.
    pub cluster_id: ClusterId,
    /// This node's ID.
    pub node_id: NodeId,
    /// This node's position in the voter list, or `None` if it has no position.
    pub slot: Option<u8>,
    /// Identifies this node's data directory.
    pub incarnation: Incarnation,
    /// How many times a node has started on the data directory.
    pub starts: u64,
    /// A random ID chosen at startup (not the PID).
    pub process: ProcessId,
    /// This node's peer address.
    pub listen: SocketAddr,
    /// The configured peer addresses of the other voters.
    pub dial: Vec<SocketAddr>,
    /// The data directory, where the address table is saved.
    pub data_dir: PathBuf,
    /// The secrets that authenticate peers.
    pub tokens: Shared<Tokens>,
    /// TLS between the nodes, if they use it.
    pub tls: Option<Shared<PeerTls>>,
    /// The clock that all cores share.
    pub clock: Clock,
    /// Wakes the Raft loop when a peer event is queued.
    pub doorbell: Arc<Doorbell>,
}

/// An event from a peer connection, to be handled by the Raft loop.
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
    /// The peer sent a frame.
    Frame(NodeId, Received),
    /// The peer rejected this node's identity.
    Rejected(NodeId, Reason),
    /// The peer accepted this node's identity.
    Accepted(NodeId),
}

/// The handle through which the Raft loop talks to its peers.
#[derive(Clone)]
pub struct Peers {
    inner: Rc<RefCell<Inner>>,
}

/// The Raft state that handshakes need.
#[derive(Clone, Copy, Debug)]
pub struct RaftState {
    /// The latest configuration in the log.
    pub config: Config,
    /// Whether this node is the leader.
    pub is_leader: bool,
    /// The current term.
    pub term: Term,
    /// The last log entry.
    pub last: EntryId,
}

pub(crate) struct Inner {
    setup: Setup,
    known: RaftState,
    // `None` while a background thread is writing the file.
    file: Option<PeersFile>,
    // Disk space that can be freed to save the peers file when the disk is full.
    reserve: Reserve,
    // Peer acknowledgments that arrived while the peers file was being written, to record later.
    acknowledged: VecDeque<Acknowledged>,
    save_running: bool,
    addresses: AddressTable,
    addresses_dirty: bool,
    addresses_saving: bool,
    // Peer addresses learned by gossip for which a connecting task is already running.
    dialed: BTreeSet<SocketAddr>,
    events: VecDeque<Event>,
    event_bytes: usize,
    // Readers paused by backpressure.
    paused: Vec<Waker>,
    nodes: BTreeMap<NodeId, Node>,
    next_connection: u64,
    unauthenticated: PendingConnections,
    checks: IdentityChecks,
    ended: bool,
}

#[derive(Clone, Copy, Debug)]
struct Acknowledged {
    node: NodeId,
    term: Term,
    up_to: LogIndex,
    commit: LogIndex,
    now_ms: u64,
}

#[derive(Default)]
struct Node {
    connections: Vec<Rc<Connection>>,
    // The ID of the connection used for sending.
    sending: Option<u64>,
}

impl Peers {
    /// Starts listening and dialing.
    ///
    /// # Errors
    /// The peer address cannot be bound.
    pub fn start(
        setup: Setup,
        known: RaftState,
        file: PeersFile,
        reserve: Reserve,
    ) -> io::Result<Self> {
        let listener = ThreadedListener::bind(setup.listen)?;
        let dial = setup.dial.clone();
        let addresses = AddressTable::load(&setup.data_dir);
        let inner = Rc::new(RefCell::new(Inner {
            setup,
            known,
            file: Some(file),
            reserve,
            acknowledged: VecDeque::new(),
            save_running: false,
            addresses,
            addresses_dirty: false,
            addresses_saving: false,
            dialed: BTreeSet::new(),
            events: VecDeque::new(),
            event_bytes: 0,
            paused: Vec::new(),
            nodes: BTreeMap::new(),
            next_connection: 0,
            unauthenticated: PendingConnections::default(),
            checks: IdentityChecks::default(),
            ended: false,
        }));
        spawn_local(dialer::accept(Rc::clone(&inner), listener));
        for address in dial {
            spawn_local(dialer::dial(Rc::clone(&inner), address));
        }
        address_table::dial_wanted(&inner);
        Ok(Self { inner })
    }

    /// Records a new learner's address, as given by the operator.
    pub fn note_address(&self, node: NodeId, address: SocketAddr) {
        let updated = {
            let mut inner = self.inner.borrow_mut();
            let config = inner.known.config;
            // Ignore the operator's address if the node has already announced its own.
            !inner.has_announced(node) && inner.addresses.insert(&config, node, address)
        };
        if updated {
            address_table::changed(&self.inner);
        }
    }

    /// Returns the next queued event.
    pub fn next_event(&self) -> Option<Event> {
        let mut inner = self.inner.borrow_mut();
        let event = inner.events.pop_front()?;
        if let Event::Frame(_, received) = &event {
            inner.event_bytes -= received.byte_len();
        }
        if inner.events.is_empty() {
            for waker in inner.paused.drain(..) {
                waker.wake();
            }
        }
        Some(event)
    }

    /// Updates the Raft state used in handshakes.
    pub fn set_raft_state(&self, known: RaftState) {
        let before = std::mem::replace(&mut self.inner.borrow_mut().known, known);
        if before.config != known.config {
            address_table::dial_wanted(&self.inner);
        }
    }

    /// Sends a frame on a best-effort basis. It is dropped if the peer is disconnected or its
    /// buffer is full.
    pub fn send(&self, to: NodeId, term: Term, body: Body<'_>) {
        let inner = self.inner.borrow();
        let Some(connection) = inner.nodes.get(&to).and_then(Node::sending) else {
            return;
        };
        let frame = Frame { term: term.0, body };
        connection.write(PEER_OUTPUT_BYTES, |out| frame.encode(out));
    }

    /// Whether there is a connection with that node.
    #[must_use]
    pub fn is_connected(&self, node: NodeId) -> bool {
        let inner = self.inner.borrow();
        inner.nodes.get(&node).is_some_and(|n| n.sending.is_some())
    }

    /// Records that `node` has acknowledged the log up to `up_to`, so that a later loss of those
    /// entries is detected.
    pub fn acknowledged(
        &self,
        node: NodeId,
        term: Term,
        up_to: LogIndex,
        commit: LogIndex,
        now_ms: u64,
    ) {
        let mut inner = self.inner.borrow_mut();
        match &mut inner.file {
            Some(file) => file.acknowledged(node, term, up_to, commit, now_ms),
            None => inner.acknowledged.push_back(Acknowledged {
                node,
                term,
                up_to,
                commit,
                now_ms,
            }),
        }
        let due = inner.file.as_ref().is_some_and(|f| f.is_save_due(now_ms));
        if due && !inner.save_running {
            inner.save_running = true;
            spawn_local(handshake::save(Rc::clone(&self.inner)));
        }
    }

    /// Whether `node` is a former member. `None` while the peers file is being written.
    pub fn was_removed(&self, node: NodeId) -> Option<bool> {
        let inner = self.inner.borrow();
        let file = inner.file.as_ref()?;
        Some(file.registry().was_removed(node))
    }

    /// Records the members removed by the committed change from `before` to `now`.
    pub fn committed(&self, before: Config, now: Config) {
        spawn_local(handshake::committed(Rc::clone(&self.inner), before, now));
    }

    /// Flushes and closes all connections.
    pub fn end(&self) {
        let mut inner = self.inner.borrow_mut();
        inner.ended = true;
        for node in inner.nodes.values() {
            for connection in &node.connections {
                connection.finish();
            }
        }
        for waker in inner.paused.drain(..) {
            waker.wake();
        }
    }
}

impl Node {
    fn sending(&self) -> Option<&Rc<Connection>> {
        let id = self.sending?;
        self.connections.iter().find(|c| c.id == id)
    }
}

impl Inner {
    fn push(&mut self, event: Event) {
        if let Event::Frame(_, received) = &event {
            self.event_bytes += received.byte_len();
        }
        self.events.push_back(event);
        self.setup.doorbell.ring();
    }

    /// Looks for another process that uses the ID `node`, and returns its most recently active
    /// connection.
    fn live(&self, node: NodeId, process: ProcessId) -> Option<LiveConnection> {
        let now_ms = self.setup.clock.now_ms();
        let node = self.nodes.get(&node)?;
        let other = |c: &&Rc<Connection>| c.process != process;
        let newest = node.connections.iter().filter(other);
        newest
            .map(|connection| LiveConnection {
                process: connection.process,
                silent_ms: now_ms.saturating_sub(connection.heard_ms.get()),
            })
            .min_by_key(|live| live.silent_ms)
    }

    /// Whether `node` is connected and has announced its address.
    fn has_announced(&self, node: NodeId) -> bool {
        let node = self.nodes.get(&node);
        node.is_some_and(|node| node.connections.iter().any(|c| c.announced_address.get()))
    }

    /// Registers an authenticated connection. If the peer has restarted, closes its old
    /// connections.
    fn add(&mut self, connection: &Rc<Connection>) {
        let node = self.nodes.entry(connection.node).or_default();
        for other in &node.connections {
            if other.process != connection.process {
                other.close();
            }
        }
        node.connections.push(Rc::clone(connection));
        self.send_addresses(connection);
        self.choose(connection.node);
    }

    /// Forgets a connection that has closed.
    fn remove(&mut self, connection: &Rc<Connection>) {
        if let Some(node) = self.nodes.get_mut(&connection.node) {
            node.connections.retain(|other| other.id != connection.id);
            self.choose(connection.node);
        }
    }

    /// Chooses which connection to use for sending to peer `id`. Emits `Connected` or `Lost` if the
    /// choice changes.
    fn choose(&mut self, id: NodeId) {
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        // Keep the current connection while it lasts, because switching can lose frames in flight.
        let stays = node.sending().is_some();
        if stays {
            return;
        }
        let before = node.sending;
        let dialed = node.connections.iter().find(|c| c.dialed);
        node.sending = dialed.or(node.connections.last()).map(|c| c.id);
        match (before, node.sending) {
            (_, Some(_)) => self.push(Event::Connected(id)),
            (Some(_), None) => self.push(Event::Lost(id)),
            (None, None) => {}
        }
    }
}
