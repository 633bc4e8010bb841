//! What the parts of a node, its peers and its clients say to each other.

use std::fmt;
use std::rc::Rc;

use ticketing::locks::{
    Applied, GrantRef, KeySet, Origin, ProposalOutcome, Reservation, SetMessage,
};
use ticketing_raftlog::raft::{
    Change, ChangeRefusal, ConfigEntry, EntryId, Message, Role, Snapshot,
};
use ticketing_raftlog::{HardState, LogIndex, NodeId, Position, SnapshotMeta, Term};

use super::journal::Payload;

/// From a client.
#[derive(Clone, Debug)]
pub enum Request {
    /// Acquire a key.
    Acquire {
        /// The client's name for the request.
        id: u64,
        /// How long to stand in line, in seconds.
        wait_s: u8,
        /// How long to hold it, in seconds.
        lease_s: u8,
        /// The lock's name.
        key: Rc<[u8]>,
    },
    /// Release a key.
    Release {
        /// The client's name for the request.
        id: u64,
        /// The grant's token.
        token: u64,
        /// The lock's name.
        key: Rc<[u8]>,
    },
    /// Acquire a set of keys.
    AcquireSet {
        /// The client's name for the request.
        id: u64,
        /// How long to stand in line, in seconds.
        wait_s: u8,
        /// How long to hold it, in seconds.
        lease_s: u8,
        /// The keys, encoded.
        keys: Rc<[u8]>,
    },
    /// Release a set of keys.
    ReleaseSet {
        /// The client's name for the request.
        id: u64,
        /// The grant's token.
        token: u64,
        /// The keys, encoded.
        keys: Rc<[u8]>,
    },
}

impl Request {
    /// The client's name for it.
    #[must_use]
    pub fn id(&self) -> u64 {
        match *self {
            Self::Acquire { id, .. }
            | Self::Release { id, .. }
            | Self::AcquireSet { id, .. }
            | Self::ReleaseSet { id, .. } => id,
        }
    }

    /// What is asked for: a key, or the keys of a set, encoded. No key begins like a set.
    #[must_use]
    pub fn name(&self) -> &Rc<[u8]> {
        match self {
            Self::Acquire { key, .. } | Self::Release { key, .. } => key,
            Self::AcquireSet { keys, .. } | Self::ReleaseSet { keys, .. } => keys,
        }
    }

    /// The key that decides the shard.
    #[must_use]
    pub fn first(&self) -> &[u8] {
        first_key(self.name())
    }

    /// Wait and lease of an acquire, in seconds.
    #[must_use]
    pub fn acquires(&self) -> Option<(u8, u8)> {
        match *self {
            Self::Acquire {
                wait_s, lease_s, ..
            }
            | Self::AcquireSet {
                wait_s, lease_s, ..
            } => Some((wait_s, lease_s)),
            Self::Release { .. } | Self::ReleaseSet { .. } => None,
        }
    }

    /// The token of a release.
    #[must_use]
    pub fn releases(&self) -> Option<u64> {
        match *self {
            Self::Release { token, .. } | Self::ReleaseSet { token, .. } => Some(token),
            Self::Acquire { .. } | Self::AcquireSet { .. } => None,
        }
    }
}

/// The keys behind a name.
#[must_use]
pub fn keys_of(name: &[u8]) -> Vec<Rc<[u8]>> {
    match KeySet::parse(name) {
        Some(keys) => keys.iter().map(Rc::from).collect(),
        None => vec![Rc::from(name)],
    }
}

/// The first key behind a name.
#[must_use]
pub fn first_key(name: &[u8]) -> &[u8] {
    KeySet::parse(name).map_or(name, |keys| keys.first())
}

/// A name for people.
#[must_use]
pub fn display_name(name: &[u8]) -> String {
    let keys = keys_of(name);
    let keys = keys.iter().map(|key| String::from_utf8_lossy(key));
    keys.collect::<Vec<_>>().join("+")
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (id, name) = (self.id(), display_name(self.name()));
        match (self.acquires(), self.releases()) {
            (Some((wait_s, lease_s)), _) => write!(
                f,
                "acquire {name} wait {wait_s} s lease {lease_s} s (request {id})"
            ),
            (None, token) => {
                let token = token.unwrap_or_default();
                write!(f, "release {name} token {token} (request {id})")
            }
        }
    }
}

/// To a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The answer to a request.
    LockReply(u64, Verdict),
    /// L: this slot leads and is ready.
    Leader(u8),
}

