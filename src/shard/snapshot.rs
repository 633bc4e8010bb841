//! Captures and restores a shard's part of a snapshot.

use ticketing_raftlog::LogIndex;

use crate::channels::messages::{Restored, SnapshotChunk};
use crate::fatal::Fatal;
use crate::limits::SNAPSHOT_LOCKS_PER_CHUNK;
use crate::locks::{held_locks, key_hash};

use super::state::Shard;

/// The state of copying this shard's locks into a snapshot.
#[derive(Debug, Default)]
pub(super) struct CaptureState {
    index: Option<LogIndex>,
    // A snapshot chunk waiting to be sent because the channel was full.
    parked: Option<SnapshotChunk>,
}

impl CaptureState {
    pub(super) fn is_parked(&self) -> bool {
        self.parked.is_some()
    }
}

impl Shard {
    /// Starts copying this shard's locks for a snapshot at `index`, which must already be applied.
    pub(super) fn begin_capture(&mut self, now_ms: u64, index: LogIndex) {
        assert!(
            self.capture.index.is_none() && !self.capture.is_parked(),
            "a snapshot capture is already in progress"
        );
        self.table.begin_snapshot(now_ms);
        self.capture.index = Some(index);
    }

    /// Sends one chunk. Returns whether the next one can be tried immediately.
    pub(super) fn pump_capture(&mut self) -> bool {
        let chunk = match self.capture.parked.take() {
            Some(chunk) => chunk,
            None => {
                let Some(index) = self.capture.index else {
                    return false;
                };
                let mut bytes = Vec::new();
                let captured = self
                    .table
                    .snapshot_chunk(SNAPSHOT_LOCKS_PER_CHUNK, &mut bytes);
                if !captured.more {
                    self.capture.index = None;
                }
                SnapshotChunk {
                    index,
                    locks: captured.locks,
                    bytes,
                    more: captured.more,
                }
            }
        };
        match self.setup.to_snapshot.try_send(chunk) {
            Ok(()) => self.capture.index.is_some(),
            Err(chunk) => {
                self.capture.parked = Some(chunk);
                false
            }
        }
    }

    /// Clears the lock table before loading a snapshot from the leader. If a local snapshot is in
    /// progress, cuts it short by marking the next chunk as the last.
    pub(super) fn reset(&mut self, now_ms: u64) {
        self.table.reset(now_ms, &mut self.outputs);
        let waiting = self.capture.parked.as_mut().filter(|chunk| chunk.more);
        if let Some(index) = self.capture.index.take() {
            match waiting {
                Some(chunk) => chunk.more = false,
                None => {
                    self.capture.parked = Some(SnapshotChunk {
                        index,
                        locks: 0,
                        bytes: Vec::new(),
                        more: false,
                    });
                }
            }
        }
    }

    /// Loads locks from a snapshot. Exits if one is invalid.
    pub(super) fn restore(&mut self, now_ms: u64, restored: &Restored) {
        for lock in held_locks(&restored.locks) {
            let loaded = lock.is_ok_and(|lock| {
                let hash = key_hash(self.setup.key_seed, lock.key);
                self.table.restore_lock(now_ms, hash, &lock)
            });
            if !loaded {
                Fatal::Corrupt.exit(format_args!(
                    "the snapshot at index {} has a duplicate or invalid lock; it is damaged or \
                     from another version; do not restart on this data directory",
                    restored.index
                ));
            }
        }
        self.table.restored_up_to(restored.index.0);
    }
}
