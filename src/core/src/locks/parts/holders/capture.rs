//! Captures a point-in-time snapshot of the holders while commands continue to be applied.
//!
//! A cursor scans the holders in chunks. A holder that is removed before the cursor reaches it is copied
//! first (copy-on-write), so even a large table never pauses the shard
//! (`docs/adr/0003-incremental-snapshots.md`).

use std::ops::Range;

use crate::locks::limits::SET_KEYS_MAX;
use crate::locks::types::{HELD_LOCK_BYTES_MAX, HELD_SET_BYTES_MAX, HeldLock, HolderId, Shape};

// So a key set counts as this many locks toward the size of a chunk.
const _: () = assert!(HELD_SET_BYTES_MAX <= SET_KEYS_MAX * HELD_LOCK_BYTES_MAX);

/// The result of [`crate::locks::LockTable::snapshot_chunk`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CaptureChunk {
    /// The number of locks and key sets written.
    pub locks: u32,
    /// Whether more chunks follow.
    pub more: bool,
}

pub struct Capture {
    at_ms: u64,
    /// The holder IDs that remain to be scanned.
    unscanned: Range<u32>,
    /// The records of the holders that were removed before the scan reached them.
    preserved: Vec<u8>,
    /// Bytes of `preserved` already emitted.
    taken: usize,
}

impl Capture {
    pub fn new(at_ms: u64, holder_bound: u32) -> Self {
        Self {
            at_ms,
            unscanned: 0..holder_bound,
            preserved: Vec::new(),
            taken: 0,
        }
    }

    pub fn at_ms(&self) -> u64 {
        self.at_ms
    }

    pub fn preserve(&mut self, id: HolderId, record: &HeldLock<'_>) {
        if self.unscanned.contains(&id.0) {
            record.encode(&mut self.preserved);
        }
    }

    /// `record_of` returns `None` for an ID that does not belong in the snapshot.
    pub fn next_chunk<'a>(
        &mut self,
        max_locks: u32,
        record_of: impl Fn(HolderId) -> Option<HeldLock<'a>>,
        out: &mut Vec<u8>,
    ) -> CaptureChunk {
        let (mut locks, mut scanned) = (0, 0);
        while scanned < max_locks {
            let record = if self.taken < self.preserved.len() {
                let (record, rest) = HeldLock::decode(&self.preserved[self.taken..])
                    .expect("a preserved record decodes");
                self.taken = self.preserved.len() - rest.len();
                Some(record)
            } else if let Some(id) = self.unscanned.next() {
                record_of(HolderId(id))
            } else {
                break;
            };
            scanned += match record.map(|it| it.shape) {
                Some(Shape::Set(..)) => SET_KEYS_MAX as u32,
                _ => 1,
            };
            if let Some(record) = record {
                record.encode(out);
                locks += 1;
            }
        }
        if self.taken == self.preserved.len() {
            self.preserved.clear();
            self.taken = 0;
        }
        let more = !self.unscanned.is_empty() || !self.preserved.is_empty();
        CaptureChunk { locks, more }
    }
}
