//! Messages between threads. The shards and the replica communicate only through these.

use std::sync::Arc;

use bytes::Bytes;
use ticketing_raftlog::{LogIndex, NodeId, RecordRef, Segment, Term};

use crate::channels::admin::AdminRequest;
use crate::channels::inspect::ShardQuery;
use crate::locks::{
    CommitTimes, GrantRef, LockReply, Origin, Owner, ProposalOutcome, Proposals, SetMessage, Waiter,
};

/// From one shard to another.
#[derive(Debug)]
pub enum ToShard {
    /// Client requests forwarded to the shard that owns their keys.
    Forwarded(Forwarded),
    /// Replies for the receiving shard to write to its client connections.
    Replies {
        /// The shard that owns the keys. Undeliverable grants are returned to it.
        owner: u16,
        /// The replies, in the order they were decided.
        replies: Vec<(Origin, LockReply)>,
    },
    /// Messages that coordinate key sets across shards, in order.
    SetMessages(Vec<SetMessage>),
    /// A query from the admin server.
    ShardQuery(ShardQuery),
}

/// An ordered batch of requests for the shard that owns their keys.
#[derive(Debug, Default)]
pub struct Forwarded {
    items: Vec<ForwardedItem>,
    keys: Vec<u8>,
}

#[derive(Debug)]
struct ForwardedItem {
    origin: Origin,
    key_hash: u64,
    key_start: u32,
    key_len: u32,
    request: ForwardedRequest,
}

/// A request forwarded to the shard that owns its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForwardedRequest {
    /// Acquire the key.
    Acquire {
        /// Arrival time on the process clock.
        arrived_ms: u64,
        /// The acquire's identity and wait.
        waiter: Waiter,
        /// The requested lease, in seconds.
        lease_s: u8,
    },
    /// Release the key.
    Release {
        /// Arrival time on the process clock.
        arrived_ms: u64,
        /// The grant's fencing token.
        token: u64,
    },
    /// Acquire a key set. Sent to the shard that owns the set's first key.
    AcquireSet {
        /// Arrival time on the process clock.
        arrived_ms: u64,
        /// The acquire's identity and wait.
        waiter: Waiter,
        /// The requested lease, in seconds.
        lease_s: u8,
    },
    /// Release a key set. Sent to the shard that owns the set's first key.
    ReleaseSet {
        /// Arrival time on the process clock.
        arrived_ms: u64,
        /// The grant's fencing token.
        token: u64,
    },
    /// End an owner's acquire. Sent to the shard of its key, or of its set's first key.
    Cancel {
        /// Arrival time on the process clock.
        arrived_ms: u64,
        /// The acquire to end.
        owner: Owner,
    },
    /// Cancel the request because its connection has closed.
    Disconnect,
    /// Release this grant because its reply could not be written to the socket.
    Undelivered(GrantRef),
}

impl Forwarded {
    /// Adds a request. For a key set, `key` is the encoded set and `key_hash` the hash of its first
    /// key. `key` is empty for requests without one.
    pub fn push(&mut self, origin: Origin, key_hash: u64, key: &[u8], request: ForwardedRequest) {
        let key_start = u32::try_from(self.keys.len()).unwrap_or(u32::MAX);
        let key_len = u32::try_from(key.len()).unwrap_or(u32::MAX);
        assert!(
            key_start < u32::MAX - key_len,
            "forwarded batch exceeds 4 GiB"
        );
        self.keys.extend_from_slice(key);
        self.items.push(ForwardedItem {
            origin,
            key_hash,
            key_start,
            key_len,
            request,
        });
    }

    /// The number of requests.
    #[must_use]
    pub fn len(&self) -> usize {
        self.items.len()
    }

    /// The total length of the keys.
    #[must_use]
    pub fn key_bytes(&self) -> usize {
        self.keys.len()
    }

    /// Whether the batch has no requests.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Iterates over `(origin, key hash, key, request)`.
    pub fn iter(&self) -> impl Iterator<Item = (Origin, u64, &[u8], ForwardedRequest)> {
        self.items.iter().map(|item| {
            let start = item.key_start as usize;
            let key = &self.keys[start..start + item.key_len as usize];
            (item.origin, item.key_hash, key, item.request)
        })
    }
}

