//! Messages between clients, shards, the replica and peers.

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

/// A client request. `keys` is an encoded [`KeySet`].
#[derive(Clone, Debug)]
pub enum Request {
    Acquire {
        id: u64,
        wait_s: u8,
        lease_s: u8,
        key: Rc<[u8]>,
    },
    Release {
        id: u64,
        token: u64,
        key: Rc<[u8]>,
    },
    AcquireSet {
        id: u64,
        wait_s: u8,
        lease_s: u8,
        keys: Rc<[u8]>,
    },
    ReleaseSet {
        id: u64,
        token: u64,
        keys: Rc<[u8]>,
    },
}

impl Request {
    #[must_use]
    pub fn id(&self) -> u64 {
        match *self {
            Self::Acquire { id, .. }
            | Self::Release { id, .. }
            | Self::AcquireSet { id, .. }
            | Self::ReleaseSet { id, .. } => id,
        }
    }

    /// The requested key, or the encoded keys of a multi-key request. Callers tell the two apart
    /// with `KeySet::parse`, which fails for every single key.
    #[must_use]
    pub fn name(&self) -> &Rc<[u8]> {
        match self {
            Self::Acquire { key, .. } | Self::Release { key, .. } => key,
            Self::AcquireSet { keys, .. } | Self::ReleaseSet { keys, .. } => keys,
        }
    }

    /// The first key, which determines the owning shard.
    #[must_use]
    pub fn first(&self) -> &[u8] {
        first_key(self.name())
    }

    /// The wait time and lease in seconds, if this is an acquire.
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

    /// The token, if this is a release.
    #[must_use]
    pub fn releases(&self) -> Option<u64> {
        match *self {
            Self::Release { token, .. } | Self::ReleaseSet { token, .. } => Some(token),
            Self::Acquire { .. } | Self::AcquireSet { .. } => None,
        }
    }
}

/// Splits a lock name into its keys.
#[must_use]
pub fn keys_of(name: &[u8]) -> Vec<Rc<[u8]>> {
    match KeySet::parse(name) {
        Some(keys) => keys.iter().map(Rc::from).collect(),
        None => vec![Rc::from(name)],
    }
}

#[must_use]
pub fn first_key(name: &[u8]) -> &[u8] {
    KeySet::parse(name).map_or(name, |keys| keys.first())
}

/// Formats a lock name as `key` or `key1+key2`.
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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The result of the request with this ID.
    LockReply(u64, Verdict),
    /// Informs the client which node (by position in its address list) is now serving as leader.
    Leader(u8),
}

/// The result of a client request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Acquired {
        token: u64,
        /// Used to release the grant if the reply cannot be delivered.
        grant: GrantRef,
    },
    Released,
    NotFound,
    TimedOut,
    Busy,
    Indeterminate,
    /// A redirect, with the leader's slot if it is known.
    Moved(Option<u8>),
    NoLeader,
    GroupMismatch,
}

impl Verdict {
    /// Whether this reply guarantees that an acquire was not granted.
    #[must_use]
    pub fn is_refusal(self) -> bool {
        matches!(
            self,
            Self::TimedOut | Self::Busy | Self::Moved(_) | Self::NoLeader
        )
    }
}

#[derive(Clone, Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "nearly every frame is the large variant"
)]
pub enum PeerFrame {
    Raft {
        message: Message,
        /// The entry payloads, if the message is an append.
        payloads: Vec<Payload>,
        /// The data, if the message is a snapshot chunk.
        chunk: Rc<[u8]>,
    },
    /// The sender is the leader and is ready for client requests.
    Ready { term: Term },
    /// A former leader requests the new one to release a grant whose client is gone.
    ReleaseRequest { key: Rc<[u8]>, token: u64 },
    /// Confirms that the grant named in a `ReleaseRequest` has ended.
    ReleaseReply { token: u64 },
}

impl fmt::Display for PeerFrame {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Raft { message, .. } => write!(f, "term {} {:?}", message.term, message.body),
            Self::Ready { term } => write!(f, "ready in term {term}"),
            Self::ReleaseRequest { token, .. } => write!(f, "release orphaned token {token}"),
            Self::ReleaseReply { token } => write!(f, "token {token} is released"),
        }
    }
}

/// A shard's view of leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderState {
    /// This node is a follower. The value is the leader's position in the voter list, if known.
    Follower(Option<u8>),
    /// This node won the election, but cannot serve until every shard has applied the no-op entry
    /// that starts its term.
    Elected,
    Ready(Term),
}

/// A committed command for a shard to apply.
#[derive(Clone, Debug)]
pub struct Record {
    pub index: LogIndex,
    pub payload: Payload,
    /// Whether this node proposed the command.
    pub own: bool,
}

/// A message from a connection's shard to the shard that owns the key.
#[derive(Clone, Debug)]
pub enum OwnerRequest {
    Request {
        request: Request,
        /// The arrival time on the node's clock.
        arrived_ms: u64,
    },
    Disconnect,
    /// An `Acquired` reply could not be delivered.
    Undelivered(GrantRef),
}