/// What a request is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A.
    Acquired {
        /// The fencing token.
        token: u64,
        /// To hand back if it cannot be delivered.
        grant: GrantRef,
    },
    /// R.
    Released,
    /// N.
    NotFound,
    /// T.
    TimedOut,
    /// B.
    Busy,
    /// I.
    Indeterminate,
    /// M, with the leader's slot; none when only the command's fate is told.
    Moved(Option<u8>),
    /// E 4.
    NoLeader,
    /// E 3.
    NotActive,
    /// E 6.
    GroupMismatch,
}

impl Verdict {
    /// Whether it says for certain that an acquire was not granted.
    #[must_use]
    pub fn is_refusal(self) -> bool {
        matches!(
            self,
            Self::TimedOut | Self::Busy | Self::Moved(_) | Self::NoLeader | Self::NotActive
        )
    }
}

/// Between nodes.
#[derive(Clone, Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "nearly every frame is of the large kind"
)]
pub enum PeerFrame {
    /// A message of the Raft cores.
    Raft {
        /// What it says.
        message: Message,
        /// The payloads of its entries.
        payloads: Vec<Payload>,
        /// The bytes of its snapshot chunk.
        chunk: Rc<[u8]>,
    },
    /// The sender leads and is ready.
    Ready {
        /// In which term.
        term: Term,
    },
    /// An ex-leader asks the leader to release a grant of its.
    ReleaseRequest {
        /// The lock's name.
        key: Rc<[u8]>,
        /// The grant's token.
        token: u64,
    },
    /// That grant is current no more.
    ReleaseReply {
        /// The grant's token.
        token: u64,
    },
}

impl fmt::Display for PeerFrame {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Raft { message, .. } => write!(f, "term {} {:?}", message.term, message.body),
            Self::Ready { term } => write!(f, "ready in term {term}"),
            Self::ReleaseRequest { token, .. } => write!(f, "please release token {token}"),
            Self::ReleaseReply { token } => write!(f, "token {token} is released"),
        }
    }
}

/// Where a shard stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderState {
    /// Another node leads, at that slot if it is known.
    Follower(Option<u8>),
    /// This node leads and is not ready.
    Elected,
    /// This node leads and is ready, in that term.
    Ready(Term),
}

/// A committed command on its way to its shard.
#[derive(Clone, Debug)]
pub struct Record {
    /// Its index.
    pub index: LogIndex,
    /// The command.
    pub payload: Payload,
    /// Whether the shard proposed it.
    pub own: bool,
}

/// What is asked of the shard that owns a key.
#[derive(Clone, Debug)]
pub enum OwnerRequest {
    /// A request that arrived at `arrived_ms`.
    Request {
        /// What.
        request: Request,
        /// When, on the node's clock.
        arrived_ms: u64,
    },
    /// The requester is gone.
    Disconnect,
    /// An answer could not be delivered.
    Undelivered(GrantRef),
}

/// To a shard.
#[derive(Clone, Debug)]
pub enum ToShard {
    /// A client's connection was opened on this shard.
    Connected(u32),
    /// A client's request came in on this shard.
    Requested(u32, Request),
    /// A client's connection is gone.
    Closed(u32),
    /// For a key that this shard owns.
    OwnerRequest(Origin, OwnerRequest),
    /// For a request that came in on this shard.
    OwnerReply {
        /// The shard that owns the key.
        owner: u16,
        /// Whose.
        origin: Origin,
        /// What it is told.
        verdict: Verdict,
    },
    /// From another shard's table, about a set.
    SetMessage(SetMessage),
    /// Where this node stands has changed.
    LeaderState(LeaderState),
    /// The leader is ready: tell the clients.
    LeaderReady(u8),
    /// Whether the disks have room for what acquires write.
    DiskSpace(bool),
    /// Everything committed up to `through` that concerns this shard.
    Committed {
        /// Up to where.
        through: LogIndex,
        /// The commands.
        records: Vec<Record>,
    },
    /// Report when everything before is applied, with the sum over what is held.
    Barrier(LogIndex),
    /// Report what is held here.
    Capture(LogIndex),
    /// A command that this shard proposed will not be applied as its own.
    Dropped(Payload, ProposalOutcome),
    /// As the mistake [`super::bugs::NodeBug::AcquiredFromSnapshot`] has it.
    AssumeGranted(LogIndex, Payload),
    /// The state is that of a snapshot from now on.
    Restore {
        /// Its last index.
        index: LogIndex,
        /// What is held in it, all shards'.
        locks: Rc<[u8]>,
    },
    /// Leadership was confirmed after the request; the index that has to be applied.
    ReadIndexReady(u64, LogIndex),
    /// It was not.
    ReadIndexFailed(u64),
    /// A peer asks for the release of a grant it could not deliver.
    PeerRelease(u32, Rc<[u8]>, u64),
    /// The leader says that this grant is current no more.
    OrphanDone(u64),
    /// Stop in good order.
    Stop,
}

