//! Sending, receiving and installing snapshots (Raft paper, section 7).

use std::future::Future;
use std::io;
use std::path::Path;
use std::pin::Pin;
use std::task::{Context, Poll};
use ticketing_raftlog::fs::{File, Fs};

use ticketing_raftlog::raft::{ConfigEntry, EntryId, Input, Snapshot};
use ticketing_raftlog::snapshot::SNAPSHOT_TRAILER_BYTES;
use ticketing_raftlog::{LogIndex, Position, SnapshotMeta, SnapshotReader};
use xxhash_rust::xxh3::xxh3_64;

use crate::channels::messages::FromReplica;
use crate::limits::{FULL_REMINDER_MS, SNAPSHOT_RETRY_MS};
use crate::locks::ProposalOutcome;
use crate::runtime;

use super::restore::Restore;
use super::snapshots::{Written, compaction_index};
use super::state::Replica;
use crate::disk::{exit_on_disk_error, is_full, restore_reserve, with_reserve};

/// Builds a snapshot's identifier. It includes a hash of the file's trailer, so that two different
/// files with the same log index get different identifiers.
pub(super) fn identity_of(reader: &SnapshotReader) -> Snapshot {
    let meta = reader.meta();
    let identity = Fs::os()
        .open(reader.path())
        .and_then(|file| identity_of_file(&file, &meta));
    identity.unwrap_or_else(|error| {
        exit_on_disk_error(Err(error), "reading a snapshot");
        unreachable!("a disk error exits the process");
    })
}

fn identity_of_file(file: &File, meta: &SnapshotMeta) -> io::Result<Snapshot> {
    let bytes = file.size()?;
    let mut trailer = [0; SNAPSHOT_TRAILER_BYTES];
    let at = bytes.checked_sub(SNAPSHOT_TRAILER_BYTES as u64);
    let at = at.ok_or(io::ErrorKind::UnexpectedEof)?;
    file.read_exact_at(&mut trailer, at)?;
    Ok(Snapshot {
        last: EntryId {
            term: meta.term,
            index: meta.index,
        },
        bytes,
        id: xxh3_64(&trailer),
    })
}

/// Snapshots being sent to peers. The files stay open, so they remain readable after a newer
/// snapshot replaces them.
#[derive(Debug, Default)]
pub(super) struct Sending {
    files: Vec<(Snapshot, File)>,
}

impl Sending {
    pub(super) fn new(newest: Option<&SnapshotReader>) -> Self {
        let mut sending = Self::default();
        if let Some(reader) = newest {
            sending.add(identity_of(reader), Fs::os().open(reader.path()));
        }
        sending
    }

    fn add(&mut self, snapshot: Snapshot, file: io::Result<File>) {
        match file {
            Ok(file) => self.files.push((snapshot, file)),
            Err(error) => exit_on_disk_error(Err(error), "opening a snapshot"),
        }
    }
}

/// The snapshot being received from the leader.
#[derive(Default)]
pub(super) struct Incoming {
    receiving: Option<(Snapshot, File)>,
    job: Option<Job>,
    // A snapshot that did not fit on the disk, and when to request it again.
    retry: Option<(Snapshot, u64)>,
    // When the last disk-full warning was logged.
    warned_ms: Option<u64>,
}

type Job = Pin<Box<dyn Future<Output = Installed>>>;

struct Installed {
    snapshot: Snapshot,
    // The snapshot file, opened twice: to restore the locks, and to send to peers. `None` if the
    // snapshot is invalid.
    opened: io::Result<Option<(SnapshotReader, File)>>,
}

impl Incoming {
    pub(super) fn retry_ms(&self) -> Option<u64> {
        self.retry.map(|(_, at_ms)| at_ms)
    }

    fn store(
        &mut self,
        path: &Path,
        snapshot: Snapshot,
        offset: u64,
        chunk: &[u8],
    ) -> io::Result<()> {
        let known = self.receiving.as_ref().map(|(known, _)| *known);
        if offset == 0 || known != Some(snapshot) {
            let file = Fs::os().create(path)?;
            self.receiving = Some((snapshot, file));
        }
        let Some((_, file)) = &self.receiving else {
            unreachable!("the snapshot file was opened above");
        };
        file.write_at(chunk, offset)
    }
}

