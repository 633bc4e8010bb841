//! The lock table's outputs.

use super::proposals::Proposals;
use super::reply::LockReply;
use super::request::Origin;
use super::set_message::SetMessage;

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
