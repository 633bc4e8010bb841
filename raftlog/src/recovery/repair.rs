//! Repairs the log according to the verdict of [`super::scan`].

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::bug;
use crate::datadir::hardstate::{HardStateStore, NodeState};
use crate::datadir::identity::Identity;
use crate::datadir::{LOG_DIR, OpenOptions, make_dir, remove_temp_files};
use crate::error::OpenError;
use crate::format::end_marker;
use crate::fs::Fs;
use crate::limits::{CEILING_STEP, GAP_INDEXES, MAX_SEGMENTS, SEGMENT_HEADER_BYTES};
use crate::raft::ConfigEntry;
use crate::recovery::reset::{
    drop_older, find_overwritten, find_restarted_log, next_segment_id, restart_log,
};
use crate::recovery::scan::{Scan, SegmentBytes, Verdict};
use crate::snapshot::{self, Reserve, SNAPSHOT_DIR, SnapshotMeta, SnapshotReader};
use crate::types::{ClusterId, Durability, LogIndex, Mode, Position, Term};
use crate::wal::batch::Control;
use crate::wal::blocking;
use crate::wal::log::{Log, Parts, segment_info};
use crate::wal::planner::{Planner, Start};
use crate::wal::segment::{self, Segment};

/// Bytes that recovery reads and writes at a time.
const CHUNK_BYTES: usize = 1 << 20;

/// The findings and repairs of recovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveryReport {
    /// Whether the data directory was just created.
    pub created: bool,
    /// Whether the machine has not rebooted since the node last started.
    pub same_boot: bool,
    /// Whether the node's last shutdown was graceful.
    pub clean_stop: bool,
    /// Set if the machine crashed under memory durability and the log was lost. The log restarts
    /// empty at this index, above every fencing token issued. The caller should log a warning.
    pub lost_memory_log: Option<LogIndex>,
    /// The incomplete or damaged write that was removed from the end of the log, if any.
    pub trimmed: Option<Trimmed>,
    /// Whether this recovery dropped a write that may have been acknowledged.
    /// [`NodeState::uncertain_term`] remembers that.
    pub dropped_write: bool,
    /// Log indexes that recovery skipped (end exclusive), because lost entries may already have
    /// used them as fencing tokens.
    pub gap: Option<(LogIndex, LogIndex)>,
    /// Bytes rewritten and synced because they were not known to be durable.
    pub rewritten_bytes: u64,
    pub batches: u64,
    /// The number of live entries.
    pub entries: u64,
    pub first_index: LogIndex,
    /// The log's last index, including skipped indexes.
    pub last_index: LogIndex,
    pub last_term: Term,
    /// The configuration entries, in log order.
    pub configs: Vec<ConfigEntry>,
    /// See [`Log::ceiling`].
    pub ceiling: Option<LogIndex>,
    /// How many times the node has started, including this time.
    pub starts: u64,
    /// The snapshot that precedes the log.
    pub snapshot: Option<SnapshotMeta>,
    /// Set if the newest snapshot was corrupt and recovery used an older snapshot or the log
    /// instead. The caller should log this error as a warning.
    pub damaged_snapshot: Option<String>,
}

/// Describes the incomplete write that recovery removed from the end of the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Trimmed {
    /// The position of the first invalid data.
    pub at: Position,
    /// A description of the invalid data.
    pub reason: &'static str,
    /// How many later segments were dropped.
    pub segments_dropped: usize,
}

fn scan_segments(covered: Option<SnapshotMeta>, identity: &Identity, segments: &[Segment]) -> Scan {
    let mut scan = match covered {
        Some(covered) => Scan::after_snapshot(identity.cluster_id, covered),
        None => Scan::new(identity.cluster_id),
    };
    for segment in segments {
        scan.segment(&bytes_of(segment), |_| {});
    }
    scan
}

/// Returns `Verdict::Corrupt` if the snapshot that should precede the log is missing. Such a
/// log looks valid, but the earlier state is lost. Even a complete log lacks the initial membership.
///
/// Standalone nodes are not checked: they deliberately restart the log without a snapshot after
/// losing their state.
pub(super) fn find_missing_snapshot(
    scan: &Scan,
    covered: Option<SnapshotMeta>,
    identity: &Identity,
) -> Option<Verdict> {
    let known = covered.map_or(LogIndex(0), |covered| covered.index);
    let first = scan.kept().first()?;
    (identity.mode == Mode::Cluster && scan.index().base() > known).then(|| Verdict::Corrupt {
        at: Position::new(first.segment_id, SEGMENT_HEADER_BYTES as u32),
        reason: "the snapshot that precedes the log is missing",
    })
}

