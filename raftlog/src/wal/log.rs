//! The writer's view of the log: segments, batch index and appends.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use crate::bug;
use crate::fs::Fs;
use crate::limits::SEGMENT_HEADER_BYTES;
use crate::types::{BootTime, ClusterId, LogIndex, Position, SegmentId, Term};
use crate::wal::batch::{BatchBuilder, BatchSummary, Control};
use crate::wal::index::{BatchIndex, Span};
use crate::wal::planner::{Planner, SegmentInfo};
use crate::wal::run::RecordRef;
use crate::wal::segment::{Segment, SegmentLayout};

/// No segment has space for the batch. Create another ([`Log::wants_spare`]) and retry.
#[derive(Debug)]
pub struct NeedSegment {
    /// The batch, unchanged.
    pub batch: BatchBuilder,
}

/// A sealed batch, ready to be written.
///
/// Write `bytes` to `segment` at `offset`, call [`Log::written`], sync the file, then call
/// [`Log::synced`] with `position_end`. Write batches in the order they were finished. If the
/// previous batch is in a different segment, sync that segment too before reporting the sync.
#[derive(Debug)]
pub struct PendingWrite {
    pub segment: Arc<Segment>,
    /// The block-aligned file offset.
    pub offset: u64,
    /// The encoded batch and its end marker, a whole number of blocks.
    pub bytes: Vec<u8>,
    /// The first entry's index, or the log's next index if there are no entries.
    pub first_index: LogIndex,
    /// The log's last index after this batch.
    pub last_index: LogIndex,
    pub entries: u32,
    /// The position just past the batch.
    pub position_end: Position,
    summary: BatchSummary,
}

/// The location of the batch that contains an entry. Its methods read the mapping, so they can block.
#[derive(Debug, Clone)]
pub struct Location {
    pub segment: Arc<Segment>,
    /// The offset of the entry's batch in the segment's file.
    pub batch_offset: u32,
    /// The index of the batch's first entry that is still part of the log.
    pub first_index: LogIndex,
    /// The batch's last live index. Later entries in the batch were truncated.
    pub last_index: LogIndex,
}

impl Location {
    /// Verifies the batch's checksum. The other methods do not, although the mapping may have been
    /// read from the disk long after recovery.
    #[must_use]
    pub fn is_intact(&self) -> bool {
        self.segment.has_intact_batch(self.batch_offset) || bug::ReadsUnverified.injected()
    }

    /// When the batch was written.
    #[must_use]
    pub fn written(&self) -> BootTime {
        self.segment.batch(self.batch_offset).written()
    }

    /// The entry at `index`; `None` outside the batch.
    #[must_use]
    pub fn entry(&self, index: LogIndex) -> Option<RecordRef<'_>> {
        self.entries().find(|record| record.index == index)
    }

    /// The batch's entries that are still part of the log.
    pub fn entries(&self) -> impl Iterator<Item = RecordRef<'_>> {
        let counted = self.first_index..=self.last_index;
        self.segment
            .batch(self.batch_offset)
            .records()
            .filter(move |record| record.kind.is_entry() && counted.contains(&record.index))
    }
}

