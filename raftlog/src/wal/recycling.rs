//! Preallocates the next log segment, compacts the log, and reuses old segment files.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::log::Log;

use crate::bug;
use crate::limits::{MAX_SEGMENTS, SEGMENT_HEADER_BYTES};
use crate::raft::{ConfigEntry, EntryId};
use crate::snapshot::{
    InstallSpec, Reserve, SnapshotMeta, SnapshotScrub, SnapshotSpec, path_of, received_path,
};
use crate::types::{LogIndex, SegmentId};
use crate::wal::segment::{Segment, SegmentSpec};

impl Log {
    /// Returns the parameters for preallocating the next log segment; pass them to
    /// [`Segment::create`] on a blocking thread. Reuses the oldest compacted segment if there is
    /// one.
    ///
    /// Returns `None` if the next segment exists or was already requested, or at
    /// [`crate::limits::MAX_SEGMENTS`].
    pub fn wants_spare(&mut self) -> Option<SegmentSpec> {
        self.retire();
        // Request a spare even if one exists, because creating it deletes the damaged files.
        let can_delete = self.is_damaged() && self.segments[0].segment_id() > self.damaged;
        if self.has_spare() && !can_delete || self.spare_requested {
            return None;
        }
        self.next_spare()
    }

    /// Like [`Log::wants_spare`], but requests an extra segment while the log is idle, so that none
    /// has to be zero-filled under load. Returns `None` once the segments can hold all entries
    /// between two snapshots.
    pub fn wants_spare_ahead(&mut self) -> Option<SegmentSpec> {
        self.could_use_spare_ahead().then(|| self.next_spare())?
    }

    /// Whether the log should preallocate an extra segment while it is idle.
    #[must_use]
    pub fn could_use_spare_ahead(&self) -> bool {
        // Do not preallocate while a compacted segment is available: reusing it is cheap.
        self.has_spare()
            && !self.spare_requested
            && self.retired.is_empty()
            && self.segment_files() <= self.retired_max
            && may_grow(self.segment_files())
    }

    fn next_spare(&mut self) -> Option<SegmentSpec> {
        while self.retired.len() > self.retired_max
            || self.retired.front().is_some_and(|(oldest, readers)| {
                // A mapped file must not be overwritten, and its read may never end. It can be deleted.
                readers.strong_count() > 0
                    || oldest.segment_bytes != self.segment_bytes
                    || oldest.segment_id <= self.damaged
            })
        {
            let oldest = self.retired.pop_front().map(|(it, _)| it.segment_id);
            self.surplus.extend(oldest);
        }
        // `surplus` segments do not count toward the segment limit, because they are deleted before
        // a new one is created.
        if self.retired.is_empty() && !may_grow(self.segments.len()) {
            return None;
        }
        self.spare_requested = true;
        self.reusing = self.retired.pop_front().map(|(it, _)| it.segment_id);
        Some(SegmentSpec {
            fs: self.fs.clone(),
            dir: self.dir.clone(),
            cluster_id: self.cluster_id,
            segment_id: self.next_id,
            segment_bytes: self.segment_bytes,
            salt: self.planner.salt(),
            surplus: self.surplus.clone(),
            reuse: self.reusing,
            is_awaited: Arc::clone(&self.awaits_spare),
        })
    }

    /// Adds a preallocated segment file, for use when the current segment is full.
    ///
    /// # Panics
    /// If `segment` is not the segment that the log requested.
    pub fn add_spare(&mut self, segment: Segment) {
        assert!(
            self.spare_requested && segment.segment_id() == self.next_id,
            "received a preallocated segment that the log did not request"
        );
        self.spare_requested = false;
        self.awaits_spare.store(false, Ordering::Relaxed);
        self.surplus.clear();
        self.reusing = None;
        self.next_id = SegmentId(self.next_id.0 + 1);
        self.spares.push_back(segment);
    }

    /// Reports that creating a segment failed, so that [`Log::wants_spare`] requests it again.
    pub fn spare_failed(&mut self) {
        self.spare_requested = false;
        // The old segment file that was being recycled may still exist. Queue it for deletion,
        // because segment files must be removed oldest first.
        self.surplus.extend(self.reusing.take());
    }

    /// The parameters for writing a snapshot at `index`. `config` is the configuration in effect
    /// there ([`crate::raft::Core::config_at`]).
    ///
    /// # Panics
    /// If there is no written entry at `index`.
    #[must_use]
    pub fn snapshot_spec(&self, index: LogIndex, config: ConfigEntry) -> SnapshotSpec {
        let Some(term) = self.term_at(index) else {
            panic!("no log entry at snapshot index {index}");
        };
        self.snapshot_spec_at(EntryId { term, index }, config)
    }

    /// Like [`Log::snapshot_spec`], but does not read the entry, which may be damaged.
    #[must_use]
    pub fn snapshot_spec_at(&self, last: EntryId, config: ConfigEntry) -> SnapshotSpec {
        let EntryId { term, index } = last;
        SnapshotSpec {
            fs: self.fs.clone(),
            dir: self.snapshot_dir.clone(),
            cluster_id: self.cluster_id,
            meta: SnapshotMeta {
                index,
                term,
                position: self.planner.synced_end(),
            },
            config,
            token_offset: 0,
            removed: Vec::new(),
        }
    }

