//! The lock table's replies.

use ticketing_protocol::extension::{Position, Reason, Sequence};

use super::ids::HolderId;
use super::refusal::Refusal;

/// Identifies a grant without its key, for [`crate::locks::LockTable::undelivered`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GrantRef {
    /// `None` for a key set, which is found by its token.
    pub(crate) holder: Option<HolderId>,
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
    /// Interim reply to an acquire that has to wait. Version 3 has no frame for it, so only load shedding uses it.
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
