use std::time::{Duration, Instant};

use ticketing_raftlog::{ClusterId, SegmentSpec};

use super::*;
use crate::runtime::Completion;

const HANG_LIMIT: Duration = Duration::from_secs(30);

struct Fixture {
    appender: Appender,
    ring: Ring,
    doorbell: Arc<Doorbell>,
    segment: Arc<Segment>,
    _dir: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Self {
        let (dir, doorbell) = (tempfile::tempdir().unwrap(), Doorbell::new());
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
        Self {
            appender: Appender::new(&doorbell),
            ring: Ring::new(None).unwrap(),
            doorbell,
            segment: Arc::new(Segment::create(&spec).unwrap()),
            _dir: dir,
        }
    }

    /// Appends `length` bytes at block `block`. `inject` replaces the result of the first direct write.
    /// Returns the number of direct writes.
    fn append(&mut self, block: u8, length: usize, mut inject: Option<io::Result<usize>>) -> u32 {
        let (appender, ring) = (&mut self.appender, &mut self.ring);
        let offset = u64::from(block) * 4_096;
        let append = Append {
            segment: Arc::clone(&self.segment),
            offset,
            bytes: vec![block; length],
            sync: true,
        };
        appender.start(append, ring);
        let (began, mut direct_writes, mut done) = (Instant::now(), 0, None);
        while done.is_none() {
            ring.wait(&self.doorbell, Some(HANG_LIMIT)).unwrap();
            assert!(began.elapsed() < HANG_LIMIT, "the append hangs");
            while let Some(Completion::Written(result)) = ring.next_completion() {
                direct_writes += 1;
                done = appender.written(inject.take().unwrap_or(result), ring);
            }
            done = done.or(appender.poll_helpers(ring));
        }
        let mut read = vec![0; length];
        self.segment
            .file()
            .read_exact_at(&mut read, offset)
            .unwrap();
        assert_eq!(read, vec![block; length]);
        direct_writes
    }

    fn is_direct(&self) -> bool {
        matches!(self.appender.target, Some((_, Some(_))))
    }
}

#[test]
fn after_a_rejected_or_short_write_the_segment_gets_buffered_ones() {
    for result in [Err(io::ErrorKind::InvalidInput.into()), Ok(4_096)] {
        let mut log = Fixture::new();
        assert_eq!(log.append(1, 8_192, None), 1);
        assert_eq!(log.append(3, 8_192, Some(result)), 1);
        assert!(!log.is_direct());
        assert_eq!(log.append(5, 4_096, None), 0);
    }
}

#[test]
fn an_unaligned_append_reaches_the_file() {
    Fixture::new().append(1, 100, None);
}

#[test]
fn an_interrupted_write_is_repeated_but_a_failed_one_is_not() {
    for (errno, direct_writes) in [(libc::EINTR, 2), (libc::EIO, 1)] {
        let mut log = Fixture::new();
        let error = io::Error::from_raw_os_error(errno);
        assert_eq!(log.append(1, 4_096, Some(Err(error))), direct_writes);
        assert!(log.is_direct());
    }
}

#[test]
fn the_direct_file_holds_a_lock_of_its_own_until_it_is_closed() {
    let mut log = Fixture::new();
    log.append(1, 4_096, None);
    let recovery = File::open(log.segment.path()).unwrap();
    drop(log.segment);
    assert!(recovery.try_lock().is_err());
    log.appender.close_segment();
    ticketing_harness::wait_until("the lock is released", || recovery.try_lock().is_ok());
}
