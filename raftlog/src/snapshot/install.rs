//! Installs a snapshot received from the leader.

use std::io;
use std::path::PathBuf;

use super::format::SnapshotMeta;
use super::reader::SnapshotReader;
use super::writer::{SnapshotSpec, SnapshotWriter};
use crate::error::OpenError;
use crate::fs::Fs;
use crate::raft::{ConfigEntry, EntryId};
use crate::types::{ClusterId, Position};

/// Parameters for installing a received snapshot, from [`crate::Log::install_spec`].
#[derive(Debug, Clone)]
pub struct InstallSpec {
    pub(crate) fs: Fs,
    pub(crate) dir: PathBuf,
    pub(crate) received: PathBuf,
    pub(crate) cluster_id: ClusterId,
}

impl InstallSpec {
    /// The file in which to assemble the received chunks.
    #[must_use]
    pub fn received_path(&self) -> PathBuf {
        self.received.clone()
    }

    /// Validates the received file and durably installs it as the newest snapshot. Returns `None`
    /// if it is corrupt or does not match this cluster, `last` and `config`. Blocks.
    ///
    /// The file is rewritten because its header holds the sender's synced log position, which
    /// recovery would mistake for this node's.
    ///
    /// # Errors
    /// Any I/O error. Running out of disk space or file descriptors is recoverable: a valid
    /// snapshot remains, and the transfer can be retried.
    pub fn install(
        &self,
        last: &EntryId,
        config: &ConfigEntry,
    ) -> io::Result<Option<SnapshotReader>> {
        let fs = &self.fs;
        let opened = SnapshotReader::open_file(fs, &self.received, self.cluster_id, last.index);
        let mut received = match opened {
            Ok(reader) => reader,
            Err(OpenError::Io { source, .. }) => return Err(source),
            Err(_) => return Ok(None),
        };
        if received.meta().term != last.term || received.config() != *config {
            return Ok(None);
        }
        let mut writer = SnapshotWriter::create(&SnapshotSpec {
            fs: fs.clone(),
            dir: self.dir.clone(),
            cluster_id: self.cluster_id,
            meta: SnapshotMeta {
                index: last.index,
                term: last.term,
                position: Position::ZERO,
            },
            config: *config,
            token_offset: received.token_offset(),
            removed: received.removed().to_vec(),
        })?;
        let mut body = Vec::new();
        let to_io_error = |error: OpenError| match error {
            // Preserve the error so that the caller can detect file descriptor exhaustion.
            OpenError::Io { source, .. } => source,
            error => io::Error::other(error.to_string()),
        };
        while let Some(items) = received.next_chunk(&mut body).map_err(to_io_error)? {
            if let Err(error) = writer.chunk(items, &body) {
                // Ignore a failed cleanup: startup removes leftover files.
                let _ = writer.abandon();
                return Err(error);
            }
        }
        writer.finish()?;
        fs.discard(&self.received)?;
        SnapshotReader::open(fs, &self.dir, self.cluster_id, last.index)
            .map(Some)
            .map_err(to_io_error)
    }
}
