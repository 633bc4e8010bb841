//! Sending, receiving and installing snapshots (Raft paper, section 7).
//!
//! Chunks are read and written inline, without syncing. Installation runs as a disk operation.

use std::io;
use std::path::Path;

use ticketing_raftlog::fs::{File, Fs};
use ticketing_raftlog::raft::{ConfigEntry, Core, EntryId, Input, Snapshot};
use ticketing_raftlog::snapshot::{InstallSpec, SNAPSHOT_TRAILER_BYTES};
use ticketing_raftlog::{Log, Reserve, SnapshotMeta, SnapshotReader};
use xxhash_rust::xxh3::xxh3_64;

use super::disk::{Actions, Op};
use crate::disk::{disk_error, is_full, restore_reserve, with_reserve};
use crate::fatal::FatalError;
use crate::limits::{FULL_REMINDER_MS, SNAPSHOT_RETRY_MS};

/// The snapshots that can be sent to peers, oldest first. The files stay open, so they remain
/// readable after a newer snapshot replaces them.
#[derive(Debug, Default)]
pub(super) struct SnapshotSender {
    files: Vec<(Snapshot, File)>,
}

impl SnapshotSender {
    /// Adds the newest snapshot and returns its identifier. Notify Raft only afterward, because it
    /// may send a chunk immediately.
    pub(super) fn add(&mut self, meta: &SnapshotMeta, file: File) -> Result<Snapshot, FatalError> {
        let snapshot = identify(&file, meta.last())
            .map_err(|error| disk_error(&error, "reading a snapshot"))?;
        // A repair can rewrite a snapshot with the same content.
        self.files.retain(|(known, _)| *known != snapshot);
        self.files.push((snapshot, file));
        Ok(snapshot)
    }

    /// Closes the older snapshots that are no longer being sent, which frees their disk space.
    pub(super) fn close_unused(&mut self, core: &Core) {
        if let [_, .., (newest, _)] = self.files[..] {
            self.files.retain(|(known, _)| {
                *known == newest
                    || known.last.index > newest.last.index
                    || core.sends_snapshot(known)
            });
        }
    }

    pub(super) fn read(&self, snapshot: &Snapshot, offset: u64, bytes: u32) -> Vec<u8> {
        let Some((_, file)) = self.files.iter().find(|(known, _)| known == snapshot) else {
            unreachable!("Raft sends {snapshot:?}, whose file is not open");
        };
        let mut chunk = vec![0; bytes as usize];
        if let Err(error) = file.read_exact_at(&mut chunk, offset) {
            // Send the chunk anyway. The peer rejects the snapshot and starts over, and meanwhile
            // the scrubber repairs the file.
            tracing::warn!("cannot read the snapshot for a peer: {error}");
        }
        chunk
    }
}

/// Builds a snapshot's identifier. It includes a hash of the file's trailer, so that two different
/// files with the same log index get different identifiers.
fn identify(file: &File, last: EntryId) -> io::Result<Snapshot> {
    let bytes = file.size()?;
    let mut trailer = [0; SNAPSHOT_TRAILER_BYTES];
    let trailer = &mut trailer[..bytes.min(SNAPSHOT_TRAILER_BYTES as u64) as usize];
    file.read_exact_at(trailer, bytes - trailer.len() as u64)?;
    let id = xxh3_64(trailer);
    Ok(Snapshot { last, bytes, id })
}

/// Receives a snapshot from the leader.
#[derive(Debug, Default)]
pub(super) struct SnapshotReceiver {
    state: State,
    // When the last disk-full warning was logged.
    warned_ms: Option<u64>,
}

#[derive(Debug, Default)]
enum State {
    #[default]
    Idle,
    Receiving(File),
    /// The snapshot did not fit on the disk, and is requested again later.
    DiskFull {
        snapshot: Snapshot,
        retry_ms: u64,
    },
}

impl SnapshotReceiver {
    pub(super) fn next_deadline_ms(&self) -> Option<u64> {
        match self.state {
            State::DiskFull { retry_ms, .. } => Some(retry_ms),
            _ => None,
        }
    }