/// From a shard to the consensus role.
#[derive(Clone, Debug)]
pub enum ToReplica {
    /// Commands to append, in units that stay together, made in the leadership of that term.
    Proposals(u16, Term, Vec<Vec<Payload>>),
    /// A barrier is reached; the sum over what is held.
    BarrierReached(u16, LogIndex, u128),
    /// What is held at a cut.
    Captured(u16, LogIndex, Vec<u8>),
    /// Confirm that this node leads.
    ReadIndex(u16, u64),
    /// Ask the leader to release.
    Orphan(Rc<[u8]>, u64),
    /// That peer's grant is current no more.
    PeerReleased(u32, u64),
    /// Nothing of this shard's is in the log any more.
    Drained(u16),
}

/// A snapshot with what it needs.
#[derive(Clone, Debug)]
pub struct SnapshotFile {
    /// Its identity.
    pub snapshot: Snapshot,
    /// The configuration at its last index, and where in the log that is.
    pub config: ConfigEntry,
    /// What is held.
    pub locks: Rc<[u8]>,
    /// What was synced of the log when it was made; zero when it came from a peer.
    pub position: Position,
}

impl SnapshotFile {
    /// What its header says.
    #[must_use]
    pub fn meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            index: self.snapshot.last.index,
            term: self.snapshot.last.term,
            position: self.position,
        }
    }
}

/// What a part of a node wants done.
#[derive(Clone, Debug)]
pub enum Effect {
    /// Give this to a shard of this node.
    ToShard(u16, ToShard),
    /// Give this to the consensus role of this node.
    ToReplica(ToReplica),
    /// Send to a client.
    Reply(u32, Reply),
    /// Close a client's connection.
    Close(u32),
    /// Send to a peer.
    Send(NodeId, PeerFrame),
    /// Sync term and vote, before any append asked for later.
    PersistHardState(HardState),
    /// Write, sync and keep a snapshot, then report it.
    SaveSnapshot(SnapshotFile, bool),
    /// There was no room for what came of a snapshot: call [`super::replica::Replica::retry_snapshot`] in a while.
    ChunkNotStored,
    /// The planned stop has come to its end.
    Stopped,
    /// The cluster has committed a configuration without this node: it is to close its clients'
    /// connections and to end for good.
    Replaced,
    /// For metrics and checks: nothing is to be done.
    Observation(Observation),
}

/// What happened inside, for metrics and checks.
#[derive(Clone, Debug)]
pub enum Observation {
    /// The core's role.
    Role {
        /// What.
        role: Role,
        /// In which term.
        term: Term,
        /// Who leads.
        leader: Option<NodeId>,
    },
    /// Every shard has applied the no-op: the node serves.
    Ready(Term),
    /// The log was truncated.
    Truncated(LogIndex),
    /// The log goes on behind a snapshot.
    ResetTo(EntryId),
    /// Entries were appended, up to this one.
    Appended(LogIndex),
    /// The commit index.
    Committed(LogIndex),
    /// A configuration is committed; the committed one that this node knew until then.
    ConfigCommitted {
        /// Until then.
        before: Box<ConfigEntry>,
        /// From now on.
        now: Box<ConfigEntry>,
    },
    /// A change of members was not begun.
    ChangeRefused(Change, ChangeRefusal),
    /// The state at an index.
    StateHash(LogIndex, u128),
    /// A shard applied a command.
    Applied(LogIndex, Applied),
    /// An acquire was put before the table of the shard that owns its key.
    ReachedTable {
        /// Whose.
        origin: Origin,
        /// In which term this node is ready.
        term: Term,
        /// The request.
        request: Request,
    },
    /// A set asks for a place in the line of a key of another shard than its home, in that term.
    ReserveRequested {
        /// Which.
        reservation: Reservation,
        /// The key.
        key: Rc<[u8]>,
        /// In which term the key's shard is ready.
        term: Term,
        /// It stands in line if need be.
        waits: bool,
    },
    /// Its turn has come, when the key's shard had applied up to that index.
    Reserved {
        /// Which.
        reservation: Reservation,
        /// Up to where.
        applied: u64,
    },
    /// A table has decided that the grant of that token is somebody's.
    GrantAcknowledged(u64),
    /// A unit of commands is proposed in a term; its first.
    Proposed(Term, Payload),
    /// A request is answered.
    Replied {
        /// Whose.
        origin: Origin,
        /// What.
        verdict: Verdict,
    },
}