impl Replica {
    /// Appends a range of a snapshot file to `out`, for sending to a peer.
    pub(super) fn snapshot_bytes(
        &self,
        snapshot: &Snapshot,
        offset: u64,
        bytes: u32,
        out: &mut Vec<u8>,
    ) -> Option<()> {
        let cluster = self.cluster.as_ref()?;
        let mut files = cluster.sending.files.iter();
        let found = files.find(|(known, _)| known == snapshot);
        // The snapshot file should be open. If it is not, release builds skip sending this chunk.
        debug_assert!(found.is_some(), "no open file for {snapshot:?}");
        let (_, file) = found?;
        let start = out.len();
        out.resize(start + bytes as usize, 0);
        exit_on_disk_error(
            file.read_exact_at(&mut out[start..], offset),
            "reading a snapshot",
        );
        Some(())
    }

    /// Compacts the log after a local snapshot has been written.
    pub(super) fn snapshot_written(&mut self, written: Written) {
        let Written {
            meta,
            file,
            log_for_peers,
        } = written;
        if self.cluster.is_none() {
            self.log.recycle(&meta);
            return;
        }
        let snapshot = match identity_of_file(&file, &meta) {
            Ok(snapshot) => snapshot,
            Err(error) => return exit_on_disk_error(Err(error), "reading a snapshot"),
        };
        let needed = self.core.needed_from().map(LogIndex::previous);
        let last = compaction_index(&self.log, meta.index, needed, log_for_peers);
        if let Some(term) = self.log.term_at(last)
            && last > self.log.index().base()
        {
            self.log.recycle(&SnapshotMeta {
                index: last,
                term,
                ..meta
            });
        }
        let first_index = self.log.index().base().next();
        self.keep_for_sending(
            snapshot,
            file,
            Input::Compacted {
                snapshot,
                first_index,
            },
        );
    }

    /// Keeps a new snapshot's file open for sending to peers. Raft is notified only afterward,
    /// because it may send a chunk immediately. Older snapshot files stay open while still being
    /// sent.
    fn keep_for_sending(&mut self, snapshot: Snapshot, file: File, input: Input) {
        if let Some(cluster) = &mut self.cluster {
            cluster.sending.add(snapshot, Ok(file));
        }
        self.step(input);
        let core = &self.core;
        if let Some(cluster) = &mut self.cluster {
            let files = &mut cluster.sending.files;
            files.retain(|(known, _)| {
                known.last.index >= snapshot.last.index || core.sends_snapshot(known)
            });
        }
    }

    /// Writes a received snapshot chunk.
    pub(super) fn store_chunk(&mut self, snapshot: Snapshot, offset: u64, bytes: u32) {
        let path = self.log.install_spec().received_path();
        let Some(cluster) = &mut self.cluster else {
            return;
        };
        let incoming = &mut cluster.incoming;
        // The transfer has restarted, so cancel the pending retry.
        incoming.retry = None;
        let chunk = &self.received[..bytes as usize];
        // If the disk is full, use the reserved space: installing this snapshot frees log segments.
        let stored = with_reserve(&self.log.reserve(), || {
            incoming.store(&path, snapshot, offset, chunk)
        });
        match stored {
            Ok(()) => self.inputs.push_back(Input::SnapshotChunkStored {
                snapshot,
                next_offset: offset + u64::from(bytes),
            }),
            Err(error) if is_full(&error) => self.abort_on_full_disk(snapshot, &error),
            Err(error) => exit_on_disk_error(Err(error), "storing a snapshot"),
        }
    }

