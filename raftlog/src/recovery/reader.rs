//! Reads the log of a stopped or running node without locking its data directory.

use std::io;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use crate::datadir::hardstate::{self, NodeState};
use crate::datadir::identity::{self, Identity};
use crate::datadir::{LOG_DIR, foreign};
use crate::error::OpenError;
use crate::fs::Fs;
use crate::recovery::repair::{find_missing_snapshot, is_lost, newest_valid_snapshot};
use crate::recovery::reset::find_overwritten;
use crate::recovery::scan::{Scan, SegmentBytes, Verdict};
use crate::snapshot::{SNAPSHOT_DIR, SnapshotMeta, SnapshotReader};
use crate::types::{BootId, LogIndex, Mode, Position, SegmentId, Term};
use crate::wal::parse::BatchRef;
use crate::wal::segment::{self, read_header};

/// How many times to scan a log that looks corrupt; a concurrent write can make it look so.
const MAX_ATTEMPTS: u32 = 5;
const RETRY_AFTER: Duration = Duration::from_millis(20);

/// A data directory opened read-only.
#[derive(Debug)]
pub struct LogReader {
    fs: Fs,
    log_dir: PathBuf,
    snapshot_dir: PathBuf,
    identity: Identity,
    state: NodeState,
}

/// The result of verifying a log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogReport {
    /// Whether the log is intact. On a running node, a write in progress can look like a torn
    /// write.
    pub verdict: Verdict,
    /// Whether the next start would lack writes that may have been acknowledged: it drops them, or an earlier
    /// start has, and the node has yet to make up for that. See [`NodeState::uncertain_term`].
    pub may_lack_writes: bool,
    /// The end position of the last valid batch.
    pub end: Position,
    /// Everything before this position is proven to have been synced.
    pub mark: Position,
    pub segments: usize,
    pub batches: u64,
    /// The number of live entries.
    pub entries: u64,
    pub first_index: LogIndex,
    /// The log's last index. It may be an index that recovery skipped, which has no entry.
    pub last_index: LogIndex,
    pub last_term: Term,
    /// Whether the log ends with a graceful shutdown mark.
    pub clean_stop: bool,
    /// The newest valid snapshot.
    pub snapshot: Option<SnapshotMeta>,
    /// The number of state machine items in the newest valid snapshot.
    pub snapshot_items: u64,
    /// Set if a snapshot newer than `snapshot` is corrupt, so recovery would skip it. Holds the
    /// error.
    pub damaged_snapshot: Option<String>,
}

impl LogReader {
    /// Opens a data directory read-only.
    ///
    /// # Errors
    /// If the identity or state file is missing, unreadable or invalid.
    pub fn open(fs: &Fs, dir: &Path) -> Result<Self, OpenError> {
        let Some(identity) = identity::load(fs, dir)? else {
            return Err(foreign(dir, "the directory has no identity file"));
        };
        Ok(Self {
            fs: fs.clone(),
            log_dir: dir.join(LOG_DIR),
            snapshot_dir: dir.join(SNAPSHOT_DIR),
            identity,
            state: hardstate::read_only(fs, dir)?,
        })
    }

    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The content of the state file when the directory was opened.
    #[must_use]
    pub fn state(&self) -> &NodeState {
        &self.state
    }

    /// The file that holds a position.
    #[must_use]
    pub fn path_of(&self, position: Position) -> PathBuf {
        self.log_dir.join(segment::file_name(position.segment_id()))
    }

    /// Checks the log with the same rules as startup recovery. `boot_id` tells whether the machine
    /// has rebooted since the log was written. Loads one segment at a time.
    ///
    /// # Errors
    /// If a file is unreadable or a segment header is corrupt.
    pub fn verify(&self, boot_id: BootId) -> Result<LogReport, OpenError> {
        let same_boot = self.state.boot_id == boot_id;
        let mut report = self.scan(same_boot);
        // Concurrent writes can make a scan inconsistent, so rescan until two results agree.
        for _ in 1..MAX_ATTEMPTS {
            if report.as_ref().is_ok_and(|r| r.verdict == Verdict::Clean) {
                break;
            }
            thread::sleep(RETRY_AFTER);
            let again = self.scan(same_boot);
            let unchanged = matches!((&again, &report), (Ok(now), Ok(before)) if now == before);
            report = again;
            if unchanged {
                break;
            }
        }
        report
    }

    /// Fails if the log is corrupt, and otherwise returns its last term.
    pub(crate) fn check_recoverable(&self, boot_id: BootId) -> Result<Term, OpenError> {
        // Recovery completes an interrupted reset of the log.
        if matches!(find_overwritten(&self.fs, &self.log_dir), Ok(Some(_))) {
            return Ok(Term(0));
        }
        let report = self.verify(boot_id)?;
        match report.verdict {
            Verdict::Corrupt { at, reason } => Err(OpenError::corrupt(
                &self.path_of(at),
                at.offset().into(),
                reason,
            )),
            Verdict::Clean | Verdict::TornTail { .. } => Ok(report.last_term),
        }
    }

