//! Schedules and writes local snapshots, one at a time.
//!
//! A marker is sent to every shard in log order. Each shard captures its locks at that point and
//! streams them in chunks, which a helper thread writes. Requests are served throughout.

use std::io;

use ticketing_raftlog::fs::File;
use ticketing_raftlog::raft::{Core, EntryId, Snapshot};
use ticketing_raftlog::snapshot::SNAPSHOT_TRAILER_BYTES;
use ticketing_raftlog::{Log, LogIndex, Reserve, SnapshotMeta, SnapshotSpec, SnapshotWriter};
use xxhash_rust::xxh3::xxh3_64;

use crate::bug;
use crate::channels::Receiver;
use crate::channels::messages::{FromReplica, SnapshotChunk};
use crate::disk::{disk_error, is_full, restore_reserve, was_deleted};
use crate::fatal::FatalError;
use crate::limits::{SNAPSHOT_CHUNKS_WAITING, SNAPSHOT_RETRY_MS, SNAPSHOT_SEGMENT_FILES};
use crate::metrics::counters::ReplicaCounters;
use crate::peers::Peers;

use super::DiskSpace;
use super::retention::{Retention, SnapshotPolicy};
use super::submit::Submit;
use crate::replica::dispatch::Dispatcher;

pub(crate) struct Snapshots {
    policy: SnapshotPolicy,
    from_shards: Receiver<SnapshotChunk>,
    shards: usize,
    // Log bytes appended since the last snapshot.
    log_bytes: u64,
    log_entries: u64,
    // Disk space set aside for taking a snapshot on a full disk.
    reserve: Reserve,
    retry_ms: u64,
    // A lagging peer needs a snapshot, or the last one failed.
    wanted: bool,
    // The newest snapshot's last entry, if that snapshot must be written again.
    damaged: Option<EntryId>,
    state: State,
}

enum State {
    Idle,
    InProgress(InProgress),
    /// The snapshot was abandoned, and this many shards are still sending chunks.
    Discarding(usize),
}

struct InProgress {
    meta: SnapshotMeta,
    // `None` while a background thread is writing the snapshot.
    writer: Option<SnapshotWriter>,
    // Whether the disk was full, so reserved space was freed for this snapshot.
    uses_reserve: bool,
    shards_left: usize,
    log_bytes: u64,
    log_entries: u64,
    // Whether a snapshot received from the leader has made this local snapshot obsolete.
    is_obsolete: bool,
}

/// A blocking step of writing a snapshot.
#[derive(Debug)]
pub(crate) enum SnapshotOp {
    Create {
        spec: SnapshotSpec,
        uses_reserve: bool,
    },
    Write(SnapshotWriter, Vec<SnapshotChunk>),
    Finish(SnapshotWriter),
    Abandon(SnapshotWriter),
}

#[derive(Debug)]
pub(crate) enum SnapshotProgress {
    Open(SnapshotWriter),
    Finished(Snapshot, File),
    Abandoned,
}

/// A completed local snapshot.
pub(crate) struct Written {
    pub(crate) meta: SnapshotMeta,
    pub(crate) snapshot: Snapshot,
    pub(crate) file: File,
    pub(crate) retention: Retention,
}

impl Snapshots {
    pub(crate) fn new(
        policy: SnapshotPolicy,
        from_shards: Receiver<SnapshotChunk>,
        shards: usize,
        log: &Log,
    ) -> Self {
        Self {
            policy,
            from_shards,
            shards,
            log_bytes: log.bytes_after(log.index().base()),
            log_entries: log.index().entries(),
            reserve: log.reserve(),
            retry_ms: 0,
            wanted: false,
            damaged: None,
            state: State::Idle,
        }
    }

    /// Counts appended bytes and entries towards the thresholds that trigger the next snapshot.
    pub(crate) fn appended(&mut self, bytes: u64, entries: u64) {
        self.log_bytes += bytes;
        self.log_entries += entries;
    }

    /// Requests a snapshot for a lagging peer.
    pub(crate) fn want(&mut self) {
        self.wanted = true;
    }

    pub(crate) fn set_damaged(&mut self, last: Option<EntryId>) {
        self.damaged = last;
    }

    /// Cancels the local snapshot in progress, because a snapshot from the leader was installed.
    pub(crate) fn forget(&mut self) {
        if let State::InProgress(current) = &mut self.state {
            current.is_obsolete = true;
        }
        self.wanted = false;
        self.log_bytes = 0;
        self.log_entries = 0;
    }

