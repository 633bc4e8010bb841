//! Rereads the snapshot and the log in the background, so that damage is found while the node can
//! still repair it from its locks in memory (`docs/reference/log-format.md`, "Scrubbing").

use std::collections::VecDeque;
use std::fmt::Display;

use ticketing_raftlog::raft::EntryId;
use ticketing_raftlog::snapshot::SnapshotScrub;
use ticketing_raftlog::{
    DirReport, Location, Log, LogIndex, OpenError, SegmentId, SegmentScrub, SnapshotMeta,
    is_transient,
};

use super::dir_monitor::DirMonitor;
use super::submit::Submit;
use crate::bug;
use crate::disk::without_remedy;
use crate::fatal::{Fatal, FatalError};
use crate::limits::{REPAIR_POLL_MS, SCRUB_BYTES_PER_SECOND, SCRUB_INTERVAL_MS};
use crate::metrics::counters::ReplicaCounters;

/// The size of the scrubber's reads. It is small so that an append never waits long for the disk.
const SCRUB_STEP_BYTES: usize = 128 << 10;

/// The pace of scrubbing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrubPolicy {
    /// The pause before each pass over the files.
    pub interval_ms: u64,
    /// The highest read rate during a pass. Must not be 0.
    pub bytes_per_second: u64,
}

impl Default for ScrubPolicy {
    fn default() -> Self {
        Self {
            interval_ms: SCRUB_INTERVAL_MS,
            bytes_per_second: SCRUB_BYTES_PER_SECOND,
        }
    }
}

pub(crate) struct Scrubber {
    policy: ScrubPolicy,
    state: State,
    // When the next read may start.
    due_ms: u64,
    // The files that this pass has not reached yet.
    remaining: VecDeque<SegmentId>,
    // The newest snapshot's last entry.
    snapshot: Option<EntryId>,
    is_snapshot_damaged: bool,
    // The snapshot that a check of the directory is opening, unless it has been replaced since.
    checked_snapshot: Option<LogIndex>,
    is_repairing: bool,
    verification: Verification,
    // When `prioritize_snapshot` may next interrupt a pass.
    interrupt_ms: u64,
}

enum State {
    BetweenPasses,
    BetweenFiles,
    BetweenReads(Scrub),
    Reading { is_snapshot_replaced: bool },
}

/// The check of the directory that ends a repair. The repair may have moved the log into a file
/// that is also lost, such as a spare segment in a directory that was renamed.
#[derive(PartialEq)]
enum Verification {
    Needed,
    Running,
    Done,
}

/// A partly verified file.
#[derive(Debug)]
pub(crate) enum Scrub {
    Snapshot(SnapshotScrub),
    Segment(SegmentScrub),
}

/// The result of [`Scrub::run`].
#[derive(Debug)]
pub(crate) struct Scrubbed(Scrub, Result<usize, OpenError>);

impl Scrub {
    /// Verifies the next part of the file. Blocks.
    pub(crate) fn run(mut self) -> Scrubbed {
        let result = match &mut self {
            Self::Snapshot(scrub) => scrub.step(SCRUB_STEP_BYTES),
            Self::Segment(scrub) => scrub.step(SCRUB_STEP_BYTES),
        };
        Scrubbed(self, result)
    }
}

impl Scrubber {
    /// Recovery has just verified every file, so the first pass starts after a pause.
    pub(crate) fn new(now_ms: u64, policy: ScrubPolicy, snapshot: Option<SnapshotMeta>) -> Self {
        Self {
            policy,
            state: State::BetweenPasses,
            due_ms: now_ms + policy.interval_ms,
            remaining: VecDeque::new(),
            snapshot: snapshot.map(SnapshotMeta::last),
            is_snapshot_damaged: false,
            checked_snapshot: None,
            is_repairing: false,
            verification: Verification::Done,
            interrupt_ms: 0,
        }
    }

