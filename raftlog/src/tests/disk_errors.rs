//! Fails each file operation of startup in turn. The error must name the file, and the next start
//! must succeed, with or without a power loss in between.

use super::dir::{Dir, EIO};
use crate::error::OpenError;
use crate::limits::{BLOCK_BYTES, MIN_SEGMENT_BYTES};
use crate::raft::ConfigEntry;
use crate::recovery::reader::LogReader;
use crate::recovery::scan::Verdict;
use crate::snapshot::SnapshotWriter;
use crate::types::{BootId, Durability, LogIndex, Position, Term};
use crate::wal::batch::EntryKind;
use crate::wal::blocking;
use crate::{OpenOptions, Opened};

const BOOT: BootId = BootId([1; 16]);
const NEXT_BOOT: BootId = BootId([2; 16]);
const LAST_BOOT: BootId = BootId([3; 16]);

fn options(boot_id: BootId) -> OpenOptions {
    OpenOptions {
        boot_id,
        now_unix_s: 1_700_000_000,
        segment_bytes: MIN_SEGMENT_BYTES,
        retired_segments: 2,
        ..OpenOptions::default()
    }
}

fn open(dir: &Dir, boot_id: BootId) -> Opened {
    dir.open_single(&options(boot_id)).unwrap()
}

fn append_unsynced(opened: &mut Opened, payload: &[u8]) -> Position {
    let log = &mut opened.log;
    blocking::ensure_spare(log).unwrap();
    let begin = log.written_end();
    let mut batch = log.begin(Vec::new());
    batch.push(EntryKind::Command, Term(1), payload).unwrap();
    let write = log.finish(batch).unwrap();
    blocking::write_only(log, &write).unwrap();
    begin
}

fn append(opened: &mut Opened, payload: &[u8]) {
    append_unsynced(opened, payload);
    for segment in opened.log.segments() {
        segment.file().sync_data().unwrap();
    }
    opened.log.synced(opened.log.written_end());
}

fn snapshot(opened: &mut Opened) {
    let config = ConfigEntry {
        index: LogIndex(0),
        config: super::memlog::config(0),
    };
    let last = opened.log.next_index().previous();
    let spec = opened.log.snapshot_spec(last, config);
    let mut writer = SnapshotWriter::create(&spec).unwrap();
    writer.chunk(1, b"everything").unwrap();
    writer.finish().unwrap();
    opened.log.recycle(&spec.meta);
}

/// The recovered payloads, and whether there is a snapshot.
fn content(opened: &Opened) -> (Vec<Vec<u8>>, bool) {
    let log = &opened.log;
    let entries = log.batches().flat_map(|location| {
        let payloads = location.entries().map(|entry| entry.payload.to_vec());
        payloads.collect::<Vec<_>>()
    });
    (entries.collect(), opened.snapshot.is_some())
}

/// Opens copies of `template`, failing the first I/O operation, then the second, and so on. Returns
/// the number of operations.
fn fail_each_step(template: &Dir, options: &OpenOptions) -> u64 {
    let dir = template.copy();
    let baseline = dir.open_single(options).unwrap();
    let (expected, next_index) = (content(&baseline), baseline.log.next_index());
    drop(baseline);
    for step in 0.. {
        for power_fails in [false, true] {
            let dir = template.copy();
            let result = dir.failing_after(step, || dir.open_single(options));
            let error = match result {
                Ok(opened) => {
                    assert_eq!(content(&opened), expected);
                    return step;
                }
                Err(error) => error,
            };
            let OpenError::Io { path, .. } = &error else {
                panic!("step {step}: {error}");
            };
            assert!(path.starts_with(&*dir), "step {step}: {error}");
            assert!(error.to_string().contains(EIO), "{error}");
            let mut next = options.clone();
            if power_fails {
                dir.disk().lose_unsynced(|_, _| false);
                next.boot_id = LAST_BOOT;
            }
            let retried = dir.open_single(&next).unwrap();
            assert_eq!(content(&retried), expected, "step {step}");
            assert!(retried.log.next_index() >= next_index, "step {step}");
        }
    }
    unreachable!("the loop should return once startup succeeds");
}

