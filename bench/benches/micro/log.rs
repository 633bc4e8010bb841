//! The log: a batch encoded and sealed, and written to a real file.

use std::time::{Duration, Instant};

use criterion::{Criterion, Throughput};
use ticketing::locks::Command;
use ticketing_raftlog::{
    ClusterId, DataDir, EntryKind, Log, LogIndex, OpenOptions, PendingWrite, Planner, PlannerStart,
    Position, SegmentId, SegmentInfo, Term, blocking,
};

const BATCH: u64 = 64;
const SEGMENT_BYTES: u32 = 16 << 20;
/// A log that has as many is thrown away, and a new one begun.
const SEGMENTS_MOST: usize = 4;
const TERM: Term = Term(1);

pub fn run(criterion: &mut Criterion) {
    let commands = commands();
    let mut group = criterion.benchmark_group("log, a command of 64");
    group.throughput(Throughput::Elements(BATCH));
    let mut plan = Plan::new();
    group.bench_function("batch encoded", |bencher| {
        bencher.iter(|| plan.batch(&commands));
    });
    group.finish();

    let mut group = criterion.benchmark_group("log, a batch of 64");
    let mut files = Files::new();
    group.bench_function("written to the page cache", |bencher| {
        bencher.iter_custom(|batches| {
            files.time(batches, &commands, |log, write| {
                blocking::write_only(log, &write).map(|()| write.bytes)
            })
        });
    });
    group.bench_function("written and synced", |bencher| {
        bencher.iter_custom(|batches| files.time(batches, &commands, blocking::append));
    });
    group.finish();
}

/// Hand-overs of one key after the other.
fn commands() -> Vec<Vec<u8>> {
    let command = |number| {
        let key = format!("sale/2026-07/seat-{:07}", number / 2);
        let key = key.as_bytes();
        let mut bytes = Vec::new();
        match number % 2 {
            0 => Command::Release { key, token: 77 }.encode(&mut bytes),
            _ => Command::Grant {
                key,
                lease_ms: 30_000,
            }
            .encode(&mut bytes),
        }
        bytes
    };
    (0..BATCH).map(command).collect()
}

/// Batches planned without a file.
struct Plan {
    planner: Planner,
    buffer: Vec<u8>,
    next_use: SegmentId,
}

impl Plan {
    fn new() -> Self {
        let segment_id = SegmentId(1);
        let start = PlannerStart {
            cluster_id: ClusterId([1; 16]),
            active: room(segment_id),
            offset: ticketing_raftlog::limits::SEGMENT_HEADER_BYTES as u32,
            previous_crc: 0,
            next_index: LogIndex(1),
            last_term: TERM,
            carried: Position::new(segment_id, 0),
            ceiling: None,
        };
        Self {
            planner: Planner::new(start),
            buffer: Vec::new(),
            next_use: SegmentId(2),
        }
    }

    fn batch(&mut self, commands: &[Vec<u8>]) {
        let mut batch = self.planner.begin(std::mem::take(&mut self.buffer), None);
        for command in commands {
            let pushed = batch.push(EntryKind::Command, TERM, command);
            assert!(pushed.is_ok(), "a segment has room for them");
        }
        let spare = Some(room(self.next_use));
        let planned = self.planner.plan(batch, spare, false);
        let planned = planned.expect("the spare is empty");
        if planned.rolled {
            self.next_use = SegmentId(self.next_use.0 + 1);
        }
        self.planner.written(&planned.summary);
        self.buffer = planned.bytes;
    }
}

fn room(segment_id: SegmentId) -> SegmentInfo {
    SegmentInfo {
        segment_id,
        segment_bytes: SEGMENT_BYTES,
    }
}

/// A log in a folder that goes when it goes.
struct Files {
    log: Log,
    // Dropped behind the log.
    _folder: (DataDir, tempfile::TempDir),
}

impl Files {
    fn new() -> Self {
        let dir = tempfile::tempdir().expect("room for a folder");
        let options = OpenOptions {
            segment_bytes: SEGMENT_BYTES,
            now_unix_s: 1,
            ..OpenOptions::default()
        };
        let opened = DataDir::open_single(&dir.path().join("data"), &options).expect("a new log");
        Self {
            log: opened.log,
            _folder: (opened.data_dir, dir),
        }
    }

    /// How long it takes to write so many batches; to encode them, and to make segments, does not count.
    fn time(
        &mut self,
        batches: u64,
        commands: &[Vec<u8>],
        write: impl Fn(&mut Log, PendingWrite) -> std::io::Result<Vec<u8>>,
    ) -> Duration {
        let mut took = Duration::ZERO;
        let mut buffer = Vec::new();
        for _ in 0..batches {
            if self.log.segments().count() >= SEGMENTS_MOST {
                *self = Self::new();
            }
            blocking::ensure_spare(&mut self.log).expect("room on the disk");
            let mut batch = self.log.begin(buffer);
            for command in commands {
                let pushed = batch.push(EntryKind::Command, TERM, command);
                assert!(pushed.is_ok(), "a segment has room for them");
            }
            let sealed = self.log.finish(batch).expect("there is a spare");
            let begin = Instant::now();
            buffer = write(&mut self.log, sealed).expect("the disk works");
            took += begin.elapsed();
        }
        took
    }
}
