//! Writes durable appends to their segment.
//!
//! An append is one direct write through the ring (`docs/adr/0011-direct-writes.md`), or a write and
//! sync on a helper thread where direct I/O is unavailable.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, flock};
use ticketing_core::channels::Doorbell;
use ticketing_core::replica::{Append, DiskDone};
use ticketing_raftlog::{Segment, SegmentId};

use crate::runtime::{self, Helpers, Ring, Start};

/// After a write this slow, the next one starts on a kernel worker, because an inline start could block this
/// thread for seconds. Starting every write there would cost a fast disk about 5% of its commits.
const SLOW_WRITE: Duration = Duration::from_millis(2);

/// Runs one append at a time.
pub(super) struct Appender {
    /// The segment that appends currently go to, and its file for direct I/O if that is available.
    target: Option<(SegmentId, Option<Arc<File>>)>,
    /// The append that the ring is writing, and since when.
    writing: Option<(Append, Instant)>,
    next_start: Start,
    helpers: Helpers<HelperResult>,
}

enum HelperResult {
    /// The append is the first to its segment, and has yet to be written.
    Opened(io::Result<File>, Append),
    Appended(Box<DiskDone>),
}

impl Appender {
    pub(super) fn new(doorbell: &Arc<Doorbell>) -> Self {
        Self {
            target: None,
            writing: None,
            next_start: Start::OnWorker,
            helpers: Helpers::new(doorbell),
        }
    }

    /// Starts an append. Its result comes from [`Self::written`] or [`Self::poll_helpers`].
    pub(super) fn start(&mut self, append: Append, ring: &mut Ring) {
        assert!(self.writing.is_none(), "another append is in progress");
        match &self.target {
            Some((id, Some(file))) if *id == append.segment.segment_id() => {
                ring.write_at(file, &append.bytes, append.offset, self.next_start);
                self.writing = Some((append, Instant::now()));
            }
            Some((id, None)) if *id == append.segment.segment_id() => {
                let write = || HelperResult::Appended(append.run().into());
                self.helpers.start(write);
            }
            _ => {
                self.close_segment();
                let open = || HelperResult::Opened(open_direct(&append.segment), append);
                self.helpers.start(open);
            }
        }
    }

    /// Handles the completion of the ring's write. Returns `None` if the write is being repeated.
    pub(super) fn written(
        &mut self,
        result: io::Result<usize>,
        ring: &mut Ring,
    ) -> Option<DiskDone> {
        let (append, began) = self.writing.take().expect("an append is in progress");
        self.next_start = match began.elapsed() < SLOW_WRITE {
            true => Start::Inline,
            false => Start::OnWorker,
        };
        match result.as_ref().map_err(io::Error::kind) {
            Err(io::ErrorKind::Interrupted) => {}
            Err(io::ErrorKind::InvalidInput) => self.stop_direct_writes(&append.segment),
            Ok(&count) if count < append.bytes.len() => self.stop_direct_writes(&append.segment),
            _ => return Some(append.done(result.map(drop))),
        }
        self.start(append, ring);
        None
    }

    /// Call this whenever the doorbell has rung.
    pub(super) fn poll_helpers(&mut self, ring: &mut Ring) -> Option<DiskDone> {
        match self.helpers.next_result()? {
            HelperResult::Opened(direct, append) => {
                if let Err(error) = &direct {
                    let path = append.segment.path().display();
                    tracing::warn!(%path, %error, "direct I/O is unavailable; using write and fdatasync");
                }
                self.target = Some((append.segment.segment_id(), direct.ok().map(Arc::new)));
                self.start(append, ring);
                None
            }
            HelperResult::Appended(done) => Some(*done),
        }
    }

    pub(super) fn close_segment(&mut self) {
        if let Some((_, Some(file))) = self.target.take() {
            runtime::spawn_blocking(|| drop(file));
        }
    }

    fn stop_direct_writes(&mut self, segment: &Segment) {
        let path = segment.path().display();
        tracing::warn!(%path, "a direct write was rejected or short; using write and fdatasync");
        self.close_segment();
        self.target = Some((segment.segment_id(), None));
    }
}

/// Opens the segment a second time, such that a completed write is on stable storage.
fn open_direct(segment: &Segment) -> io::Result<File> {
    let file = segment.file().as_os().ok_or(io::ErrorKind::Unsupported)?;
    // This path refers to the same file even if it has been renamed.
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    let direct = OpenOptions::new()
        .write(true)
        .custom_flags(libc::O_DIRECT | libc::O_DSYNC)
        .open(path)?;
    // An io_uring write can outlive a killed process. It keeps this lock held, so recovery can wait for it.
    flock(&direct, FlockOperation::NonBlockingLockShared)?;
    Ok(direct)
}

#[cfg(test)]
mod tests;
