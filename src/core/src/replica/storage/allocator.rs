//! Allocates log segments before they are needed, and detects a full disk.

use std::io;

use ticketing_raftlog::raft::Input;
use ticketing_raftlog::{Log, Reserve, Segment, SegmentSpec};

use super::DiskSpace;
use super::log_writer::LogWriter;
use super::submit::Submit;
use crate::disk::{disk_error, is_full, restore_reserve, retry_if_deleted};
use crate::fatal::FatalError;
use crate::limits::FULL_REMINDER_MS;

/// Delay before retrying a segment allocation that failed on a full disk.
const SPARE_RETRY_MS: u64 = 100;
/// How long the log must be idle before extra segment files are preallocated. Preallocation slows
/// appends, so a brief pause in traffic should not trigger it.
const SPARES_AHEAD_IDLE_MS: u64 = 3_000;
/// Extra segments are preallocated only while the disk has space for this many segments.
const SPARES_AHEAD_FREE: u64 = 16;
/// Delay before retrying preallocation after finding too little free space.
const SPARES_AHEAD_RETRY_MS: u64 = 60_000;

/// Allocates one segment at a time.
#[derive(Debug, Default)]
pub(crate) struct SegmentAllocator {
    in_flight: Option<Purpose>,
    // Whether the last log line about disk space said that there was none.
    is_reported: bool,
    warned_ms: Option<u64>,
    next_retry_ms: u64,
    extra_retry_ms: u64,
    deadline_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    /// The segment that follows the current one.
    Next,
    /// Like `Next`, but it may use the disk space reserved for snapshots.
    NextFromReserve,
    /// An additional segment, so that none has to be zero-filled under load.
    Extra,
}

impl SegmentAllocator {
    /// Also reserves disk space for snapshots, which blocks.
    pub(crate) fn new(log: &Log) -> Self {
        if let Err(error) = log.reserve().hold() {
            tracing::warn!(
                "cannot reserve disk space for snapshots ({error}); the node may not recover by \
                 itself from a full disk; free some space in the data directory's file system"
            );
        }
        Self::default()
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.in_flight.is_some()
    }

    pub(crate) fn next_deadline_ms(&self) -> Option<u64> {
        self.deadline_ms
    }

    /// Starts allocating the next segment if the log has none.
    pub(crate) fn allocate_next(
        &mut self,
        now_ms: u64,
        may_use_reserve: bool,
        writer: &mut LogWriter,
        actions: &mut impl Submit<Allocate>,
    ) {
        if !self.is_busy()
            && now_ms >= self.next_retry_ms
            && let Some(spec) = writer.log_mut().wants_spare()
        {
            let is_stuck = writer.needs_segment() && spec.reuse.is_none();
            let purpose = match is_stuck && may_use_reserve {
                true => Purpose::NextFromReserve,
                false => Purpose::Next,
            };
            self.start(purpose, spec, writer.log(), actions);
        }
    }

    /// Starts allocating an extra segment if the log has been idle, and updates the deadline.
    pub(crate) fn preallocate(
        &mut self,
        now_ms: u64,
        is_allowed: bool,
        writer: &mut LogWriter,
        actions: &mut impl Submit<Allocate>,
    ) {
        self.deadline_ms = (self.next_retry_ms > now_ms).then_some(self.next_retry_ms);
        // A log that is waiting for a slow disk is not idle.
        if !is_allowed || writer.is_syncing() || !writer.log().could_use_spare_ahead() {
            return;
        }
        let due_ms = self
            .extra_retry_ms
            .max(writer.idle_since_ms() + SPARES_AHEAD_IDLE_MS);
        if now_ms < due_ms {
            self.deadline_ms = Some(due_ms);
        } else if let Some(spec) = writer.log_mut().wants_spare_ahead() {
            self.start(Purpose::Extra, spec, writer.log(), actions);
        }
    }

    /// Completes an allocation. Returns the disk status to report to Raft.
    pub(crate) fn allocated(
        &mut self,
        now_ms: u64,
        result: io::Result<Segment>,
        space: &mut DiskSpace,
        writer: &mut LogWriter,
    ) -> Result<Option<Input>, FatalError> {
        let purpose = self.in_flight.take();
        match result {
            Ok(segment) => {
                writer.add_segment(segment);
                *space = DiskSpace::Available;
                if std::mem::take(&mut self.is_reported) {
                    tracing::warn!("disk space is available again; accepting acquires");
                }
            }
            Err(error) if !is_full(&error) => {
                return Err(disk_error(&error, "creating a log segment"));
            }
            Err(_) if purpose == Some(Purpose::Extra) => {
                writer.log_mut().spare_failed();
                self.extra_retry_ms = now_ms + SPARES_AHEAD_RETRY_MS;
            }
            Err(error) => {
                writer.log_mut().spare_failed();
                if *space != DiskSpace::Exhausted {
                    *space = DiskSpace::Full;
                }
                self.on_disk_full(now_ms, &error);
            }
        }
        let has_space = !space.is_full();
        Ok(Some(Input::DiskSpace { has_space }))
    }

    fn on_disk_full(&mut self, now_ms: u64, error: &io::Error) {
        self.next_retry_ms = now_ms + SPARE_RETRY_MS;
        // Rate-limit the warning even if space was freed in between: the disk may fill up again
        // after each snapshot.
        if self
            .warned_ms
            .is_none_or(|warned_ms| now_ms >= warned_ms + FULL_REMINDER_MS)
        {
            (self.warned_ms, self.is_reported) = (Some(now_ms), true);
            tracing::warn!(
                "cannot allocate a log segment ({error}); acquires get Busy while releases and \
                 expiries continue; free some space in the data directory's file system"
            );
        }
    }

    fn start(
        &mut self,
        purpose: Purpose,
        spec: SegmentSpec,
        log: &Log,
        actions: &mut impl Submit<Allocate>,
    ) {
        self.in_flight = Some(purpose);
        let reserve = log.reserve();
        actions.submit(Allocate {
            purpose,
            spec,
            reserve,
        });
    }
}

/// The blocking part of an allocation.
#[derive(Debug)]
pub(crate) struct Allocate {
    purpose: Purpose,
    spec: SegmentSpec,
    reserve: Reserve,
}

impl Allocate {
    pub(crate) fn run(self) -> io::Result<Segment> {
        let Self {
            purpose,
            spec,
            reserve,
        } = self;
        // Delete obsolete segment files first: on a full disk, that may be the only way to get
        // space.
        spec.remove_surplus()?;
        let extra_needs_bytes = SPARES_AHEAD_FREE * u64::from(spec.segment_bytes);
        match purpose {
            Purpose::Extra if spec.fs.space(&spec.dir)?.free_bytes < extra_needs_bytes => {
                return Err(io::ErrorKind::StorageFull.into());
            }
            Purpose::NextFromReserve => reserve.release()?,
            // Take the reserve first, so that a new file cannot use its space.
            _ if spec.reuse.is_none() => reserve.hold()?,
            _ => {}
        }
        let segment = retry_if_deleted(|| Segment::create(&spec))
            .inspect_err(|_| restore_reserve(&reserve))?;
        match reserve.hold() {
            Err(error) if !is_full(&error) => Err(error),
            _ => Ok(segment),
        }
    }
}
