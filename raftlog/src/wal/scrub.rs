//! Finds damage in the segment files of an open log, and retires damaged files
//! (`docs/reference/log-format.md`, "Scrubbing").

use std::io;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use super::log::Log;
use super::parse::{Block, claimed_bytes, inspect, is_zero};
use super::segment::{SegmentLayout, file_name, validate_header};
use crate::datadir::check::Expected;
use crate::error::OpenError;
use crate::format::crc_seed;
use crate::fs::Fs;
use crate::limits::{BLOCK_BYTES, SEGMENT_HEADER_BYTES};
use crate::types::{ClusterId, LogIndex, Position, SegmentId};

/// Verifies one segment file in steps. It does not prevent the file from being recycled.
#[derive(Debug)]
pub struct SegmentScrub {
    fs: Fs,
    path: PathBuf,
    cluster_id: ClusterId,
    layout: SegmentLayout,
    offset: usize,
    /// The declared size of the batch at which the last read stopped, or 0.
    next_batch_bytes: usize,
    /// Whether batches may be appended to the file while it is being read.
    is_writable: bool,
}

impl SegmentScrub {
    /// The segment that is being verified.
    #[must_use]
    pub fn segment_id(&self) -> SegmentId {
        self.layout.segment_id
    }

    /// Reads about `bytes` from the disk, bypassing the page cache, and verifies them. Returns how
    /// many were verified, or 0 at the end of the file. Blocks.
    ///
    /// # Errors
    /// The file is damaged or unreadable, or the log changed it during the read. Use
    /// [`Log::confirms_damage`] to rule out the latter.
    pub fn step(&mut self, bytes: usize) -> Result<usize, OpenError> {
        if self.offset == self.layout.segment_bytes as usize {
            return Ok(0);
        }
        let mut end = self.verify(bytes)?;
        if end == self.offset {
            // The first batch is larger than `bytes`, or damaged. Its size is known now.
            end = self.verify(bytes)?;
        }
        match end > self.offset {
            true => Ok(end - std::mem::replace(&mut self.offset, end)),
            false => Err(OpenError::corrupt(
                &self.path,
                end as u64,
                "checksum mismatch or stray bytes",
            )),
        }
    }

    /// Returns the offset up to which the next `bytes` of the file are intact.
    fn verify(&mut self, bytes: usize) -> Result<usize, OpenError> {
        // Read a large batch whole, with the header that gives the size of the following one.
        let bytes = bytes.max(std::mem::take(&mut self.next_batch_bytes) + BLOCK_BYTES);
        let SegmentLayout {
            segment_id,
            segment_bytes,
            written_bytes,
            is_zero_filled,
            salt,
        } = self.layout;
        let end = (self.offset + bytes.next_multiple_of(BLOCK_BYTES)).min(segment_bytes as usize);
        let failed = |error: io::Error| OpenError::io(&self.path, "read the segment", error);
        let data = self
            .fs
            .read_uncached(&self.path, self.offset..end)
            .map_err(failed)?;
        let (mut at, seed) = (self.offset, crc_seed(self.cluster_id, segment_id));
        if at == 0 {
            let size = self.fs.stat(&self.path).map_err(failed)?.size;
            validate_header(
                &data[..BLOCK_BYTES],
                size,
                &self.path,
                self.cluster_id,
                segment_id,
            )?;
            at = SEGMENT_HEADER_BYTES;
        }
        while at < end {
            let (rest, is_written) = (&data[at - self.offset..], at < written_bytes as usize);
            at += match inspect(rest, self.position_at(at), seed, salt) {
                Block::Batch(batch) if is_written => batch.padded_bytes() as usize,
                Block::End if !is_written => BLOCK_BYTES,
                // Recovery also examines the unused space. In a recycled file it holds old batches.
                Block::Other
                    if !is_written && (!is_zero_filled || is_zero(&rest[..BLOCK_BYTES])) =>
                {
                    BLOCK_BYTES
                }
                _ => {
                    self.next_batch_bytes = claimed_bytes(rest);
                    break;
                }
            };
        }
        Ok(at)
    }

    fn position_at(&self, offset: usize) -> Position {
        Position::new(self.layout.segment_id, offset as u32)
    }
}

