//! Reads a snapshot file, validating all of it before returning any data.

use std::path::{Path, PathBuf};

use super::files::{list, path_of};
use super::format::{Decoder, Fault, SnapshotMeta};
use crate::error::OpenError;
use crate::fs::{File, Fs};
use crate::limits::BLOCK_BYTES;
use crate::raft::ConfigEntry;
use crate::types::{ClusterId, LogIndex, NodeId};

/// A validated snapshot, open for reading.
#[derive(Debug)]
pub struct SnapshotReader {
    path: PathBuf,
    cluster_id: ClusterId,
    file: File,
    /// Where the next read starts.
    offset: u64,
    file_bytes: u64,
    decoder: Decoder,
    buffer: Vec<u8>,
    items: u64,
}

impl SnapshotReader {
    /// Opens and validates the snapshot at `index`.
    ///
    /// # Errors
    /// [`OpenError::Corrupt`] with the offset of the first corruption, or another [`OpenError`].
    pub(crate) fn open(
        fs: &Fs,
        dir: &Path,
        cluster_id: ClusterId,
        index: LogIndex,
    ) -> Result<Self, OpenError> {
        Self::open_file(fs, &path_of(dir, index), cluster_id, index)
    }

    /// Like [`SnapshotReader::open`], for an arbitrary path.
    pub(crate) fn open_file(
        fs: &Fs,
        path: &Path,
        cluster_id: ClusterId,
        index: LogIndex,
    ) -> Result<Self, OpenError> {
        let file = fs
            .open(path)
            .map_err(|e| OpenError::io(path, "open the snapshot", e))?;
        let mut reader = Self::read_header(file, path.into(), cluster_id, index)?;
        while reader.next_chunk(&mut Vec::new())?.is_some() {}
        reader.items = reader.decoder.items();
        reader.rewind()?;
        Ok(reader)
    }

    fn read_header(
        file: File,
        path: PathBuf,
        cluster_id: ClusterId,
        index: LogIndex,
    ) -> Result<Self, OpenError> {
        let file_bytes = file
            .size()
            .map_err(|e| OpenError::io(&path, "stat the snapshot", e))?;
        let decoder = begin(&path, &file, file_bytes, cluster_id)?;
        if decoder.meta().index != index {
            let reason = "the snapshot index does not match the file name";
            return Err(OpenError::corrupt(&path, 32, reason));
        }
        Ok(Self {
            path,
            cluster_id,
            file,
            offset: BLOCK_BYTES as u64,
            file_bytes,
            decoder,
            buffer: Vec::new(),
            items: 0,
        })
    }

    /// The log position that the snapshot covers.
    #[must_use]
    pub fn meta(&self) -> SnapshotMeta {
        self.decoder.meta()
    }

    /// The configuration in effect at the snapshot index.
    #[must_use]
    pub fn config(&self) -> ConfigEntry {
        self.decoder.config()
    }

    /// See [`crate::SnapshotSpec::token_offset`].
    #[must_use]
    pub fn token_offset(&self) -> u64 {
        self.decoder.token_offset()
    }

    /// See [`crate::SnapshotSpec::removed`].
    #[must_use]
    pub fn removed(&self) -> &[NodeId] {
        self.decoder.removed()
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The open file, which stays readable after a newer snapshot deletes it.
    #[must_use]
    pub fn file(&self) -> &File {
        &self.file
    }

    /// The number of state machine items.
    #[must_use]
    pub fn items(&self) -> u64 {
        self.items
    }

    /// Reads the next chunk into `body` and returns its item count, or `None` at the end. Blocks.
    ///
    /// # Errors
    /// If a read fails or the file changed since it was opened.
    pub fn next_chunk(&mut self, body: &mut Vec<u8>) -> Result<Option<u32>, OpenError> {
        body.clear();
        while let Some(size) = self.decoder.wants() {
            self.buffer.resize(size, 0);
            self.file
                .read_exact_at(&mut self.buffer, self.offset)
                .map_err(|e| OpenError::io(&self.path, "read the snapshot", e))?;
            self.offset += size as u64;
            let decoded = self.decoder.feed(&self.buffer);
            if let Some(chunk) = decoded.map_err(|fault| to_open_error(&self.path, fault))? {
                body.extend_from_slice(chunk.body);
                return Ok(Some(chunk.items));
            }
        }
        Ok(None)
    }

    /// Goes back to the first chunk.
    fn rewind(&mut self) -> Result<(), OpenError> {
        self.offset = BLOCK_BYTES as u64;
        self.decoder = begin(&self.path, &self.file, self.file_bytes, self.cluster_id)?;
        Ok(())
    }
}

/// Verifies the newest snapshot file in steps.
#[derive(Debug)]
pub struct SnapshotScrub {
    pub(crate) fs: Fs,
    pub(crate) dir: PathBuf,
    pub(crate) cluster_id: ClusterId,
    pub(crate) index: LogIndex,
    pub(crate) reader: Option<Box<SnapshotReader>>,
}

impl SnapshotScrub {
    /// Reads about `bytes` from the disk and verifies them. Returns how many were verified, or 0 at
    /// the end of the file. Blocks.
    ///
    /// # Errors
    /// The file is damaged, unreadable or missing.
    pub fn step(&mut self, bytes: usize) -> Result<usize, OpenError> {
        let Some(reader) = &mut self.reader else {
            let mut reader = self.open()?;
            reader.file.drop_cache();
            // Read the header again, this time from the disk.
            reader.rewind()?;
            self.reader = Some(Box::new(reader));
            return Ok(BLOCK_BYTES);
        };
        let (start, mut body) = (reader.offset, Vec::new());
        while reader.offset - start < bytes as u64 && reader.next_chunk(&mut body)?.is_some() {}
        Ok((reader.offset - start) as usize)
    }

    /// Opens the file and validates its header.
    pub(crate) fn open(&mut self) -> Result<SnapshotReader, OpenError> {
        loop {
            let path = path_of(&self.dir, self.index);
            let failed = |error| OpenError::io(&path, "open the snapshot", error);
            match self.fs.open(&path) {
                Ok(file) => {
                    return SnapshotReader::read_header(file, path, self.cluster_id, self.index);
                }
                // A newer snapshot may just have replaced the file.
                Err(error) => match list(&self.fs, &self.dir).map_err(failed)?.pop() {
                    Some(newest) if newest > self.index => self.index = newest,
                    _ => return Err(failed(error)),
                },
            }
        }
    }
}

fn begin(
    path: &Path,
    file: &File,
    file_bytes: u64,
    cluster_id: ClusterId,
) -> Result<Decoder, OpenError> {
    let mut block = vec![0; BLOCK_BYTES.min(usize::try_from(file_bytes).unwrap_or(BLOCK_BYTES))];
    file.read_exact_at(&mut block, 0)
        .map_err(|e| OpenError::io(path, "read the snapshot", e))?;
    Decoder::begin(&block, file_bytes, cluster_id).map_err(|fault| to_open_error(path, fault))
}

fn to_open_error(path: &Path, fault: Fault) -> OpenError {
    match fault {
        Fault::Header(fault) => OpenError::block(path, fault),
        Fault::Damaged { offset, reason } => OpenError::corrupt(path, offset, reason),
    }
}