    /// Opens the newest valid snapshot.
    ///
    /// # Errors
    /// If the directory or a file is unreadable.
    pub fn snapshot(&self) -> Result<Option<SnapshotReader>, OpenError> {
        let (snapshot, _) =
            newest_valid_snapshot(&self.fs, &self.snapshot_dir, self.identity.cluster_id)?;
        Ok(snapshot)
    }

    /// Visits every batch up to `report.end` in log order, with its file path.
    ///
    /// # Errors
    /// See [`LogReader::verify`]. Also fails if a running node recycled segments during the read.
    pub fn for_each(
        &self,
        report: &LogReport,
        mut visit: impl FnMut(&Path, &BatchRef<'_>),
    ) -> Result<(), OpenError> {
        let end = report.end;
        let mut scan = self.begin(report.snapshot);
        self.each_segment(|path, bytes| {
            if bytes.segment_id <= end.segment_id() {
                scan.segment(bytes, |batch| {
                    if batch.position() < end {
                        visit(path, batch);
                    }
                });
            }
        })?;
        if scan.end() < end {
            let moved = io::Error::other("the log changed while it was being read; try again");
            return Err(OpenError::io(&self.log_dir, "read the complete log", moved));
        }
        Ok(())
    }

    fn begin(&self, snapshot: Option<SnapshotMeta>) -> Scan {
        match snapshot {
            Some(covered) => Scan::after_snapshot(self.identity.cluster_id, covered),
            None => Scan::new(self.identity.cluster_id),
        }
    }

    fn scan(&self, same_boot: bool) -> Result<LogReport, OpenError> {
        let (snapshot, damaged) =
            newest_valid_snapshot(&self.fs, &self.snapshot_dir, self.identity.cluster_id)?;
        let covered = snapshot.as_ref().map(SnapshotReader::meta);
        let mut scan = self.begin(covered);
        let segments = self.each_segment(|_, bytes| scan.segment(bytes, |_| {}))?;
        let index = scan.index();
        let verdict = if self.identity.mode == Mode::Cluster && scan.is_superseded(same_boot) {
            // The next start discards this log, so it may end before the snapshot.
            scan.classify(same_boot, None)
        } else {
            find_missing_snapshot(&scan, covered, &self.identity)
                .unwrap_or_else(|| scan.verdict_after(self.state.clean_stop, same_boot))
        };
        let damaged_snapshot = match (verdict, damaged) {
            // A corrupt snapshot makes the log look corrupt too, so report the snapshot's error.
            (Verdict::Corrupt { .. }, Some(error)) => return Err(error),
            (_, damaged) => damaged.map(|error| error.to_string()),
        };
        let is_torn = matches!(verdict, Verdict::TornTail { .. });
        Ok(LogReport {
            verdict,
            may_lack_writes: is_torn && scan.may_have_lost_write(self.state.clean_stop)
                || is_lost(&self.state, same_boot)
                || self.state.uncertain_term.is_some(),
            snapshot: covered,
            snapshot_items: snapshot.map_or(0, |snapshot| snapshot.items()),
            damaged_snapshot,
            end: scan.end(),
            mark: scan.mark(),
            segments,
            batches: scan.batches(),
            entries: index.entries(),
            first_index: index.base().next(),
            last_index: index.next_index().previous(),
            last_term: index.last_term(),
            clean_stop: scan.ends_in_clean_stop(),
        })
    }

    /// Visits every segment and returns their count.
    fn each_segment(
        &self,
        mut visit: impl FnMut(&Path, &SegmentBytes<'_>),
    ) -> Result<usize, OpenError> {
        let list_error = |e| OpenError::io(&self.log_dir, "list the log", e);
        let ids = segment::list(&self.fs, &self.log_dir).map_err(list_error)?;
        let mut bytes = Vec::new();
        for segment_id in &ids {
            let path = self.log_dir.join(segment::file_name(*segment_id));
            let file = self
                .fs
                .open(&path)
                .map_err(|e| OpenError::io(&path, "open the segment", e))?;
            let header = read_header(&file, &path, self.identity.cluster_id, *segment_id)?;
            bytes.resize(header.segment_bytes as usize, 0);
            // Copy instead of mapping, because a running node may write to this file.
            file.read_exact_at(&mut bytes, 0)
                .map_err(|e| OpenError::io(&path, "read the segment", e))?;
            let recycled_from = SegmentId(header.recycled_from);
            let read = SegmentBytes {
                segment_id: *segment_id,
                recycled_from,
                salt: header.salt,
                bytes: &bytes,
            };
            visit(&path, &read);
        }
        Ok(ids.len())
    }
}
