//! Messages between threads. The shards and the replica communicate only through these.

use std::borrow::Cow;
use std::ops::{Range, SubAssign};

use ticketing_protocol::extension::{RoomReply, RoomRequest, Topology};
use ticketing_raftlog::{LogIndex, NodeId, Term, encode_payload, payloads};

use crate::channels::admin::AdminRequest;
use crate::channels::inspect::ShardQuery;
use crate::locks::{
    CommitTimes, ConnectionId, GrantRef, LockReply, Origin, ProposalBatch, ProposalOutcome,
    Request, SetMessage,
};

/// From one shard, whose ID comes first, to another.
#[derive(Debug)]
pub enum ToShard {
    /// Client requests forwarded to the shard that owns their keys.
    Forwarded(u16, Forwarded),
    /// Replies for the receiving shard to write to its client connections.
    Replies {
        /// The shard that owns the keys. Undeliverable grants are returned to it.
        shard: u16,
        /// The replies with their request IDs, in the order they were decided.
        replies: Vec<(ConnectionId, u64, LockReply)>,
    },
    /// Messages that coordinate key sets across shards, in order.
    SetMessages(u16, Vec<SetMessage>),
    /// Requests for the receiving shard's waiting rooms, and replies for its connections, in order.
    Rooms(u16, Vec<RoomMessage>),
    /// Lets the receiving shard send this much more.
    Credit(u16, Credit),
    /// A query from the admin server.
    ShardQuery(ShardQuery),
}

/// A gateway's request on its way to the room's shard, or the reply on its way back.
#[derive(Debug)]
pub enum RoomMessage {
    Request {
        connection: ConnectionId,
        request_id: u64,
        name: Box<[u8]>,
        request: RoomRequest,
    },
    Reply {
        connection: ConnectionId,
        request_id: u64,
        reply: RoomReply,
    },
}

/// An amount of traffic between two shards, for flow control.
#[derive(Clone, Copy, Debug, Default)]
pub struct Credit {
    /// The keys of client requests.
    pub keys: usize,
    /// Replies and key set messages.
    pub messages: usize,
}

impl SubAssign for Credit {
    fn sub_assign(&mut self, other: Self) {
        self.keys -= other.keys;
        self.messages -= other.messages;
    }
}

/// An ordered batch of requests for the shard that owns their keys.
#[derive(Debug, Default)]
pub struct Forwarded {
    items: Vec<Item>,
    /// The requests' keys, which share one allocation.
    keys: Vec<u8>,
}

#[derive(Debug)]
enum Item {
    /// Without its key, but with the key's length.
    Request(Request<'static>, usize),
    Disconnect(Origin),
    Undelivered(GrantRef),
}

/// From a connection's shard to the shard that owns a key.
#[derive(Debug)]
pub enum Routed<'a, 'key> {
    /// Execute the request.
    Request(&'a mut Request<'key>),
    /// Forget the acquire, because its connection has closed.
    Disconnect(Origin),
    /// Release the grant, because its reply could not be written to the socket.
    Undelivered(GrantRef),
}

impl Forwarded {
    /// Appends `routed`, and takes the dismissal of a request.
    pub fn push(&mut self, routed: Routed<'_, '_>) {
        self.items.push(match routed {
            Routed::Request(request) => {
                self.keys.extend_from_slice(&request.key);
                let (key, dismissal) = (Cow::default(), request.dismissal.take());
                Item::Request(
                    Request {
                        key,
                        dismissal,
                        ..*request
                    },
                    request.key.len(),
                )
            }
            Routed::Disconnect(origin) => Item::Disconnect(origin),
            Routed::Undelivered(grant) => Item::Undelivered(grant),
        });
    }

