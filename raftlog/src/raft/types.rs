//! The core's inputs and outputs.

use super::config::{Change, ChangeRefusal, Config, ConfigEntry};
use super::message::{Exclusion, Message, Snapshot};
use crate::types::{HardState, LogIndex, NodeId, Term};

/// Counts log truncations and resets since the core started.
///
/// A write that was in flight during a truncation completes with an older epoch and is ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Epoch(pub u64);

/// An event for [`super::Core::step`].
#[allow(
    clippy::large_enum_variant,
    reason = "inputs are not stored, and boxing would allocate for every message"
)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Input {
    /// Advances the core's clock. Send it before other inputs, which use the time of the last tick.
    Tick {
        /// Monotonic time in milliseconds.
        now_ms: u64,
    },
    /// Proposes entries atomically.
    ///
    /// The same step emits [`Output::Append`] or [`Output::ProposalRefused`].
    Propose {
        /// The number of entries, from 1 to [`crate::limits::MAX_RECORDS_PER_BATCH`].
        count: u32,
        /// The total payload size, at most [`crate::limits::MAX_PROPOSAL_BYTES`].
        bytes: u64,
    },
    /// The log is persisted up to an index, according to the node's durability mode.
    Persisted {
        /// The `epoch` of the last [`Output::Truncate`] or [`Output::Reset`] before this write, or
        /// 0. If the log has been truncated or reset again since, the core ignores this report.
        epoch: Epoch,
        /// The last persisted index.
        up_to: LogIndex,
    },
    /// The caller can no longer attach the entries through `up_to` to a message without reading the
    /// disk. Initially 0.
    Evicted { up_to: LogIndex },
    /// Completes [`Output::ReadEntries`]. The caller must keep the entries until it has executed the
    /// outputs that this input produces.
    EntriesRead {
        peer: NodeId,
        /// This node's term when the read was requested.
        term: Term,
        first: LogIndex,
        /// May be less than requested. After 0, the peer's next reply repeats the request.
        count: u32,
    },
    /// Term and vote are synced.
    HardStatePersisted(HardState),
    /// Completes an [`Output::PersistExclusion`] of `None`.
    ExclusionLifted,
    /// A peer sent a message.
    Received {
        /// The sender, authenticated by the caller. It need not be a known member.
        from: NodeId,
        /// The Raft message, without payload bytes. The caller must keep those bytes until it has
        /// executed the outputs that this input produces.
        message: Message,
    },
    /// Part of a large message from a peer has arrived.
    Receiving {
        /// The sender.
        peer: NodeId,
    },
    /// A connection to a peer was established. Earlier messages may have been lost.
    PeerConnected { peer: NodeId },
    /// A peer connection closed. The caller must reconnect immediately and report
    /// [`Input::PeerConnected`] or [`Input::PeerRefused`].
    PeerLost { peer: NodeId },
    /// Connecting to a peer failed with "connection refused", so its process is down.
    PeerRefused { peer: NodeId },
    /// A ReadIndex request (thesis 6.4). Results in [`Output::ReadIndexReady`] or
    /// [`Output::ReadIndexFailed`].
    ReadIndex {
        /// The request id chosen by the caller.
        request: u64,
    },
    /// Transfers leadership (thesis 3.10). Results in [`Output::TransferEnded`].
    Transfer {
        /// The target voter, or `None` for the one with the lowest [`Input::Penalty`].
        to: Option<NodeId>,
    },
    /// Like [`Input::Transfer`], but since this node is shutting down, it may pick a voter that has
    /// not reported being ready to lead. From then on, it accepts no transfer itself.
    TransferForShutdown,
    /// Makes a leader step down without a successor. Unlike a transfer, this needs no peer to catch up.
    StepDown,
    /// Starts a membership change. Results in [`Output::ChangeRefused`], or in
    /// [`Output::ConfigChanged`] and later [`Output::ConfigCommitted`].
    Change(Change),
    /// A snapshot became durable, or the log was compacted.
    Compacted {
        /// The newest synced snapshot.
        snapshot: Snapshot,
        /// The first index still in the log; at most the snapshot index plus one.
        first_index: LogIndex,
    },
    /// Completes [`Output::StoreSnapshotChunk`].
    SnapshotChunkStored {
        snapshot: Snapshot,
        /// The offset after the stored chunk.
        next_offset: u64,
    },
    /// Completes [`Output::InstallSnapshot`], or reports that storing a chunk failed.
    SnapshotInstalled {
        snapshot: Snapshot,
        /// Whether the snapshot is durably installed. Reporting `false` restarts the transfer at
        /// once, so if the disk is full, the caller should wait before reporting it.
        valid: bool,
    },
    /// Completes [`Output::ProbeDisk`].
    DiskProbed {
        /// How long the write took.
        write_ms: u64,
    },
    /// Updates this node's disk status.
    DiskSpace {
        /// Whether the disk has free space, not counting the space reserved for emergencies.
        /// Initially true.
        has_space: bool,
    },
    /// Updates whether this node can accept a leadership transfer.
    FitToLead {
        /// Whether this node may be made leader by a transfer. Initially false; the caller should
        /// keep it false just after startup and during shutdown.
        fit: bool,
    },
    /// Ranks a peer as this leader's successor. Among equals, the most up-to-date one is chosen.
    Penalty {
        peer: NodeId,
        /// Higher is worse, and every term starts at 0. A transfer waits for the best peer to become
        /// fit to lead, so give a high penalty to one that never will.
        penalty: u8,
    },
    /// Updates what this leader knows about the links between its peers.
    Replaceable {
        /// Whether the other voters could elect a leader without this one. If not, a stalled write does not
        /// make it step down. Every term starts with true.
        is_replaceable: bool,
    },
    /// Starts or ends quarantine. A quarantined node does not lead, campaign, vote or accept entries.
    Quarantine {
        /// Whether this node may have lost state. Initially false.
        active: bool,
    },
    /// Gives up the entries that this node may have lost, so that its vote counts again. Unless
    /// another voter has them, committed entries are lost. Results in [`Output::TailCertain`].
    AcceptDataLoss,
}

