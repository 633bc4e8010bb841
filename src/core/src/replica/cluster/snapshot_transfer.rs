//! Sending, receiving and installing snapshots (Raft paper, section 7).
//!
//! Chunks are read and written by disk operations, because even the page cache can block: the
//! scrubber evicts the snapshot from it, and a hung disk stalls writes to it.

use std::io;
use std::path::{Path, PathBuf};

use ticketing_raftlog::fs::{File, Fs};
use ticketing_raftlog::raft::{Body, ConfigEntry, Core, Input, Message, Snapshot};
use ticketing_raftlog::snapshot::InstallSpec;
use ticketing_raftlog::{Log, NodeId, Reserve, SnapshotReader};

use crate::disk::{disk_error, is_full, restore_reserve, with_reserve};
use crate::fatal::FatalError;
use crate::limits::{FULL_REMINDER_MS, SNAPSHOT_RETRY_MS};
use crate::peers::{Peers, wire};
use crate::replica::storage::snapshots::identify;
use crate::replica::storage::submit::Submit;

/// The snapshots that can be sent to peers, oldest first. The files stay open, so they remain
/// readable after a newer snapshot replaces them.
#[derive(Debug, Default)]
pub(crate) struct SnapshotSender {
    files: Vec<(Snapshot, File)>,
    // The peers for which a chunk is being read.
    reading: Vec<NodeId>,
}

impl SnapshotSender {
    /// Adds the newest snapshot. Notify Raft only afterward, because it may send a chunk immediately.
    pub(crate) fn add(&mut self, snapshot: Snapshot, file: File) {
        // A repair can rewrite a snapshot with the same content.
        self.files.retain(|(known, _)| *known != snapshot);
        self.files.push((snapshot, file));
    }

    /// Closes the older snapshots that are no longer being sent, which frees their disk space.
    pub(crate) fn close_unused(&mut self, core: &Core) {
        if let [_, .., (newest, _)] = self.files[..] {
            self.files.retain(|(known, _)| {
                *known == newest
                    || known.last.index > newest.last.index
                    || core.sends_snapshot(known)
            });
        }
    }

    /// Starts reading the chunk that `message` names. If the peer's previous chunk is still being
    /// read, drops the message, so that Raft's retries cannot pile up on a slow disk.
    pub(crate) fn read(
        &mut self,
        to: NodeId,
        message: Message,
        actions: &mut impl Submit<ReadChunk>,
    ) {
        let Body::SnapshotChunk {
            snapshot,
            offset,
            bytes,
            ..
        } = message.body
        else {
            unreachable!("{message:?} names no chunk");
        };
        let Some((_, file)) = self.files.iter().find(|(known, _)| *known == snapshot) else {
            unreachable!("Raft sends {snapshot:?}, whose file is not open");
        };
        if !self.reading.contains(&to) {
            self.reading.push(to);
            let (file, chunk) = (file.clone(), vec![0; bytes as usize]);
            actions.submit(ReadChunk {
                to,
                message,
                file,
                offset,
                chunk,
            });
        }
    }

    /// Sends a chunk that has been read. To Raft, the read was just a delay in the network.
    pub(crate) fn send(&mut self, read: &ReadChunk, peers: &mut Peers) {
        self.reading.retain(|peer| *peer != read.to);
        let body = wire::Body::Raft(read.message.body, &read.chunk);
        peers.send(read.to, read.message.term, body);
    }
}

/// The blocking part of sending a chunk.
#[derive(Debug)]
pub(crate) struct ReadChunk {
    to: NodeId,
    message: Message,
    file: File,
    offset: u64,
    chunk: Vec<u8>,
}

impl ReadChunk {
    pub(crate) fn run(mut self) -> Self {
        if let Err(error) = self.file.read_exact_at(&mut self.chunk, self.offset) {
            // Send the chunk anyway. The peer rejects the snapshot and starts over, and meanwhile
            // the scrubber repairs the file.
            tracing::warn!("cannot read the snapshot for a peer: {error}");
        }
        self
    }
}

/// Receives a snapshot from the leader.
#[derive(Debug, Default)]
pub(crate) struct SnapshotReceiver {
    state: State,
    // When the last disk-full warning was logged.
    warned_ms: Option<u64>,
}

#[derive(Debug, Default)]
enum State {
    #[default]
    Idle,
    Receiving(File),
    /// A chunk is being written. A transfer that starts meanwhile must wait, as it uses the same path.
    Storing {
        restart: Option<StoreChunk>,
    },
    /// The snapshot did not fit on the disk, and is requested again later.
    DiskFull {
        snapshot: Snapshot,
        retry_ms: u64,
    },
}

impl SnapshotReceiver {
    pub(crate) fn next_deadline_ms(&self) -> Option<u64> {
        match self.state {
            State::DiskFull { retry_ms, .. } => Some(retry_ms),
            _ => None,
        }
    }