#[test]
fn creating_data_dir() {
    let template = Dir::in_memory();
    let steps = fail_each_step(&template, &options(BOOT));
    assert!(steps > 30, "only {steps} steps were tested");
    // Simulate a crash at the end of creating the data directory. Startup must wipe and recreate
    // it.
    let opened = open(&template, BOOT);
    drop(opened);
    template
        .fs
        .write_synced(&template.join("creating"), b"")
        .unwrap();
    template
        .fs
        .write_synced(&template.join("log/00000002.new"), b"begun")
        .unwrap();
    template
        .fs
        .write_synced(&template.join("snapshots/1.new"), b"begun")
        .unwrap();
    let retried = fail_each_step(&template, &options(BOOT));
    assert!(
        retried > steps,
        "redoing an interrupted directory creation took {retried} I/O steps; expected more \
         than the {steps} of a first attempt"
    );
}

#[test]
fn trimming_torn_tail_across_segments() {
    let template = Dir::in_memory();
    let mut opened = open(&template, BOOT);
    append(&mut opened, b"first");
    let torn = append_unsynced(&mut opened, &[1; 2 * BLOCK_BYTES]);
    while opened.log.segments().count() == 1 {
        append_unsynced(&mut opened, &[2; 3 * BLOCK_BYTES]);
    }
    drop(opened);
    let file = template.join("log/00000001.seg");
    let mut bytes = template.fs.read(&file).unwrap();
    let at = torn.offset() as usize + BLOCK_BYTES;
    bytes[at..at + BLOCK_BYTES].fill(0);
    template.fs.write_synced(&file, &bytes).unwrap();
    template
        .fs
        .write_synced(&template.join("log/00000009.new"), b"begun")
        .unwrap();
    let steps = fail_each_step(&template, &options(NEXT_BOOT));
    assert!(steps > 30, "only {steps} steps were tested");
}

#[test]
fn recovering_snapshot_with_resized_segments() {
    let template = Dir::in_memory();
    let mut opened = open(&template, BOOT);
    for _ in 0..12 {
        append(&mut opened, &[1; 3 * BLOCK_BYTES]);
    }
    snapshot(&mut opened);
    append(&mut opened, b"last");
    blocking::ensure_spare(&mut opened.log).unwrap();
    drop(opened);
    let larger = OpenOptions {
        segment_bytes: 2 * MIN_SEGMENT_BYTES,
        ..options(BOOT)
    };
    let steps = fail_each_step(&template, &larger);
    assert!(steps > 30, "only {steps} steps were tested");
}

#[test]
fn replacing_lost_memory_log() {
    let template = Dir::in_memory();
    let in_memory = |boot_id| OpenOptions {
        durability: Durability::Memory,
        ..options(boot_id)
    };
    let opened = template.open_single(&in_memory(BOOT));
    let mut opened = opened.unwrap();
    append(&mut opened, b"lost");
    snapshot(&mut opened);
    drop(opened);
    let steps = fail_each_step(&template, &in_memory(NEXT_BOOT));
    assert!(steps > 30, "only {steps} steps were tested");
}

#[test]
fn reading_live_log() {
    let dir = Dir::in_memory();
    let mut opened = open(&dir, BOOT);
    append(&mut opened, b"covered");
    snapshot(&mut opened);
    append(&mut opened, b"shown");
    let read_all = || -> Result<Vec<Vec<u8>>, OpenError> {
        let reader = LogReader::open(&dir.fs, &dir)?;
        let report = reader.verify(BOOT)?;
        assert_eq!(report.verdict, Verdict::Clean);
        let mut payloads = Vec::new();
        if let Some(mut snapshot) = reader.snapshot()? {
            let mut body = Vec::new();
            while snapshot.next_chunk(&mut body)?.is_some() {
                payloads.push(body.clone());
            }
        }
        reader.for_each(&report, |_, batch| {
            let records = batch.records().map(|record| record.payload.to_vec());
            payloads.extend(records.filter(|payload| !payload.is_empty()));
        })?;
        Ok(payloads)
    };
    let expected = vec![
        b"everything".to_vec(),
        b"covered".to_vec(),
        b"shown".to_vec(),
    ];
    for step in 0.. {
        let result = dir.failing_after(step, read_all);
        match result {
            Ok(payloads) => {
                assert_eq!(payloads, expected);
                assert!(step > 20, "only {step} steps were tested");
                return;
            }
            Err(OpenError::Io { path, .. }) => assert!(path.starts_with(&*dir)),
            Err(error) => panic!("step {step}: {error}"),
        }
    }
}