    /// The last entry of the snapshot in progress.
    pub(crate) fn in_progress(&self) -> Option<EntryId> {
        match &self.state {
            State::InProgress(current) => Some(current.meta.last()),
            _ => None,
        }
    }

    /// Whether a background thread is writing a snapshot.
    pub(crate) fn is_busy(&self) -> bool {
        matches!(&self.state, State::InProgress(current) if current.writer.is_none())
    }

    /// The time of the next retry, if any.
    pub(crate) fn next_deadline_ms(&self, now_ms: u64) -> Option<u64> {
        (self.retry_ms > now_ms).then_some(self.retry_ms)
    }

    /// Whether a snapshot is due but has not started.
    pub(crate) fn is_waiting(&self, now_ms: u64, space: DiskSpace, log: &Log) -> bool {
        // Once the disk is known to be full, a retry can use the reserve, so it need not wait.
        matches!(self.state, State::Idle)
            && (now_ms >= self.retry_ms || space == DiskSpace::Full)
            && (self.is_due(space, log) || log.repair_index().is_some())
    }

    /// Starts or continues taking a snapshot. It covers only entries that are already on disk.
    pub(crate) fn turn(
        &mut self,
        now_ms: u64,
        space: DiskSpace,
        log: &Log,
        (core, peers): (&Core, Option<&Peers>),
        dispatcher: &mut Dispatcher,
        actions: &mut impl Submit<(SnapshotOp, Reserve)>,
    ) {
        if let State::InProgress(current) = &mut self.state
            && let Some(writer) = current.writer.take()
        {
            let chunks = receive_chunks(
                &self.from_shards,
                current.meta.index,
                &mut current.shards_left,
            );
            if current.is_obsolete {
                self.start(SnapshotOp::Abandon(writer), actions);
            } else if !chunks.is_empty() {
                self.start(SnapshotOp::Write(writer, chunks), actions);
            } else if current.shards_left == 0 {
                self.start(SnapshotOp::Finish(writer), actions);
            } else {
                current.writer = Some(writer);
            }
        }
        if let State::Discarding(shards_left) = &mut self.state {
            while let Some(chunk) = self.from_shards.try_recv() {
                *shards_left -= usize::from(!chunk.more);
            }
            if *shards_left == 0 {
                self.state = State::Idle;
            }
        }
        // A snapshot for a repair waits until it can cover all damaged segments.
        if self.is_waiting(now_ms, space, log)
            && let Some(last @ EntryId { index, .. }) = dispatcher.dispatched().or(self.damaged)
            && index <= core.persisted()
            && (index > log.index().base() || self.damaged.is_some())
            && (self.is_due(space, log) || log.repair_index() <= Some(index))
            && let Some(config) = core.config_at(index)
        {
            dispatcher.broadcast(|| FromReplica::Snapshot { index });
            let peers = peers.filter(|_| !bug::SnapshotForgetsRemoved.injected());
            let spec = SnapshotSpec {
                token_offset: dispatcher.token_offsets.get(last.term).unwrap_or(0),
                removed: peers.map_or_else(Vec::new, |it| it.removed().to_vec()),
                ..log.snapshot_spec_at(last, config)
            };
            self.begin(spec, space.needs_snapshot(), actions);
        }
    }

    /// Completes a [`SnapshotOp`]. Returns the snapshot once it is durable.
    pub(crate) fn disk_done(
        &mut self,
        now_ms: u64,
        result: io::Result<SnapshotProgress>,
        space: &mut DiskSpace,
        log: &Log,
        counters: &ReplicaCounters,
    ) -> Result<Option<Written>, FatalError> {
        let State::InProgress(current) = &mut self.state else {
            unreachable!("a write completed without a snapshot in progress");
        };
        match result {
            Ok(SnapshotProgress::Open(writer)) => current.writer = Some(writer),
            Ok(SnapshotProgress::Abandoned) => self.state = State::Discarding(current.shards_left),
            Ok(SnapshotProgress::Finished(..)) if current.is_obsolete => self.state = State::Idle,
            Ok(SnapshotProgress::Finished(snapshot, file)) => {
                let (meta, bytes) = (current.meta, snapshot.bytes);
                tracing::info!(index = meta.index.0, bytes, "snapshot written");
                counters.snapshots.add(1);
                counters.snapshot_index.set(current.meta.index.0);
                counters.snapshot_bytes.set(bytes);
                self.log_bytes = self.log_bytes.saturating_sub(current.log_bytes);
                self.log_entries = self.log_entries.saturating_sub(current.log_entries);
                let retention = Retention::new(&self.policy, bytes, log, space.needs_snapshot());
                if space.is_full() {
                    *space = DiskSpace::Compacted;
                }
                self.retry_ms = 0;
                self.wanted = false;
                self.state = State::Idle;
                return Ok(Some(Written {
                    meta,
                    snapshot,
                    file,
                    retention,
                }));
            }
            Err(error) if is_full(&error) || was_deleted(&error) => {
                tracing::warn!("cannot write a snapshot: {error}; will retry");
                if current.uses_reserve {
                    *space = DiskSpace::Exhausted;
                }
                (self.retry_ms, self.wanted) = (now_ms + SNAPSHOT_RETRY_MS, true);
                self.state = State::Discarding(current.shards_left);
            }
            Err(error) => return Err(disk_error(&error, "writing a snapshot")),
        }
        Ok(None)
    }

