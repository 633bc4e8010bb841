//! The lock table's input and output types.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::owner::Sequence;
use super::proposals::Proposals;
use super::refusal::Refusal;
use super::request::Origin;
use crate::locks::reservations::SetMessage;
use crate::locks::{Position, Reason};

/// Hashes a key. Computed once per request and passed along with the key.
///
/// `seed` should be secret, so that clients cannot choose colliding keys.
#[inline]
pub fn key_hash(seed: u64, key: &[u8]) -> u64 {
    xxh3_64_with_seed(key, seed)
}

/// Maps a key hash to a shard in `0..shards`.
pub fn shard_of(key_hash: u64, shards: usize) -> u16 {
    // Scale the hash's upper 32 bits into `0..shards`, which avoids a division.
    let owner = ((key_hash >> 32) * shards as u64) >> 32;
    u16::try_from(owner).unwrap_or(0)
}

/// The assignment of keys to a node's shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sharding {
    /// The table's shard.
    pub shard: u16,
    /// How many shards the node has.
    pub shards: usize,
    /// Seed of the hash that assigns keys to shards (see [`key_hash`]).
    pub key_seed: u64,
}

impl Sharding {
    /// A table that owns every key, and hashes them with seed 0.
    pub const ALONE: Self = Self {
        shard: 0,
        shards: 1,
        key_seed: 0,
    };

    /// The shard that owns the key.
    pub fn shard_of(&self, key: &[u8]) -> u16 {
        if self.shards == 1 {
            return self.shard;
        }
        shard_of(key_hash(self.key_seed, key), self.shards)
    }

    /// The key's hash, if the table owns the key.
    pub fn hash_if_owned(&self, key: &[u8]) -> Option<u64> {
        let hash = key_hash(self.key_seed, key);
        (shard_of(hash, self.shards) == self.shard).then_some(hash)
    }
}

/// Identifies a grant without its key, for [`crate::locks::LockTable::undelivered`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GrantRef {
    /// The holder's index. `None` for a key set, which is found by its token.
    pub(crate) holder: Option<u32>,
    pub(crate) token: u64,
}

impl GrantRef {
    /// The fencing token of the grant.
    pub fn token(&self) -> u64 {
        self.token
    }
}

/// The table's reply to a request. Each request gets exactly one final reply, unless its client
/// disconnects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockReply {
    /// The lock was granted.
    Acquired {
        /// The fencing token.
        token: u64,
        /// Used to release the grant if this reply cannot be delivered.
        grant: GrantRef,
        /// A lower bound on the time from the request's arrival until its grant was proposed.
        queued_ms: u32,
    },
    /// Interim reply to an extended acquire that has to wait.
    Queued {
        /// Lets a resume reclaim the waiter's position.
        sequence: Sequence,
        /// For a key set, in the queue of the key that it waits for now.
        position: Position,
    },
    /// Not granted: the attempt was cancelled, or the same or a higher attempt is known.
    Stale,
    /// Not granted: a holder dismissed the waiters of a key.
    Dismissed {
        /// The key's position among the acquire's keys.
        key_index: u8,
        /// As given in the release.
        reason: Reason,
    },
    /// The lock was released.
    Released,
    /// The key is not held with that token.
    NotFound,
    /// Not granted: the wait timed out.
    TimedOut,
    /// Not granted: the lock is held and the wait was 0, or a limit was reached.
    Busy(Refusal),
    /// The command was proposed, and it is unknown whether it will commit.
    Indeterminate,
    /// Not executed: this node is not a ready leader, or is shutting down.
    NotActive,
    /// Not executed: the node in this slot leads. A shard sends this to another in place of `NotActive`.
    Moved(u8),
    /// The token is current but was granted for different keys, as when releasing one key of a key
    /// set. Also for a named acquire whose earlier attempt had other keys, modes or lease.
    GroupMismatch,
}

impl LockReply {
    /// The reply to an acquire whose deadline has passed. Wait 0 never gets TimedOut.
    pub fn timeout(tries_once: bool) -> Self {
        match tries_once {
            true => Self::Busy(Refusal::Deadline),
            false => Self::TimedOut,
        }
    }
}

/// The effect of a committed command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Applied {
    /// A Grant took the lock.
    Granted {
        /// The grant's fencing token.
        token: u64,
    },
    /// A Grant command was rejected because it broke the holder rule, which indicates a bug.
    GrantRejected,
    /// A Release removed the lock.
    Released,
    /// A Release's token was not current.
    NotFound,
    /// An Expire was processed.
    Expired {
        /// Whether it freed a lock.
        existed: bool,
    },
    /// Ignored: the entry was already applied, or its key is invalid.
    Noop,
}

/// The table's output buffers. The caller drains and reuses them.
#[derive(Debug, Default)]
pub struct Outputs {
    /// Replies, in the order they were decided.
    pub replies: Vec<(Origin, LockReply)>,
    /// Commands to append to the log, in order.
    pub proposals: Proposals,
    /// Grants whose client is no longer waiting. The caller must request the leader to release
    /// them, retrying until it replies.
    pub orphans: Vec<Orphan>,
    /// Key set messages with their destination shards, in order.
    pub set_messages: Vec<(u16, SetMessage)>,
    /// How long each lock that was freed on the leader had been held.
    pub held_ms: Vec<u64>,
}

/// A lock granted to a client that is no longer waiting for it. This node has lost leadership, so
/// it must request the new leader to release the lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Orphan {
    /// The lock's key, or the first key of a key set.
    pub key: Box<[u8]>,
    /// The fencing token of the grant.
    pub token: u64,
}

impl Outputs {
    /// Whether nothing remains to be sent.
    pub fn is_empty(&self) -> bool {
        self.replies.is_empty()
            && self.proposals.is_empty()
            && self.orphans.is_empty()
            && self.set_messages.is_empty()
    }

    /// Clears the buffers, keeping their capacity.
    pub fn clear(&mut self) {
        self.replies.clear();
        self.proposals.clear();
        self.orphans.clear();
        self.set_messages.clear();
        self.held_ms.clear();
    }
}
