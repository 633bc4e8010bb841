//! Writes log appends to their segment.
//!
//! A durable append is one direct write through io_uring (`docs/adr/0011-direct-writes.md`), or a
//! write and sync on a helper thread where direct I/O is unavailable. Neither blocks the executor.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use futures_lite::future::{BoxedLocal, FutureExt as _};
use ticketing_raftlog::{Segment, SegmentId};

use crate::runtime::{self, DirectFile};

#[derive(Debug)]
pub(super) struct Append {
    pub segment: Arc<Segment>,
    pub offset: u64,
    pub bytes: Vec<u8>,
    /// Whether the write must be durable before it completes.
    pub sync: bool,
}

/// A completed append.
#[derive(Debug)]
pub(super) struct Appended {
    /// The buffer, returned for reuse.
    pub bytes: Vec<u8>,
    pub result: io::Result<()>,
    pub elapsed_us: u64,
}

/// Runs one append at a time. Proposals that arrive meanwhile form the next batch.
#[derive(Default)]
pub(super) struct Disk {
    target: Option<Target>,
    writing: Option<BoxedLocal<(Target, Appended)>>,
    done: Option<Appended>,
}

/// The segment that durable appends currently go to.
struct Target {
    segment_id: SegmentId,
    /// `None` if direct I/O is unavailable for this segment.
    direct: Option<DirectFile>,
}

impl Disk {
    /// Whether an append is in progress or its result has not been taken.
    pub(super) fn is_busy(&self) -> bool {
        self.writing.is_some() || self.done.is_some()
    }

    /// Starts an append, which [`Disk::poll`] then drives. An append without `sync` only copies
    /// into the page cache, so its result is returned immediately.
    ///
    /// # Panics
    /// If another append is in progress.
    pub(super) fn append(&mut self, append: Append) -> Option<Appended> {
        assert!(!self.is_busy(), "another append is already in progress");
        let began = Instant::now();
        if !append.sync {
            let result = write_buffered(&append);
            return Some(ended(append, result, began));
        }
        self.writing = Some(write_durably(self.target.take(), append, began).boxed_local());
        None
    }

    /// Closes the current segment, so that deleting it frees its space.
    pub(super) fn close_segment(&mut self) {
        self.target = None;
    }

    /// Ready once [`Disk::take_done`] has a result.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(writing) = &mut self.writing {
            let (target, appended) = ready!(writing.poll(cx));
            self.writing = None;
            self.target = Some(target);
            self.done = Some(appended);
        }
        match self.done {
            Some(_) => Poll::Ready(()),
            None => Poll::Pending,
        }
    }

    pub(super) fn take_done(&mut self) -> Option<Appended> {
        self.done.take()
    }
}

impl Target {
    async fn open(segment: &Segment) -> Self {
        let direct = match segment.file().as_os() {
            Some(file) => DirectFile::reopen(file).await,
            None => Err(io::ErrorKind::Unsupported.into()),
        };
        if let Err(error) = &direct {
            let path = segment.path().display();
            tracing::warn!(%path, %error, "direct I/O is unavailable; using write and fdatasync");
        }
        Self {
            segment_id: segment.segment_id(),
            direct: direct.ok(),
        }
    }
}

async fn write_durably(
    target: Option<Target>,
    append: Append,
    began: Instant,
) -> (Target, Appended) {
    let mut target = match target {
        Some(target) if target.segment_id == append.segment.segment_id() => target,
        _ => Target::open(&append.segment).await,
    };
    if let Some(direct) = &target.direct {
        let result = direct.write_at(&append.bytes, append.offset).await;
        if !is_refused_or_short(&result, append.bytes.len()) {
            return (target, ended(append, result.map(drop), began));
        }
        let path = append.segment.path().display();
        tracing::warn!(%path, "a direct write was rejected or short; using write and fdatasync");
        target.direct = None;
    }
    let appended = runtime::blocking(move || {
        let result = write_buffered(&append).and_then(|()| append.segment.file().sync_data());
        ended(append, result, began)
    });
    (target, appended.await)
}

fn write_buffered(append: &Append) -> io::Result<()> {
    append.segment.file().write_at(&append.bytes, append.offset)
}

fn is_refused_or_short(result: &io::Result<usize>, wanted: usize) -> bool {
    match result {
        Ok(written) => *written < wanted,
        Err(error) => error.kind() == io::ErrorKind::InvalidInput,
    }
}

fn ended(append: Append, result: io::Result<()>, began: Instant) -> Appended {
    Appended {
        bytes: append.bytes,
        result,
        elapsed_us: u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;
    use ticketing_raftlog::{ClusterId, SegmentSpec};

    #[test]
    fn append_writes_the_file_and_returns_its_buffer() {
        let dir = tempfile::tempdir().expect("temp dir");
        let spec = SegmentSpec {
            fs: ticketing_raftlog::fs::Fs::os(),
            dir: dir.path().to_path_buf(),
            cluster_id: ClusterId([1; 16]),
            segment_id: SegmentId(1),
            segment_bytes: ticketing_raftlog::limits::MIN_SEGMENT_BYTES,
            surplus: Vec::new(),
            reuse: None,
        };
        let segment = Arc::new(Segment::create(&spec).expect("a segment"));
        let executor = runtime::Executor::spawn("test", None, move || async move {
            let mut disk = Disk::default();
            for (at, length, sync) in [
                (1, 8_192, true),
                (3, 4_096, true),
                (4, 4_096, false),
                (5, 4_096, true),
                // This length is not block-aligned, so direct I/O fails and a buffered write is
                // used instead.
                (6, 100, true),
                (7, 4_096, true),
            ] {
                let done = disk.append(Append {
                    segment: Arc::clone(&segment),
                    offset: at * 4_096,
                    bytes: vec![at as u8; length],
                    sync,
                });
                assert_eq!(done.is_none(), sync);
                assert_eq!(disk.is_busy(), sync);
                let appended = match done {
                    Some(appended) => appended,
                    None => {
                        poll_fn(|cx| disk.poll(cx)).await;
                        assert!(
                            disk.is_busy(),
                            "the disk should stay busy until the result is taken"
                        );
                        disk.take_done().expect("the append should have completed")
                    }
                };
                assert!(appended.result.is_ok() && appended.bytes.len() == length);
                assert!(!disk.is_busy() && disk.take_done().is_none());
                let file = segment.file();
                let mut read = vec![0; length];
                file.read_exact_at(&mut read, at * 4_096).expect("readable");
                assert_eq!(read, vec![at as u8; length]);
            }
        });
        executor
            .expect("the executor should start")
            .join()
            .expect("the executor should not panic");
    }

    #[test]
    fn only_rejected_or_short_writes_fall_back() {
        let refused = || Err(io::ErrorKind::InvalidInput.into());
        assert!(is_refused_or_short(&refused(), 4_096));
        assert!(is_refused_or_short(&Ok(4_095), 4_096));
        assert!(!is_refused_or_short(&Ok(4_096), 4_096));
        let failed = Err(io::Error::from_raw_os_error(5));
        assert!(
            !is_refused_or_short(&failed, 4_096),
            "EIO must not be retried"
        );
    }
}
