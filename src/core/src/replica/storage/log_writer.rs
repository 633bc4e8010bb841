//! Orders the writes to the log and the Raft state file, and closes the log at shutdown.

use std::io;
use std::sync::Arc;

use ticketing_raftlog::raft::{Epoch, Exclusion, Input};
use ticketing_raftlog::{
    BatchBuilder, CommandFormat, Control, Durability, HardState, HardStateStore, Log, LogIndex,
    NeedSegment, PendingWrite, RecordKind, Segment, Term, payloads,
};

use super::submit::Submit;
use super::tail::{self, Entries, Tail};
use crate::disk::disk_error;
use crate::fatal::FatalError;
use crate::limits::PROPOSALS_AHEAD;
use crate::metrics::counters::{RecentMin, ReplicaCounters};
use crate::replica::Now;
use crate::rooms::RoomCommand;

/// After this much idle time, an empty batch is appended to inform crash recovery that all earlier
/// batches were synced.
const IDLE_MARK_MS: u64 = 50;

/// Runs one write to each file at a time. A new term or vote is written before any later entry.
pub(crate) struct LogWriter {
    log: Log,
    tail: Tail,
    durability: Durability,
    // The last entry passed to the writer. `Core::last_index` is ahead of it while the replica is
    // still executing the core's outputs.
    last: LogIndex,
    // The highest value of `last`. A truncation lowers that, but the entries before it are still written.
    highest: LogIndex,
    // The last entry before the latest completed append.
    marked: LogIndex,
    // `None` while the state file is being written.
    store: Option<HardStateStore>,
    hard_state_due: Option<HardState>,
    token_offset_due: Option<u64>,
    // The newest format of any command that the writer was given, and whether the state file still lacks it.
    command_format: CommandFormat,
    is_command_format_due: bool,
    tail_certain_due: bool,
    exclusion_due: Option<Option<Exclusion>>,
    // Whether Raft is waiting for the duration of a synced write.
    is_probing: bool,
    is_test_append_due: bool,
    is_test_vote_due: bool,
    in_flight: Option<InFlight>,
    stalled: Option<Stalled>,
    phase: Phase,
    buffer: Vec<u8>,
    idle_since_ms: u64,
    // When the last append or write of the state file was started.
    started_ms: u64,
    state_written_ms: u64,
    // Whether a write of the state file runs beside the appends.
    is_writing_beside: bool,
    write_us: RecentMin<16>,
    has_rewrite_failed: bool,
}

/// The writer's disk operations.
pub(crate) enum LogOp {
    Append(Append),
    CloseSegment,
    Sync(Vec<Arc<Segment>>),
    State {
        store: Box<HardStateStore>,
        change: StateChange,
    },
}

/// A write of one log batch.
#[derive(Debug)]
pub struct Append {
    /// The segment to write to.
    pub segment: Arc<Segment>,
    /// The block-aligned file offset.
    pub offset: u64,
    /// A whole number of blocks.
    pub bytes: Vec<u8>,
    /// Whether the write must be durable before it completes.
    pub sync: bool,
}

enum InFlight {
    Append { write: PendingWrite, since_us: u64 },
    Other,
}

/// A write that is waiting for a new segment.
enum Stalled {
    Batch(BatchBuilder),
    /// An empty batch that records how far the log is synced. It is rebuilt later.
    Mark,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Open,
    /// The remaining entries are being written.
    Flushing,
    /// Every segment is being synced, since memory durability skips syncs while running.
    Syncing,
    /// A final empty batch is being written, to record that the whole log is synced.
    Marking,
    /// The clean shutdown is being recorded in the state file.
    Recording,
    Closed,
}

/// A write to the Raft state file.
#[derive(Clone, Copy, Debug)]
pub(crate) enum StateChange {
    /// Term and vote.
    HardState(HardState),
    /// A higher bound on the indexes that a power loss can take from the log. Only an append beyond the
    /// old bound waits for it.
    Ceiling(LogIndex),
    /// A single node's token offset. With memory durability it keeps tokens monotonic after a power loss.
    TokenOffset(u64),
    /// A newer format of commands, which must be recorded before the log has one.
    CommandFormat(CommandFormat),
    /// The log is complete again after a torn tail, or a single node has waited out its leases.
    TailCertain,
    /// The voters that this leader does not count. Appends do not wait for it.
    Exclusion(Option<Exclusion>),
    /// The same state again. It times the disk under memory durability, where appends do not.
    Probe,
    /// Like `Probe`, but appends do not wait for it.
    TestVote,
    CleanStop,
    /// A new file with the same state, in place of a damaged one. Appends do not wait for it.
    Rewrite,
}

