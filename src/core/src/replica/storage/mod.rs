//! The replica's files. Components [`submit`] their I/O, and [`disk`] passes it to the driver.
//! [`in_flight`] times it.
//!
//! - The log: entries wait in [`tail`] until [`log_writer`] puts them in an [`allocator`] segment.
//!   [`log_reader`] reads them back once the tail has dropped them.
//! - Snapshots: [`snapshots`] writes them, [`restore`] loads them, [`retention`] bounds the log.
//! - Damage: [`scrubber`] rereads the log and the snapshot, [`dir_monitor`] the other files.
//! - Closing and deleting: the turn and the operations queue these calls, and [`cleaner`] has them made.
//!
//! This file decides when segments are allocated and snapshots are taken. On a full disk the two
//! compete for the *reserve*, a file that sets space aside for one snapshot.

pub(super) mod allocator;
pub(super) mod cleaner;
pub(super) mod dir_monitor;
pub(super) mod disk;
pub(super) mod in_flight;
pub(super) mod log_reader;
pub(super) mod log_writer;
pub(super) mod restore;
pub(super) mod retention;
pub(super) mod scrubber;
pub(super) mod snapshots;
pub(super) mod submit;
pub(super) mod tail;

use super::Replica;

/// How far the node is in recovering from a full disk. Allocating a segment ends the recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DiskSpace {
    Available,
    /// The next segment could not be allocated. A snapshot should free older ones.
    Full,
    /// That snapshot did not fit, even in the reserve.
    Exhausted,
    /// That snapshot is complete, so the next allocation may succeed.
    Compacted,
}

impl DiskSpace {
    /// Whether acquires must be refused, to leave the rest of the log for releases and expiries.
    pub(super) fn is_full(self) -> bool {
        self != Self::Available
    }

    pub(super) fn needs_snapshot(self) -> bool {
        matches!(self, Self::Full | Self::Exhausted)
    }
}

impl Replica {
    /// Verifies the files, and requests a new snapshot if the current one is damaged.
    pub(super) fn scrub(&mut self) {
        self.check_dir();
        let (now_ms, log) = (self.now.ms(), self.writer.log());
        self.scrubber
            .turn(now_ms, log, &self.dir, &self.counters, &mut self.actions);
        // A local snapshot must lie within the log, so an installed one can be rewritten only after
        // the log has been reset to it.
        let damaged = self.scrubber.damaged_snapshot();
        self.snapshots
            .set_damaged(damaged.filter(|_| !self.writer.tail().is_resetting()));
    }

    pub(super) fn allocate_segments(&mut self) {
        let now_ms = self.now.ms();
        if !self.is_freeing_space() {
            let may_use_reserve = match self.space {
                DiskSpace::Available => false,
                DiskSpace::Full | DiskSpace::Compacted => !self.could_snapshot_free_space(),
                DiskSpace::Exhausted => true,
            };
            self.allocator.allocate_next(
                now_ms,
                may_use_reserve,
                &mut self.writer,
                &mut self.actions,
            );
        }
        let is_allowed = self.may_snapshot() && !self.space.is_full();
        self.allocator
            .preallocate(now_ms, is_allowed, &mut self.writer, &mut self.actions);
    }

    pub(super) fn take_snapshot(&mut self) {
        // A concurrent allocation could take the space that is freed for the snapshot.
        if !self.may_snapshot() || self.space.needs_snapshot() && self.allocator.is_busy() {
            return;
        }
        self.snapshots.turn(
            self.now.ms(),
            self.space,
            self.writer.log(),
            (&self.core, self.cluster.as_ref().map(|it| &it.peers)),
            &mut self.dispatcher,
            &mut self.actions,
        );
    }

    /// Whether a snapshot is being written on a full disk. Nothing else may take space meanwhile.
    pub(super) fn is_freeing_space(&self) -> bool {
        self.space.needs_snapshot() && self.snapshots.in_progress().is_some()
    }

    fn could_snapshot_free_space(&self) -> bool {
        self.has_replayed() && self.log().could_recycle() && !self.writer.tail().is_resetting()
    }

    fn may_snapshot(&self) -> bool {
        self.has_replayed() && self.restore.is_done() && self.writer.is_open()
    }

    /// A single node can apply its log only once it has written its no-op.
    fn has_replayed(&self) -> bool {
        self.cluster.is_some() || self.is_ready()
    }
}