/// A message from a shard to the replica.
#[derive(Debug)]
pub enum ToReplica {
    /// Commands to append to the log, in order.
    Proposals {
        /// The proposing shard.
        shard: u16,
        /// The term in which the shard believes this node to be leader.
        term: Term,
        /// The encoded commands.
        proposals: Proposals,
        /// Proposal time on the process clock, in wrapping microseconds.
        since_us: u32,
    },
    /// Start a ReadIndex request (Raft dissertation, section 6.4).
    ReadIndex {
        /// The requesting shard.
        shard: u16,
        /// An ID that the reply echoes.
        request: u64,
    },
    /// Request the leader to release a grant that no client is using (see
    /// [`crate::locks::Orphan`]).
    Orphan {
        /// The lock's key, or the first key of a key set.
        key: Box<[u8]>,
        /// The grant's token.
        token: u64,
    },
    /// A release requested by a peer has completed.
    PeerReleased {
        /// The peer to notify.
        peer: NodeId,
        /// The peer's request ID.
        number: u64,
    },
    /// The shard's contribution to the state hash.
    StateSum {
        /// The log index at which the shard summed the hashes of its held locks.
        index: LogIndex,
        /// The sum of the hashes of the shard's held locks.
        sum: u128,
    },
    /// An admin command.
    Admin(AdminRequest),
    /// Shutdown: the shard has stopped proposing and has no commands in flight, so leadership can
    /// be transferred.
    Drained,
    /// The shard has applied every entry before the new leader's no-op (the barrier).
    BarrierReached {
        /// The log index of the new leader's no-op entry.
        index: LogIndex,
    },
    /// Sent during shutdown, once the shard has closed its connections and has no work left.
    Idle {
        /// Whether the shard did any work since its previous report. If so, a message may still be
        /// in flight to another shard.
        active: bool,
    },
}

/// A message from the replica to a shard. Messages arrive in log order.
#[derive(Debug)]
pub enum FromReplica {
    /// Committed commands whose keys this shard owns.
    Committed(Committed),
    /// Marks a new leader's no-op entry. The shard replies with [`ToReplica::BarrierReached`] once it
    /// has applied all earlier entries.
    Barrier {
        /// The no-op's log index.
        index: LogIndex,
    },
    /// Load these locks from a snapshot. Sent before any log entry that is newer than the snapshot.
    Restore(Restored),
    /// Copy the currently held locks for a snapshot, and send them as [`SnapshotChunk`]s.
    Snapshot {
        /// The last log index that the snapshot covers.
        index: LogIndex,
    },
    /// Report the sum of the held locks' hashes.
    StateSum {
        /// The log index at which the held locks' hashes are summed.
        index: LogIndex,
    },
    /// When the grants of earlier terms committed, on the process clock. Sent to a ready leader.
    CommitTimes(CommitTimes),
    /// The node's leadership state has changed.
    LeaderState(LeaderState),
    /// This node is stepping down during a leadership transfer. Sent just before the new
    /// [`LeaderState`], so that in-flight releases wait for their outcome.
    Transferred,
    /// Notify clients that a new leader is ready.
    LeaderReady {
        /// The leader's term.
        term: Term,
        /// The leader's position in the clients' address list.
        slot: u8,
    },
    /// Clear the lock table, because a snapshot from the leader follows.
    Reset,
    /// This shard's proposals that it will never see applied, because a leader change lost them or
    /// a snapshot from the leader replaced their log entries.
    Dropped {
        /// The encoded commands.
        commands: Vec<Vec<u8>>,
        /// Whether the commands definitely did not commit, or their outcome is unknown.
        outcome: ProposalOutcome,
    },
    /// The result of a ReadIndex request. A success is sent only after the shard has been sent all
    /// entries up to the read index.
    ReadIndexResult {
        /// The request's ID.
        request: u64,
        /// Whether a majority acknowledged this node as leader.
        is_leader: bool,
    },
    /// A former leader requests this leader to release a lock whose grant no client is using.
    PeerRelease {
        /// The requesting peer.
        peer: NodeId,
        /// The peer's request ID.
        number: u64,
        /// The lock's key, or the first key of a key set.
        key: Vec<u8>,
        /// The grant's token.
        token: u64,
    },
    /// The leader confirms the release of a lock whose grant this node could not deliver (see
    /// [`ToReplica::Orphan`]).
    OrphanDone {
        /// The grant's token.
        token: u64,
    },
    /// Shutdown: this node is not the leader, so idle connections may be closed.
    SteppedDown,
    /// Shutdown: the leadership transfer failed. Resume proposing releases.
    TransferFailed,
    /// During shutdown, the leadership transfer is about to be retried. The shard must stop
    /// proposing and send [`ToReplica::Drained`] again.
    RetryTransfer,
    /// During shutdown, requests the shard to send [`ToReplica::Idle`] again, because some shard
    /// was still working when the shards last reported.
    ReportIdle,
    /// Shutdown: the log is closed. Exit.
    End,
}