    /// Deletes a partly received snapshot on a full disk, and schedules a retry.
    fn abort_on_full_disk(&mut self, snapshot: Snapshot, error: &io::Error) {
        let path = self.log.install_spec().received_path();
        let reserve = self.log.reserve();
        let now_ms = self.clock.now_ms();
        let Some(cluster) = &mut self.cluster else {
            return;
        };
        let incoming = &mut cluster.incoming;
        incoming.receiving = None;
        incoming.retry = Some((snapshot, now_ms + SNAPSHOT_RETRY_MS));
        let warned_ms = incoming.warned_ms;
        if warned_ms.is_none_or(|warned_ms| now_ms >= warned_ms + FULL_REMINDER_MS) {
            incoming.warned_ms = Some(now_ms);
            tracing::warn!(
                index = %snapshot.last.index,
                bytes = snapshot.bytes,
                "cannot store the leader's snapshot ({error}); this node cannot catch up until \
                 space is freed in the data directory's file system"
            );
        }
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                exit_on_disk_error(Err(error), "deleting a partly received snapshot");
            }
            _ => {}
        }
        // Recreate the file that reserves disk space for snapshots. Skip this if a snapshot in
        // progress needs the space; the file is then recreated when that snapshot finishes.
        if !self.snapshots.is_freeing_space() {
            runtime::spawn_local(async move {
                runtime::blocking(move || restore_reserve(&reserve)).await;
            });
        }
    }

    /// Restarts a transfer that failed on a full disk, once its retry is due.
    pub(super) fn retry_snapshot_transfer(&mut self, now_ms: u64) {
        let Some(cluster) = &mut self.cluster else {
            return;
        };
        let due = cluster
            .incoming
            .retry
            .take_if(|(_, at_ms)| now_ms >= *at_ms);
        if let Some((snapshot, _)) = due {
            self.step(Input::SnapshotInstalled {
                snapshot,
                valid: false,
            });
        }
    }

    /// Validates a received snapshot and makes it the current one, on a background thread.
    pub(super) fn install(&mut self, snapshot: Snapshot, config: ConfigEntry) {
        let spec = self.log.install_spec();
        let reserve = self.log.reserve();
        let Some(cluster) = &mut self.cluster else {
            return;
        };
        let Some((_, file)) = cluster.incoming.receiving.take() else {
            unreachable!("a snapshot must be received before it is installed");
        };
        tracing::info!(index = %snapshot.last.index, bytes = snapshot.bytes, "installing the leader's snapshot");
        cluster.incoming.job = Some(Box::pin(async move {
            let install = move || {
                file.sync()?;
                let meta = SnapshotMeta {
                    index: snapshot.last.index,
                    term: snapshot.last.term,
                    position: Position::ZERO,
                };
                if identity_of_file(&file, &meta)? != snapshot {
                    return Ok(None);
                }
                let Some(reader) = spec.install(&snapshot.last, &config)? else {
                    return Ok(None);
                };
                let file = Fs::os().open(reader.path())?;
                Ok(Some((reader, file)))
            };
            let opened = runtime::blocking(move || {
                let opened = with_reserve(&reserve, install);
                if opened.is_ok() {
                    // The install deleted the older snapshot, so there should be enough space to
                    // reserve emergency disk space again.
                    restore_reserve(&reserve);
                }
                opened
            })
            .await;
            Installed { snapshot, opened }
        }));
    }

    /// Polls the installation and, on success, starts restoring the shards from the snapshot.
    pub(super) fn poll_install(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(cluster) = &mut self.cluster else {
            return Poll::Pending;
        };
        let Some(job) = &mut cluster.incoming.job else {
            return Poll::Pending;
        };
        let Poll::Ready(installed) = job.as_mut().poll(cx) else {
            return Poll::Pending;
        };
        cluster.incoming.job = None;
        let snapshot = installed.snapshot;
        let (reader, file) = match installed.opened {
            Ok(Some(opened)) => opened,
            Ok(None) => {
                tracing::warn!(index = %snapshot.last.index, "the received snapshot failed validation; requesting it again");
                self.step(Input::SnapshotInstalled {
                    snapshot,
                    valid: false,
                });
                return Poll::Ready(());
            }
            Err(error) if is_full(&error) => {
                self.abort_on_full_disk(snapshot, &error);
                return Poll::Ready(());
            }
            Err(error) => {
                exit_on_disk_error(Err(error), "installing a snapshot");
                return Poll::Ready(());
            }
        };
        cluster.incoming.warned_ms = None;
        let decided = cluster
            .outcomes
            .covered(snapshot.last.index, snapshot.last.term);
        let decided = decided.into_iter().map(|(pending, dropped)| {
            let outcome = if dropped {
                ProposalOutcome::Dropped
            } else {
                ProposalOutcome::Unknown
            };
            (pending, outcome)
        });
        self.report_outcomes(decided.collect());
        self.snapshots.forget();
        if let Some(cluster) = &mut self.cluster {
            cluster.hashes.forget();
        }
        self.dispatcher.broadcast(|| FromReplica::Reset);
        self.dispatcher.resume_after(snapshot.last.index);
        self.restore = Some(Restore::new(reader));
        let valid = true;
        self.keep_for_sending(snapshot, file, Input::SnapshotInstalled { snapshot, valid });
        Poll::Ready(())
    }
}