    /// Whether the batch has no requests.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Passes on the items in insertion order.
    pub fn for_each(&self, mut each: impl FnMut(Routed<'_, '_>)) {
        let mut keys = &self.keys[..];
        for item in &self.items {
            match item {
                Item::Request(request, key_len) => {
                    let key = keys.split_off(..*key_len).unwrap_or_default().into();
                    let dismissal = request.dismissal.clone();
                    each(Routed::Request(&mut Request {
                        key,
                        dismissal,
                        ..*request
                    }));
                }
                Item::Disconnect(origin) => each(Routed::Disconnect(*origin)),
                Item::Undelivered(grant) => each(Routed::Undelivered(*grant)),
            }
        }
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
        proposals: ProposalBatch,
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
    /// The voters' client addresses, which may have changed.
    Topology(Box<Topology>),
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
    /// Concatenated [`crate::locks::HeldLock`] encodings, or a [room's chunk](crate::rooms::commands_in_chunk).
    pub locks: Vec<u8>,
}

/// Part of a shard's snapshot, sent to the replica on a dedicated channel.
#[derive(Debug)]
pub struct SnapshotChunk {
    /// The last log index that the snapshot covers.
    pub index: LogIndex,
    /// The number of locks or room commands in `bytes`.
    pub locks: u32,
    /// As in [`Restored::locks`].
    pub bytes: Vec<u8>,
    /// Whether more chunks follow from this shard.
    pub more: bool,
}

/// Committed commands of one term.
#[derive(Debug)]
pub struct Committed {
    /// The commands for the receiving shard.
    pub commands: IndexedCommands,
    /// Whether this process proposed the commands. If so, clients may be waiting for them.
    pub own: bool,
    /// The difference between the entries' fencing tokens and their log indexes.
    pub token_offset: u64,
    /// When the commands were sent to the shard, in microseconds since process start (wraps
    /// around).
    pub since_us: u32,
}

/// Encoded commands with their log indexes, in log order.
#[derive(Clone, Debug, Default)]
pub struct IndexedCommands {
    indexes: Vec<Range<u64>>,
    bytes: Vec<u8>,
}

impl IndexedCommands {
    /// The commands of a batch that was appended from index `first` on.
    #[must_use]
    pub fn of(first: LogIndex, batch: ProposalBatch) -> Self {
        let indexes = first.0..first.0 + u64::from(batch.count);
        Self {
            indexes: vec![indexes],
            bytes: batch.bytes,
        }
    }

    /// Appends a command.
    pub fn push(&mut self, LogIndex(index): LogIndex, payload: &[u8]) {
        if self.is_empty() {
            // Growing from nothing would reallocate for nearly each of the first commands.
            self.bytes.reserve(512);
        }
        match self.indexes.last_mut() {
            Some(last) if last.end == index => last.end += 1,
            _ => self.indexes.push(index..index + 1),
        }
        encode_payload(&mut self.bytes, |out| out.extend_from_slice(payload));
    }

    /// Each command's index and payload.
    pub fn iter(&self) -> impl Iterator<Item = (LogIndex, &[u8])> {
        let indexes = self.indexes.iter().cloned().flatten();
        indexes.map(LogIndex).zip(payloads(&self.bytes))
    }

    /// Whether there are no commands.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// The size of the encoded commands.
    #[must_use]
    pub fn byte_len(&self) -> usize {
        self.bytes.len()
    }

    /// The memory that is allocated for the commands.
    #[must_use]
    pub fn allocated_bytes(&self) -> usize {
        self.bytes.capacity() + self.indexes.capacity() * size_of::<Range<u64>>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forwarded_requests_round_trip() {
        let origin = ConnectionId::default().origin(1, 2);
        let release = crate::locks::Operation::Release { token: 9 };
        let mut first = Request::new(origin, 7, 11, b"first", release);
        let mut second = Request::new(origin, 8, 22, b"second", release);
        let (mut forwarded, mut sent, mut received) = (Forwarded::default(), vec![], vec![]);
        for routed in [
            Routed::Request(&mut first),
            Routed::Disconnect(origin),
            Routed::Request(&mut second),
        ] {
            sent.push(format!("{routed:?}"));
            forwarded.push(routed);
        }
        forwarded.for_each(|routed| received.push(format!("{routed:?}")));
        assert_eq!(received, sent);
    }
}