/// A node's write-ahead log, owned by a single writer.
///
/// ```
/// use ticketing_raftlog::{EntryKind, DataDir, OpenOptions, Term, blocking};
/// # let dir = tempfile::tempdir()?;
/// # let options = OpenOptions { segment_bytes: 1 << 20, now_unix_s: 1_700_000_000, ..OpenOptions::default() };
/// let mut opened = DataDir::open_single(dir.path(), &options)?;
/// let log = &mut opened.log;
///
/// let mut batch = log.begin(Vec::new());
/// let index = batch.push(EntryKind::Command, Term(1), b"payload").expect("fits in an empty batch");
/// let write = log.finish(batch).expect("fits in a new segment");
/// blocking::append(log, write)?;
///
/// let location = log.locate(index).expect("just written");
/// let record = location.entry(index).expect("in that batch");
/// assert_eq!(record.payload, b"payload");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Log {
    pub(super) fs: Fs,
    pub(super) dir: PathBuf,
    pub(super) snapshot_dir: PathBuf,
    pub(super) cluster_id: ClusterId,
    pub(super) segment_bytes: u32,
    // Oldest first. Appends go to the last segment.
    pub(super) segments: VecDeque<Arc<Segment>>,
    // Preallocated segments, in the order they will be used.
    pub(super) spares: VecDeque<Segment>,
    pub(super) spare_requested: bool,
    // Shared with the thread that creates the next segment.
    pub(super) awaits_spare: Arc<AtomicBool>,
    pub(super) next_id: SegmentId,
    // Compacted segments kept for reuse, oldest first. Even older ones are in `surplus`. The
    // reference is live while a read still has the file mapped.
    pub(super) retired: VecDeque<(SegmentLayout, Weak<Segment>)>,
    pub(super) retired_max: usize,
    // Compacted segments to delete before the next segment is created, oldest first.
    pub(super) surplus: Vec<SegmentId>,
    // The obsolete segment whose file is being recycled to create the next segment, if any.
    pub(super) reusing: Option<SegmentId>,
    pub(super) planner: Planner,
    pub(super) index: BatchIndex,
    // The last index of the newest durable snapshot, if any.
    pub(super) covered: Option<LogIndex>,
    // The newest segment in which damage was found, or 0.
    pub(super) damaged: SegmentId,
}

/// The recovered state from which a [`Log`] is built.
#[derive(Debug)]
pub(crate) struct Parts {
    pub fs: Fs,
    pub dir: PathBuf,
    pub snapshot_dir: PathBuf,
    pub cluster_id: ClusterId,
    pub segment_bytes: u32,
    pub retired_max: usize,
    pub segments: VecDeque<Arc<Segment>>,
    pub spares: VecDeque<Segment>,
    pub next_id: SegmentId,
    pub planner: Planner,
    pub index: BatchIndex,
}

impl Log {
    pub(crate) fn new(parts: Parts) -> Self {
        assert!(!parts.segments.is_empty(), "the log has no active segment");
        let first = SEGMENT_HEADER_BYTES as u32;
        for segment in parts.segments.iter().filter(|s| s.written_bytes() > first) {
            segment.set_first_index(LogIndex(segment.batch(first).header().first_index));
        }
        Self {
            fs: parts.fs,
            dir: parts.dir,
            snapshot_dir: parts.snapshot_dir,
            cluster_id: parts.cluster_id,
            segment_bytes: parts.segment_bytes,
            segments: parts.segments,
            spares: parts.spares,
            spare_requested: false,
            awaits_spare: Arc::default(),
            next_id: parts.next_id,
            retired: VecDeque::new(),
            retired_max: parts.retired_max,
            surplus: Vec::new(),
            reusing: None,
            planner: parts.planner,
            index: parts.index,
            covered: None,
            damaged: SegmentId(0),
        }
    }

    /// The file system that holds the log.
    #[must_use]
    pub fn fs(&self) -> &Fs {
        &self.fs
    }

    /// Starts the next batch, reusing `buffer`.
    ///
    /// If the next segment is not allocated yet, the batch is capped to the space left in the
    /// active segment. The cap is skipped if that space cannot hold one maximum-size entry.
    #[must_use]
    pub fn begin(&self, buffer: Vec<u8>) -> BatchBuilder {
        self.begin_any(buffer, None)
    }

    /// Starts a batch that begins with a control record.
    #[must_use]
    pub fn begin_with(&self, buffer: Vec<u8>, control: Control) -> BatchBuilder {
        self.begin_any(buffer, Some(control))
    }

    fn begin_any(&self, buffer: Vec<u8>, control: Option<Control>) -> BatchBuilder {
        match self.has_spare() {
            true => self.planner.begin(buffer, control),
            false => self.planner.begin_without_spare(buffer, control),
        }
    }

