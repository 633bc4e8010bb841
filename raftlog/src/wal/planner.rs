//! Assigns each batch its position and header fields. No I/O.

use crate::format::{
    FLAG_CLEAN_STOP, FLAG_MARK, PAYLOAD_PREFIX_BYTES, crc_seed, end_marker, padded_batch_bytes,
    run_bytes,
};
use crate::limits::{
    BLOCK_BYTES, CEILING_STEP, MAX_PAYLOAD_BYTES, MAX_RECORDS_PER_BATCH, MIN_SEGMENT_BYTES,
    SEGMENT_HEADER_BYTES,
};
use crate::types::{ClusterId, LogIndex, Position, SegmentId, Term};
use crate::wal::batch::{BatchBuilder, BatchSummary, Control, Placement};

/// The size of a batch with a control record and one maximum-size entry.
const ENTRY_BATCH_BYTES: usize = padded_batch_bytes(run_bytes(0) + run_bytes(MAX_PAYLOAD_BYTES));

// `Planner::has_capacity_for` assumes that a full batch holds at least 32 KiB of records.
const _: () = assert!(
    MIN_SEGMENT_BYTES as usize - SEGMENT_HEADER_BYTES - ENTRY_BATCH_BYTES >= 32 << 10
        && MAX_RECORDS_PER_BATCH as usize * PAYLOAD_PREFIX_BYTES >= 32 << 10
);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentInfo {
    pub segment_id: SegmentId,
    /// The file's size, header block included.
    pub segment_bytes: u32,
    /// See [`crate::format::SegmentHeader::salt`].
    pub salt: u32,
}

/// An encoded, checksummed batch and the log position at which to write it.
#[derive(Debug)]
pub struct Planned {
    /// The batch's bytes, padded to whole blocks, and the end marker unless they fill the segment.
    pub bytes: Vec<u8>,
    /// The batch's position and metadata.
    pub summary: BatchSummary,
    /// Whether this batch starts a new segment.
    pub rolled: bool,
}

/// Tracks the planned, written and synced end of the log.
#[derive(Debug)]
pub struct Planner {
    cluster_id: ClusterId,
    active: SegmentInfo,
    /// The size of new segments. It differs from the active segment's if the setting was changed.
    next_segment_bytes: u32,
    offset: u32,
    previous_crc: u32,
    next_index: LogIndex,
    last_term: Term,
    written: Position,
    synced: Position,
    /// The end of the last batch with content. Empty batches that only record a sync do not count.
    content_end: Position,
    /// The highest synced position recorded in a batch header.
    carried: Position,
    ceiling: Option<LogIndex>,
    ceiling_step: u64,
}

/// A planner's initial state.
#[derive(Debug, Clone, Copy)]
pub struct Start {
    pub cluster_id: ClusterId,
    /// The segment that is being written.
    pub active: SegmentInfo,
    /// The next batch's offset in the active segment.
    pub offset: u32,
    /// The checksum of the last batch; 0 before the first.
    pub previous_crc: u32,
    pub next_index: LogIndex,
    pub last_term: Term,
    /// The highest log position that any batch header has recorded as synced.
    pub carried: Position,
    /// The persisted upper bound on log indexes, if the log has one.
    pub ceiling: Option<LogIndex>,
}

impl Planner {
    /// Creates a planner for a fully synced log. New segments are assumed to match the active one
    /// in size.
    ///
    /// # Panics
    /// If the recorded synced position is past the end of the log.
    #[must_use]
    pub fn new(start: Start) -> Self {
        let end = Position::new(start.active.segment_id, start.offset);
        assert!(start.carried <= end);
        Self {
            cluster_id: start.cluster_id,
            active: start.active,
            next_segment_bytes: start.active.segment_bytes,
            offset: start.offset,
            previous_crc: start.previous_crc,
            next_index: start.next_index,
            last_term: start.last_term,
            written: end,
            synced: end,
            content_end: end,
            carried: start.carried,
            ceiling: start.ceiling,
            ceiling_step: CEILING_STEP,
        }
    }

