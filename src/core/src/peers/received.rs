//! The frames that wait for the replica, copied out of their connection's read buffer.

use ticketing_raftlog::raft::Message;
use ticketing_raftlog::{LogIndex, Term};

use super::wire::CommitAge;

/// A decoded peer frame that owns its payload.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "almost every value is the large variant, so boxing it would not save memory"
)]
pub enum Received {
    /// For the Raft core.
    Raft {
        /// The message without its payload.
        message: Message,
        /// The payload: log records or a snapshot chunk.
        bytes: Vec<u8>,
    },
    /// A former leader requests the release of a lock that it granted but that no client is using.
    Release {
        /// An ID that the reply echoes.
        number: u64,
        token: u64,
        /// The lock's name.
        key: Vec<u8>,
    },
    /// The reply to `Release`: the grant is no longer held.
    ReleaseReply { number: u64 },
    /// The hash of the lock state up to an index.
    StateHash {
        /// The last log index that the hash covers.
        index: LogIndex,
        /// The sum of the hashes of all held locks.
        hash: u128,
    },
    /// How long ago entries committed, at least.
    CommitAges(Vec<CommitAge>),
    /// The sender is the leader and ready to serve.
    Ready { term: Term },
}

impl Received {
    /// Approximate memory use, in bytes.
    #[must_use]
    pub fn byte_len(&self) -> usize {
        size_of::<Self>()
            + match self {
                Self::Raft { bytes, .. } => bytes.len(),
                Self::Release { key, .. } => key.len(),
                Self::CommitAges(ages) => size_of_val(&ages[..]),
                _ => 0,
            }
    }
}