#[derive(Clone, Debug)]
pub enum ToShard {
    Connected(u32),
    Requested(u32, Request),
    Closed(u32),
    OwnerRequest(Origin, OwnerRequest),
    /// The owning shard's reply to a request that arrived on this shard.
    OwnerReply {
        owner: u16,
        origin: Origin,
        verdict: Verdict,
    },
    SetMessage(SetMessage),
    LeaderState(LeaderState),
    /// Notify clients that a new leader is ready. Holds the leader's position in their address
    /// list.
    LeaderReady(u8),
    /// Whether this node and a quorum have enough disk space to accept acquires.
    DiskSpace(bool),
    /// This shard's committed commands, up to index `through`.
    Committed {
        through: LogIndex,
        records: Vec<Record>,
    },
    /// Requests the shard's state hash once it has applied up to this index.
    Barrier(LogIndex),
    /// Requests the shard's locks for a snapshot at this index.
    Capture(LogIndex),
    /// A proposal of this shard was dropped, or its outcome is unknown.
    Dropped(Payload, ProposalOutcome),
    /// Treats an unconfirmed proposal as granted. Sent only by the injected bug
    /// [`super::bugs::NodeBug::AcquiredFromSnapshot`].
    AssumeGranted(LogIndex, Payload),
    /// Replaces the lock state with a snapshot.
    Restore {
        index: LogIndex,
        /// The encoded locks of all shards.
        locks: Rc<[u8]>,
    },
    /// ReadIndex succeeded for this request ID; serve the read once this log index is applied.
    ReadIndexReady(u64, LogIndex),
    ReadIndexFailed(u64),
    /// A former leader requests the release of a grant that it could not deliver. The fields are
    /// the peer, the key and the fencing token.
    PeerRelease(u32, Rc<[u8]>, u64),
    /// The leader confirmed that this token's lock, whose grant never reached a client, is now
    /// free.
    OrphanDone(u64),
    /// Begins graceful shutdown.
    Stop,
}

/// A message from a shard to the replica. A leading `u16` is the shard's ID.
#[derive(Clone, Debug)]
pub enum ToReplica {
    /// Groups of commands proposed in the given term. Each group gets consecutive log indexes.
    Proposals(u16, Term, Vec<Vec<Payload>>),
    /// The reply to [`ToShard::Barrier`], with the shard's state hash.
    BarrierReached(u16, LogIndex, u128),
    /// The reply to [`ToShard::Capture`], with the shard's encoded locks.
    Captured(u16, LogIndex, Vec<u8>),
    ReadIndex(u16, u64),
    /// Requests the leader to release a grant whose client is gone.
    Orphan(Rc<[u8]>, u64),
    /// The reply to [`ToShard::PeerRelease`].
    PeerReleased(u32, u64),
    /// The shard is shutting down and has no proposals in flight.
    Drained,
}

#[derive(Clone, Debug)]
pub struct SnapshotFile {
    pub snapshot: Snapshot,
    /// The configuration in effect at the snapshot's last index.
    pub config: ConfigEntry,
    pub locks: Rc<[u8]>,
    pub position: Position,
}

impl SnapshotFile {
    #[must_use]
    pub fn meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            index: self.snapshot.last.index,
            term: self.snapshot.last.term,
            position: self.position,
        }
    }
}

/// An action that the replica or a shard requests from the driver.
#[derive(Clone, Debug)]
pub enum Effect {
    ToShard(u16, ToShard),
    ToReplica(ToReplica),
    Reply(u32, Reply),
    Close(u32),
    Send(NodeId, PeerFrame),
    /// Persists the term and vote before any later append.
    PersistHardState(HardState),
    /// Persists a snapshot. The flag is true if it came from the leader.
    SaveSnapshot(SnapshotFile, bool),
    /// A snapshot chunk did not fit on the disk. The driver should call
    /// [`super::replica::Replica::retry_snapshot`] after a delay.
    ChunkNotStored,
    /// Graceful shutdown is complete.
    Stopped,
    /// A committed configuration excludes this node, so it must exit permanently.
    Replaced,
    Observation(Observation),
}

/// An internal event reported to the checkers and the event log.
#[derive(Clone, Debug)]
pub enum Observation {
    Role {
        role: Role,
        term: Term,
        leader: Option<NodeId>,
    },
    /// Every shard has applied the term's no-op, so the leader serves requests.
    Ready(Term),
    Truncated(LogIndex),
    /// The log was reset to a snapshot.
    ResetTo(EntryId),
    /// Entries were appended up to this index.
    Appended(LogIndex),
    Committed(LogIndex),
    ConfigCommitted {
        before: Box<ConfigEntry>,
        now: Box<ConfigEntry>,
    },
    ChangeRefused(Change, ChangeRefusal),
    StateHash(LogIndex, u128),
    Applied(LogIndex, Applied),
    /// A request reached its key's lock table while this node was serving as leader.
    ReachedTable {
        origin: Origin,
        term: Term,
        request: Request,
    },
    /// The shard that coordinates a key set requested one of its keys from another shard.
    ReserveRequested {
        reservation: Reservation,
        key: Rc<[u8]>,
        term: Term,
        /// False for a try-acquire, which never joins the wait queue.
        waits: bool,
    },
    /// A key was reserved for a key set.
    Reserved {
        reservation: Reservation,
        /// The applied index of the key's shard.
        applied: u64,
    },
    /// A lock table replied `Acquired` with this token.
    GrantAcknowledged(u64),
    /// A group of commands was proposed together; the payload is the group's first command.
    Proposed(Term, Payload),
    Replied {
        origin: Origin,
        verdict: Verdict,
    },
}
