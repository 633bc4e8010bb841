//! Sends a shard's part of a snapshot to the replica, one chunk per turn.

use ticketing_raftlog::LogIndex;

use crate::channels::Sender;
use crate::channels::messages::SnapshotChunk;
use crate::locks::LockTable;
use crate::rooms::RoomCapture;

/// The progress of copying this shard's rooms, and then its locks, into a snapshot.
#[derive(Default)]
pub(super) enum Capture {
    #[default]
    Idle,
    Copying(LogIndex, RoomCapture),
    /// The chunk is waiting for channel capacity.
    Blocked(SnapshotChunk, RoomCapture),
}

impl Capture {
    pub fn is_blocked(&self) -> bool {
        matches!(self, Self::Blocked(..))
    }

    pub fn begin(&mut self, index: LogIndex, rooms: RoomCapture) {
        assert!(matches!(self, Self::Idle), "a capture is in progress");
        *self = Self::Copying(index, rooms);
    }

    /// Ends a capture early. The replica still expects a last chunk.
    pub fn abort(&mut self) {
        match self {
            Self::Idle => {}
            Self::Copying(index, _) => {
                *self = Self::Blocked(empty_chunk(*index), RoomCapture::default())
            }
            Self::Blocked(chunk, _) => chunk.more = false,
        }
    }

    /// Sends one chunk of up to `locks` locks. Returns whether the next can be tried immediately.
    pub fn send_chunk(
        &mut self,
        table: &mut LockTable,
        locks: u32,
        channel: &Sender<SnapshotChunk>,
    ) -> bool {
        let (chunk, rooms) = match std::mem::take(self) {
            Self::Idle => return false,
            Self::Blocked(chunk, rooms) => (chunk, rooms),
            Self::Copying(index, mut rooms) => {
                let mut chunk = empty_chunk(index);
                if let Some((count, bytes)) = rooms.next_chunk() {
                    (chunk.locks, chunk.bytes, chunk.more) = (count, bytes, true);
                } else {
                    let captured = table.snapshot_chunk(locks, &mut chunk.bytes);
                    (chunk.locks, chunk.more) = (captured.locks, captured.more);
                }
                (chunk, rooms)
            }
        };
        let (index, more) = (chunk.index, chunk.more);
        *self = match channel.try_send(chunk) {
            Ok(()) if more => Self::Copying(index, rooms),
            Ok(()) => Self::Idle,
            Err(chunk) => Self::Blocked(chunk, rooms),
        };
        matches!(self, Self::Copying(..))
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
