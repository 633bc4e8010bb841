//! Carrying out recovery's verdict: the I/O around [`crate::recovery::scan`].

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::datadir::hardstate::{HardStateStore, NodeState};
use crate::datadir::identity::Identity;
use crate::datadir::{LOG_DIR, OpenOptions, begin_log, make_dir, sweep_unfinished};
use crate::error::OpenError;
use crate::format::crc_seed;
use crate::fs;
use crate::limits::{
    BLOCK_BYTES, CEILING_MARGIN, CEILING_STEP, GAP_INDEXES, MAX_SEGMENTS, SEGMENT_HEADER_BYTES,
};
use crate::raft::ConfigEntry;
use crate::recovery::scan::{Scan, SegmentBytes, Verdict};
use crate::snapshot::{self, Reserve, SNAPSHOT_DIR, SnapshotMeta, SnapshotReader};
use crate::types::{ClusterId, Durability, LogIndex, Mode, Position, SegmentId, Term};
use crate::wal::batch::Control;
use crate::wal::blocking;
use crate::wal::log::{Log, Parts, room_of};
use crate::wal::parse::{Block, inspect};
use crate::wal::planner::{Planner, Start};
use crate::wal::segment::{self, Segment, SegmentSpec};

/// Bytes that recovery reads and writes at a time.
const CHUNK_BYTES: usize = 1 << 20;

/// What opening a folder found, and did about it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveryReport {
    /// The folder is new.
    pub created: bool,
    /// Whether only the process, not the machine, can have died since the last run.
    pub same_boot: bool,
    /// The last run stopped in good order.
    pub clean_stop: bool,
    /// The last run kept its log in memory only and the machine went down under it: the log was
    /// lost, and starts empty at this index, above every token that was ever issued. Say so loudly.
    pub lost_memory_log: Option<LogIndex>,
    /// A tail that was never acknowledged was removed.
    pub trimmed: Option<Trimmed>,
    /// Indexes skipped, so that no token in lost bytes is issued again: from the first, up to and
    /// not including the second.
    pub gap: Option<(LogIndex, LogIndex)>,
    /// Bytes written again and synced, because nothing proved that they had been.
    pub rewritten_bytes: u64,
    /// Batches that count.
    pub batches: u64,
    /// Entries that count.
    pub entries: u64,
    /// The first index the log can hold.
    pub first_index: LogIndex,
    /// The log's last index, skipped ones included.
    pub last_index: LogIndex,
    /// The term of its last entry.
    pub last_term: Term,
    /// The configurations in the log, in their order.
    pub configs: Vec<ConfigEntry>,
    /// The synced ceiling of this run, if it keeps its log in memory.
    pub ceiling: Option<LogIndex>,
    /// How often the folder was opened for writing, this time included.
    pub starts: u64,
    /// What the log goes on from.
    pub snapshot: Option<SnapshotMeta>,
    /// The newest snapshot is damaged, as told here, and an older one with the log behind it, or
    /// the whole log, still has everything. Say so loudly.
    pub damaged_snapshot: Option<String>,
}

/// What was trimmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Trimmed {
    /// Where the remains began.
    pub at: Position,
    /// What they were.
    pub why: &'static str,
    /// How many later segments were dropped.
    pub segments_dropped: usize,
}

fn scan_behind(covered: Option<SnapshotMeta>, identity: &Identity, segments: &[Segment]) -> Scan {
    let mut scan = match covered {
        Some(covered) => Scan::after_snapshot(identity.cluster_id, covered),
        None => Scan::new(identity.cluster_id),
    };
    for segment in segments {
        scan.segment(&bytes_of(segment), |_| {});
    }
    scan
}

