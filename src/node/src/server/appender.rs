//! Writes log appends to their segment.
//!
//! A durable append is one direct write through io_uring (`docs/adr/0011-direct-writes.md`), or a
//! write and sync on a helper thread where direct I/O is unavailable. Neither blocks the executor.

use std::io;
use std::task::{Context, Poll, ready};

use futures_lite::future::{BoxedLocal, FutureExt as _};
use ticketing_core::replica::{Append, DiskDone};
use ticketing_raftlog::{Segment, SegmentId};

use crate::runtime::{self, DirectFile};

/// Runs one durable append at a time.
#[derive(Default)]
pub(super) struct Appender {
    target: Option<Target>,
    writing: Option<BoxedLocal<(Target, DiskDone)>>,
}

/// The segment that durable appends currently go to.
struct Target {
    segment_id: SegmentId,
    /// `None` if direct I/O is unavailable for this segment.
    direct: Option<DirectFile>,
}

impl Appender {
    /// Starts an append, which [`Appender::poll`] then drives.
    pub(super) fn start(&mut self, append: Append) {
        assert!(self.writing.is_none(), "another append is in progress");
        self.writing = Some(write_durably(self.target.take(), append).boxed_local());
    }

    pub(super) fn close_segment(&mut self) {
        self.target = None;
    }

    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<DiskDone> {
        let Some(writing) = &mut self.writing else {
            return Poll::Pending;
        };
        let (target, done) = ready!(writing.poll(cx));
        self.writing = None;
        self.target = Some(target);
        Poll::Ready(done)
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

async fn write_durably(target: Option<Target>, append: Append) -> (Target, DiskDone) {
    let mut target = match target {
        Some(target) if target.segment_id == append.segment.segment_id() => target,
        _ => Target::open(&append.segment).await,
    };
    if let Some(direct) = &target.direct {
        let result = direct.write_at(&append.bytes, append.offset).await;
        if !is_refused_or_short(&result, append.bytes.len()) {
            return (target, append.done(result.map(drop)));
        }
        let path = append.segment.path().display();
        tracing::warn!(%path, "a direct write was rejected or short; using write and fdatasync");
        target.direct = None;
    }
    (target, runtime::blocking(|| append.run()).await)
}

fn is_refused_or_short(result: &io::Result<usize>, wanted: usize) -> bool {
    match result {
        Ok(written) => *written < wanted,
        Err(error) => error.kind() == io::ErrorKind::InvalidInput,
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::sync::Arc;

    use ticketing_raftlog::{ClusterId, SegmentSpec};

    use super::*;

    #[test]
    fn direct_and_fallback_appends_reach_the_file() {
        let dir = tempfile::tempdir().expect("temp dir");
        let spec = SegmentSpec {
            fs: ticketing_raftlog::fs::Fs::os(),
            dir: dir.path().to_path_buf(),
            cluster_id: ClusterId([1; 16]),
            segment_id: SegmentId(1),
            segment_bytes: ticketing_raftlog::limits::MIN_SEGMENT_BYTES,
            salt: 0,
            surplus: Vec::new(),
            reuse: None,
            is_awaited: Default::default(),
        };
        let segment = Arc::new(Segment::create(&spec).expect("a segment"));
        let executor = runtime::Executor::spawn("test", None, move || async move {
            let mut appender = Appender::default();
            // 100 bytes are not block-aligned, so direct I/O fails and a buffered write is used.
            for (at, length) in [(1, 8_192), (3, 4_096), (6, 100), (7, 4_096)] {
                appender.start(Append {
                    segment: Arc::clone(&segment),
                    offset: at * 4_096,
                    bytes: vec![at as u8; length],
                    sync: true,
                });
                poll_fn(|cx| appender.poll(cx)).await;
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