/// Whether the machine crashed while the node was running with memory durability.
pub(crate) fn memory_log_was_lost(store: &HardStateStore, options: &OpenOptions) -> bool {
    let before = store.state();
    is_lost(before, before.boot_id == options.boot_id)
}

/// Recovers the log and records the current boot id.
pub(crate) fn recover(
    dir: &Path,
    identity: &Identity,
    store: &mut HardStateStore,
    options: &OpenOptions,
) -> Result<(Log, Option<SnapshotReader>, RecoveryReport), OpenError> {
    let fs = &options.fs;
    let (log_dir, snapshot_dir) = (&dir.join(LOG_DIR), &dir.join(SNAPSHOT_DIR));
    let io_error = |e| OpenError::io(log_dir, "recover the log", e);
    let before = *store.state();
    let same_boot = before.boot_id == options.boot_id;
    remove_temp_files(fs, log_dir).map_err(io_error)?;
    make_dir(fs, snapshot_dir)
        .and_then(|()| snapshot::remove_temp_files(fs, snapshot_dir))
        .and_then(|()| fs.remove_if_present(&snapshot::received_path(snapshot_dir)))
        .map_err(|e| OpenError::io(snapshot_dir, "prepare the snapshot directory", e))?;
    // The previous process may have crashed between a rename and its sync. Recovery and later
    // appends rely on the names that are visible now, so a power loss must not undo them.
    for dir in [dir, log_dir, snapshot_dir] {
        fs.sync_dir(dir)
            .map_err(|e| OpenError::io(dir, "sync the directory", e))?;
    }
    let reserve = &Reserve::new(fs, snapshot_dir, u64::from(options.segment_bytes));
    let lost_memory_log = if is_lost(&before, same_boot) {
        let first_index = replace_log(log_dir, reserve, identity, store, options)?;
        // The log was lost in a machine crash and restarted empty, so delete its snapshots too.
        snapshot::remove_all(fs, snapshot_dir)
            .map_err(|e| OpenError::io(snapshot_dir, "delete the lost log's snapshots", e))?;
        Some(first_index)
    } else {
        None
    };

    let (snapshot, damaged_snapshot) =
        newest_valid_snapshot(fs, snapshot_dir, identity.cluster_id)?;
    let covered = snapshot.as_ref().map(SnapshotReader::meta);
    if let Some(covered) = covered.filter(|_| identity.mode == Mode::Cluster)
        && find_overwritten(fs, log_dir).map_err(io_error)?.is_some()
    {
        // An older snapshot cannot stand in for the one that superseded the log.
        if let Some(error) = damaged_snapshot {
            return Err(error);
        }
        let begin = (covered.index.next(), covered.term);
        restart_log(log_dir, reserve, identity, begin, options)?;
    }
    let mut segments = open_segments(fs, log_dir, identity)?;
    let mut scan = scan_segments(covered, identity, &segments);
    if let Some(covered) = covered.filter(|_| identity.mode == Mode::Cluster) {
        let restarted = find_restarted_log(&covered, identity, &segments);
        let is_superseded = restarted.is_none() && scan.is_superseded(same_boot);
        let is_restarted = restarted.is_some();
        if let Some(restarted) = restarted {
            drop_older(fs, log_dir, restarted).map_err(io_error)?;
        }
        if is_superseded {
            if scan.classify(same_boot, None) != Verdict::Clean {
                record_trim(store, identity, &scan).map_err(io_error)?;
            }
            // Close the files first: deleting an open file frees no space.
            segments.clear();
            let begin = (covered.index.next(), covered.term);
            restart_log(log_dir, reserve, identity, begin, options)?;
        }
        if is_restarted || is_superseded {
            segments = open_segments(fs, log_dir, identity)?;
            scan = scan_segments(Some(covered), identity, &segments);
        }
    }
    let verdict = find_missing_snapshot(&scan, covered, identity)
        .unwrap_or_else(|| scan.verdict_after(before.clean_stop, same_boot));
    let trimmed = match verdict {
        Verdict::Clean => None,
        // If a snapshot is corrupt, report it as the root cause.
        Verdict::Corrupt { at, reason } => {
            return Err(damaged_snapshot.unwrap_or_else(|| corrupt(log_dir, at, reason)));
        }
        Verdict::TornTail { at, reason } => {
            record_trim(store, identity, &scan).map_err(io_error)?;
            let segments_dropped = trim(fs, log_dir, &segments, scan.end()).map_err(io_error)?;
            segments.retain(|segment| segment.segment_id() <= scan.end().segment_id());
            Some(Trimmed {
                at,
                reason,
                segments_dropped,
            })
        }
    };
    let dropped_write = lost_memory_log.is_some()
        || trimmed.is_some() && scan.may_have_lost_write(before.clean_stop);
    let rewritten_bytes = rewrite_above_mark(&segments, &scan).map_err(io_error)?;

    let next = scan
        .index()
        .next_index()
        .max(store.state().next_index_floor);
    let ceiling = ceiling_for(identity.mode, options, store.state(), next);
    store
        .update(|state| {
            state.boot_id = options.boot_id;
            state.durability = options.durability;
            state.clean_stop = false;
            state.starts += 1;
            // Lets later starts tell a skip from a wrong clock.
            state.next_index_floor = lost_memory_log.unwrap_or(state.next_index_floor);
            if trimmed.is_none() && bug::ForgetsTornTail.injected() {
                state.uncertain_term = None;
            }
            state.start_history.push(options.process);
            state.ceiling = ceiling.unwrap_or(state.ceiling);
        })
        .map_err(io_error)?;

    let batches = scan.batches();
    let mut configs = scan.configs().to_vec();
    let mut log = assemble(dir, identity, options, segments, scan, ceiling)?;
    if let Some(covered) = &covered {
        log.recycle(covered);
    }
    let gap = write_gap(&mut log, store.state().next_index_floor).map_err(io_error)?;
    let index = log.index();
    configs.retain(|entry| entry.index > index.base());
    let report = RecoveryReport {
        created: false,
        same_boot,
        clean_stop: before.clean_stop,
        lost_memory_log,
        trimmed,
        dropped_write,
        gap,
        rewritten_bytes,
        batches,
        entries: index.entries(),
        first_index: index.base().next(),
        last_index: index.next_index().previous(),
        last_term: index.last_term(),
        configs,
        ceiling,
        starts: store.state().starts,
        snapshot: covered,
        damaged_snapshot: damaged_snapshot.map(|error| error.to_string()),
    };
    Ok((log, snapshot, report))
}