impl Log {
    /// The segment files that recovery would read, oldest first.
    pub fn segments_on_disk(&self) -> impl Iterator<Item = SegmentId> {
        self.layouts().map(|layout| layout.segment_id)
    }

    /// Starts to verify a file. `None` if it has been recycled, or is about to be deleted.
    #[must_use]
    pub fn scrub(&self, segment_id: SegmentId) -> Option<SegmentScrub> {
        Some(SegmentScrub {
            fs: self.fs.clone(),
            path: self.dir.join(file_name(segment_id)),
            cluster_id: self.cluster_id,
            layout: self
                .layouts()
                .find(|layout| layout.segment_id == segment_id && segment_id > self.damaged)?,
            offset: 0,
            next_batch_bytes: 0,
            is_writable: segment_id >= self.written_end().segment_id(),
        })
    }

    /// Whether a failure of `scrub` means damage, and not that the file was appended to or recycled
    /// in the meantime.
    #[must_use]
    pub fn confirms_damage(&self, scrub: &SegmentScrub) -> bool {
        let was_appended = scrub.is_writable
            && scrub.offset >= scrub.layout.written_bytes as usize
            && scrub.position_at(scrub.offset) < self.planner.planned_end();
        !was_appended && self.segments_on_disk().any(|id| id == scrub.segment_id())
    }

    /// Schedules a segment file for deletion, along with all older ones so that the log has no hole.
    /// Returns `false` if it was already scheduled.
    ///
    /// Appends move on to a later file. Once the log is compacted up to [`Log::repair_index`],
    /// [`Log::wants_spare`] requests the deletion.
    pub fn mark_damaged(&mut self, segment_id: SegmentId) -> bool {
        let is_new = segment_id > self.damaged;
        self.damaged = self.damaged.max(segment_id);
        is_new
    }

    /// Whether a damaged segment file still exists.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        self.damaged > SegmentId(0) && *self.segment_ids().start() <= self.damaged
    }

    /// The index that a snapshot must cover before the damaged files can be deleted. `None` if no
    /// snapshot is needed, or while appends still go to one of those files.
    #[must_use]
    pub fn repair_index(&self) -> Option<LogIndex> {
        if !self.is_damaged() {
            return None;
        }
        let damaged = self
            .segments
            .partition_point(|segment| segment.segment_id() <= self.damaged);
        self.segments.get(damaged)?.first_index()?;
        // After a truncation, a later segment can start at a lower index.
        let starts = self
            .segments
            .range(1..damaged + 1)
            .filter_map(|segment| segment.first_index());
        starts
            .max()
            .map(LogIndex::previous)
            .filter(|index| *index > self.index.base())
    }

    /// The ids that segment files may have now, including files being deleted or created.
    pub(crate) fn segment_ids(&self) -> RangeInclusive<SegmentId> {
        let obsolete = self.surplus.iter().copied().chain(self.reusing);
        let oldest = obsolete.chain(self.segments_on_disk()).next();
        oldest.unwrap_or(self.next_id)..=self.next_id
    }

    /// The segment files that are not known to be damaged.
    pub(crate) fn expected_segments(&self) -> impl Iterator<Item = (SegmentId, Expected)> {
        let open = self.segments.iter().map(|it| &**it).chain(&self.spares);
        let open = open.map(|segment| (segment.layout(), Some(segment.file_id())));
        let all = self
            .retired
            .iter()
            .map(|&(layout, _)| (layout, None))
            .chain(open);
        all.filter(|(layout, _)| layout.segment_id > self.damaged)
            .map(|(layout, id)| {
                let (size, content) = (layout.segment_bytes.into(), None);
                (layout.segment_id, Expected { id, size, content })
            })
    }

    /// Whether the next batch starts a new segment, because the current one is to be deleted.
    pub(super) fn leaves_segment(&self) -> bool {
        self.planner.planned_end().segment_id() <= self.damaged && self.has_spare()
    }

    fn layouts(&self) -> impl Iterator<Item = SegmentLayout> {
        let open = self
            .segments
            .iter()
            .map(|segment| &**segment)
            .chain(&self.spares);
        self.retired
            .iter()
            .map(|&(layout, _)| layout)
            .chain(open.map(|segment| segment.layout()))
    }
}
