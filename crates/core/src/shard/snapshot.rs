//! Sends a shard's part of a snapshot to the replica, one chunk per turn.

use ticketing_raftlog::LogIndex;

use crate::channels::Sender;
use crate::channels::messages::SnapshotChunk;
use crate::locks::LockTable;

/// The progress of copying this shard's locks into a snapshot.
#[derive(Default)]
pub(super) enum Capture {
    #[default]
    Idle,
    Copying(LogIndex),
    /// The chunk is waiting for channel capacity.
    Blocked(SnapshotChunk),
}

impl Capture {
    pub fn is_blocked(&self) -> bool {
        matches!(self, Self::Blocked(_))
    }

    pub fn begin(&mut self, index: LogIndex) {
        assert!(matches!(self, Self::Idle), "a capture is in progress");
        *self = Self::Copying(index);
    }

    /// Ends a capture early. The replica still expects a last chunk.
    pub fn abort(&mut self) {
        match self {
            Self::Idle => {}
            Self::Copying(index) => *self = Self::Blocked(empty_chunk(*index)),
            Self::Blocked(chunk) => chunk.more = false,
        }
    }

    /// Sends one chunk of up to `locks` locks. Returns whether the next can be tried immediately.
    pub fn send_chunk(
        &mut self,
        table: &mut LockTable,
        locks: u32,
        channel: &Sender<SnapshotChunk>,
    ) -> bool {
        let chunk = match std::mem::take(self) {
            Self::Idle => return false,
            Self::Blocked(chunk) => chunk,
            Self::Copying(index) => {
                let mut chunk = empty_chunk(index);
                let captured = table.snapshot_chunk(locks, &mut chunk.bytes);
                (chunk.locks, chunk.more) = (captured.locks, captured.more);
                chunk
            }
        };
        let (index, more) = (chunk.index, chunk.more);
        *self = match channel.try_send(chunk) {
            Ok(()) if more => Self::Copying(index),
            Ok(()) => Self::Idle,
            Err(chunk) => Self::Blocked(chunk),
        };
        matches!(self, Self::Copying(_))
    }
}

fn empty_chunk(index: LogIndex) -> SnapshotChunk {
    SnapshotChunk {
        index,
        locks: 0,
        bytes: Vec::new(),
        more: false,
    }
}