    /// Starts to verify the newest snapshot, whose index is at least `index`.
    #[must_use]
    pub fn scrub_snapshot(&self, index: LogIndex) -> SnapshotScrub {
        SnapshotScrub {
            fs: self.fs.clone(),
            dir: self.snapshot_dir.clone(),
            cluster_id: self.cluster_id,
            index,
            reader: None,
        }
    }

    #[must_use]
    pub fn snapshot_path(&self, index: LogIndex) -> std::path::PathBuf {
        path_of(&self.snapshot_dir, index)
    }

    /// The parameters for installing a snapshot received from the leader.
    #[must_use]
    pub fn install_spec(&self) -> InstallSpec {
        InstallSpec {
            fs: self.fs.clone(),
            dir: self.snapshot_dir.clone(),
            received: received_path(&self.snapshot_dir),
            cluster_id: self.cluster_id,
        }
    }

    /// Returns the placeholder file that reserves one segment's worth of disk space, so that a
    /// snapshot can still be written when the disk fills up.
    #[must_use]
    pub fn reserve(&self) -> Reserve {
        Reserve::new(&self.fs, &self.snapshot_dir, u64::from(self.segment_bytes))
    }

    /// Whether a new snapshot would free a segment for reuse.
    #[must_use]
    pub fn could_recycle(&self) -> bool {
        self.segments.len() > 1
    }

    /// Compacts the log up to a durable snapshot. Fully covered segments become reusable.
    ///
    /// # Panics
    /// If the snapshot is past the end of the log.
    pub fn recycle(&mut self, snapshot: &SnapshotMeta) {
        self.index.compact(snapshot.index, snapshot.term);
        self.covered = self.covered.max(Some(snapshot.index));
        self.retire();
    }

    /// Frees space on a full disk after installing the leader's snapshot at `index`. If the log
    /// ends before `index`, it is obsolete, so all segments but the last become reusable.
    ///
    /// No write may be in flight, and the old entries must not be read afterward.
    pub fn discard_if_superseded(&mut self, index: LogIndex) {
        let end = self.index.next_index();
        if end > index || end.previous() <= self.index.base() {
            return;
        }
        self.index.compact(end.previous(), self.index.last_term());
        self.covered = self.covered.max(Some(index));
        self.retire();
    }

    /// The size in bytes of the log after `index`, counted in whole batches.
    #[must_use]
    pub fn bytes_after(&self, index: LogIndex) -> u64 {
        let Some(span) = self.index.at_or_after(index.next()) else {
            return 0;
        };
        let from = span.position;
        self.segments
            .iter()
            .filter(|segment| segment.segment_id() >= from.segment_id())
            .map(|segment| {
                let begin = if segment.segment_id() == from.segment_id() {
                    from.offset()
                } else {
                    SEGMENT_HEADER_BYTES as u32
                };
                u64::from(segment.written_bytes() - begin)
            })
            .sum()
    }

    /// The number of segment files, including preallocated ones and those awaiting reuse.
    #[must_use]
    pub fn segment_files(&self) -> usize {
        self.segments.len()
            + self.retired.len()
            + self.surplus.len()
            + self.spares.len()
            + usize::from(self.spare_requested)
    }

    /// Marks the oldest segments as reusable if they are fully compacted. Does nothing without a
    /// snapshot, because recovery then needs the log's first batch.
    fn retire(&mut self) {
        let Some(covered) = self.covered else {
            return;
        };
        let needed_from = covered.min(self.index.base()).next();
        while let (Some(oldest), Some(next)) = (self.segments.front(), self.segments.get(1)) {
            if next.first_index().is_none_or(|first| first > needed_from)
                || bug::ReadStopsRecycling.injected() && Arc::strong_count(oldest) > 1
            {
                return;
            }
            let retired = (oldest.layout(), Arc::downgrade(oldest));
            self.segments.pop_front();
            self.retired.push_back(retired);
        }
    }
}

fn may_grow(segments: usize) -> bool {
    segments < MAX_SEGMENTS
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::MemFs;
    use crate::{DataDir, OpenOptions, blocking};

    #[test]
    fn a_segment_that_appends_wait_for_is_synced_only_once() {
        let disk = MemFs::new();
        let options = OpenOptions {
            fs: disk.fs(),
            segment_bytes: 8 << 20,
            now_unix_s: 1_700_000_000,
            ..OpenOptions::default()
        };
        let mut log = DataDir::open_single("/data".as_ref(), &options)
            .unwrap()
            .log;
        let spec = log.wants_spare().unwrap();
        // Filling takes 64 writes, and normally as many syncs.
        let is_created_in_100_steps = || {
            disk.fail_after(Some(100));
            let created = Segment::create(&spec);
            disk.fail_after(None);
            created.is_ok()
        };
        assert!(!is_created_in_100_steps());
        while let Ok(mark) = log.mark(Vec::new()) {
            blocking::append(&mut log, mark).unwrap();
        }
        assert!(is_created_in_100_steps());
    }

    #[test]
    fn segment_count_is_bounded() {
        assert!(may_grow(MAX_SEGMENTS - 1));
        assert!(!may_grow(MAX_SEGMENTS));
    }
}