impl StateChange {
    pub(crate) fn write(self, store: &mut HardStateStore) -> io::Result<()> {
        match self {
            Self::HardState(state) => store.write(&state),
            Self::Ceiling(ceiling) => store.raise_ceiling(ceiling),
            Self::TokenOffset(offset) => store.raise_token_offset(offset),
            Self::CommandFormat(format) => store.raise_command_format(format),
            Self::TailCertain => store.record_tail_certain(),
            Self::Exclusion(exclusion) => store.record_exclusion(exclusion),
            Self::Probe | Self::TestVote => {
                let hard = store.state().hard;
                store.write(&hard)
            }
            Self::CleanStop => store.record_clean_stop(),
            Self::Rewrite => store.rewrite(),
        }
    }

    fn description(self) -> &'static str {
        match self {
            Self::HardState(_) => "persisting term and vote",
            Self::Ceiling(_) => "persisting the upper bound on log indexes",
            Self::TokenOffset(_) => "persisting the token offset",
            Self::CommandFormat(_) => "recording the format of commands",
            Self::TailCertain => "recording that the log is complete",
            Self::Exclusion(_) => "recording the absent voters",
            Self::Probe | Self::TestVote => "timing a write",
            Self::CleanStop => "recording the clean shutdown",
            Self::Rewrite => "repairing the state file",
        }
    }
}

impl LogWriter {
    pub(crate) fn new(
        now: Now,
        log: Log,
        store: HardStateStore,
        durability: Durability,
        last: LogIndex,
        cache_bytes: usize,
    ) -> Self {
        Self {
            log,
            tail: Tail::new(cache_bytes, last),
            durability,
            last,
            highest: last,
            marked: LogIndex(0),
            command_format: store.state().command_format,
            is_command_format_due: false,
            store: Some(store),
            hard_state_due: None,
            token_offset_due: None,
            tail_certain_due: false,
            exclusion_due: None,
            is_probing: false,
            is_test_append_due: false,
            is_test_vote_due: false,
            in_flight: None,
            stalled: None,
            phase: Phase::Open,
            buffer: Vec::new(),
            idle_since_ms: now.ms(),
            started_ms: now.ms(),
            state_written_ms: now.ms(),
            is_writing_beside: false,
            write_us: RecentMin::default(),
            has_rewrite_failed: false,
        }
    }

    pub(crate) fn log(&self) -> &Log {
        &self.log
    }

    /// For allocating and recycling segments. Entries are written only through the writer.
    pub(crate) fn log_mut(&mut self) -> &mut Log {
        &mut self.log
    }

    pub(crate) fn tail(&self) -> &Tail {
        &self.tail
    }

    pub(crate) fn last_index(&self) -> LogIndex {
        self.last
    }

    /// If [`Self::syncs_appends`], the log itself records that the entries up to this one were synced. Recovery
    /// then never takes their damage for a torn write.
    pub(crate) fn marked(&self) -> LogIndex {
        self.marked
    }

    pub(crate) fn syncs_appends(&self) -> bool {
        self.durability == Durability::Sync
    }

    /// When the last entry was written.
    pub(crate) fn idle_since_ms(&self) -> u64 {
        self.idle_since_ms
    }

    /// When the state file was last written, which includes the start of the process.
    pub(crate) fn state_written_ms(&self) -> u64 {
        self.state_written_ms
    }

    /// Whether an append is waiting for the disk itself.
    pub(crate) fn is_syncing(&self) -> bool {
        self.is_appending() && self.durability == Durability::Sync
    }

    /// How long the fastest recent write took.
    pub(crate) fn write_ms(&self) -> u64 {
        self.write_us.get().unwrap_or(0) / 1_000
    }

    /// `None` while the state file is being written.
    pub(crate) fn store(&self) -> Option<&HardStateStore> {
        self.store.as_ref()
    }

    pub(crate) fn rewrite_state(&mut self, actions: &mut impl Submit<LogOp>) {
        if let Some(store) = self.store.take() {
            let change = StateChange::Rewrite;
            actions.submit(LogOp::State {
                store: store.into(),
                change,
            });
        }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.phase == Phase::Open
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.phase == Phase::Closed
    }

    /// Whether log changes are waiting for a new segment.
    pub(crate) fn is_blocked(&self) -> bool {
        matches!(self.stalled, Some(Stalled::Batch(_)))
    }

