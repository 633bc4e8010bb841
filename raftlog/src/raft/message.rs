//! Raft messages. The caller transports entry payloads and snapshot bytes alongside them.

use super::config::ConfigEntry;
use super::types::AppendKind;
use crate::types::{LogIndex, Term};

/// A Raft message between two nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Message {
    /// The sender's term. Pre-vote requests and grants carry the proposed term instead.
    pub term: Term,
    pub body: Body,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct EntryId {
    /// The term. Declared first so that `Ord` matches the election restriction (paper 5.4.1).
    pub term: Term,
    pub index: LogIndex,
}

/// Consecutive entries of one term and one kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Run {
    pub term: Term,
    /// The number of entries, at most [`crate::limits::MAX_APPEND_ENTRIES`]; 0 for a probe.
    pub count: u32,
    /// An upper bound on the total payload size, at most [`crate::limits::MAX_APPEND_BYTES`].
    pub bytes: u64,
    /// The entries' kind. A configuration is always sent alone.
    pub kind: AppendKind,
}

/// Identifies a snapshot file. Two nodes' snapshots at the same index are different files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Snapshot {
    /// The last included entry.
    pub last: EntryId,
    /// The file's size in bytes; not 0.
    pub bytes: u64,
    /// A value that distinguishes files, such as a checksum.
    pub id: u64,
}

/// The status that a follower reports to the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Report {
    /// Whether the node has free disk space.
    pub has_space: bool,
    /// Whether the node can accept a leadership transfer.
    pub fit_to_lead: bool,
    /// Whether the node may have lost entries that it acknowledged.
    pub tail_uncertain: bool,
}

/// The reply to a request for a vote or pre-vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ballot {
    Refused,
    Granted,
    /// Granted, but the voter may have lost entries of this term or of earlier ones. Unless the
    /// candidate is sure to have them, the vote counts only in a unanimous election.
    Uncertain(Term),
}

/// The voters whose acknowledgments a leader does not count toward its later commits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Exclusion {
    /// The leader's term, and its commit index when the exclusion began.
    pub after: EntryId,
    /// Bit `n` is set if the voters of slot `n` are excluded.
    pub slots: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Body {
    /// PreVote request (thesis 9.6).
    PreVote {
        last: EntryId,
    },
    /// PreVote reply. A refusal carries the sender's own term.
    PreVoteReply {
        ballot: Ballot,
    },
    /// RequestVote (paper, figure 2).
    Vote {
        last: EntryId,
        /// True during a leadership transfer. Instructs the receiver to consider this vote request
        /// even if it recently heard from a leader (Raft thesis 4.2.3).
        transfer: bool,
    },
    /// RequestVote reply. A granted vote is persisted before it is sent.
    VoteReply {
        ballot: Ballot,
    },
    /// AppendEntries (paper, figure 2).
    Append {
        /// The entry preceding `run`.
        previous: EntryId,
        run: Run,
        /// The sender's commit index.
        commit: LogIndex,
    },
    /// AppendEntries succeeded.
    Matched {
        /// The sender has persisted the leader's log through this index.
        up_to: LogIndex,
    },
    /// AppendEntries failed its consistency check.
    Conflict {
        /// The index of `previous` in the rejected append.
        refused: LogIndex,
        /// The follower's last entry that could still match: neither its index nor its term exceeds
        /// the rejected append's `previous`. Lets the leader skip conflicting entries (paper 5.3).
        hint: EntryId,
    },
    /// The sender has no configuration and needs a snapshot before it can accept entries.
    NeedsSnapshot,
    /// The leader's heartbeat. Never waits for the disk or flow control.
    Heartbeat {
        /// An increasing round number.
        round: u64,
        /// The commit index, capped at the receiver's match index.
        commit: LogIndex,
        /// The receiver's rank by match index; 0 is the most up to date.
        rank: u8,
    },
    /// Heartbeat reply. Never waits for a sync.
    HeartbeatReply {
        /// The round number of the heartbeat that this replies to.
        round: u64,
        /// The follower's log matches the leader's up to this index, counting unsynced entries.
        received: LogIndex,
        /// The sender's status.
        report: Report,
    },
    /// The leader's reply to a [`Report`] of an uncertain tail.
    LastIndex {
        /// The end of the leader's log, which contains every lost entry that still matters.
        index: LogIndex,
    },
    /// Precedes a vote or pre-vote. The leader that recorded this exclusion has stepped down, so it is final.
    Exclusion(Exclusion),
    /// A leader whose write has stalled requests the duration of the receiver's next write.
    DiskProbe {
        /// Increases within a term.
        id: u64,
    },
    DiskProbeReply {
        id: u64,
        write_ms: u64,
    },
    /// A part of a snapshot (paper, section 7).
    SnapshotChunk {
        snapshot: Snapshot,
        /// The configuration in effect at the snapshot index.
        config: ConfigEntry,
        /// The chunk's file offset.
        offset: u64,
        /// The chunk size, at most [`crate::limits::SNAPSHOT_CHUNK_BYTES`]; 0 to query progress.
        bytes: u32,
    },
    /// Reports snapshot transfer progress.
    SnapshotReply {
        snapshot: Snapshot,
        /// The file offset of the next chunk that the follower needs. Once the snapshot is
        /// installed, the follower replies with [`Body::Matched`] instead.
        next_offset: u64,
    },
    /// Makes the target of a leadership transfer campaign immediately (thesis 3.10).
    TimeoutNow,
    /// Checks after a reconnect whether the receiver still leads. A leader replies with a
    /// heartbeat.
    LeaderProbe,
    NotLeading,
    /// Rejects a message from an earlier term.
    StaleTerm,
}
