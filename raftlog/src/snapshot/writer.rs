//! Writing a snapshot. Blocks: for a thread that may.

use std::fs::File;
use std::io;
use std::path::PathBuf;

use super::files::{path_of, remove_older, unfinished_path_of};
use super::format::{Encoder, SnapshotMeta};
use crate::fs;
use crate::limits::SNAPSHOT_SYNC_BYTES;
use crate::raft::ConfigEntry;
use crate::types::ClusterId;

/// Which snapshot is to be written. [`crate::Log::snapshot_spec`] makes one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotSpec {
    /// The folder of snapshots.
    pub dir: PathBuf,
    /// The log's cluster.
    pub cluster_id: ClusterId,
    /// What it stands for.
    pub meta: SnapshotMeta,
    /// The configuration that is in force at its index, and where in the log that is.
    pub config: ConfigEntry,
}

/// A snapshot being written, under a name that no start reads.
#[derive(Debug)]
pub struct SnapshotWriter {
    dir: PathBuf,
    meta: SnapshotMeta,
    file: File,
    encoder: Encoder,
    buffer: Vec<u8>,
    written: u64,
    synced: u64,
}

/// A snapshot that is written, synced and has its name.
#[derive(Debug)]
pub struct SnapshotWritten {
    /// The file's size.
    pub bytes: u64,
    /// The file, open for reading: by its name it may be gone again, as a newer snapshot removes it.
    pub file: File,
}

impl SnapshotWriter {
    /// Begins the file.
    ///
    /// # Errors
    /// Whatever the system reports, and then nothing is left of it; a full disk is
    /// [`io::ErrorKind::StorageFull`], and harmless.
    pub fn create(spec: &SnapshotSpec) -> io::Result<Self> {
        let file = fs::create(&unfinished_path_of(&spec.dir, spec.meta.index))?;
        let mut buffer = Vec::new();
        let encoder = Encoder::begin(spec.cluster_id, &spec.meta, &spec.config, &mut buffer);
        let mut writer = Self {
            dir: spec.dir.clone(),
            meta: spec.meta,
            file,
            encoder,
            buffer,
            written: 0,
            synced: 0,
        };
        if let Err(error) = writer.flush() {
            // The first error is the one to report; a leftover is swept at the next start.
            let _ = writer.abandon();
            return Err(error);
        }
        Ok(writer)
    }

    /// What it stands for.
    #[must_use]
    pub fn meta(&self) -> SnapshotMeta {
        self.meta
    }

    /// Adds a chunk of `items` items.
    ///
    /// # Errors
    /// As [`SnapshotWriter::create`]; then [`SnapshotWriter::abandon`] it.
    ///
    /// # Panics
    /// When the body is longer than [`crate::limits::MAX_SNAPSHOT_CHUNK_BYTES`].
    pub fn chunk(&mut self, items: u32, body: &[u8]) -> io::Result<()> {
        self.encoder.chunk(items, body, &mut self.buffer);
        self.flush()?;
        // Bit by bit, so that the log's own syncs never wait behind all of it.
        if self.written - self.synced >= SNAPSHOT_SYNC_BYTES {
            fs::sync(&self.file)?;
            self.synced = self.written;
        }
        Ok(())
    }

    /// Ends the file, syncs it, gives it its name, syncs that, and removes older snapshots.
    ///
    /// # Errors
    /// Whatever the system reports. Where there is no room, on the disk or among the files that may be open, the
    /// newest snapshot is the one before or this one; both are whole.
    pub fn finish(mut self) -> io::Result<SnapshotWritten> {
        let index = self.meta.index;
        let dir = &self.dir;
        let bytes = self.encoder.end(&mut self.buffer);
        let whole = fs::write_at(&self.file, &self.buffer, self.written)
            .and_then(|()| fs::sync(&self.file));
        if let Err(error) = whole {
            // The first error is the one to report; a leftover is swept at the next start.
            let _ = fs::remove_if_present(&unfinished_path_of(dir, index));
            return Err(error);
        }
        fs::rename(&unfinished_path_of(dir, index), &path_of(dir, index))?;
        fs::sync_dir(dir)?;
        remove_older(dir, index)?;
        Ok(SnapshotWritten {
            bytes,
            file: self.file,
        })
    }

    /// Removes what was written.
    ///
    /// # Errors
    /// Whatever the system reports; a leftover is swept at the next start.
    pub fn abandon(self) -> io::Result<()> {
        fs::remove_if_present(&unfinished_path_of(&self.dir, self.meta.index))
    }

    fn flush(&mut self) -> io::Result<()> {
        fs::write_at(&self.file, &self.buffer, self.written)?;
        self.written += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }
}