/// Durably records that a torn tail, which may have been acknowledged, is about to be trimmed. After
/// another crash, the log itself would no longer show that.
fn record_trim(store: &mut HardStateStore, identity: &Identity, scan: &Scan) -> io::Result<()> {
    store.update(|state| match identity.mode {
        // Clients may have seen the tail's fencing tokens, so skip far past its indexes.
        Mode::Single => {
            let floor = scan.index().next_index().plus(GAP_INDEXES);
            state.next_index_floor = state.next_index_floor.max(floor);
            if scan.may_have_lost_write(state.clean_stop) {
                mark_uncertain(state);
            }
        }
        Mode::Cluster => mark_uncertain(state),
    })
}

fn mark_uncertain(state: &mut NodeState) {
    // A node acknowledges nothing in term 0.
    state.uncertain_term = Some(state.hard.term).filter(|term| term.0 > 0);
}

/// Returns the newest valid snapshot, and the error for a newer corrupt one, if any.
pub(crate) fn newest_valid_snapshot(
    fs: &Fs,
    dir: &Path,
    cluster_id: ClusterId,
) -> Result<(Option<SnapshotReader>, Option<OpenError>), OpenError> {
    let mut damaged = None;
    let all = snapshot::list(fs, dir).map_err(|e| OpenError::io(dir, "list the snapshots", e))?;
    for index in all.into_iter().rev() {
        match SnapshotReader::open(fs, dir, cluster_id, index) {
            Ok(reader) => return Ok((Some(reader), damaged)),
            Err(error @ (OpenError::Corrupt { .. } | OpenError::WrongMagic { .. })) => {
                damaged.get_or_insert(error);
            }
            Err(error) => return Err(error),
        }
    }
    Ok((None, damaged))
}

