//! Encoding log batches and writing them to a file.

use std::time::{Duration, Instant};

use criterion::{Criterion, Throughput};
use ticketing_core::locks::Command;
use ticketing_raftlog::{
    BatchBuilder, ClusterId, DataDir, Log, LogIndex, OpenOptions, PendingWrite, Planner,
    PlannerStart, Position, RecordKind, RunRef, SegmentId, SegmentInfo, Term, blocking,
    encode_payload,
};

const BATCH: u64 = 64;
const SEGMENT_BYTES: u32 = 16 << 20;
/// Start a new log at this many segments, to bound disk use.
const SEGMENTS_MAX: usize = 4;
const TERM: Term = Term(1);

pub fn run(criterion: &mut Criterion) {
    let commands = commands();
    let mut group = criterion.benchmark_group("log encoding, 64 commands");
    group.throughput(Throughput::Elements(BATCH));
    let mut plan = Plan::new();
    group.bench_function("encode batch", |bencher| {
        bencher.iter(|| plan.batch(&commands));
    });
    group.finish();

    let mut group = criterion.benchmark_group("log append, 64 commands");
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

/// One batch of lock handoffs.
fn commands() -> Vec<u8> {
    let mut bytes = Vec::new();
    for number in 0..BATCH {
        let key = format!("sale/2026-07/seat-{:07}", number / 2);
        let key = key.as_bytes();
        let command = match number % 2 {
            0 => Command::Release { key, token: 77 },
            _ => Command::Grant {
                key,
                lease_ms: 30_000,
                attempt: None,
                max_holders: Default::default(),
                credential: 0,
            },
        };
        encode_payload(&mut bytes, |out| command.encode(out));
    }
    bytes
}

fn add(batch: &mut BatchBuilder, payloads: &[u8]) {
    let run = RunRef {
        kind: RecordKind::Command,
        term: TERM,
        first: batch.next_index(),
        payloads,
    };
    assert_eq!(
        batch.extend(run, BATCH as u32).1,
        payloads.len(),
        "the batch must fit in a segment"
    );
}

/// Encodes batches without writing them.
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
            active: segment(segment_id),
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

    fn batch(&mut self, commands: &[u8]) {
        let mut batch = self.planner.begin(std::mem::take(&mut self.buffer), None);
        add(&mut batch, commands);
        let spare = Some(segment(self.next_use));
        let planned = self.planner.plan(batch, spare, false);
        let planned = planned.expect("the batch should fit in a new, empty segment");
        if planned.rolled {
            self.next_use = SegmentId(self.next_use.0 + 1);
        }
        self.planner.written(&planned.summary);
        self.buffer = planned.bytes;
    }
}

fn segment(segment_id: SegmentId) -> SegmentInfo {
    SegmentInfo {
        segment_id,
        segment_bytes: SEGMENT_BYTES,
        salt: 0,
    }
}

/// A log in a temporary directory.
struct Files {
    log: Log,
    // Declared after `log` so that it is dropped last.
    _dir: (DataDir, tempfile::TempDir),
}

impl Files {
    fn new() -> Self {
        let dir = tempfile::tempdir().expect("create temp dir");
        let options = OpenOptions {
            segment_bytes: SEGMENT_BYTES,
            now_unix_s: 1,
            ..OpenOptions::default()
        };
        let opened = DataDir::open_single(&dir.path().join("data"), &options).expect("create log");
        Self {
            log: opened.log,
            _dir: (opened.data_dir, dir),
        }
    }

    /// Times the writes only, excluding encoding and segment allocation.
    fn time(
        &mut self,
        batches: u64,
        commands: &[u8],
        write: impl Fn(&mut Log, PendingWrite) -> std::io::Result<Vec<u8>>,
    ) -> Duration {
        let mut elapsed = Duration::ZERO;
        let mut buffer = Vec::new();
        for _ in 0..batches {
            if self.log.segments().count() >= SEGMENTS_MAX {
                *self = Self::new();
            }
            blocking::ensure_spare(&mut self.log).expect("allocate a spare segment");
            let mut batch = self.log.begin(buffer);
            add(&mut batch, commands);
            let sealed = self
                .log
                .finish(batch)
                .expect("a spare segment was allocated above");
            let begin = Instant::now();
            buffer = write(&mut self.log, sealed).expect("write batch");
            elapsed += begin.elapsed();
        }
        elapsed
    }
}