    /// Whether the last write did not fit in the current segment.
    pub(crate) fn needs_segment(&self) -> bool {
        self.stalled.is_some()
    }

    /// Whether all unwritten changes fit in the segments already allocated.
    pub(crate) fn has_space(&self) -> bool {
        !self.is_blocked() && self.tail.has_space(&self.log)
    }

    /// Whether a new batch would be written at once.
    pub(crate) fn is_free(&self) -> bool {
        self.phase <= Phase::Flushing && self.is_idle() && !self.is_blocked()
    }

    /// Whether new proposals may be queued behind the append in progress.
    pub(crate) fn accepts_ahead(&self) -> bool {
        self.is_appending() && self.tail.len() < PROPOSALS_AHEAD
    }

    /// When to record how far the log is synced, if no other write comes first.
    pub(crate) fn next_deadline_ms(&self) -> Option<u64> {
        let is_ready = self.is_open() && self.is_idle() && self.stalled.is_none();
        let is_urgent = self.is_probing || self.is_test_append_due;
        let delay_ms = if is_urgent { 0 } else { IDLE_MARK_MS };
        (is_ready && (is_urgent || self.log.needs_mark())).then_some(self.idle_since_ms + delay_ms)
    }

    /// Makes an idle log append a sync mark, which shows whether appends work. Without syncs it would show
    /// nothing, and could block the consensus thread.
    pub(crate) fn test_append(&mut self) {
        self.is_test_append_due = self.durability == Durability::Sync && self.is_idle();
    }

    /// Writes the state file without a change, which shows how long a vote would take.
    pub(crate) fn test_vote(&mut self) {
        self.is_test_vote_due = true;
    }

    /// Times the append in progress or the next one. An idle log appends a sync mark.
    pub(crate) fn probe(&mut self) {
        self.is_probing = true;
    }

    /// Call when a synced write has completed.
    pub(crate) fn take_probe_result(&mut self, now: Now) -> Option<Input> {
        let write_ms = now.ms() - self.started_ms;
        std::mem::take(&mut self.is_probing).then_some(Input::DiskProbed { write_ms })
    }

    pub(crate) fn persist_hard_state(&mut self, state: HardState) {
        self.hard_state_due = Some(state);
    }

    pub(crate) fn persist_token_offset(&mut self, offset: u64) {
        self.token_offset_due = Some(offset);
    }

    pub(crate) fn command_format(&self) -> CommandFormat {
        self.command_format
    }

    pub(crate) fn raise_command_format(&mut self, format: CommandFormat) {
        if format > self.command_format {
            tracing::info!(
                format = format as u32,
                "using a newer format of commands; earlier releases can no longer run this node"
            );
            self.command_format = format;
            self.is_command_format_due = true;
        }
    }

    pub(crate) fn persist_tail_certain(&mut self) {
        self.tail_certain_due = true;
    }

    pub(crate) fn persist_exclusion(&mut self, exclusion: Option<Exclusion>) {
        self.exclusion_due = Some(exclusion);
    }

    pub(crate) fn append(&mut self, entries: Entries, epoch: Epoch) {
        if entries.kind == RecordKind::Command && self.command_format < CommandFormat::NEWEST {
            let formats = payloads(&entries.payloads).map(RoomCommand::format_of);
            self.raise_command_format(formats.max().unwrap_or_default());
        }
        self.last = entries.last();
        self.highest = self.highest.max(self.last);
        self.tail.push(tail::Op::Entries(entries), epoch);
    }

    pub(crate) fn truncate(&mut self, from: LogIndex, previous_term: Term, epoch: Epoch) {
        let control = Control::Truncate {
            from,
            previous_term,
        };
        self.tail.push(tail::Op::Control(control), epoch);
        self.last = from.previous();
    }

    /// Drops the whole log, which then continues after an installed snapshot.
    pub(crate) fn reset(&mut self, index: LogIndex, term: Term, epoch: Epoch) {
        // A batch that is waiting for disk space is obsolete, and would block the reset.
        self.stalled = None;
        self.tail.reset(index, term, epoch, self.is_appending());
        (self.last, self.highest) = (index, self.highest.max(index));
    }

    pub(crate) fn add_segment(&mut self, segment: Segment) {
        self.log.add_spare(segment);
        self.stalled
            .take_if(|stalled| matches!(stalled, Stalled::Mark));
    }

    /// Starts to close the log.
    pub(crate) fn close(&mut self) {
        self.phase = self.phase.max(Phase::Flushing);
    }