    /// Sets the size of future segments. A batch may not exceed this size or the current segment's
    /// size.
    #[must_use]
    pub fn with_segment_bytes(mut self, segment_bytes: u32) -> Self {
        self.next_segment_bytes = segment_bytes;
        self
    }

    pub(crate) fn with_ceiling_step(mut self, ceiling_step: u64) -> Self {
        self.ceiling_step = ceiling_step;
        self
    }

    /// The active segment's salt.
    pub(crate) fn salt(&self) -> u32 {
        self.active.salt
    }

    /// Starts the next batch, reusing `buffer`.
    #[must_use]
    pub fn begin(&self, buffer: Vec<u8>, control: Option<Control>) -> BatchBuilder {
        self.begin_within(buffer, control, usize::MAX)
    }

    /// Like [`Planner::begin`], but limits the batch to the active segment's free space, so the
    /// oldest pending entries can be written even if later ones do not fit.
    #[must_use]
    pub fn begin_without_spare(&self, buffer: Vec<u8>, control: Option<Control>) -> BatchBuilder {
        let free = self.free_bytes();
        let max_bytes = if free < ENTRY_BATCH_BYTES {
            usize::MAX
        } else {
            free
        };
        self.begin_within(buffer, control, max_bytes)
    }

    fn begin_within(
        &self,
        buffer: Vec<u8>,
        control: Option<Control>,
        max_bytes: usize,
    ) -> BatchBuilder {
        let smaller = self.active.segment_bytes.min(self.next_segment_bytes);
        let capacity = smaller as usize - SEGMENT_HEADER_BYTES;
        let capacity = capacity.min(max_bytes);
        BatchBuilder::new(buffer, self.next_index, self.last_term, control, capacity)
    }

    /// Whether `body_bytes` of runs plus `controls` control records fit even with worst-case
    /// batch overhead. Checks the preallocated next segment if there is one, or else the current
    /// one.
    #[must_use]
    pub fn has_capacity_for(
        &self,
        body_bytes: usize,
        controls: usize,
        spare: Option<SegmentInfo>,
    ) -> bool {
        let capacity = spare.map_or(self.free_bytes(), |spare| {
            spare.segment_bytes as usize - SEGMENT_HEADER_BYTES
        });
        // Estimate the worst-case space for headers and padding: at most one batch per 32 KiB of
        // records, and under two extra blocks per batch.
        let full_batches = body_bytes / (32 << 10) + 1;
        let overhead = (full_batches + controls + 1) * 2 * BLOCK_BYTES + ENTRY_BATCH_BYTES;
        body_bytes + overhead <= capacity
    }

    /// The active segment's free space.
    fn free_bytes(&self) -> usize {
        (self.active.segment_bytes - self.offset) as usize
    }