pub(crate) fn is_lost(before: &NodeState, same_boot: bool) -> bool {
    before.durability == Durability::Memory && !same_boot && !before.clean_stop
}

/// The bound on the indexes of a log that continues at `next`. A single node with sync durability needs
/// none.
fn ceiling_for(
    mode: Mode,
    options: &OpenOptions,
    state: &NodeState,
    next: LogIndex,
) -> Option<LogIndex> {
    let current = state.ceiling;
    Some(match (options.durability, mode) {
        (Durability::Sync, Mode::Single) => return None,
        // The bound must go on covering the entries that were trimmed.
        (Durability::Sync, _) if state.uncertain_term.is_some() => current.max(next),
        (Durability::Sync, _) => next.plus(options.sync_ceiling_step),
        (Durability::Memory, _) if next.plus(CEILING_STEP / 2) < current => current,
        (Durability::Memory, _) => current.max(next).plus(CEILING_STEP),
    })
}

/// Replaces a lost log with an empty one that starts above every index issued so far.
fn replace_log(
    log_dir: &Path,
    reserve: &Reserve,
    identity: &Identity,
    store: &mut HardStateStore,
    options: &OpenOptions,
) -> Result<LogIndex, OpenError> {
    let io_error = |e| OpenError::io(log_dir, "create an empty log", e);
    let state = *store.state();
    let first_index = state.ceiling.max(identity.first_index);
    // Persist a higher bound on log indexes before creating the log. If this process crashes, the
    // next attempt starts at that bound, so no index is reused.
    store
        .update(|state| {
            state.ceiling = first_index.plus(CEILING_STEP);
            mark_uncertain(state);
        })
        .map_err(io_error)?;
    let begin = (first_index, state.hard.term);
    restart_log(log_dir, reserve, identity, begin, options)?;
    Ok(first_index)
}

fn open_segments(fs: &Fs, log_dir: &Path, identity: &Identity) -> Result<Vec<Segment>, OpenError> {
    let ids = segment::list(fs, log_dir).map_err(|e| OpenError::io(log_dir, "list the log", e))?;
    if ids.is_empty() {
        return Err(OpenError::corrupt(
            log_dir,
            0,
            "the log directory has no segments",
        ));
    }
    if ids.len() > MAX_SEGMENTS {
        let reason = format!("{} segments exceed the limit of {MAX_SEGMENTS}", ids.len());
        return Err(OpenError::corrupt(log_dir, 0, reason));
    }
    ids.into_iter()
        .map(|number| Segment::open(fs, log_dir, identity.cluster_id, number))
        .collect()
}

fn bytes_of(segment: &Segment) -> SegmentBytes<'_> {
    SegmentBytes {
        segment_id: segment.segment_id(),
        recycled_from: segment.recycled_from(),
        salt: segment.salt,
        bytes: segment.all_bytes(),
    }
}

/// Durably erases the log from position `end` on: zeroes the rest of that segment, writes its end
/// marker and deletes all later segments.
fn trim(fs: &Fs, log_dir: &Path, segments: &[Segment], end: Position) -> io::Result<usize> {
    let zeroes = vec![0; CHUNK_BYTES];
    let mut dropped = 0;
    for segment in segments {
        if segment.segment_id() > end.segment_id() {
            fs.remove_if_present(segment.path())?;
            dropped += 1;
        } else if segment.segment_id() == end.segment_id() {
            let size = u64::from(segment.segment_bytes());
            let mut at = u64::from(end.offset());
            while at < size {
                let chunk = zeroes.len().min((size - at) as usize);
                segment.write_at(&zeroes[..chunk], at)?;
                at += chunk as u64;
            }
            if end.offset() < segment.segment_bytes() {
                let marker = end_marker(end, segment.salt);
                segment.write_at(&marker, end.offset().into())?;
            }
            segment.file().sync()?;
        }
    }
    fs.sync_dir(log_dir)?;
    Ok(dropped)
}

