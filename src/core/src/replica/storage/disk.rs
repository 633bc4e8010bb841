//! Disk operations as values. The driver runs them on other threads and returns their results.
//!
//! This module knows every component's operations, so the components use [`Submit`] instead of it.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use ticketing_raftlog::fs::{CallCounter, CleanupQueue};
use ticketing_raftlog::raft::Snapshot;
use ticketing_raftlog::{DirReport, HardStateStore, NodeState, Reserve, Segment, SnapshotReader};

use super::allocator::Allocate;
use super::cleaner::{self, CleanUp};
use super::dir_monitor::CheckDir;
use super::in_flight::{DiskOpKind, InFlight, OpId};
use super::log_reader::{LogRead, ReadLog, Reader};
use super::log_writer::{Append, LogOp, StateChange};
use super::restore::Chunk;
use super::scrubber::{Scrub, Scrubbed};
use super::snapshots::{SnapshotOp, SnapshotProgress};
use super::submit::Submit;
use crate::disk::restore_reserve;
use crate::peers;
use crate::replica::clocks::lease_clock::Save;
use crate::replica::cluster::snapshot_transfer::{
    Install, Installed, ReadChunk, StoreChunk, Stored,
};
use crate::replica::dropped_writes::SaveLeaseBound;

/// Work for the replica's driver. Pass each result to [`crate::replica::Replica::disk_done`]. Operations may
/// run concurrently and complete in any order.
#[derive(Debug)]
pub enum Action {
    /// Write to the log. At most one append is outstanding.
    Append(Append),
    /// Run a blocking operation.
    Disk(DiskOp),
    /// Close any file kept open for appends, so that deleting its segment frees the space.
    CloseSegment,
}

impl Append {
    /// Writes through the page cache. Blocks if `sync` is set.
    #[must_use]
    pub fn run(self) -> DiskDone {
        let mut result = self.segment.write_at(&self.bytes, self.offset);
        if self.sync {
            result = result.and_then(|()| self.segment.file().sync_data());
        }
        self.done(result)
    }

    /// Completes an append that the driver wrote itself.
    #[must_use]
    pub fn done(self, result: io::Result<()>) -> DiskDone {
        DiskDone(
            OpId::Append,
            Done::Append {
                append: self,
                result,
            },
        )
    }
}

/// A blocking disk operation other than an append.
#[derive(Debug)]
pub struct DiskOp {
    id: OpId,
    calls: CallCounter,
    cleanup: CleanupQueue,
    op: Box<Op>,
}

/// The result of an [`Append`] or a [`DiskOp`].
#[derive(Debug)]
pub struct DiskDone(pub(crate) OpId, pub(crate) Done);

impl DiskOp {
    /// Performs the operation. Blocks.
    #[must_use]
    pub fn run(self) -> DiskDone {
        self.calls.attach();
        let waiting_max = match *self.op {
            Op::Scrub(_) | Op::CheckDir(_) | Op::SaveCommitTimes(_) => {
                cleaner::WAITING_MAX_PERIODIC
            }
            _ => cleaner::WAITING_MAX,
        };
        let run = || self.op.run(&self.cleanup);
        DiskDone(self.id, self.cleanup.defer(waiting_max, run))
    }

    /// Whether the operation only closes, unmaps and unlinks files.
    #[must_use]
    pub fn is_cleanup(&self) -> bool {
        matches!(*self.op, Op::CleanUp(_))
    }

    #[must_use]
    pub fn kind(&self) -> DiskOpKind {
        match &*self.op {
            Op::State { .. } | Op::SaveLeaseBound(_) => DiskOpKind::WriteState,
            Op::SyncLog(_) => DiskOpKind::WriteLog,
            Op::ReadLog(read) => match read.reader {
                Reader::Shards => DiskOpKind::ReadLogForShards,
                Reader::Peer { .. } => DiskOpKind::ReadLogForPeer,
            },
            Op::Allocate(_) | Op::RestoreReserve(_) | Op::CleanUp(_) => DiskOpKind::Allocate,
            Op::Snapshot(_) => DiskOpKind::WriteSnapshot,
            Op::Restore(_) => DiskOpKind::LoadSnapshot,
            Op::ReadChunk(_) => DiskOpKind::ReadSnapshotForPeer,
            Op::StoreChunk(_) => DiskOpKind::StoreSnapshot,
            Op::Install(_) => DiskOpKind::InstallSnapshot,
            Op::Scrub(_) => DiskOpKind::Scrub,
            Op::CheckDir(_) => DiskOpKind::CheckDir,
            Op::SaveCommitTimes(_) => DiskOpKind::SaveCommitTimes,
            Op::Peers(_) => DiskOpKind::SavePeers,
        }
    }
}

impl DiskDone {
    /// The content of the state file, if the operation has made it durable.
    #[must_use]
    pub fn state(&self) -> Option<&NodeState> {
        match &self.1 {
            Done::State {
                store,
                result: Ok(()),
                ..
            } => Some(store.state()),
            _ => None,
        }
    }
}

#[derive(Debug)]
pub(crate) enum Op {
    State {
        store: Box<HardStateStore>,
        change: StateChange,
    },
    SyncLog(Vec<Arc<Segment>>),
    ReadLog(ReadLog),
    Allocate(Allocate),
    Snapshot((SnapshotOp, Reserve)),
    Restore(SnapshotReader),
    ReadChunk(ReadChunk),
    StoreChunk(StoreChunk),
    Install(Install),
    RestoreReserve(Reserve),
    Scrub(Scrub),
    CheckDir(CheckDir),
    SaveCommitTimes(Save),
    SaveLeaseBound(SaveLeaseBound),
    Peers(peers::DiskOp),
    CleanUp(CleanUp),
}