    pub(crate) fn next_deadline_ms(&self, now_ms: u64) -> Option<u64> {
        match self.state {
            State::Reading { .. } => None,
            // Poll, because a shard does not signal when it stops using a damaged segment.
            _ if self.is_repairing => Some(self.due_ms.min(now_ms + REPAIR_POLL_MS)),
            _ => Some(self.due_ms),
        }
    }

    /// Starts the next read, if it is due.
    pub(crate) fn turn(
        &mut self,
        now_ms: u64,
        log: &Log,
        dir: &DirMonitor,
        counters: &ReplicaCounters,
        actions: &mut impl Submit<Scrub>,
    ) {
        if self.is_snapshot_damaged || log.is_damaged() {
            self.verification = Verification::Needed;
        }
        let is_damaged = self.verification != Verification::Done || dir.is_damaged();
        if std::mem::replace(&mut self.is_repairing, is_damaged) && !is_damaged {
            tracing::warn!("storage repaired; the damaged files have been replaced");
        }
        counters.storage_damaged.set(is_damaged.into());
        if now_ms < self.due_ms || matches!(self.state, State::Reading { .. }) {
            return;
        }
        if dir.is_blocked() {
            self.due_ms = now_ms + self.policy.interval_ms;
            return;
        }
        let current = match std::mem::replace(&mut self.state, State::BetweenPasses) {
            State::BetweenPasses => {
                self.remaining = log.segments_on_disk().collect();
                let snapshot = self.snapshot.filter(|_| !self.is_snapshot_damaged);
                snapshot.map(|last| Scrub::Snapshot(log.scrub_snapshot(last.index)))
            }
            State::BetweenReads(scrub) => Some(scrub),
            State::BetweenFiles | State::Reading { .. } => None,
        };
        let mut remaining = std::iter::from_fn(|| self.remaining.pop_front());
        if let Some(scrub) =
            current.or_else(|| remaining.find_map(|id| log.scrub(id)).map(Scrub::Segment))
        {
            self.state = State::Reading {
                is_snapshot_replaced: false,
            };
            actions.submit(scrub);
        } else {
            counters.scrub_passes.add(1);
            self.due_ms = now_ms + self.policy.interval_ms;
        }
    }

    pub(crate) fn disk_done(
        &mut self,
        now_ms: u64,
        done: Scrubbed,
        log: &mut Log,
        counters: &ReplicaCounters,
    ) {
        let state = std::mem::replace(&mut self.state, State::BetweenFiles);
        let is_replaced = matches!(
            state,
            State::Reading {
                is_snapshot_replaced: true
            }
        );
        let bytes = *done.1.as_ref().unwrap_or(&SCRUB_STEP_BYTES) as u64;
        self.due_ms = now_ms + (bytes * 1_000).div_ceil(self.policy.bytes_per_second);
        match done {
            Scrubbed(Scrub::Snapshot(_), _) if is_replaced => {}
            Scrubbed(_, Ok(0)) => {}
            Scrubbed(scrub, Ok(_)) => {
                counters.scrubbed_bytes.add(bytes);
                self.state = State::BetweenReads(scrub);
            }
            // The next pass tries again.
            Scrubbed(_, Err(OpenError::Io { source, .. })) if is_transient(&source) => {}
            Scrubbed(Scrub::Snapshot(_), Err(error)) => self.snapshot_failed(&error, counters),
            Scrubbed(Scrub::Segment(scrub), Err(error)) => {
                if log.confirms_damage(&scrub)
                    && !bug::IgnoresDamage.injected()
                    && log.mark_damaged(scrub.segment_id())
                {
                    report(&error, counters);
                }
            }
        }
    }

    /// Starts to repair the segments and the snapshot that a check of the directory found damaged.
    pub(crate) fn dir_checked(
        &mut self,
        found: &DirReport,
        log: &mut Log,
        counters: &ReplicaCounters,
    ) {
        if self.verification == Verification::Running {
            self.verification = Verification::Done;
        }
        // Repairing the newest one also deletes the others.
        if let Some((id, damage)) = found.segments.last()
            && log.mark_damaged(*id)
        {
            report(damage, counters);
        }
        if let Some((index, error)) = &found.snapshot
            && !matches!(error, OpenError::Io { source, .. } if is_transient(source))
            && self.checked_snapshot.take() == Some(*index)
        {
            self.snapshot_failed(error, counters);
        }
    }

