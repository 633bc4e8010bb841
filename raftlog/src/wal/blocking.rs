//! A blocking log driver for tests, tools and recovery. The server writes through io_uring.

use std::io;

use crate::wal::batch::BatchBuilder;
use crate::wal::log::{Log, PendingWrite};
use crate::wal::segment::Segment;

/// Writes and syncs a batch, then returns its buffer for reuse.
///
/// # Errors
/// Any I/O error. The log must not be used afterward.
pub fn append(log: &mut Log, write: PendingWrite) -> io::Result<Vec<u8>> {
    write_only(log, &write)?;
    let unsynced_from = log.synced_end().segment_id();
    for segment in log
        .segments()
        .filter(|segment| segment.segment_id() >= unsynced_from)
    {
        segment.file().sync_data()?;
    }
    log.synced(write.position_end);
    Ok(write.bytes)
}

/// Like [`append`], but first finishes the batch, in a new segment if necessary.
///
/// # Errors
/// Any I/O error. The log stays usable only if the disk had no space for the segment.
pub fn append_batch(log: &mut Log, mut batch: BatchBuilder) -> io::Result<()> {
    loop {
        match log.finish(batch) {
            Ok(write) => return append(log, write).map(drop),
            Err(need) => {
                batch = need.batch;
                ensure_spare(log)?;
            }
        }
    }
}

/// Writes a batch without syncing it.
///
/// # Errors
/// Any I/O error. The log must not be used afterward.
pub fn write_only(log: &mut Log, write: &PendingWrite) -> io::Result<()> {
    write.segment.write_at(&write.bytes, write.offset)?;
    log.written(write);
    Ok(())
}

/// Preallocates the next segment if the log needs one.
///
/// # Errors
/// See [`Segment::create`]. The call can be retried.
pub fn ensure_spare(log: &mut Log) -> io::Result<()> {
    let Some(spec) = log.wants_spare() else {
        return Ok(());
    };
    match Segment::create(&spec) {
        Ok(segment) => {
            log.add_spare(segment);
            Ok(())
        }
        Err(error) => {
            log.spare_failed();
            Err(error)
        }
    }
}
