//! Admin queries for the shards, and their results.

use std::sync::mpsc::SyncSender;

use serde::{Deserialize, Serialize};

use crate::rooms::{Change, Header, RoomResult, RoomStatus, Voids};

/// An admin request to a shard. Each reply channel has capacity 1, so replying never blocks.
#[derive(Debug)]
pub enum ShardQuery {
    /// List locks. The table is scanned incrementally to avoid delaying clients.
    Locks {
        /// Which locks to report.
        wanted: LockFilter,
        /// Receives the matching locks.
        reply: SyncSender<Vec<LockStatus>>,
    },
    /// Look up clients that are or recently were connected to the shard.
    Clients {
        /// The values of [`ClientStatus::id`] to look up.
        ids: Vec<String>,
        /// Receives the known clients.
        reply: SyncSender<Vec<ClientStatus>>,
    },
    /// List recent lease expiries.
    Expiries {
        /// Receives the expiries, oldest first.
        reply: SyncSender<Vec<Expiry>>,
    },
    /// List the shard's waiting rooms.
    Rooms { reply: SyncSender<Vec<RoomStatus>> },
    /// Edit a waiting room that the shard owns. The name and the settings must be valid.
    EditRoom {
        name: String,
        edit: Box<RoomEdit>,
        reply: SyncSender<RoomResult>,
    },
    /// Release locks on behalf of their holders.
    Release {
        /// Which grants to release.
        wanted: GrantFilter,
        /// Receives the result.
        reply: SyncSender<ForceReleaseResult>,
    },
}

/// An operator's command for a waiting room.
#[derive(Clone, Debug)]
pub enum RoomEdit {
    Create(Header),
    Change(Change),
    EndSessions(Voids),
    /// The count of invitations.
    Invite(u32),
    Delete,
}

/// Selects grants to release.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GrantFilter {
    /// The grant with this fencing token.
    One {
        /// Its key, or the first key of its key set.
        key: Box<[u8]>,
        token: u64,
    },
    /// All present grants that meet both conditions.
    All {
        /// The ID of the holder's credential; `None` for any.
        credential: Option<u32>,
        /// The start of the key, or of any key of a key set.
        prefix: Box<[u8]>,
    },
}

/// Selects locks to list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LockFilter {
    /// The lock with this key.
    Key(Box<[u8]>),
    /// Up to `limit` locks whose keys start with `prefix`, longest wait queue first.
    Hottest { limit: usize, prefix: Box<[u8]> },
    /// Up to this many locks that have waiters. The other locks add no cost.
    Contended(usize),
}

/// One lock and its oldest holder, as seen by the reporting node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockStatus {
    /// The lock's key.
    pub key: String,
    /// `held`, or the uncommitted transition: `granting`, `releasing` or `expiring`.
    pub state: String,
    /// The holder's mode: `exclusive`, `shared` or `permits:N`.
    pub mode: String,
    /// The number of holders.
    pub holders: u32,
    /// Only if one key was requested: an entry without waiters for each further holder, oldest first, up
    /// to [`crate::limits::HOLDERS_LISTED_MAX`] holders in total.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub co_holders: Vec<LockStatus>,
    /// The holder's fencing token.
    pub token: Option<u64>,
    /// Milliseconds held. An underestimate after a restart or a snapshot installation.
    pub held_ms: u64,
    /// The requested lease, in milliseconds.
    pub lease_ms: u32,
    /// The remaining lease, in milliseconds.
    pub lease_left_ms: u64,
    /// Length of the wait queue. Only the leader has wait queues.
    pub waiting: u32,
    /// The holder; `None` if anonymous.
    pub holder: Option<ClientStatus>,
    /// The first [`crate::limits::WAITERS_LISTED_MAX`] waiters; `None` if anonymous.
    #[serde(default)]
    pub waiters: Vec<Option<ClientStatus>>,
}

/// A client that uses the resume extension or a named credential.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientStatus {
    /// The client ID, in hexadecimal. Empty for a version 3 client, which has only a credential.
    pub id: String,
    /// The name of its credential; `None` for the plain client token.
    pub credential: Option<String>,
    /// The name from its Hello, if the reporting node remembers one, or `gateway caller` and the end of `id`.
    pub name: Option<String>,
    /// The address that it connected from.
    pub address: Option<String>,
    /// Whether it is connected to the reporting node. `None` if the node cannot tell: for a version 3
    /// client, and for a gateway's caller whose acquire has an id, which belongs to no connection.
    pub connected: Option<bool>,
}

impl LockStatus {
    /// Sort key for the hottest locks: queue length, then time held.
    #[must_use]
    pub fn heat(&self) -> (u32, u64) {
        (self.waiting, self.held_ms)
    }
}

/// An expired lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expiry {
    /// When the reporting node applied the expiry, in Unix milliseconds.
    pub at_ms: u64,
    /// The lock's key, or the first key of a key set.
    pub key: String,
    /// The expired grant's fencing token.
    pub token: u64,
}

/// The result of a forced release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForceReleaseResult {
    /// Every grant that was found has been released.
    Released {
        count: u64,
        /// Whether the search ran out of time, so that the command must be repeated.
        more: bool,
    },
    /// The key belongs to a key set, which must be released by its first key.
    PartOfSet,
    /// This node is not the leader.
    NotLeading,
    /// The release was proposed but has not committed yet.
    Unknown,
}