    /// Finalizes the batch and places it in the active segment or, if it does not fit there, in the
    /// next preallocated segment.
    ///
    /// # Errors
    /// Returns the batch if it fits in neither. The planner is unchanged.
    ///
    /// # Panics
    /// If another batch was planned since this one began, or if the batch would exceed the
    /// persisted upper bound on log indexes.
    pub fn plan(
        &mut self,
        batch: BatchBuilder,
        spare: Option<SegmentInfo>,
        clean_stop: bool,
    ) -> Result<Planned, BatchBuilder> {
        assert_eq!(
            batch.start_index(),
            self.next_index,
            "the batch must start at the log's next index, but another batch was finished \
             after this one began"
        );
        let bytes = batch.padded_bytes();
        let fits = |segment: SegmentInfo, offset: u32| {
            offset as usize + bytes <= segment.segment_bytes as usize
        };
        let next = spare.filter(|spare| fits(*spare, SEGMENT_HEADER_BYTES as u32));
        let (segment, offset, rolled) = match next {
            _ if fits(self.active, self.offset) => (self.active, self.offset, false),
            Some(spare) => {
                assert!(spare.segment_id > self.active.segment_id);
                (spare, SEGMENT_HEADER_BYTES as u32, true)
            }
            None => return Err(batch),
        };
        if let Some(ceiling) = self.ceiling {
            let next = batch.next_index();
            assert!(
                next <= ceiling,
                "log index {next} exceeds the persisted ceiling {ceiling}; this upper bound \
                 must be raised on disk before appending"
            );
        }
        let mark = if batch.is_empty() { FLAG_MARK } else { 0 };
        let flags = mark | if clean_stop { FLAG_CLEAN_STOP } else { 0 };
        self.next_index = batch.next_index();
        let (mut bytes, summary) = batch.seal(Placement {
            position: Position::new(segment.segment_id, offset),
            previous_crc: self.previous_crc,
            synced: self.synced,
            seed: crc_seed(self.cluster_id, segment.segment_id),
            salt: segment.salt,
            flags,
        });
        self.active = segment;
        self.offset = offset + summary.bytes;
        if self.free_bytes() > 0 {
            bytes.extend_from_slice(&end_marker(summary.end(), segment.salt));
        }
        self.previous_crc = summary.crc;
        self.last_term = summary.last_term;
        self.carried = self.synced;
        if mark == 0 {
            self.content_end = summary.end();
        }
        Ok(Planned {
            bytes,
            summary,
            rolled,
        })
    }

    /// Reports that the log is written through this batch.
    ///
    /// # Panics
    /// If batches are reported out of order.
    pub fn written(&mut self, batch: &BatchSummary) {
        assert!(
            batch.position >= self.written,
            "batches must be written once and in order"
        );
        self.written = batch.end();
    }

    /// Reports that the log is synced up to `end`.
    ///
    /// # Panics
    /// If `end` is not written yet.
    pub fn synced(&mut self, end: Position) {
        assert!(
            end <= self.written,
            "synced position {end:?} is past written position {:?}",
            self.written
        );
        self.synced = self.synced.max(end);
    }

    /// Whether the log is fully synced, but the synced position is not yet recorded on disk.
    #[must_use]
    pub fn needs_mark(&self) -> bool {
        self.synced >= self.content_end && self.carried < self.content_end
    }

    /// Log indexes must stay below a persisted bound. Returns a higher bound to persist if the next
    /// index, or `needed`, is getting close to the current bound.
    #[must_use]
    pub fn ceiling_due(&self, needed: Option<LogIndex>) -> Option<LogIndex> {
        let (ceiling, step) = (self.ceiling?, self.ceiling_step);
        let next = needed.map_or(self.next_index, |needed| needed.max(self.next_index));
        (next.plus(step / 2) >= ceiling).then(|| ceiling.max(next).plus(step))
    }

    pub(crate) fn ceiling(&self) -> Option<LogIndex> {
        self.ceiling
    }

    /// Records that a higher upper bound on log indexes has been persisted.
    ///
    /// # Panics
    /// If the bound does not increase, or this log does not use one.
    pub fn ceiling_raised(&mut self, ceiling: LogIndex) {
        assert!(
            self.ceiling.is_some_and(|current| ceiling > current),
            "the new upper bound on log indexes must exceed the current bound"
        );
        self.ceiling = Some(ceiling);
    }

    #[must_use]
    pub fn next_index(&self) -> LogIndex {
        self.next_index
    }

    /// Gives up the active segment's free space, so that the next batch starts a new segment.
    pub(super) fn close_segment(&mut self) {
        self.offset = self.active.segment_bytes;
    }

    /// The end position of the last planned batch.
    pub(super) fn planned_end(&self) -> Position {
        Position::new(self.active.segment_id, self.offset)
    }

    #[must_use]
    pub fn written_end(&self) -> Position {
        self.written
    }

    #[must_use]
    pub fn synced_end(&self) -> Position {
        self.synced
    }
}