/// The segment of the new log, if a start was cut short that dropped the log and began a new one: its first batch
/// follows on none, and nobody has written behind it, or the older segments would be gone.
fn begun_anew<'a>(
    covered: &SnapshotMeta,
    identity: &Identity,
    segments: &'a [Segment],
) -> Option<&'a Segment> {
    let begins = |segment: &Segment| {
        let position = Position::new(segment.segment_id(), SEGMENT_HEADER_BYTES as u32);
        let seed = crc_seed(identity.cluster_id, segment.segment_id());
        let bytes = &segment.whole()[SEGMENT_HEADER_BYTES..];
        let Block::Batch(batch) = inspect(bytes, position, seed) else {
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
    newer.find(|segment| begins(segment))
}

/// Where a cluster's log begins that was begun anew behind a snapshot which is not there: whole as it looks, what
/// the snapshot covered is lost. A single node's begins anew only when all before is lost anyway.
fn begins_behind_nothing(
    scan: &Scan,
    covered: Option<SnapshotMeta>,
    identity: &Identity,
) -> Option<Position> {
    let known = covered.map_or(identity.first_index.previous(), |covered| covered.index);
    let first = scan.kept().first()?;
    (identity.mode == Mode::Cluster && scan.index().base() > known)
        .then(|| Position::new(first.segment_id, SEGMENT_HEADER_BYTES as u32))
}

/// Ends what a start that was cut short had begun: the older segments go, the new one has all that is needed.
fn drop_older(log_dir: &Path, begun: &Segment) -> io::Result<()> {
    // Before they go: the process that wrote it may not have lived to learn that it is not on the disk.
    let first = SEGMENT_HEADER_BYTES..SEGMENT_HEADER_BYTES + BLOCK_BYTES;
    let copy = begun.whole()[first].to_vec();
    fs::write_at(begun.file(), &copy, SEGMENT_HEADER_BYTES as u64)?;
    fs::sync(begun.file())?;
    let mut older = segment::list(log_dir)?;
    older.retain(|number| *number < begun.segment_id());
    segment::remove_oldest_first(log_dir, &older)
}

/// Drops the log and begins a new one in its place, whose first entry comes at `first_index`, behind one of `term`.
fn restart_log(
    log_dir: &Path,
    reserve: &Reserve,
    identity: &Identity,
    (first_index, term): (LogIndex, Term),
    options: &OpenOptions,
) -> Result<(), OpenError> {
    let io_error = |e| OpenError::io(log_dir, "begin the log anew", e);
    let mut old = segment::list(log_dir).map_err(io_error)?;
    let spec = SegmentSpec {
        dir: log_dir.to_path_buf(),
        cluster_id: identity.cluster_id,
        segment_id: use_after(log_dir, &old)?,
        segment_bytes: options.segment_bytes,
        surplus: Vec::new(),
        reuse: None,
    };
    while let Err(error) = begin_log(&spec, first_index, term) {
        if !fs::is_full(&error) || !make_room(log_dir, reserve, &mut old).map_err(io_error)? {
            return Err(io_error(error));
        }
    }
    segment::remove_oldest_first(log_dir, &old).map_err(io_error)
}

/// Makes room for the first segment of a new log: with what is held for a snapshot, then with the old log, the newest
/// segment first, so that what is left can be told for one that is to be dropped. False when only its first is left.
fn make_room(log_dir: &Path, reserve: &Reserve, old: &mut Vec<SegmentId>) -> io::Result<bool> {
    if reserve.is_held() {
        reserve.release()?;
        return Ok(true);
    }
    if old.len() < 2 {
        return Ok(false);
    }
    segment::remove_oldest_first(log_dir, &old.split_off(old.len() - 1))?;
    Ok(true)
}

/// Whether the last run kept its log in memory only, and the machine went down under it.
pub(crate) fn has_lost_memory(store: &HardStateStore, options: &OpenOptions) -> bool {
    let before = store.state();
    is_lost(before, before.boot_id == options.boot_id)
}

/// Recovers the log, and records that it is good under this boot.
pub(crate) fn recover(
    dir: &Path,
    identity: &Identity,
    store: &mut HardStateStore,
    options: &OpenOptions,
) -> Result<(Log, Option<SnapshotReader>, RecoveryReport), OpenError> {
    let (log_dir, snapshot_dir) = (&dir.join(LOG_DIR), &dir.join(SNAPSHOT_DIR));
    let io_error = |e| OpenError::io(log_dir, "recover the log", e);
    let before = *store.state();
    let same_boot = before.boot_id == options.boot_id;
    sweep_unfinished(log_dir).map_err(io_error)?;
    make_dir(snapshot_dir)
        .and_then(|()| snapshot::sweep_unfinished(snapshot_dir))
        .and_then(|()| fs::remove_if_present(&snapshot::received_path(snapshot_dir)))
        .map_err(|e| OpenError::io(snapshot_dir, "look for snapshots", e))?;
    let reserve = &Reserve::new(snapshot_dir, u64::from(options.segment_bytes));
    let lost_memory_log = if is_lost(&before, same_boot) {
        let first_index = replace_log(log_dir, reserve, identity, store, options)?;
        // What it covers is as lost as the log.
        snapshot::remove_all(snapshot_dir)
            .map_err(|e| OpenError::io(snapshot_dir, "drop the lost log's snapshots", e))?;
        Some(first_index)
    } else {
        None
    };

    let (snapshot, damaged_snapshot) = newest_whole(snapshot_dir, identity.cluster_id)?;
    let covered = snapshot.as_ref().map(SnapshotReader::meta);
    let mut segments = open_segments(log_dir, identity)?;
    let mut scan = scan_behind(covered, identity, &segments);
    if let Some(covered) = covered.filter(|_| identity.mode == Mode::Cluster) {
        let begun = begun_anew(&covered, identity, &segments);
        let is_overtaken = begun.is_none() && scan.is_superseded(same_boot);
        let is_begun = begun.is_some();
        if let Some(begun) = begun {
            drop_older(log_dir, begun).map_err(io_error)?;
        }
        if is_overtaken {
            // The room of a file that is open does not come free with its name.
            segments.clear();
            let begin = (covered.index.next(), covered.term);
            restart_log(log_dir, reserve, identity, begin, options)?;
        }
        if is_begun || is_overtaken {
            segments = open_segments(log_dir, identity)?;
            scan = scan_behind(Some(covered), identity, &segments);
        }
    }
    if let Some(first) = begins_behind_nothing(&scan, covered, identity) {
        let why = "the snapshot that the log goes on from is missing";
        return Err(damaged_snapshot.unwrap_or_else(|| corrupt(log_dir, first, why)));
    }
    let trimmed = match scan.verdict(same_boot) {
        Verdict::Clean => None,
        // Without the damaged snapshot there is not enough.
        Verdict::Corrupt { at, why } => {
            return Err(damaged_snapshot.unwrap_or_else(|| corrupt(log_dir, at, why)));
        }
        Verdict::TornTail { at, why } => {
            // First of all, so that a start cut short in what follows still skips them. In a
            // cluster a majority has what was acknowledged.
            if identity.mode == Mode::Single {
                let floor = scan.index().next_index().plus(GAP_INDEXES);
                store
                    .update(|state| state.next_index_floor = state.next_index_floor.max(floor))
                    .map_err(io_error)?;
            }
            let segments_dropped = trim(log_dir, &segments, scan.end()).map_err(io_error)?;
            segments.retain(|segment| segment.segment_id() <= scan.end().segment_id());
            Some(Trimmed {
                at,
                why,
                segments_dropped,
            })
        }
    };
    let rewritten_bytes = rewrite_above_mark(&segments, &scan).map_err(io_error)?;

    let next = scan
        .index()
        .next_index()
        .max(store.state().next_index_floor);
    let ceiling = ceiling_for(options.durability, store.state().ceiling, next);
    store
        .update(|state| {
            state.boot_id = options.boot_id;
            state.durability = options.durability;
            state.clean_stop = false;
            state.starts += 1;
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

/// The newest snapshot that is whole, and what is wrong with the newest one of all if that is
/// another.
pub(crate) fn newest_whole(
    dir: &Path,
    cluster_id: ClusterId,
) -> Result<(Option<SnapshotReader>, Option<OpenError>), OpenError> {
    let mut damaged = None;
    let all = snapshot::list(dir).map_err(|e| OpenError::io(dir, "list the snapshots", e))?;
    for index in all.into_iter().rev() {
        match SnapshotReader::open(dir, cluster_id, index) {
            Ok(reader) => return Ok((Some(reader), damaged)),
            Err(error @ (OpenError::Corrupt { .. } | OpenError::WrongMagic { .. })) => {
                damaged.get_or_insert(error);
            }
            Err(error) => return Err(error),
        }
    }
    Ok((None, damaged))
}

/// Whether the machine went down under a log that was kept in memory only.
fn is_lost(before: &NodeState, same_boot: bool) -> bool {
    before.durability == Durability::Memory && !same_boot && !before.clean_stop
}

/// The ceiling for this run: present one if the log is far enough below it, else a raised one.
fn ceiling_for(durability: Durability, present: LogIndex, next: LogIndex) -> Option<LogIndex> {
    match durability {
        Durability::Sync => None,
        Durability::Memory if next.plus(CEILING_MARGIN) < present => Some(present),
        Durability::Memory => Some(present.max(next).plus(CEILING_STEP)),
    }
}

/// Puts an empty log above the ceiling in the place of one that was lost.
fn replace_log(
    log_dir: &Path,
    reserve: &Reserve,
    identity: &Identity,
    store: &mut HardStateStore,
    options: &OpenOptions,
) -> Result<LogIndex, OpenError> {
    let io_error = |e| OpenError::io(log_dir, "begin an empty log", e);
    let state = *store.state();
    let first_index = state.ceiling.max(identity.first_index);
    // Before anything else: were this start cut short, the next one begins above it again.
    store
        .update(|state| state.ceiling = first_index.plus(CEILING_STEP))
        .map_err(io_error)?;
    let begin = (first_index, state.hard.term);
    restart_log(log_dir, reserve, identity, begin, options)?;
    Ok(first_index)
}

fn open_segments(log_dir: &Path, identity: &Identity) -> Result<Vec<Segment>, OpenError> {
    let uses = segment::list(log_dir).map_err(|e| OpenError::io(log_dir, "list the log", e))?;
    if uses.is_empty() {
        return Err(OpenError::corrupt(log_dir, 0, "it holds no segment"));
    }
    if uses.len() > MAX_SEGMENTS {
        let why = format!("{} segments, more than {MAX_SEGMENTS}", uses.len());
        return Err(OpenError::corrupt(log_dir, 0, why));
    }
    uses.into_iter()
        .map(|number| Segment::open(log_dir, identity.cluster_id, number))
        .collect()
}

fn bytes_of(segment: &Segment) -> SegmentBytes<'_> {
    SegmentBytes {
        segment_id: segment.segment_id(),
        recycled_from: segment.recycled_from(),
        bytes: segment.whole(),
    }
}

/// Zeroes what lies behind `end` in its segment, drops later segments, and syncs both.
fn trim(log_dir: &Path, segments: &[Segment], end: Position) -> io::Result<usize> {
    let zeroes = vec![0; CHUNK_BYTES];
    let mut dropped = 0;
    for segment in segments {
        if segment.segment_id() > end.segment_id() {
            fs::remove_if_present(segment.path())?;
            dropped += 1;
        } else if segment.segment_id() == end.segment_id() {
            let size = u64::from(segment.segment_bytes());
            let mut at = u64::from(end.offset());
            while at < size {
                let chunk = zeroes.len().min((size - at) as usize);
                fs::write_at(segment.file(), &zeroes[..chunk], at)?;
                at += chunk as u64;
            }
            fs::sync(segment.file())?;
        }
    }
    fs::sync_dir(log_dir)?;
    Ok(dropped)
}

/// Writes again, byte for byte, what no mark proves to be on the disk, and syncs it: a page that
/// the kernel failed to write may look clean, and the process that learned of it is gone.
fn rewrite_above_mark(segments: &[Segment], scan: &Scan) -> io::Result<u64> {
    let mark = scan.mark();
    let mut rewritten = 0;
    for kept in scan
        .kept()
        .iter()
        .filter(|kept| kept.segment_id >= mark.segment_id())
    {
        let Some(segment) = segments.iter().find(|s| s.segment_id() == kept.segment_id) else {
            unreachable!("segments that count were read, and are not dropped");
        };
        let mut at = SEGMENT_HEADER_BYTES as u32;
        if kept.segment_id == mark.segment_id() {
            at = at.max(mark.offset());
        }
        while at < kept.end {
            let chunk_end = kept.end.min(at + CHUNK_BYTES as u32);
            // A copy: the mapping shows the very pages that are being written.
            let copy = segment.whole()[at as usize..chunk_end as usize].to_vec();
            fs::write_at(segment.file(), &copy, u64::from(at))?;
            rewritten += copy.len() as u64;
            at = chunk_end;
        }
        fs::sync(segment.file())?;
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
    let uses: Vec<SegmentId> = segments.iter().map(Segment::segment_id).collect();
    let next_use = use_after(log_dir, &uses)?;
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
            fs::remove_if_present(segment.path())
                .map_err(|e| OpenError::io(segment.path(), "remove an empty segment", e))?;
        }
    }
    let Some(active) = used.back() else {
        unreachable!("a log without a batch that counts is corrupt");
    };
    let planner = Planner::new(Start {
        cluster_id: identity.cluster_id,
        active: room_of(active),
        offset: scan.end().offset(),
        previous_crc: scan.last_crc(),
        next_index: scan.index().next_index(),
        last_term: scan.index().last_term(),
        carried: scan.mark(),
        ceiling,
    })
    .with_segment_bytes(options.segment_bytes);
    Ok(Log::new(Parts {
        dir: log_dir.clone(),
        snapshot_dir: dir.join(SNAPSHOT_DIR),
        cluster_id: identity.cluster_id,
        segment_bytes: options.segment_bytes,
        retired_max: options.retired_segments,
        segments: used,
        spares,
        next_use,
        planner,
        index: scan.into_index(),
    }))
}

/// Skips to the floor that an earlier trim has set, unless the log is there already.
fn write_gap(log: &mut Log, floor: LogIndex) -> io::Result<Option<(LogIndex, LogIndex)>> {
    let from = log.next_index();
    if from >= floor {
        return Ok(None);
    }
    let last_term = log.index().last_term();
    let mut batch = log.begin_with(
        Vec::new(),
        Control::Gap {
            next: floor,
            last_term,
        },
    );
    let write = loop {
        match log.finish(batch) {
            Ok(write) => break write,
            Err(need) => {
                batch = need.batch;
                blocking::ensure_spare(log)?;
            }
        }
    };
    blocking::append(log, write)?;
    Ok(Some((from, floor)))
}

fn use_after(log_dir: &Path, uses: &[SegmentId]) -> Result<SegmentId, OpenError> {
    let last = uses.last().map_or(0, |number| number.0);
    match last.checked_add(1) {
        Some(next) => Ok(SegmentId(next)),
        None => Err(OpenError::corrupt(log_dir, 0, "use numbers are used up")),
    }
}

fn corrupt(log_dir: &Path, at: Position, why: &str) -> OpenError {
    let file = log_dir.join(segment::file_name(at.segment_id()));
    OpenError::corrupt(&file, u64::from(at.offset()), why)
}