/// Rewrites and syncs all log data that may not be on disk. Syncing alone is not enough: if a
/// writeback failed before the restart, the kernel marked the pages clean and will not retry them
/// or report the error again.
fn rewrite_above_mark(segments: &[Segment], scan: &Scan) -> io::Result<u64> {
    let mark = scan.mark();
    let mut rewritten = 0;
    for kept in scan
        .kept()
        .iter()
        .filter(|kept| kept.segment_id >= mark.segment_id())
    {
        let Some(segment) = segments.iter().find(|s| s.segment_id() == kept.segment_id) else {
            unreachable!("a segment with valid batches should not have been dropped");
        };
        let mut at = SEGMENT_HEADER_BYTES as u32;
        if kept.segment_id == mark.segment_id() {
            at = at.max(mark.offset());
        }
        while at < kept.end {
            let chunk_end = kept.end.min(at + CHUNK_BYTES as u32);
            // Copy first: the mapping aliases the pages being written.
            let copy = segment.all_bytes()[at as usize..chunk_end as usize].to_vec();
            segment.write_at(&copy, u64::from(at))?;
            rewritten += copy.len() as u64;
            at = chunk_end;
        }
        segment.file().sync()?;
    }
    Ok(rewritten)
}

fn assemble(
    dir: &Path,
    identity: &Identity,
    options: &OpenOptions,
    segments: Vec<Segment>,
    scan: Scan,
    ceiling: Option<LogIndex>,
) -> Result<Log, OpenError> {
    let log_dir = &dir.join(LOG_DIR);
    let (mut used, mut spares) = (VecDeque::new(), VecDeque::new());
    for segment in segments {
        if let Some(kept) = scan
            .kept()
            .iter()
            .find(|k| k.segment_id == segment.segment_id())
        {
            segment.set_written(kept.end);
            used.push_back(Arc::new(segment));
        } else if spares.len() <= options.retired_segments
            && segment.segment_id() > scan.end().segment_id()
            && segment.segment_bytes() == options.segment_bytes
        {
            spares.push_back(segment);
        } else {
            options
                .fs
                .remove_if_present(segment.path())
                .map_err(|e| OpenError::io(segment.path(), "remove an empty segment", e))?;
        }
    }
    let Some(active) = used.back() else {
        unreachable!("a log without a valid batch should have been rejected as corrupt");
    };
    // Reuse the ids of deleted spares, because the scan takes a gap in the ids for a lost file.
    let newest = spares.back().unwrap_or(active).segment_id();
    let next_id = next_segment_id(log_dir, &[newest])?;
    let planner = Planner::new(Start {
        cluster_id: identity.cluster_id,
        active: segment_info(active),
        offset: scan.end().offset(),
        previous_crc: scan.last_crc(),
        next_index: scan.index().next_index(),
        last_term: scan.index().last_term(),
        carried: scan.mark(),
        ceiling,
    })
    .with_segment_bytes(options.segment_bytes)
    .with_ceiling_step(match options.durability {
        Durability::Sync => options.sync_ceiling_step,
        Durability::Memory => CEILING_STEP,
    });
    Ok(Log::new(Parts {
        fs: options.fs.clone(),
        dir: log_dir.clone(),
        snapshot_dir: dir.join(SNAPSHOT_DIR),
        cluster_id: identity.cluster_id,
        segment_bytes: options.segment_bytes,
        retired_max: options.retired_segments,
        segments: used,
        spares,
        next_id,
        planner,
        index: scan.into_index(),
    }))
}

/// If the log's next index is below `floor`, appends a record that skips ahead to `floor`.
fn write_gap(log: &mut Log, floor: LogIndex) -> io::Result<Option<(LogIndex, LogIndex)>> {
    let from = log.next_index();
    if from >= floor {
        return Ok(None);
    }
    let last_term = log.index().last_term();
    let batch = log.begin_with(
        Vec::new(),
        Control::Gap {
            next: floor,
            last_term,
        },
    );
    blocking::append_batch(log, batch)?;
    Ok(Some((from, floor)))
}

fn corrupt(log_dir: &Path, at: Position, reason: &str) -> OpenError {
    let file = log_dir.join(segment::file_name(at.segment_id()));
    OpenError::corrupt(&file, u64::from(at.offset()), reason)
}