    /// Returns the input that restarts a transfer that failed on a full disk, once that is due.
    pub(super) fn tick(&mut self, now_ms: u64) -> Option<Input> {
        match self.state {
            State::DiskFull { snapshot, retry_ms } if now_ms >= retry_ms => {
                self.state = State::Idle;
                Some(Input::SnapshotInstalled {
                    snapshot,
                    valid: false,
                })
            }
            _ => None,
        }
    }

    /// Writes a chunk. Offset 0 starts a new file.
    pub(super) fn store(&mut self, log: &Log, offset: u64, chunk: &[u8]) -> io::Result<()> {
        let path = log.install_spec().received_path();
        // If the disk is full, use the reserved space: installing this snapshot frees log segments.
        with_reserve(&log.reserve(), || {
            self.write(log.fs(), &path, offset, chunk)
        })
    }

    fn write(&mut self, fs: &Fs, path: &Path, offset: u64, chunk: &[u8]) -> io::Result<()> {
        if offset == 0 {
            self.state = State::Receiving(fs.create(path)?);
        }
        let State::Receiving(file) = &self.state else {
            unreachable!("a snapshot transfer must start at offset 0");
        };
        file.write_at(chunk, offset)
    }

    /// Starts validating the received snapshot and making it the current one.
    pub(super) fn install(
        &mut self,
        snapshot: Snapshot,
        config: ConfigEntry,
        log: &Log,
        actions: &mut Actions,
    ) {
        let State::Receiving(received) = std::mem::take(&mut self.state) else {
            unreachable!("a snapshot must be received before it is installed");
        };
        let (index, bytes) = (snapshot.last.index, snapshot.bytes);
        tracing::info!(%index, bytes, "installing the leader's snapshot");
        actions.start(Op::Install(Install {
            snapshot,
            config,
            received,
            fs: log.fs().clone(),
            spec: log.install_spec(),
            reserve: log.reserve(),
        }));
    }

    /// Handles a failure to store or install `snapshot`. On a full disk, deletes the received file
    /// and schedules a retry. Any other error is fatal.
    pub(super) fn failed(
        &mut self,
        now_ms: u64,
        snapshot: Snapshot,
        error: &io::Error,
        log: &Log,
    ) -> Result<(), FatalError> {
        if !is_full(error) {
            return Err(disk_error(error, "storing the leader's snapshot"));
        }
        let retry_ms = now_ms + SNAPSHOT_RETRY_MS;
        self.state = State::DiskFull { snapshot, retry_ms };
        if self
            .warned_ms
            .is_none_or(|warned_ms| now_ms >= warned_ms + FULL_REMINDER_MS)
        {
            self.warned_ms = Some(now_ms);
            tracing::warn!(
                index = %snapshot.last.index,
                bytes = snapshot.bytes,
                "cannot store the leader's snapshot ({error}); this node cannot catch up until \
                 space is freed in the data directory's file system"
            );
        }
        let removed = log
            .fs()
            .remove_if_present(&log.install_spec().received_path());
        removed.map_err(|error| disk_error(&error, "deleting a partly received snapshot"))
    }
}

/// The blocking part of an installation.
#[derive(Debug)]
pub(super) struct Install {
    snapshot: Snapshot,
    config: ConfigEntry,
    received: File,
    fs: Fs,
    spec: InstallSpec,
    reserve: Reserve,
}

/// An installed snapshot, opened twice: to restore the locks, and to send to peers.
#[derive(Debug)]
pub(super) struct Installed {
    pub reader: SnapshotReader,
    pub file: File,
}

impl Install {
    pub(super) fn snapshot(&self) -> Snapshot {
        self.snapshot
    }

    /// Returns `None` if the received file is invalid.
    pub(super) fn run(self) -> io::Result<Option<Box<Installed>>> {
        let last = self.snapshot.last;
        if identify(&self.received, last)? != self.snapshot {
            return Ok(None);
        }
        // Close the received file, so that deleting it frees its space.
        drop(self.received);
        let reader = with_reserve(&self.reserve, || self.spec.install(&last, &self.config))?;
        restore_reserve(&self.reserve);
        let Some(reader) = reader else {
            return Ok(None);
        };
        let file = self.fs.open(reader.path())?;
        Ok(Some(Box::new(Installed { reader, file })))
    }
}
