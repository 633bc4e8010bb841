//! Planning appends: where the next batch goes and what its header says. Pure.

use crate::format::{
    FLAG_CLEAN_STOP, FLAG_MARK, crc_seed, padded_batch_bytes, padded_record_bytes,
};
use crate::limits::{
    BLOCK_BYTES, CEILING_MARGIN, CEILING_STEP, MAX_PAYLOAD_BYTES, MAX_RECORDS_PER_BATCH,
    MIN_SEGMENT_BYTES, SEGMENT_HEADER_BYTES,
};
use crate::types::{ClusterId, LogIndex, Position, SegmentId, Term};
use crate::wal::batch::{BatchBuilder, BatchSummary, Control, Place};

/// What a batch takes that has the longest entry behind a change of the log's shape.
const ENTRY_BATCH_BYTES: usize =
    padded_batch_bytes(padded_record_bytes(0) + padded_record_bytes(MAX_PAYLOAD_BYTES));

// Else a batch could be full with less than `Planner::has_capacity_for` counts on.
const _: () = assert!(
    MIN_SEGMENT_BYTES as usize - SEGMENT_HEADER_BYTES - ENTRY_BATCH_BYTES >= 32 << 10
        && MAX_RECORDS_PER_BATCH as usize * padded_record_bytes(0) >= 32 << 10
);

/// A segment as far as planning needs it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentInfo {
    /// Which use.
    pub segment_id: SegmentId,
    /// The file's size, header block included.
    pub segment_bytes: u32,
}

/// Where a planned batch goes.
#[derive(Debug)]
pub struct Planned {
    /// The batch's bytes, padded to whole blocks.
    pub bytes: Vec<u8>,
    /// What it holds, and where it goes.
    pub summary: BatchSummary,
    /// Whether the spare has become the active segment.
    pub rolled: bool,
}

/// The writer's state: the log's end as planned, as written, and as synced.
#[derive(Debug)]
pub struct Planner {
    cluster_id: ClusterId,
    active: SegmentInfo,
    /// The size of the segments behind the active one.
    coming_bytes: u32,
    offset: u32,
    previous_crc: u32,
    next_index: LogIndex,
    last_term: Term,
    written: Position,
    synced: Position,
    /// End of the last batch that is not a mark.
    content_end: Position,
    /// Largest synced position that a written batch carries.
    carried: Position,
    ceiling: Option<LogIndex>,
}

/// Where a planner starts.
#[derive(Debug, Clone, Copy)]
pub struct Start {
    /// Whose log it is.
    pub cluster_id: ClusterId,
    /// The segment that is being written.
    pub active: SegmentInfo,
    /// Where the next batch goes in it.
    pub offset: u32,
    /// The checksum of the last batch; 0 before the first.
    pub previous_crc: u32,
    /// The index that the next entry takes.
    pub next_index: LogIndex,
    /// The term of the entry before.
    pub last_term: Term,
    /// The largest synced position that a batch carries.
    pub carried: Position,
    /// An index that the log may not pass, if there is one.
    pub ceiling: Option<LogIndex>,
}

impl Planner {
    /// Starts behind a log that is written and synced as a whole, and goes on in segments of the active one's size.
    ///
    /// # Panics
    /// When a batch carries a synced position behind the log's end.
    #[must_use]
    pub fn new(start: Start) -> Self {
        let end = Position::new(start.active.segment_id, start.offset);
        assert!(start.carried <= end);
        Self {
            cluster_id: start.cluster_id,
            active: start.active,
            coming_bytes: start.active.segment_bytes,
            offset: start.offset,
            previous_crc: start.previous_crc,
            next_index: start.next_index,
            last_term: start.last_term,
            written: end,
            synced: end,
            content_end: end,
            carried: start.carried,
            ceiling: start.ceiling,
        }
    }

    /// From now on batches fit a segment of that size too, as the next one may be smaller than the active one.
    #[must_use]
    pub fn with_segment_bytes(mut self, segment_bytes: u32) -> Self {
        self.coming_bytes = segment_bytes;
        self
    }

    /// Begins the next batch in `buffer`, whose room is reused.
    #[must_use]
    pub fn begin(&self, buffer: Vec<u8>, control: Option<Control>) -> BatchBuilder {
        self.begin_within(buffer, control, usize::MAX)
    }

    /// As [`Planner::begin`], while there is no spare: the batch takes no more than the active segment has left, so that
    /// what waited first goes into the file even if there is no room for all that came behind it.
    #[must_use]
    pub fn begin_without_spare(&self, buffer: Vec<u8>, control: Option<Control>) -> BatchBuilder {
        let rest = self.rest_bytes();
        let most = if rest < ENTRY_BATCH_BYTES {
            usize::MAX
        } else {
            rest
        };
        self.begin_within(buffer, control, most)
    }

