//! Replaces a lost or superseded log with an empty one, even on a full disk.

use std::io;
use std::path::Path;

use crate::datadir::identity::Identity;
use crate::datadir::{OpenOptions, begin_log, first_batch};
use crate::error::OpenError;
use crate::format::{crc_seed, seal_block};
use crate::fs::{self, Fs};
use crate::limits::{BLOCK_BYTES, SEGMENT_HEADER_BYTES};
use crate::snapshot::{Reserve, SnapshotMeta};
use crate::types::{LogIndex, Position, SegmentId, Term};
use crate::wal::batch::Control;
use crate::wal::parse::{Block, inspect};
use crate::wal::segment::{self, Segment, SegmentSpec};

/// The extension of the old log's only segment while [`overwrite`] turns it into the new log. The
/// name proves that a log without segments was discarded rather than lost.
const RESET_EXTENSION: &str = "reset";

/// Replaces the log with an empty one that starts at `first_index`, after an entry of `term`.
pub(super) fn restart_log(
    log_dir: &Path,
    reserve: &Reserve,
    identity: &Identity,
    (first_index, term): (LogIndex, Term),
    options: &OpenOptions,
) -> Result<(), OpenError> {
    let fs = &options.fs;
    let io_error = |e| OpenError::io(log_dir, "reset the log", e);
    let mut old = segment::list(fs, log_dir).map_err(io_error)?;
    let interrupted = find_overwritten(fs, log_dir).map_err(io_error)?;
    old.extend(interrupted);
    let mut spec = SegmentSpec {
        fs: fs.clone(),
        dir: log_dir.to_path_buf(),
        cluster_id: identity.cluster_id,
        segment_id: next_segment_id(log_dir, &old)?,
        segment_bytes: options.segment_bytes,
        salt: crate::format::salt_of(identity.node_id),
        surplus: Vec::new(),
        reuse: None,
        is_awaited: Default::default(),
    };
    if let Some(only) = interrupted {
        return overwrite(spec, only, first_index, term).map_err(io_error);
    }
    while let Err(error) = begin_log(&spec, first_index, term) {
        if !fs::is_full(&error) || old.is_empty() {
            return Err(io_error(error));
        }
        if !free_space(fs, log_dir, reserve, &mut old).map_err(io_error)? {
            // Use the id that a resumed attempt would derive from the file name.
            spec.segment_id = next_segment_id(log_dir, &old)?;
            return overwrite(spec, old[0], first_index, term).map_err(io_error);
        }
    }
    segment::remove_oldest_first(fs, log_dir, &old).map_err(io_error)
}

/// Frees space for a new log by deleting the file that reserves disk space or, if that is gone, one
/// old segment. Segments are deleted newest first, so a crash still leaves a valid log prefix.
/// Returns false when only one segment is left.
fn free_space(
    fs: &Fs,
    log_dir: &Path,
    reserve: &Reserve,
    old: &mut Vec<SegmentId>,
) -> io::Result<bool> {
    if reserve.is_held() {
        reserve.release()?;
        return Ok(true);
    }
    if old.len() < 2 {
        return Ok(false);
    }
    segment::remove_oldest_first(fs, log_dir, &old.split_off(old.len() - 1))?;
    Ok(true)
}

/// If an earlier recovery crashed in [`restart_log`] before deleting the old log, finds the segment
/// where the new log starts. That segment begins with a Reset record for the snapshot's last entry,
/// in a batch whose `previous_crc` is 0.
pub(super) fn find_restarted_log<'a>(
    covered: &SnapshotMeta,
    identity: &Identity,
    segments: &'a [Segment],
) -> Option<&'a Segment> {
    let starts_new_log = |segment: &Segment| {
        let position = Position::new(segment.segment_id(), SEGMENT_HEADER_BYTES as u32);
        let seed = crc_seed(identity.cluster_id, segment.segment_id());
        let bytes = &segment.all_bytes()[SEGMENT_HEADER_BYTES..];
        let Block::Batch(batch) = inspect(bytes, position, seed, segment.salt) else {
            return false;
        };
        let reset = Control::Reset {
            index: covered.index,
            term: covered.term,
        };
        let summary = batch.summarize(Term(0));
        batch.header().previous_crc == 0
            && summary.is_ok_and(|summary| summary.control == Some(reset))
    };
    let newer = segments.iter().skip(1).rev();
    let mut newer = newer.filter(|_| covered.position == Position::ZERO);
    newer.find(|segment| starts_new_log(segment))
}

/// Completes an interrupted [`restart_log`] by deleting the old segments.
pub(super) fn drop_older(fs: &Fs, log_dir: &Path, restarted: &Segment) -> io::Result<()> {
    // Rewrite and sync the new log's first batch before deleting the old log. The original write
    // may have failed unnoticed before the crash.
    let first = SEGMENT_HEADER_BYTES..SEGMENT_HEADER_BYTES + BLOCK_BYTES;
    let copy = restarted.all_bytes()[first].to_vec();
    restarted.write_at(&copy, SEGMENT_HEADER_BYTES as u64)?;
    restarted.file().sync()?;
    let mut older = segment::list(fs, log_dir)?;
    older.retain(|number| *number < restarted.segment_id());
    segment::remove_oldest_first(fs, log_dir, &older)
}

pub(super) fn next_segment_id(log_dir: &Path, ids: &[SegmentId]) -> Result<SegmentId, OpenError> {
    let last = ids.last().map_or(0, |number| number.0);
    match last.checked_add(1) {
        Some(next) => Ok(SegmentId(next)),
        None => Err(OpenError::corrupt(log_dir, 0, "segment ids are exhausted")),
    }
}

/// The segment of an interrupted [`overwrite`], which [`restart_log`] resumes.
pub(super) fn find_overwritten(fs: &Fs, log_dir: &Path) -> io::Result<Option<SegmentId>> {
    if !segment::list(fs, log_dir)?.is_empty() {
        return Ok(None);
    }
    Ok(segment::list_by_extension(fs, log_dir, RESET_EXTENSION)?.pop())
}

/// Begins the new log in the file of the only remaining segment, which needs no free space.
fn overwrite(
    mut spec: SegmentSpec,
    old: SegmentId,
    first_index: LogIndex,
    term: Term,
) -> io::Result<()> {
    let fs = &spec.fs;
    let old_path = spec.dir.join(segment::file_name(old));
    let path = old_path.with_extension(RESET_EXTENSION);
    if fs.exists(&old_path)? {
        fs.rename(&old_path, &path)?;
        fs.sync_dir(&spec.dir)?;
    }
    let file = fs.open_for_writing(&path)?;
    let batch = first_batch(&spec, first_index, term);
    // The file keeps its size, which is validated when the segment is opened.
    spec.segment_bytes = file.size()? as u32;
    spec.reuse = Some(old);
    file.write_at(&[seal_block(&segment::header_of(&spec)), batch].concat(), 0)?;
    file.sync()?;
    fs.rename(&path, &spec.dir.join(segment::file_name(spec.segment_id)))?;
    fs.sync_dir(&spec.dir)
}