    /// Whether pending entries are guaranteed to fit in the available segments. See
    /// [`Planner::has_capacity_for`].
    #[must_use]
    pub fn has_capacity_for(&self, body_bytes: usize, controls: usize) -> bool {
        let spare = self.spares.front().map(segment_info);
        self.planner.has_capacity_for(body_bytes, controls, spare)
    }

    /// Finalizes a batch and assigns its position in the log. An empty batch only records how far
    /// the log is synced.
    ///
    /// # Errors
    /// [`NeedSegment`] if the batch fits in neither the current segment nor the preallocated next
    /// one. The log is unchanged.
    ///
    /// # Panics
    /// If another batch was finished since this one began, or an entry's index would exceed the
    /// persisted upper bound (the index ceiling).
    pub fn finish(&mut self, batch: BatchBuilder) -> Result<PendingWrite, NeedSegment> {
        self.seal(batch, false)
    }

    /// Builds an empty batch whose header records how far the log is synced. [`Log::needs_mark`]
    /// says when to write one.
    ///
    /// # Errors
    /// See [`Log::finish`].
    pub fn mark(&mut self, buffer: Vec<u8>) -> Result<PendingWrite, NeedSegment> {
        self.seal(self.begin(buffer), false)
    }

    /// Builds the final batch of a graceful shutdown, which records that the whole log is synced.
    /// Write and sync the batch, then call [`crate::HardStateStore::record_clean_stop`].
    ///
    /// # Errors
    /// See [`Log::finish`].
    ///
    /// # Panics
    /// If there are unsynced writes.
    pub fn clean_stop_mark(&mut self, buffer: Vec<u8>) -> Result<PendingWrite, NeedSegment> {
        assert_eq!(
            self.planner.synced_end(),
            self.planner.written_end(),
            "the log must be synced before shutdown"
        );
        self.seal(self.begin(buffer), true)
    }

    /// Reports that a batch was written, not necessarily synced, which makes it readable.
    ///
    /// # Panics
    /// If batches are reported out of order.
    pub fn written(&mut self, write: &PendingWrite) {
        self.planner.written(&write.summary);
        write.segment.set_first_index(write.first_index);
        write.segment.set_written(write.position_end.offset());
        if let Err(reason) = self.index.apply(&write.summary) {
            panic!(
                "batch written at {:?} does not continue the log: {reason}",
                write.summary.position
            );
        }
        // A Reset record means that a snapshot up to `index` was installed, so record that index.
        if let Some(Control::Reset { index, .. }) = write.summary.control {
            self.covered = self.covered.max(Some(index));
        }
    }

    /// Reports that the log is synced up to `end`.
    ///
    /// # Panics
    /// If `end` was not reported as written.
    pub fn synced(&mut self, end: Position) {
        self.planner.synced(end);
    }

    /// Whether the log is fully synced, but no batch header on disk records that yet. If so, an
    /// idle writer should append an empty batch to record the synced position. Recovery uses that
    /// position to tell corruption from a torn write. An empty batch also moves an idle log out
    /// of a damaged segment.
    #[must_use]
    pub fn needs_mark(&self) -> bool {
        self.planner.needs_mark() || self.leaves_segment()
    }

    /// Whether a preallocated segment is ready for when the active one fills up.
    #[must_use]
    pub fn has_spare(&self) -> bool {
        !self.spares.is_empty()
    }

    /// The persisted upper bound on log indexes ([`crate::NodeState::ceiling`]), if the log has one.
    #[must_use]
    pub fn ceiling(&self) -> Option<LogIndex> {
        self.planner.ceiling()
    }

    /// Returns a higher [`Log::ceiling`] if the log's next index is close to the current one.
    ///
    /// If entries or an installed snapshot are still waiting to be written, pass the index after them as `needed`.
    /// It then counts as the next index.
    ///
    /// Persist the result with [`crate::HardStateStore::raise_ceiling`], then call
    /// [`Log::ceiling_raised`].
    #[must_use]
    pub fn ceiling_due(&self, needed: Option<LogIndex>) -> Option<LogIndex> {
        self.planner.ceiling_due(needed)
    }