/// A peer's replication progress, as seen by the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerProgress {
    pub node: NodeId,
    /// The highest index that the peer has persisted (`matchIndex`).
    pub matched: LogIndex,
    /// When the peer last replied in this term, in milliseconds on the Raft core's clock.
    pub heard_ms: u64,
    /// How many bytes the peer has stored of the snapshot that it is being sent, or 0.
    pub snapshot_offset: u64,
    /// Whether the peer persists new entries soon enough for a leadership transfer to succeed.
    pub keeps_up: bool,
}

/// Why a peer has not persisted the leader's first uncommitted entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerDelay {
    /// It has not replied to recent heartbeats, so it is down or entries are still in transit.
    Network,
    /// Its disk is full, or has yet to persist the entries that it has received.
    Disk,
    /// It is being sent a snapshot, which takes both nodes' disks.
    Snapshot,
}

/// An action or notification for the caller. Outputs must be handled in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Output {
    /// Sync the term and vote, then report [`Input::HardStatePersisted`]. They must be durable
    /// before the entries of any later [`Output::Append`].
    PersistHardState(HardState),
    /// Drop the uncommitted entries from `from` on. Their replacements follow in the same step.
    Truncate {
        /// The first index to drop.
        from: LogIndex,
        /// The term of the entry before `from`.
        previous_term: Term,
        /// A generation number to pass back when later writes complete, so that completions of
        /// writes to the dropped entries can be recognized.
        epoch: Epoch,
    },
    /// Drop the entire log and continue after the snapshot just installed.
    ///
    /// If the node crashes before the reset is durable, the old log remains on disk. Recovery must
    /// discard it, and can recognize it because it lacks the snapshot's last entry.
    Reset {
        /// The snapshot's last index.
        index: LogIndex,
        /// The snapshot's last term.
        term: Term,
        /// A generation number to pass back when later writes complete, so that completions of
        /// writes to the dropped entries can be recognized.
        epoch: Epoch,
    },
    /// Append entries in one or more batches, then report [`Input::Persisted`].
    Append {
        first: LogIndex,
        count: u32,
        term: Term,
        kind: AppendKind,
        source: Source,
    },
    /// Send a message. The caller attaches the payloads for [`Body::Append`](super::Body::Append),
    /// which may not be written to disk yet, and the bytes for
    /// [`Body::SnapshotChunk`](super::Body::SnapshotChunk). Messages may be lost but should not be
    /// reordered.
    Send {
        to: NodeId,
        message: Message,
    },
    /// A peer needs entries that were [evicted](Input::Evicted). Read some or all of them in the
    /// background, then report [`Input::EntriesRead`]. Each peer has one read at a time.
    ReadEntries {
        peer: NodeId,
        first: LogIndex,
        count: u32,
    },
    /// Apply the entries through `up_to` in order.
    ///
    /// The commit index may exceed this node's persisted index, but never its appended index.
    Commit {
        /// The new commit index.
        up_to: LogIndex,
    },
    /// The role, term or known leader changed.
    RoleChanged {
        role: Role,
        term: Term,
        leader: Option<NodeId>,
    },
    /// The election timeout was raised after failed elections, or lowered under a stable leader.
    ElectionTimeoutChanged {
        /// The new minimum election timeout.
        timeout_ms: u64,
        /// Why the last term failed; `None` if the timeout was lowered.
        cause: Option<ElectionFailure>,
    },
    /// This node won an election that took longer than the configured election timeout.
    SlowElection {
        /// The time from becoming a candidate to becoming the leader.
        elapsed_ms: u64,
        /// The duration of this node's slowest recent write.
        write_ms: u64,
    },
    /// The leader's log contradicts a committed entry, which only lost state can cause. This node
    /// ignores the append.
    CommitConflict {
        /// The committed entry.
        index: LogIndex,
    },
    /// A proposal was refused and will never appear in the log.
    ProposalRefused {
        count: u32,
        reason: RefusalReason,
    },
    /// ReadIndex succeeded: every entry committed before the request is at or below `index`.
    ReadIndexReady {
        /// The request id chosen by the caller.
        request: u64,
        /// The read index, which is committed.
        index: LogIndex,
    },
    /// ReadIndex failed: this node is not the leader, or too many requests are pending.
    ReadIndexFailed {
        /// The request id chosen by the caller.
        request: u64,
    },
    /// The active configuration changed. A configuration takes effect when appended and is reverted
    /// if truncated.
    ConfigChanged {
        config: Config,
        index: LogIndex,
        /// Whether the configuration is already committed. This can happen when a truncation
        /// restores an older configuration, or when it comes from a snapshot.
        committed: bool,
    },
    /// A configuration was committed. A later one may already be active.
    ConfigCommitted {
        config: Config,
        index: LogIndex,
    },
    ChangeRefused {
        change: Change,
        reason: ChangeRefusal,
    },
    TransferEnded {
        result: TransferResult,
    },
    /// Store the chunk just received, then report [`Input::SnapshotChunkStored`]. If the disk is
    /// full, report [`Input::SnapshotInstalled`] with `valid: false` instead. Offset 0 discards any
    /// partial snapshot.
    StoreSnapshotChunk {
        snapshot: Snapshot,
        /// The chunk's file offset.
        offset: u64,
        bytes: u32,
    },
    /// Validate and sync the received snapshot, load it into the state machine, then report
    /// [`Input::SnapshotInstalled`].
    InstallSnapshot {
        snapshot: Snapshot,
        /// The configuration that the snapshot file must contain.
        config: ConfigEntry,
    },
    /// A peer needs a snapshot and none is usable. Take one, then report [`Input::Compacted`].
    SnapshotWanted,
    /// Report [`Input::DiskProbed`] when the next synced write completes. If none is due, start one.
    ProbeDisk,
    /// The log is complete again. Clear the stored [`super::Start::uncertain_term`]. Nothing waits for
    /// that write.
    TailCertain,
    /// Replace the stored [`super::Start::exclusion`]. Appends need not wait for that write. After `None`,
    /// report [`Input::ExclusionLifted`].
    PersistExclusion(Option<Exclusion>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AppendKind {
    /// The first entry of a leader's term.
    Noop,
    /// Commands of the state machine.
    Commands,
    Config(Config),
}

/// Where the payloads of an append come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// The entries originate on this node: from the proposal being handled, or from Raft itself.
    Own,
    /// The payloads are in the AppendEntries message being handled.
    Received {
        /// The number of leading entries to skip because the log already has them.
        skip: u32,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Accepts log entries from the leader, and votes in elections.
    Follower,
    /// Collects pre-votes without incrementing its term (thesis 9.6).
    PreCandidate,
    /// Collects votes.
    Candidate,
    /// Accepts proposals and replicates them.
    Leader,
}

/// Why a term ended without having had a stable leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ElectionFailure {
    /// This node's writes take at least half of the configured election timeout.
    #[error("the disk is slow: a write took {write_ms} ms")]
    SlowDisk {
        /// The duration of the slowest recent write.
        write_ms: u64,
    },
    /// The vote was split, or the votes did not arrive.
    #[error("no candidate got a majority in time; check the peers' disks and the network latency")]
    NoWinner,
    /// The new leader stepped down or fell silent.
    #[error("the new leader soon lost contact; check for an overloaded network or CPU")]
    LeaderLost,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RefusalReason {
    NotLeader,
    /// The limit on uncommitted entries or bytes was reached.
    Full,
    Transferring,
}

/// How a leadership transfer ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransferResult {
    /// This node stepped down. The target has not necessarily won the election.
    SteppedDown,
    /// The transfer did not finish in time; this node remains the leader.
    TimedOut,
    NotLeader,
    /// Another transfer is in progress.
    Busy,
    /// There is no eligible voter: one that responds, keeps up, has free disk space and is ready to lead.
    NoTarget,
}