    fn begin_within(&self, buffer: Vec<u8>, control: Option<Control>, most: usize) -> BatchBuilder {
        let smaller = self.active.segment_bytes.min(self.coming_bytes);
        let room = smaller as usize - SEGMENT_HEADER_BYTES;
        let room = room.min(most);
        BatchBuilder::new(buffer, self.next_index, self.last_term, control, room)
    }

    /// Whether entries that wait are sure to find room in the spare, or in what is left of the active segment if there is
    /// none, whatever is appended behind them: their records take `record_bytes`, and they are cut into batches by
    /// `changes` of the log's shape and by the bounds of batches.
    #[must_use]
    pub fn has_capacity_for(
        &self,
        record_bytes: usize,
        changes: usize,
        spare: Option<SegmentInfo>,
    ) -> bool {
        let room = spare.map_or(self.rest_bytes(), |spare| {
            spare.segment_bytes as usize - SEGMENT_HEADER_BYTES
        });
        // A batch that is full has 32 KiB at least, and takes less than two blocks more than its records.
        let full = record_bytes / (32 << 10) + 1;
        let beside = (full + changes + 1) * 2 * BLOCK_BYTES + ENTRY_BATCH_BYTES;
        record_bytes + beside <= room
    }

    /// What is left of the active segment.
    fn rest_bytes(&self) -> usize {
        (self.active.segment_bytes - self.offset) as usize
    }

    /// Seals the batch for its place, or gives it back when it fits neither the active segment
    /// nor the spare, and changes nothing. A spare of another version than the active segment is
    /// taken at once: that version is the one to write from now on.
    ///
    /// # Errors
    /// The batch, when there is no room for it.
    ///
    /// # Panics
    /// When another batch was planned since this one was begun, or the ceiling would be passed.
    pub fn plan(
        &mut self,
        batch: BatchBuilder,
        spare: Option<SegmentInfo>,
        clean_stop: bool,
    ) -> Result<Planned, BatchBuilder> {
        assert_eq!(
            batch.start_index(),
            self.next_index,
            "another batch was finished in between"
        );
        let bytes = batch.padded_bytes();
        let fits =
            |room: SegmentInfo, offset: u32| offset as usize + bytes <= room.segment_bytes as usize;
        let next = spare.filter(|spare| fits(*spare, SEGMENT_HEADER_BYTES as u32));
        let (room, offset, rolled) = match next {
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
                "the log would pass its synced ceiling {ceiling} at {next}"
            );
        }
        let mark = if batch.is_empty() { FLAG_MARK } else { 0 };
        let flags = mark | if clean_stop { FLAG_CLEAN_STOP } else { 0 };
        self.next_index = batch.next_index();
        let (bytes, summary) = batch.seal(Place {
            position: Position::new(room.segment_id, offset),
            previous_crc: self.previous_crc,
            synced: self.synced,
            seed: crc_seed(self.cluster_id, room.segment_id),
            flags,
        });
        self.active = room;
        self.offset = offset + summary.bytes;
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

    /// Everything up to the end of that batch is written.
    ///
    /// # Panics
    /// When a later batch was written before.
    pub fn written(&mut self, batch: &BatchSummary) {
        assert!(
            batch.position >= self.written,
            "batches are written in order, each once"
        );
        self.written = batch.end();
    }

    /// Everything before that position is on the disk.
    ///
    /// # Panics
    /// When it is not written yet.
    pub fn synced(&mut self, end: Position) {
        assert!(
            end <= self.written,
            "{end:?} synced, {:?} written",
            self.written
        );
        self.synced = self.synced.max(end);
    }

    /// Whether all content is synced and no batch says so yet.
    #[must_use]
    pub fn needs_mark(&self) -> bool {
        self.synced >= self.content_end && self.carried < self.content_end
    }

    /// The ceiling to sync now, if the log has come close to the present one, or does so by going on at `coming`.
    #[must_use]
    pub fn ceiling_due(&self, coming: Option<LogIndex>) -> Option<LogIndex> {
        let ceiling = self.ceiling?;
        let next = coming.map_or(self.next_index, |coming| coming.max(self.next_index));
        (next.plus(CEILING_MARGIN) >= ceiling).then(|| ceiling.max(next).plus(CEILING_STEP))
    }

    /// The raised ceiling is synced.
    ///
    /// # Panics
    /// When there is none, or it does not rise.
    pub fn ceiling_raised(&mut self, ceiling: LogIndex) {
        assert!(
            self.ceiling.is_some_and(|present| ceiling > present),
            "a ceiling only rises"
        );
        self.ceiling = Some(ceiling);
    }

    /// The index that the next entry takes.
    #[must_use]
    pub fn next_index(&self) -> LogIndex {
        self.next_index
    }

    /// Everything before it is written.
    #[must_use]
    pub fn written_end(&self) -> Position {
        self.written
    }

    /// Everything before it is synced.
    #[must_use]
    pub fn synced_end(&self) -> Position {
        self.synced
    }
}