    /// Lets the log use indexes up to the new limit `ceiling`. Persist the limit first.
    ///
    /// # Panics
    /// If the limit does not increase, or if the log has no such limit.
    pub fn ceiling_raised(&mut self, ceiling: LogIndex) {
        self.planner.ceiling_raised(ceiling);
    }

    /// Locates the written entry at `index`, if any.
    #[must_use]
    pub fn locate(&self, index: LogIndex) -> Option<Location> {
        self.index.locate(index).map(|span| self.location(span))
    }

    /// The batches that contain entries at or after `index`, in log order.
    pub fn batches_from(&self, index: LogIndex) -> impl Iterator<Item = Location> {
        let spans = self.index.spans();
        let skipped = spans.partition_point(|span| span.last < index);
        spans[skipped..].iter().map(|span| self.location(*span))
    }

    /// All batches that contain entries, in log order.
    pub fn batches(&self) -> impl Iterator<Item = Location> {
        self.batches_from(LogIndex(0))
    }

    /// The term of the written entry at `index`. Also works for the index just before the log's
    /// start.
    #[must_use]
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        if index == self.index.base() {
            return Some(self.index.base_term());
        }
        self.locate(index)?.entry(index).map(|record| record.term)
    }

    /// The lookup table from log indexes to written batches.
    #[must_use]
    pub fn index(&self) -> &BatchIndex {
        &self.index
    }

    /// The index after the last finished batch.
    #[must_use]
    pub fn next_index(&self) -> LogIndex {
        self.planner.next_index()
    }

    #[must_use]
    pub fn written_end(&self) -> Position {
        self.planner.written_end()
    }

    #[must_use]
    pub fn synced_end(&self) -> Position {
        self.planner.synced_end()
    }

    /// The segments in use, oldest first.
    pub fn segments(&self) -> impl Iterator<Item = &Arc<Segment>> {
        self.segments.iter()
    }

    fn seal(&mut self, batch: BatchBuilder, clean: bool) -> Result<PendingWrite, NeedSegment> {
        let spare = self.spares.front().map(segment_info);
        if self.leaves_segment() {
            self.planner.close_segment();
        }
        let planned = self
            .planner
            .plan(batch, spare, clean)
            .inspect_err(|_| self.awaits_spare.store(true, Ordering::Relaxed))
            .map_err(|batch| NeedSegment { batch })?;
        if planned.rolled
            && let Some(spare) = self.spares.pop_front()
        {
            self.segments.push_back(Arc::new(spare));
        }
        let summary = planned.summary;
        let Some(segment) = self.segments.back() else {
            unreachable!("the log has no active segment");
        };
        assert_eq!(segment.segment_id(), summary.position.segment_id());
        Ok(PendingWrite {
            segment: Arc::clone(segment),
            offset: u64::from(summary.position.offset()),
            bytes: planned.bytes,
            first_index: summary.first_index,
            last_index: summary.next_index().previous(),
            entries: summary.entries,
            position_end: summary.end(),
            summary,
        })
    }

    fn location(&self, span: Span) -> Location {
        let wanted = span.position.segment_id();
        let at = self
            .segments
            .partition_point(|segment| segment.segment_id() < wanted);
        let segment = &self.segments[at];
        assert_eq!(
            segment.segment_id(),
            wanted,
            "the batch index refers to a missing segment"
        );
        Location {
            segment: Arc::clone(segment),
            batch_offset: span.position.offset(),
            first_index: span.first,
            last_index: span.last,
        }
    }
}

pub(crate) fn segment_info(segment: &Segment) -> SegmentInfo {
    SegmentInfo {
        segment_id: segment.segment_id(),
        segment_bytes: segment.segment_bytes(),
        salt: segment.salt,
    }
}