    /// Returns the input that restarts a transfer that failed on a full disk, once that is due.
    pub(crate) fn tick(&mut self, now_ms: u64) -> Option<Input> {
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

    /// Starts writing a chunk. Offset 0 starts a new file.
    pub(crate) fn store(
        &mut self,
        snapshot: Snapshot,
        offset: u64,
        chunk: &[u8],
        log: &Log,
        actions: &mut impl Submit<StoreChunk>,
    ) {
        let file = match &self.state {
            _ if offset == 0 => None,
            State::Receiving(file) => Some(file.clone()),
            _ => unreachable!("a snapshot transfer must start at offset 0"),
        };
        let store = StoreChunk {
            snapshot,
            offset,
            chunk: chunk.to_vec(),
            file,
            fs: log.fs().clone(),
            path: log.install_spec().received_path(),
            reserve: log.reserve(),
        };
        if let State::Storing { restart } = &mut self.state {
            *restart = Some(store);
        } else {
            self.state = State::Storing { restart: None };
            actions.submit(store);
        }
    }

    /// Completes a write. Returns the report for Raft, unless another transfer has started since.
    pub(crate) fn stored(
        &mut self,
        stored: Stored,
        actions: &mut impl Submit<StoreChunk>,
    ) -> io::Result<Option<Input>> {
        if let State::Storing { restart } = &mut self.state
            && let Some(store) = restart.take()
        {
            actions.submit(store);
            return Ok(None);
        }
        self.state = State::Receiving(stored.file?);
        Ok(Some(Input::SnapshotChunkStored {
            snapshot: stored.snapshot,
            next_offset: stored.next_offset,
        }))
    }

    /// Starts validating the received snapshot and making it the current one.
    pub(crate) fn install(
        &mut self,
        snapshot: Snapshot,
        config: ConfigEntry,
        log: &Log,
        actions: &mut impl Submit<Install>,
    ) {
        let State::Receiving(received) = std::mem::take(&mut self.state) else {
            unreachable!("a snapshot must be received before it is installed");
        };
        let (index, bytes) = (snapshot.last.index, snapshot.bytes);
        tracing::info!(%index, bytes, "installing the leader's snapshot");
        actions.submit(Install {
            snapshot,
            config,
            received,
            fs: log.fs().clone(),
            spec: log.install_spec(),
            reserve: log.reserve(),
        });
    }

    /// Handles a failure to store or install `snapshot`. On a full disk, schedules a retry.
    /// Any other error is fatal.
    pub(crate) fn failed(
        &mut self,
        now_ms: u64,
        snapshot: Snapshot,
        error: &io::Error,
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
        Ok(())
    }
}

/// The blocking part of receiving a chunk.
#[derive(Debug)]
pub(crate) struct StoreChunk {
    snapshot: Snapshot,
    offset: u64,
    chunk: Vec<u8>,
    // `None` for the first chunk.
    file: Option<File>,
    fs: Fs,
    path: PathBuf,
    reserve: Reserve,
}

#[derive(Debug)]
pub(crate) struct Stored {
    pub snapshot: Snapshot,
    next_offset: u64,
    file: io::Result<File>,
}

impl StoreChunk {
    pub(crate) fn run(self) -> Stored {
        let file = store_or_delete(&self.fs, &self.path, &self.reserve, || {
            let file = self
                .file
                .clone()
                .map_or_else(|| self.fs.create(&self.path), Ok)?;
            file.write_at(&self.chunk, self.offset).map(|()| file)
        });
        Stored {
            snapshot: self.snapshot,
            next_offset: self.offset + self.chunk.len() as u64,
            file,
        }
    }
}

/// Runs `store`, and deletes the `received` file if that fails. On a full disk it may use the
/// reserved space, because installing the snapshot frees log segments.
fn store_or_delete<T>(
    fs: &Fs,
    received: &Path,
    reserve: &Reserve,
    store: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    with_reserve(reserve, store).or_else(|error| fs.remove_if_present(received).and(Err(error)))
}

/// The blocking part of an installation.
#[derive(Debug)]
pub(crate) struct Install {
    snapshot: Snapshot,
    config: ConfigEntry,
    received: File,
    fs: Fs,
    spec: InstallSpec,
    reserve: Reserve,
}

/// An installed snapshot, opened twice: to restore the locks, and to send to peers.
#[derive(Debug)]
pub(crate) struct Installed {
    pub reader: SnapshotReader,
    pub file: File,
}

impl Install {
    pub(crate) fn snapshot(&self) -> Snapshot {
        self.snapshot
    }

    /// Returns `None` if the received file is invalid.
    pub(crate) fn run(self) -> io::Result<Option<Box<Installed>>> {
        let last = self.snapshot.last;
        if identify(&self.received, last)? != self.snapshot {
            return Ok(None);
        }
        // Close the received file, so that deleting it frees its space.
        drop(self.received);
        let reader = store_or_delete(&self.fs, &self.spec.received_path(), &self.reserve, || {
            self.spec.install(&last, &self.config)
        })?;
        restore_reserve(&self.reserve);
        let Some(reader) = reader else {
            return Ok(None);
        };
        let file = self.fs.open(reader.path())?;
        Ok(Some(Box::new(Installed { reader, file })))
    }
}