    fn is_due(&self, space: DiskSpace, log: &Log) -> bool {
        self.damaged.is_some()
            || self.log_entries > 0
                && (self.log_bytes >= self.policy.log_bytes
                    || self.log_entries >= self.policy.log_entries
                    || log.segment_files() >= SNAPSHOT_SEGMENT_FILES
                    || self.wanted
                    || space.needs_snapshot() && log.could_recycle())
    }

    fn begin(
        &mut self,
        spec: SnapshotSpec,
        uses_reserve: bool,
        actions: &mut impl Submit<(SnapshotOp, Reserve)>,
    ) {
        self.state = State::InProgress(InProgress {
            meta: spec.meta,
            writer: None,
            uses_reserve,
            shards_left: self.shards,
            log_bytes: self.log_bytes,
            log_entries: self.log_entries,
            is_obsolete: false,
        });
        self.start(SnapshotOp::Create { spec, uses_reserve }, actions);
    }

    fn start(&self, op: SnapshotOp, actions: &mut impl Submit<(SnapshotOp, Reserve)>) {
        actions.submit((op, self.reserve.clone()));
    }
}

impl SnapshotOp {
    pub(crate) fn run(self, reserve: &Reserve) -> io::Result<SnapshotProgress> {
        let result = match self {
            Self::Create { spec, uses_reserve } => {
                if uses_reserve {
                    reserve.release()?;
                }
                SnapshotWriter::create(&spec).map(SnapshotProgress::Open)
            }
            Self::Write(mut writer, chunks) => {
                let mut chunks = chunks.iter().filter(|chunk| chunk.locks > 0);
                match chunks.try_for_each(|chunk| writer.chunk(chunk.locks, &chunk.bytes)) {
                    Ok(()) => Ok(SnapshotProgress::Open(writer)),
                    Err(error) => {
                        // Report the original error. A leftover temporary file is deleted later.
                        let _ = writer.abandon();
                        Err(error)
                    }
                }
            }
            Self::Finish(writer) => {
                let last = writer.meta().last();
                writer.finish().and_then(|written| {
                    let snapshot = identify(&written.file, last)?;
                    Ok(SnapshotProgress::Finished(snapshot, written.file))
                })
            }
            Self::Abandon(writer) => writer.abandon().map(|()| SnapshotProgress::Abandoned),
        };
        result.inspect_err(|_| restore_reserve(reserve))
    }
}

/// Builds a snapshot's identifier. It includes a hash of the file's trailer, so that two different
/// files with the same log index get different identifiers. Blocks.
pub(crate) fn identify(file: &File, last: EntryId) -> io::Result<Snapshot> {
    let bytes = file.size()?;
    let mut trailer = [0; SNAPSHOT_TRAILER_BYTES];
    let trailer = &mut trailer[..bytes.min(SNAPSHOT_TRAILER_BYTES as u64) as usize];
    file.read_exact_at(trailer, bytes - trailer.len() as u64)?;
    let id = xxh3_64(trailer);
    Ok(Snapshot { last, bytes, id })
}

/// Receives the chunks for one write job.
fn receive_chunks(
    from_shards: &Receiver<SnapshotChunk>,
    index: LogIndex,
    shards_left: &mut usize,
) -> Vec<SnapshotChunk> {
    let mut chunks = Vec::new();
    while chunks.len() < SNAPSHOT_CHUNKS_WAITING
        && let Some(chunk) = from_shards.try_recv()
    {
        assert_eq!(
            chunk.index, index,
            "a shard sent a chunk that does not belong to the snapshot being written"
        );
        *shards_left -= usize::from(!chunk.more);
        chunks.push(chunk);
    }
    chunks
}

#[cfg(test)]
mod tests;