    /// Whether a repair is complete except for a check of the directory.
    pub(crate) fn wants_dir_check(&self, log: &Log) -> bool {
        self.verification == Verification::Needed && !self.is_snapshot_damaged && !log.is_damaged()
    }

    /// Returns the snapshot to check, unless it is known to be damaged.
    pub(crate) fn start_dir_check(&mut self, log: &Log) -> Option<LogIndex> {
        if self.wants_dir_check(log) {
            self.verification = Verification::Running;
        }
        let intact = self.snapshot.filter(|_| !self.is_snapshot_damaged);
        self.checked_snapshot = intact.map(|last| last.index);
        self.checked_snapshot
    }

    /// Ends the pause between two passes.
    pub(crate) fn hasten(&mut self, now_ms: u64) {
        if let State::BetweenPasses = self.state {
            self.due_ms = now_ms;
        }
    }

    pub(crate) fn is_repairing(&self) -> bool {
        self.is_repairing
    }

    fn snapshot_failed(&mut self, error: &OpenError, counters: &ReplicaCounters) {
        if !std::mem::replace(&mut self.is_snapshot_damaged, true) {
            report(error, counters);
        }
    }

    /// Verifies the snapshot next, because a peer needs it. Has an effect at most once per interval,
    /// and not during a read; a peer that gets a damaged snapshot keeps requesting it.
    pub(crate) fn prioritize_snapshot(&mut self, now_ms: u64, log: &Log) {
        let Some(last) = self
            .snapshot
            .filter(|_| now_ms >= self.interrupt_ms && !self.is_snapshot_damaged)
        else {
            return;
        };
        match &self.state {
            State::BetweenPasses => self.due_ms = now_ms,
            State::BetweenReads(Scrub::Segment(scrub)) => {
                self.remaining.push_front(scrub.segment_id());
                self.state = State::BetweenReads(Scrub::Snapshot(log.scrub_snapshot(last.index)));
            }
            _ => return,
        }
        self.interrupt_ms = now_ms + self.policy.interval_ms;
    }

    /// Called when a snapshot has been written or installed.
    pub(crate) fn snapshot_replaced(&mut self, last: EntryId) {
        (self.snapshot, self.is_snapshot_damaged) = (Some(last), false);
        self.checked_snapshot = None;
        match &mut self.state {
            State::Reading {
                is_snapshot_replaced,
            } => *is_snapshot_replaced = true,
            // Close the old file, which frees its disk space.
            State::BetweenReads(Scrub::Snapshot(_)) => self.state = State::BetweenFiles,
            _ => {}
        }
    }

    /// The newest snapshot's last entry, if the file is damaged.
    pub(crate) fn damaged_snapshot(&self) -> Option<EntryId> {
        self.snapshot.filter(|_| self.is_snapshot_damaged)
    }
}

/// Starts a repair for a batch that a read found damaged.
///
/// # Errors
/// The batch has an entry that has not been applied, so no snapshot can replace it.
pub(crate) fn batch_damaged(
    batch: &Location,
    next_to_apply: LogIndex,
    log: &mut Log,
    counters: &ReplicaCounters,
) -> Result<(), FatalError> {
    let damage = OpenError::Corrupt {
        file: batch.segment.path().into(),
        offset: batch.batch_offset.into(),
        reason: "checksum mismatch".into(),
    };
    if batch.last_index >= next_to_apply {
        return Err(Fatal::Corrupt.error(damage));
    }
    if log.mark_damaged(batch.segment.segment_id()) {
        report(&damage, counters);
    }
    Ok(())
}

fn report(error: &impl Display, counters: &ReplicaCounters) {
    let finding = without_remedy(error);
    counters.storage_damaged.set(1);
    counters.storage_errors.add(1);
    tracing::error!(
        "{finding}; repairing from the locks in memory; do not restart this node until it logs \
         \"storage repaired\", and check its disk"
    );
}
