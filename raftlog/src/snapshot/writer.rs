//! Writes a snapshot file using blocking I/O.

use std::io;
use std::path::PathBuf;

use super::files::{path_of, remove_older, temp_path_of};
use super::format::{Encoder, SnapshotMeta};
use crate::datadir::make_dir;
use crate::fs::{File, Fs};
use crate::limits::SNAPSHOT_SYNC_BYTES;
use crate::raft::ConfigEntry;
use crate::types::{ClusterId, NodeId};

/// Parameters for writing a snapshot, from [`crate::Log::snapshot_spec`].
#[derive(Debug, Clone)]
pub struct SnapshotSpec {
    pub fs: Fs,
    pub dir: PathBuf,
    pub cluster_id: ClusterId,
    /// The log position that the snapshot covers.
    pub meta: SnapshotMeta,
    /// The configuration in effect at the snapshot index.
    pub config: ConfigEntry,
    /// The difference between fencing tokens and log indexes at the snapshot index.
    pub token_offset: u64,
    /// The former members, oldest first. A node that installs the snapshot never sees the entries that
    /// removed them. The list may include removals that committed after the snapshot index.
    pub removed: Vec<NodeId>,
}

/// Writes a snapshot to a temporary file, which recovery ignores.
#[derive(Debug)]
pub struct SnapshotWriter {
    fs: Fs,
    dir: PathBuf,
    meta: SnapshotMeta,
    file: File,
    encoder: Encoder,
    buffer: Vec<u8>,
    written: u64,
    synced: u64,
}

/// A complete, durable snapshot.
#[derive(Debug)]
pub struct SnapshotWritten {
    pub bytes: u64,
    /// An open handle, which stays readable after a newer snapshot deletes the file.
    pub file: File,
}

impl SnapshotWriter {
    /// Creates the temporary file and writes the header.
    ///
    /// # Errors
    /// Any I/O error. The file is deleted, so [`io::ErrorKind::StorageFull`] is recoverable.
    pub fn create(spec: &SnapshotSpec) -> io::Result<Self> {
        // The directory may have been deleted while the node was running.
        make_dir(&spec.fs, &spec.dir)?;
        let file = spec.fs.create(&temp_path_of(&spec.dir, spec.meta.index))?;
        let mut buffer = Vec::new();
        let encoder = Encoder::begin(
            spec.cluster_id,
            &spec.meta,
            &spec.config,
            spec.token_offset,
            &spec.removed,
            &mut buffer,
        );
        let mut writer = Self {
            fs: spec.fs.clone(),
            dir: spec.dir.clone(),
            meta: spec.meta,
            file,
            encoder,
            buffer,
            written: 0,
            synced: 0,
        };
        if let Err(error) = writer.flush() {
            // Ignore a failed cleanup: startup removes leftover files.
            let _ = writer.abandon();
            return Err(error);
        }
        Ok(writer)
    }

    /// The log position that the snapshot covers.
    #[must_use]
    pub fn meta(&self) -> SnapshotMeta {
        self.meta
    }

    /// Appends a chunk of `items` items.
    ///
    /// # Errors
    /// Any I/O error. Call [`SnapshotWriter::abandon`] afterward.
    ///
    /// # Panics
    /// If the body exceeds [`crate::limits::MAX_SNAPSHOT_CHUNK_BYTES`].
    pub fn chunk(&mut self, items: u32, body: &[u8]) -> io::Result<()> {
        self.encoder.chunk(items, body, &mut self.buffer);
        self.flush()?;
        // Sync incrementally; one large flush would stall the log's own syncs.
        if self.written - self.synced >= SNAPSHOT_SYNC_BYTES {
            self.file.sync()?;
            self.synced = self.written;
        }
        Ok(())
    }

    /// Writes the trailer, durably renames the file and deletes older snapshots.
    ///
    /// # Errors
    /// Any I/O error. After running out of disk space or file descriptors, either the previous
    /// snapshot or this one is in place and valid.
    pub fn finish(mut self) -> io::Result<SnapshotWritten> {
        let fs = &self.fs;
        let index = self.meta.index;
        let dir = &self.dir;
        let bytes = self.encoder.end(&mut self.buffer);
        let result = self
            .file
            .write_at(&self.buffer, self.written)
            .and_then(|()| self.file.sync());
        if let Err(error) = result {
            // Ignore a failed cleanup: startup removes leftover files.
            let _ = fs.remove_if_present(&temp_path_of(dir, index));
            return Err(error);
        }
        fs.rename(&temp_path_of(dir, index), &path_of(dir, index))?;
        fs.sync_dir(dir)?;
        remove_older(fs, dir, index)?;
        Ok(SnapshotWritten {
            bytes,
            file: self.file,
        })
    }

    /// Deletes the temporary file.
    ///
    /// # Errors
    /// Any I/O error. Startup removes leftover files.
    pub fn abandon(self) -> io::Result<()> {
        self.fs
            .remove_if_present(&temp_path_of(&self.dir, self.meta.index))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.write_at(&self.buffer, self.written)?;
        self.written += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }
}
