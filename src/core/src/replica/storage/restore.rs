//! Loads a snapshot into the shards, before any later log entry is dispatched.

use ticketing_raftlog::{CommandFormat, LogIndex, OpenError, SnapshotReader};

use super::submit::Submit;
use crate::fatal::{Fatal, FatalError};
use crate::replica::dispatch::Dispatcher;
use crate::rooms::format_of_chunk;

pub(crate) struct Restore {
    // The index of the snapshot being loaded.
    loading: Option<LogIndex>,
    // `None` while a chunk is being read.
    reader: Option<SnapshotReader>,
}

/// The result of reading the next part of a snapshot.
#[derive(Debug)]
pub(crate) struct Chunk {
    reader: SnapshotReader,
    body: Vec<u8>,
    result: Result<Option<u32>, OpenError>,
}

impl Chunk {
    pub(crate) fn read(mut reader: SnapshotReader) -> Self {
        let mut body = Vec::new();
        let result = reader.next_chunk(&mut body);
        Self {
            reader,
            body,
            result,
        }
    }

    /// The newest format of the chunk's commands.
    pub(crate) fn command_format(&self) -> CommandFormat {
        format_of_chunk(&self.body)
    }
}

impl Restore {
    pub(crate) fn new(reader: Option<SnapshotReader>) -> Self {
        let loading = reader.as_ref().map(|reader| reader.meta().index);
        Self { loading, reader }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.loading.is_none()
    }

    /// Starts reading the next chunk, unless a shard's channel is full.
    pub(crate) fn read_next(
        &mut self,
        dispatcher: &Dispatcher,
        actions: &mut impl Submit<SnapshotReader>,
    ) {
        if let Some(reader) = self.reader.take_if(|_| !dispatcher.has_backlog()) {
            actions.submit(reader);
        }
    }

    /// Sends a chunk's locks to the shards.
    pub(crate) fn chunk_read(
        &mut self,
        chunk: Chunk,
        dispatcher: &mut Dispatcher,
    ) -> Result<(), FatalError> {
        let index = chunk.reader.meta().index;
        if self.loading != Some(index) {
            // A newer snapshot was installed during the read.
            return Ok(());
        }
        let locks = chunk.result.map_err(|error| match error {
            OpenError::Io { source, .. } => crate::disk::disk_error(&source, "reading a snapshot"),
            error => Fatal::Corrupt.error(error),
        })?;
        // Pass on even the empty read at end of file. Otherwise shards would never learn the log
        // index of a snapshot that holds no locks.
        dispatcher
            .restore(chunk.reader.meta().last(), &chunk.body)
            .map_err(|error| {
                Fatal::Corrupt.error(format_args!(
                "{}: {error}; the snapshot is damaged or from another version; do not restart on \
                 this data directory",
                chunk.reader.path().display()
            ))
            })?;
        *self = Self::new(locks.map(|_| chunk.reader));
        Ok(())
    }
}
