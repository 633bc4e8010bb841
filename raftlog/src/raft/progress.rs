//! Per-peer replication progress.

use super::config::ConfigEntry;
use super::message::{Report, Snapshot};
use crate::types::{LogIndex, NodeId};

/// One peer, as the leader sees it.
#[derive(Debug, Clone)]
pub(super) struct Progress {
    pub(super) id: NodeId,
    /// The highest index that the peer has persisted (`matchIndex`).
    pub(super) matched: LogIndex,
    /// The highest index that the peer had received at its last heartbeat reply.
    pub(super) received: LogIndex,
    /// The next index to send (`nextIndex`).
    pub(super) next: LogIndex,
    /// The index from which in-flight entries are counted until the peer's first acknowledgment. It
    /// never increases, or else every reconnect would send another full flow control window to a
    /// peer whose disk is hung.
    pub(super) streamed_from: Option<LogIndex>,
    pub(super) state: State,
    /// Whether an [`super::Output::ReadEntries`] is outstanding.
    pub(super) is_reading: bool,
    /// The time of the peer's last reply in this term.
    pub(super) heard_ms: u64,
    /// Whether a connection to the peer has closed or been refused since then.
    pub(super) is_down: bool,
    /// The latest heartbeat round that the peer acknowledged.
    pub(super) acked_round: u64,
    pub(super) checkpoint: Checkpoint,
    /// How many entries the leader appended during the peer's last round trip. Even a peer that keeps up
    /// lags by that much.
    pub(super) entries_per_round_trip: u64,
    pub(super) lag: Lag,
    pub(super) report: Option<Report>,
    /// How long the peer's write for the latest disk probe took.
    pub(super) probe_write_ms: Option<u64>,
    /// See [`super::Input::Penalty`].
    pub(super) penalty: u8,
    /// When the peer last made progress, from the start of a snapshot transfer until it has caught up.
    pub(super) catching_up_ms: Option<u64>,
    /// For a peer removed from the cluster: when to stop replicating to it.
    pub(super) leaving_until_ms: Option<u64>,
}

/// The leader's state when it sent a heartbeat. It is kept until the reply, which can take longer than the
/// heartbeat interval.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Checkpoint {
    pub(super) round: u64,
    pub(super) sent_ms: u64,
    /// The value of [`Progress::next`]. If the reply shows that entries before this index are missing,
    /// they were dropped in transit and must be resent.
    pub(super) next: LogIndex,
    /// The end of the leader's log.
    pub(super) last: LogIndex,
}

/// How long a peer takes to persist the end of the leader's log. A transfer to it would hold up proposals
/// for that long.
#[derive(Debug, Clone, Copy)]
pub(super) struct Lag {
    /// The end of the leader's log at `since_ms`.
    target: LogIndex,
    since_ms: u64,
    /// How long the peer took to reach the previous target.
    previous_ms: u64,
}

/// The replication mode for a peer.
#[derive(Debug, Clone, Copy)]
#[allow(clippy::large_enum_variant)] // Size is no concern with at most ten peers.
pub(super) enum State {
    /// The match point is unknown: send one append at a time until one is accepted.
    Probe {
        /// Whether a probe is in flight.
        waiting: bool,
    },
    /// Pipeline appends, up to the flow control window.
    Stream,
    /// Send a snapshot, because the entries that the peer needs were compacted.
    Snapshot(SnapshotSend),
}

/// A snapshot transfer in progress.
#[derive(Debug, Clone, Copy)]
pub(super) struct SnapshotSend {
    pub(super) snapshot: Snapshot,
    pub(super) config: ConfigEntry,
    /// The next file offset to send.
    pub(super) offset: u64,
    /// The time of the last chunk or reply.
    pub(super) last_activity_ms: u64,
    /// Whether the last chunk sent was an empty one, which requests the peer's progress.
    pub(super) is_probing: bool,
}

impl Progress {
    pub(super) fn new(id: NodeId, next: LogIndex, now_ms: u64) -> Self {
        Self {
            id,
            matched: LogIndex(0),
            received: LogIndex(0),
            next,
            streamed_from: None,
            state: State::Probe { waiting: false },
            is_reading: false,
            heard_ms: now_ms,
            is_down: false,
            acked_round: 0,
            checkpoint: Checkpoint::default(),
            entries_per_round_trip: 0,
            lag: Lag {
                target: next.previous(),
                since_ms: now_ms,
                previous_ms: 0,
            },
            report: None,
            probe_write_ms: None,
            penalty: 0,
            catching_up_ms: None,
            leaving_until_ms: None,
        }
    }

    /// Restarts probing at `next`, but not below the match index.
    pub(super) fn probe_from(&mut self, next: LogIndex) {
        self.next = next.max(self.matched.next());
        self.checkpoint.next = self.next;
        self.streamed_from = self
            .streamed_from
            .map(|from| from.min(self.next.previous()));
        self.state = State::Probe { waiting: false };
    }

    /// Starts pipelining. The peer must have received all entries before `next`.
    pub(super) fn stream_from(&mut self, next: LogIndex) {
        self.next = next.max(self.matched.next());
        self.checkpoint.next = self.checkpoint.next.min(self.next);
        let before = self.next.previous();
        self.streamed_from = Some(self.streamed_from.map_or(before, |from| from.min(before)));
        self.state = State::Stream;
    }

    /// Falls back to probing, since in-flight messages may be lost.
    pub(super) fn connection_changed(&mut self) {
        match self.state {
            State::Probe { .. } => self.probe_from(self.next),
            State::Stream => self.probe_from(self.acknowledged().next()),
            State::Snapshot(_) => {}
        }
    }

    /// A new connection counts as progress of a snapshot transfer, because on a slow link the first
    /// reply comes only after a whole chunk.
    pub(super) fn connected(&mut self, now_ms: u64) {
        if matches!(self.state, State::Snapshot(_)) {
            self.catching_up_ms = Some(now_ms);
        }
    }

    /// The index after which entries count as unacknowledged for flow control. This is the match
    /// index or, before the first acknowledgment, the index at which streaming began.
    pub(super) fn acknowledged(&self) -> LogIndex {
        match self.streamed_from {
            Some(from) if self.matched == LogIndex(0) => from,
            _ => self.matched,
        }
    }

    /// Whether the peer has received entries that it has yet to persist. Before its first acknowledgment,
    /// that is known only for the entries of the term that began at `term_start`.
    pub(super) fn is_writing(&self, term_start: LogIndex) -> bool {
        match self.matched {
            LogIndex(0) => self.received >= term_start,
            matched => self.received > matched,
        }
    }

    /// Starts the next measurement of the lag, if the peer has completed the current one.
    pub(super) fn measure_lag(&mut self, now_ms: u64, last: LogIndex) {
        if self.matched >= self.lag.target {
            self.lag = Lag {
                target: last,
                since_ms: now_ms,
                previous_ms: now_ms - self.lag.since_ms,
            };
        }
    }

    /// Rounded up to whole heartbeat intervals.
    pub(super) fn lag_ms(&self, now_ms: u64) -> u64 {
        self.lag.previous_ms.max(now_ms - self.lag.since_ms)
    }

    /// Assumes free disk space until the peer reports otherwise.
    pub(super) fn has_space(&self) -> bool {
        self.report.is_none_or(|report| report.has_space)
    }

    pub(super) fn is_fit(&self) -> bool {
        self.report
            .is_some_and(|report| report.has_space && report.fit_to_lead)
    }
}