    /// Starts writing the next change that Raft has requested, unless a write is in progress.
    pub(crate) fn write_queued(&mut self, now: Now, actions: &mut impl Submit<LogOp>) {
        self.write_state_beside_appends(actions);
        if self.in_flight.is_some() {
            return;
        }
        // Every turn passes through here before it starts a write.
        self.started_ms = now.ms();
        if self.phase > Phase::Flushing {
            return;
        }
        if let Some(change) = self.state_change_due() {
            if self.write_state(change, actions) {
                self.hard_state_due = None;
            }
            return;
        }
        if self.log.ceiling().is_some_and(|it| self.highest >= it) {
            return;
        }
        let batch = match self
            .stalled
            .take_if(|stalled| matches!(stalled, Stalled::Batch(_)))
        {
            Some(Stalled::Batch(batch)) => Some(batch),
            _ => self.tail.next_batch(&self.log, &mut self.buffer),
        };
        if let Some(mut batch) = batch {
            batch.set_time(now.unix_ms, now.boot);
            let sealed = self.log.finish(batch);
            self.write(now, sealed, self.durability, actions);
        }
    }

    /// With no entries left to write, records the synced position or continues closing the log.
    pub(crate) fn write_if_idle(&mut self, now: Now, actions: &mut impl Submit<LogOp>) {
        match self.phase {
            Phase::Open
                if self
                    .next_deadline_ms()
                    .is_some_and(|at_ms| now.ms() >= at_ms) =>
            {
                let mark = self.log.mark(std::mem::take(&mut self.buffer));
                self.write(now, mark, self.durability, actions);
            }
            Phase::Open | Phase::Closed => {}
            _ if self.in_flight.is_some() || self.store.is_none() => {}
            Phase::Flushing => {
                // Dropping entries is safe: they were never acknowledged by this node.
                if let Some(Stalled::Batch(batch)) = self.stalled.take() {
                    tracing::warn!(
                        entries = batch.entries(),
                        "shutting down with unwritten entries because the disk is full"
                    );
                    self.tail.discard();
                }
                self.phase = Phase::Syncing;
                self.in_flight = Some(InFlight::Other);
                actions.submit(LogOp::Sync(self.log.segments().cloned().collect()));
            }
            Phase::Syncing => {
                let mark = self.log.clean_stop_mark(Vec::new());
                self.phase = Phase::Marking;
                if mark.is_err() {
                    tracing::warn!(
                        "shutting down without a clean-shutdown record because the disk is full"
                    );
                    self.phase = Phase::Closed;
                }
                self.write(now, mark, Durability::Sync, actions);
            }
            Phase::Marking => {
                self.phase = Phase::Recording;
                self.write_state(StateChange::CleanStop, actions);
            }
            Phase::Recording => self.phase = Phase::Closed,
        }
    }

    /// Completes an append. Returns the written batch, and the report for Raft.
    pub(crate) fn appended(
        &mut self,
        now: Now,
        append: Append,
        result: io::Result<()>,
        counters: &ReplicaCounters,
    ) -> Result<(PendingWrite, Option<Input>), FatalError> {
        result.map_err(|error| disk_error(&error, "appending to the log"))?;
        let Some(InFlight::Append { write, since_us }) = self.in_flight.take() else {
            unreachable!("an append completed without being started");
        };
        self.buffer = append.bytes;
        self.marked = self.log.index().next_index().previous();
        self.log.written(&write);
        if append.sync {
            self.log.synced(write.position_end);
            counters.syncs.add(1);
        }
        let entries = u64::from(write.entries);
        counters.batches.add(1);
        counters.commands.add(entries);
        counters.append_us.record(now.us - since_us);
        self.write_us.record(now.us - since_us);
        let (epoch, up_to) = (self.tail.written(), write.last_index);
        if entries == 0 {
            return Ok((write, None));
        }
        counters.batch_entries.record(entries);
        self.idle_since_ms = now.ms();
        Ok((write, Some(Input::Persisted { epoch, up_to })))
    }