/// The node's leadership state, as shards see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderState {
    /// Not the leader. Holds the leader's slot, if known.
    Follower(Option<u8>),
    /// Elected, but not ready to serve yet.
    Elected,
    /// Leader and ready to serve: every shard has applied the no-op entry that starts this term.
    Ready(Term),
}

/// The locks in a snapshot that belong to the receiving shard.
#[derive(Debug)]
pub struct Restored {
    /// The last log index that the snapshot covers.
    pub index: LogIndex,
    /// That entry's token.
    pub token: u64,
    /// Concatenated [`crate::locks::HeldLock`] encodings.
    pub locks: Vec<u8>,
}

/// Part of a shard's snapshot, sent to the replica on a dedicated channel.
#[derive(Debug)]
pub struct SnapshotChunk {
    /// The last log index that the snapshot covers.
    pub index: LogIndex,
    /// The number of locks in `bytes`.
    pub locks: u32,
    /// Concatenated [`crate::locks::HeldLock`] encodings.
    pub bytes: Vec<u8>,
    /// Whether more chunks follow from this shard.
    pub more: bool,
}

/// Committed commands, which the shard reads from a shared buffer without copying.
#[derive(Debug)]
pub struct Committed {
    /// The buffer that `records` point into.
    pub buffer: Records,
    /// Whether this process proposed the commands. If so, clients may be waiting for them.
    pub own: bool,
    /// The difference between the entries' fencing tokens and their log indexes.
    pub token_offset: u64,
    /// When the commands were sent to the shard, in microseconds since process start (wraps
    /// around).
    pub since_us: u32,
    /// The commands' locations, in log order.
    pub records: Vec<CommittedRecord>,
}

/// A buffer of log records.
#[derive(Clone, Debug)]
pub enum Records {
    /// A memory-mapped log segment.
    Segment(Arc<Segment>),
    /// Recent entries kept in memory. They may not be on this node's disk yet.
    Memory(Bytes),
}

impl Records {
    /// Returns the record at byte `offset`.
    ///
    /// # Panics
    /// If no record starts there.
    #[must_use]
    pub fn record(&self, offset: u32) -> RecordRef<'_> {
        match self {
            Self::Segment(segment) => segment.record(offset),
            Self::Memory(bytes) => match RecordRef::read(&bytes[offset as usize..]) {
                Some((record, _)) => record,
                None => panic!("no record at offset {offset} of {} bytes", bytes.len()),
            },
        }
    }
}

/// One committed command.
#[derive(Clone, Copy, Debug)]
pub struct CommittedRecord {
    /// The record's byte offset in its buffer.
    pub offset: u32,
    /// The hash of the key, or of the first key of a key set.
    pub key_hash: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forwarded_requests_round_trip() {
        let origin = |request_id| Origin {
            shard: 1,
            connection: 2,
            generation: 3,
            request_id,
        };
        let mut forwarded = Forwarded::default();
        assert!(forwarded.is_empty());
        let acquire = ForwardedRequest::Acquire {
            arrived_ms: 7,
            waiter: 1.into(),
            lease_s: 2,
        };
        forwarded.push(origin(1), 11, b"first", acquire);
        forwarded.push(origin(1), 0, b"", ForwardedRequest::Disconnect);
        forwarded.push(
            origin(2),
            22,
            b"second",
            ForwardedRequest::Release {
                arrived_ms: 8,
                token: 9,
            },
        );
        assert_eq!(forwarded.len(), 3);
        let seen: Vec<_> = forwarded.iter().collect();
        assert_eq!(seen[0], (origin(1), 11, &b"first"[..], acquire));
        assert_eq!(
            seen[1],
            (origin(1), 0, &b""[..], ForwardedRequest::Disconnect)
        );
        assert_eq!(
            seen[2],
            (
                origin(2),
                22,
                &b"second"[..],
                ForwardedRequest::Release {
                    arrived_ms: 8,
                    token: 9,
                }
            )
        );
    }
}
