//! A request, in the one form that it keeps from its frame to the lock table.

use std::borrow::Cow;

use super::ids::Reservation;
use super::key_set::KeySet;
use super::owner::{Attempt, Owner, Waiter};
use ticketing_protocol::extension::{Dismissal, MaxHolders, Sharing};

/// A validated request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request<'a> {
    /// Where the reply goes.
    pub origin: Origin,
    /// On the process clock. Waits and reply deadlines count from it.
    pub arrived_ms: u64,
    /// The hash of the key, or of a key set's first key. It selects the shard.
    pub key_hash: u64,
    /// Borrowed from the read buffer, unless the request has to wait outside the table.
    pub key: Cow<'a, [u8]>,
    /// How to interpret `key`.
    pub scope: Scope,
    /// Applies to all keys in the scope, atomically.
    pub operation: Operation,
    /// Only an extended acquire may differ from the default.
    pub sharing: Sharing,
    /// Only a release may have one. Boxed, because it is large and rare.
    pub dismissal: Option<Box<Dismissal>>,
    /// Set by admission if the acquire exceeds its connection's load shedding window.
    pub is_excess: bool,
    /// Set by admission if a resume exceeds its credential's limit on outstanding acquires.
    pub is_over_quota: bool,
}

impl<'a> Request<'a> {
    /// Creates a request for a single key.
    pub fn new(
        origin: Origin,
        arrived_ms: u64,
        key_hash: u64,
        key: &'a [u8],
        operation: Operation,
    ) -> Self {
        Self {
            origin,
            arrived_ms,
            key_hash,
            key: key.into(),
            scope: Scope::Key,
            operation,
            sharing: Sharing::default(),
            dismissal: None,
            is_excess: false,
            is_over_quota: false,
        }
    }

    /// Changes how the key is interpreted.
    #[must_use]
    pub fn with_scope(self, scope: Scope) -> Self {
        Self { scope, ..self }
    }

    /// `None` unless this is an acquire.
    pub fn waiter(&self) -> Option<Waiter> {
        match self.operation {
            Operation::Acquire { waiter, .. } => Some(waiter),
            Operation::Release { .. } | Operation::Cancel { .. } => None,
        }
    }

    /// Whether this is an acquire that was sent before, to any node.
    pub fn is_resume(&self) -> bool {
        self.waiter().is_some_and(Waiter::is_resume)
    }

    /// The number of keys that the request names.
    pub fn key_count(&self) -> usize {
        self.key_set().map_or(1, |it| it.len())
    }

    /// `None` unless the scope is [`Scope::Set`].
    pub fn key_set(&self) -> Option<KeySet<'_>> {
        (self.scope == Scope::Set).then(|| KeySet::known(&self.key))
    }

    /// The key that `key_hash` belongs to.
    pub fn first_key(&self) -> &[u8] {
        self.key_set().map_or(&self.key, |it| it.first())
    }
}

/// How an acquire waits for one key, and how it will hold it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Claim {
    /// `None` for a version 3 acquire.
    pub attempt: Option<Attempt>,
    /// The ID of the client's named credential, or 0.
    pub credential: u32,
    pub lease_ms: u32,
    pub max_holders: MaxHolders,
    /// Set for wait 0: fail instead of queueing.
    pub try_once: bool,
    /// Whether a dismissal ends the wait.
    pub dismissible: bool,
}

impl Claim {
    pub(crate) fn owner(&self) -> Option<Owner> {
        self.attempt.map(|it| it.owner)
    }
}

/// The keys that a request covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Exactly one key.
    Key,
    /// An encoded [`KeySet`].
    Set,
    /// One key, or the key set that starts with it. Cancels, peers and operators name a set this way.
    FirstKey,
}

/// The change that a request makes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Operation {
    /// Takes the lock for `lease_s`, counted from the grant.
    Acquire { waiter: Waiter, lease_s: u8 },
    /// Ends the grant with this fencing token.
    Release { token: u64 },
    /// Ends the owner's acquire, whether it is waiting or granted. The Cancel of a named acquire is itself
    /// an `attempt`, and gets Stale unless it supersedes all others.
    Cancel {
        owner: Owner,
        attempt: Option<Attempt>,
    },
}

/// Identifies a request and the receiver of its reply. Must be unique among pending requests, so
/// `arrived_ms` distinguishes the retries of a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Origin {
    /// A client, whose connection belongs to `shard`.
    Client {
        shard: u16,
        connection: ConnectionId,
        request_id: u64,
    },
    /// A former leader that releases its orphaned grant. The shard numbers its peers.
    Peer {
        number: u32,
        token: u64,
        arrived_ms: u64,
    },
    /// This shard, releasing its own orphaned grant.
    Orphan { token: u64, arrived_ms: u64 },
    /// The release of one grant for an operator's command, which the shard numbers.
    Operator { number: u32, token: u64 },
    /// A key set that waits for one of its keys. It gets set messages instead of replies.
    Reservation(Reservation),
}

impl Origin {
    /// The ID of the client's named credential, or 0.
    pub fn credential(self) -> u32 {
        match self {
            Self::Client { connection, .. } => connection.credential,
            _ => 0,
        }
    }

    pub(crate) fn reservation(self) -> Option<Reservation> {
        match self {
            Self::Reservation(reservation) => Some(reservation),
            _ => None,
        }
    }

    /// The index, among its acquire's keys, of the key that this origin waits for.
    pub(crate) fn key_index(self) -> u8 {
        self.reservation().map_or(0, |it| it.key_index)
    }
}

// Every waiter stores an origin.
const _: () = assert!(size_of::<Origin>() <= 24);

/// Identifies a connection on its shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId {
    /// A small index, reused once the connection has closed.
    pub index: u32,
    /// Distinguishes connections that have used the same index.
    pub generation: u32,
    /// The ID of the connection's named credential, or 0.
    pub credential: u32,
}

impl ConnectionId {
    /// The origin of a request that arrived on this connection.
    pub fn origin(self, shard: u16, request_id: u64) -> Origin {
        Origin::Client {
            shard,
            connection: self,
            request_id,
        }
    }
}