    /// Completes a write to the state file. Returns the report for Raft.
    pub(crate) fn state_written(
        &mut self,
        now: Now,
        store: HardStateStore,
        change: StateChange,
        result: io::Result<()>,
    ) -> Result<Option<Input>, FatalError> {
        if let StateChange::Rewrite = change {
            // The old file stays in use after a failure, and the next check tries again.
            let had_failed = std::mem::replace(&mut self.has_rewrite_failed, result.is_err());
            if let (Err(error), false) = (result, had_failed) {
                tracing::error!("{} failed: {error}; retrying", change.description());
            }
            self.store = Some(store);
            return Ok(None);
        }
        result.map_err(|error| disk_error(&error, change.description()))?;
        (self.store, self.state_written_ms) = (Some(store), now.ms());
        if !std::mem::take(&mut self.is_writing_beside) {
            self.in_flight = None;
        }
        match change {
            StateChange::HardState(state) => return Ok(Some(Input::HardStatePersisted(state))),
            StateChange::Ceiling(ceiling) => self.log.ceiling_raised(ceiling),
            StateChange::TokenOffset(_) => self.token_offset_due = None,
            StateChange::CommandFormat(format) => {
                self.is_command_format_due = format < self.command_format;
            }
            StateChange::TailCertain => self.tail_certain_due = false,
            StateChange::Probe => return Ok(self.take_probe_result(now)),
            StateChange::TestVote => self.is_test_vote_due = false,
            StateChange::Exclusion(None) => return Ok(Some(Input::ExclusionLifted)),
            StateChange::Exclusion(Some(_)) | StateChange::CleanStop | StateChange::Rewrite => {}
        }
        Ok(None)
    }

    pub(crate) fn log_synced(&mut self, result: io::Result<()>) -> Result<(), FatalError> {
        result.map_err(|error| disk_error(&error, "syncing the log"))?;
        self.in_flight = None;
        self.log.synced(self.log.written_end());
        Ok(())
    }

    fn is_appending(&self) -> bool {
        matches!(self.in_flight, Some(InFlight::Append { .. }))
    }

    fn is_idle(&self) -> bool {
        self.in_flight.is_none() && self.tail.is_empty() && self.state_change_due().is_none()
    }

    /// The change to the state file that must be durable before the next append.
    fn state_change_due(&self) -> Option<StateChange> {
        let offset = self.token_offset_due.map(StateChange::TokenOffset);
        let format = StateChange::CommandFormat(self.command_format);
        let needs_probe = self.is_probing && self.durability == Durability::Memory;
        self.hard_state_due
            .map(StateChange::HardState)
            .or(offset)
            .or(self.is_command_format_due.then_some(format))
            .or(self.tail_certain_due.then_some(StateChange::TailCertain))
            .or(needs_probe.then_some(StateChange::Probe))
    }

    /// Starts a change to the state file that appends need not wait for, unless a more urgent one is due.
    fn write_state_beside_appends(&mut self, actions: &mut impl Submit<LogOp>) {
        let ceiling = self.log.ceiling_due(Some(self.highest.next()));
        let exclusion = self.exclusion_due.map(StateChange::Exclusion);
        let test = self.is_test_vote_due.then_some(StateChange::TestVote);
        if let Some(change) = exclusion.or(ceiling.map(StateChange::Ceiling)).or(test)
            && self.phase <= Phase::Flushing
            && self.state_change_due().is_none()
            && let Some(store) = self.store.take()
        {
            (self.exclusion_due, self.is_writing_beside) = (None, true);
            actions.submit(LogOp::State {
                store: store.into(),
                change,
            });
        }
    }

    /// Returns `false` if the state file is still being written.
    fn write_state(&mut self, change: StateChange, actions: &mut impl Submit<LogOp>) -> bool {
        let Some(store) = self.store.take() else {
            return false;
        };
        self.in_flight = Some(InFlight::Other);
        actions.submit(LogOp::State {
            store: store.into(),
            change,
        });
        true
    }

    fn write(
        &mut self,
        now: Now,
        sealed: Result<PendingWrite, NeedSegment>,
        durability: Durability,
        actions: &mut impl Submit<LogOp>,
    ) {
        self.is_test_append_due = false;
        match sealed {
            Ok(mut write) => {
                actions.submit(LogOp::Append(Append {
                    segment: Arc::clone(&write.segment),
                    offset: write.offset,
                    bytes: std::mem::take(&mut write.bytes),
                    sync: durability == Durability::Sync,
                }));
                self.in_flight = Some(InFlight::Append {
                    write,
                    since_us: now.us,
                });
            }
            Err(NeedSegment { batch }) => {
                actions.submit(LogOp::CloseSegment);
                if let Some(index) = self.tail.pending_reset() {
                    self.log.discard_if_superseded(index);
                }
                self.stalled = Some(match batch.is_empty() {
                    true => Stalled::Mark,
                    false => Stalled::Batch(batch),
                });
            }
        }
    }
}