impl Op {
    fn run(self, cleanup: &CleanupQueue) -> Done {
        match self {
            Self::State { mut store, change } => {
                let result = change.write(&mut store);
                Done::State {
                    store,
                    change,
                    result,
                }
            }
            Self::SyncLog(segments) => {
                Done::SyncLog(segments.iter().try_for_each(|s| s.file().sync_data()))
            }
            Self::ReadLog(read) => Done::ReadLog(Box::new(read.run())),
            Self::Allocate(allocate) => Done::Allocate(allocate.run()),
            Self::Snapshot((op, reserve)) => Done::Snapshot(op.run(&reserve)),
            Self::Restore(reader) => Done::Restore(Box::new(Chunk::read(reader))),
            Self::ReadChunk(read) => Done::ReadChunk(Box::new(read.run())),
            Self::StoreChunk(store) => Done::StoreChunk(store.run()),
            Self::Install(install) => Done::Install {
                snapshot: install.snapshot(),
                result: install.run(),
            },
            Self::RestoreReserve(reserve) => {
                restore_reserve(&reserve);
                Done::RestoreReserve
            }
            Self::Scrub(scrub) => Done::Scrub(Box::new(scrub.run())),
            Self::CheckDir(check) => Done::CheckDir(Box::new(check.run())),
            Self::SaveCommitTimes(save) => Done::SaveCommitTimes(save.run()),
            Self::SaveLeaseBound(save) => Done::SaveLeaseBound(save.run()),
            Self::Peers(op) => Done::Peers(op.run()),
            Self::CleanUp(op) => Done::CleanUp(op.run(cleanup)),
        }
    }
}

#[derive(Debug)]
pub(crate) enum Done {
    Append {
        append: Append,
        result: io::Result<()>,
    },
    State {
        store: Box<HardStateStore>,
        change: StateChange,
        result: io::Result<()>,
    },
    SyncLog(io::Result<()>),
    ReadLog(Box<LogRead>),
    Allocate(io::Result<Segment>),
    Snapshot(io::Result<SnapshotProgress>),
    Restore(Box<Chunk>),
    ReadChunk(Box<ReadChunk>),
    StoreChunk(Stored),
    Install {
        snapshot: Snapshot,
        result: io::Result<Option<Box<Installed>>>,
    },
    RestoreReserve,
    Scrub(Box<Scrubbed>),
    CheckDir(Box<io::Result<DirReport>>),
    SaveCommitTimes(io::Result<()>),
    SaveLeaseBound(io::Result<()>),
    Peers(peers::DiskDone),
    CleanUp(io::Result<()>),
}

#[derive(Debug)]
pub(crate) struct Actions {
    // The actions that the driver has not taken yet.
    queue: VecDeque<Action>,
    started: u64,
    pub in_flight: InFlight,
    pub cleanup: CleanupQueue,
}

impl Actions {
    pub(crate) fn new(disk_timeout_ms: u64) -> Self {
        Self {
            queue: VecDeque::new(),
            started: 0,
            in_flight: InFlight::new(disk_timeout_ms),
            cleanup: CleanupQueue::default(),
        }
    }

    pub(crate) fn start(&mut self, op: Op) {
        self.started += 1;
        let id = match op {
            Op::CleanUp(_) => OpId::Cleanup(self.started),
            _ => OpId::Numbered(self.started),
        };
        let op = DiskOp {
            id,
            calls: CallCounter::default(),
            cleanup: self.cleanup.clone(),
            op: Box::new(op),
        };
        self.in_flight
            .begin(op.id, op.kind(), Some(op.calls.clone()));
        self.queue.push_back(Action::Disk(op));
    }

    pub(crate) fn pop(&mut self) -> Option<Action> {
        self.queue.pop_front()
    }
}

impl Submit<LogOp> for Actions {
    fn submit(&mut self, op: LogOp) {
        match op {
            LogOp::Append(append) => {
                self.in_flight
                    .begin(OpId::Append, DiskOpKind::WriteLog, None);
                self.queue.push_back(Action::Append(append));
            }
            LogOp::CloseSegment => self.queue.push_back(Action::CloseSegment),
            LogOp::Sync(segments) => self.start(Op::SyncLog(segments)),
            LogOp::State { store, change } => self.start(Op::State { store, change }),
        }
    }
}

macro_rules! submit_as {
    ($($op:ty => $variant:path,)*) => {$(
        impl Submit<$op> for Actions {
            fn submit(&mut self, op: $op) {
                self.start($variant(op));
            }
        }
    )*};
}

submit_as! {
    ReadLog => Op::ReadLog,
    Allocate => Op::Allocate,
    (SnapshotOp, Reserve) => Op::Snapshot,
    SnapshotReader => Op::Restore,
    ReadChunk => Op::ReadChunk,
    StoreChunk => Op::StoreChunk,
    Install => Op::Install,
    Scrub => Op::Scrub,
    CheckDir => Op::CheckDir,
    Save => Op::SaveCommitTimes,
    SaveLeaseBound => Op::SaveLeaseBound,
    CleanUp => Op::CleanUp,
}
