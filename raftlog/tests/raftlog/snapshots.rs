//! Snapshots, compaction and segment recycling on real directories.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::common::*;
use ticketing_raftlog::fs::Fs;
use ticketing_raftlog::limits::{MAX_RETIRED_SEGMENTS, MIN_SEGMENT_BYTES};
use ticketing_raftlog::raft::{Config, ConfigEntry};
use ticketing_raftlog::{
    DataDir, Durability, Log, LogIndex, LogReader, NodeId, OpenError, OpenOptions, Opened,
    SnapshotMeta, SnapshotWriter, Term, Verdict, blocking,
};

/// Five entries with this payload fill a segment.
const PAYLOAD: [u8; 12_000] = [b'x'; 12_000];

/// A configuration from a few entries before the snapshot.
fn config_entry(last: LogIndex) -> ConfigEntry {
    ConfigEntry {
        index: LogIndex(last.0 - 3),
        config: Config::new(&[NodeId([9; 16])], &[]).unwrap(),
    }
}

fn write_snapshot(log: &Log, index: LogIndex) -> SnapshotMeta {
    let spec = log.snapshot_spec(index, config_entry(index));
    let mut writer = SnapshotWriter::create(&spec).unwrap();
    writer.chunk(1, b"one").unwrap();
    writer.chunk(1, b"two").unwrap();
    writer.finish().unwrap();
    spec.meta
}

fn snapshot(log: &mut Log, index: LogIndex) {
    let meta = write_snapshot(log, index);
    log.recycle(&meta);
}

fn fill(log: &mut Log, entries: usize) -> LogIndex {
    (0..entries).map(|_| append(log, &PAYLOAD)).last().unwrap()
}

fn snapshot_file(dir: &Path, index: LogIndex) -> PathBuf {
    dir.join("snapshots").join(format!("{:016x}.snap", index.0))
}

fn segment_files(dir: &Path) -> Vec<String> {
    let mut names: Vec<String> = fs::read_dir(dir.join("log"))
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

/// Builds a log that was compacted twice and has two entries after the last snapshot. Returns the
/// log and that snapshot's index.
fn recycled(dir: &Path) -> (Opened, LogIndex) {
    let mut opened = open(dir, BOOT_A);
    for _ in 0..2 {
        let last = fill(&mut opened.log, 7);
        snapshot(&mut opened.log, last);
    }
    let covered = opened.log.index().base();
    fill(&mut opened.log, 2);
    (opened, covered)
}

#[test]
fn recovers_from_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let (opened, covered) = recycled(dir.path());
    let (next, tail) = (opened.log.next_index(), replay(&opened.log));
    assert_eq!(tail.len(), 2);
    assert_eq!(opened.log.term_at(covered), Some(Term(1)));
    assert!(opened.log.locate(covered).is_none());
    drop(opened);
    for boot in [BOOT_A, BOOT_B] {
        let mut opened = open(dir.path(), boot);
        let snapshot = opened.snapshot.as_mut().unwrap();
        assert_eq!((snapshot.meta().index, snapshot.items()), (covered, 2));
        assert_eq!(snapshot.path(), snapshot_file(dir.path(), covered));
        let mut bodies = Vec::new();
        let mut body = Vec::new();
        while let Some(items) = snapshot.next_chunk(&mut body).unwrap() {
            bodies.push((items, body.clone()));
        }
        assert_eq!(bodies, [(1, b"one".to_vec()), (1, b"two".to_vec())]);
        assert_eq!(replay(&opened.log), tail);
        assert_eq!(
            (opened.log.next_index(), opened.recovery.entries),
            (next, 2)
        );
        assert_eq!(opened.recovery.first_index, covered.next());
        assert_eq!(opened.log.term_at(covered), Some(Term(1)));
    }
}

#[test]
fn compaction_bounds_files_and_index() {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = open(dir.path(), BOOT_A);
    for round in 0..40 {
        let last = fill(&mut opened.log, 6);
        snapshot(&mut opened.log, last);
        // Six files are enough for the active segments, one preallocated file and two kept for
        // reuse.
        assert!(segment_files(dir.path()).len() <= 6, "round {round}");
        assert_eq!(segment_files(dir.path()).len(), opened.log.segment_files());
        assert!(opened.log.index().spans().is_empty());
        assert_eq!(opened.log.bytes_after(last), 0);
    }
    assert!(opened.log.written_end().segment_id().0 > 40);
    assert_eq!(
        fs::read_dir(dir.path().join("snapshots")).unwrap().count(),
        1
    );
    let last = fill(&mut opened.log, 1);
    assert_eq!(opened.log.bytes_after(last.previous()), 12_288);
}

#[test]
fn keeps_configured_number_of_retired_segments() {
    for keep in [0, 1, 3] {
        let dir = tempfile::tempdir().unwrap();
        let options = OpenOptions {
            retired_segments: keep,
            ..options(BOOT_A, Durability::Sync)
        };
        let mut opened = DataDir::open_single(dir.path(), &options).unwrap();
        let last = fill(&mut opened.log, 31);
        assert_eq!(opened.log.segments().count(), 7);
        snapshot(&mut opened.log, last);
        assert_eq!(opened.log.segments().count(), 1);
        // Roll over to a new segment, because surplus segment files are deleted only at that point.
        fill(&mut opened.log, 5);
        blocking::ensure_spare(&mut opened.log).unwrap();
        // Expect two segments in use and one preallocated. Of the `keep` old files kept for reuse,
        // one has become the preallocated segment.
        assert_eq!(
            segment_files(dir.path()).len(),
            3 + keep.saturating_sub(1),
            "retired_segments = {keep}"
        );
    }
    let with = |retired_segments| {
        let dir = tempfile::tempdir().unwrap();
        let options = OpenOptions {
            retired_segments,
            ..options(BOOT_A, Durability::Sync)
        };
        DataDir::open_single(dir.path(), &options)
    };
    assert!(with(MAX_RETIRED_SEGMENTS).is_ok());
    let error = refusal(with(MAX_RETIRED_SEGMENTS + 1));
    assert!(matches!(error, OpenError::BadOption { .. }), "{error}");
}

#[test]
fn a_segment_that_is_being_read_is_deleted_and_not_reused() {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = open(dir.path(), BOOT_A);
    let last = fill(&mut opened.log, 12);
    let read = Arc::clone(opened.log.segments().next().unwrap());
    let before = fs::read(read.path()).unwrap();
    snapshot(&mut opened.log, last);
    fill(&mut opened.log, 6);
    blocking::ensure_spare(&mut opened.log).unwrap();
    assert!(opened.log.segments().count() <= 3);
    assert!(!read.path().exists());
    let mut after = vec![0; before.len()];
    read.file().read_exact_at(&mut after, 0).unwrap();
    assert!(after == before, "the file changed under its reader");
    assert!(read.batch(4096).padded_bytes() > 0);
}

#[test]
fn does_not_reuse_differently_sized_segments() {
    let dir = tempfile::tempdir().unwrap();
    let (opened, _) = recycled(dir.path());
    let expected = replay(&opened.log);
    drop(opened);
    let larger = OpenOptions {
        segment_bytes: 2 * MIN_SEGMENT_BYTES,
        ..options(BOOT_A, Durability::Sync)
    };
    let mut opened = DataDir::open_single(dir.path(), &larger).unwrap();
    assert_eq!(replay(&opened.log), expected);
    for _ in 0..3 {
        let last = fill(&mut opened.log, 12);
        snapshot(&mut opened.log, last);
    }
    blocking::ensure_spare(&mut opened.log).unwrap();
    for name in segment_files(dir.path()) {
        let size = fs::metadata(dir.path().join("log").join(&name))
            .unwrap()
            .len();
        assert_eq!(size, 2 * u64::from(MIN_SEGMENT_BYTES), "{name}");
    }
    drop(opened);
    DataDir::open_single(dir.path(), &larger).unwrap();
}

#[test]
fn corrupt_snapshot_error_names_file_and_offset() {
    let dir = tempfile::tempdir().unwrap();
    let (opened, covered) = recycled(dir.path());
    drop(opened);
    let file = snapshot_file(dir.path(), covered);
    let intact = fs::read(&file).unwrap();
    for (at, expected_offset) in [
        (20, 0),
        (4_100, 4_096),
        (4_125, 4_120),
        (intact.len() - 9, 4_144),
    ] {
        damage(&file, |bytes| bytes[at] ^= 1);
        let error = refusal(try_open(dir.path(), BOOT_A));
        let OpenError::Corrupt {
            file: reported,
            offset,
            ..
        } = &error
        else {
            panic!("{error}")
        };
        assert_eq!((reported, *offset), (&file, expected_offset));
        assert!(
            LogReader::open(&Fs::os(), dir.path())
                .unwrap()
                .verify(BOOT_A)
                .is_err()
        );
        fs::write(&file, &intact).unwrap();
    }
    fs::write(&file, b"").unwrap();
    assert!(try_open(dir.path(), BOOT_A).is_err());
    let renamed = snapshot_file(dir.path(), covered.next());
    fs::write(&renamed, &intact).unwrap();
    let error = refusal(try_open(dir.path(), BOOT_A)).to_string();
    assert!(error.contains("does not match the file name"), "{error}");
    fs::remove_file(&renamed).unwrap();
    fs::remove_file(&file).unwrap();
    let error = refusal(try_open(dir.path(), BOOT_A)).to_string();
    assert!(
        error.contains("a segment is missing") || error.contains("earlier segment"),
        "{error}"
    );
    fs::write(&file, &intact).unwrap();
    open(dir.path(), BOOT_A);
}

#[test]
fn falls_back_to_older_snapshot_or_log() {
    // Simulates a crash between renaming a new snapshot and deleting the old one.
    for older in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let mut opened = open(dir.path(), BOOT_A);
        let first = fill(&mut opened.log, 3);
        let second = fill(&mut opened.log, 3);
        write_snapshot(&opened.log, first);
        let kept = fs::read(snapshot_file(dir.path(), first)).unwrap();
        write_snapshot(&opened.log, second);
        if older {
            fs::write(snapshot_file(dir.path(), first), kept).unwrap();
        }
        drop(opened);
        damage(&snapshot_file(dir.path(), second), |bytes| {
            bytes[4_100] ^= 1
        });
        let opened = open(dir.path(), BOOT_A);
        let warning = opened.recovery.damaged_snapshot.as_ref().unwrap();
        assert!(warning.contains("offset 4096"), "{warning}");
        assert_eq!(
            opened.recovery.snapshot.map(|meta| meta.index),
            older.then_some(first)
        );
        assert_eq!(replay(&opened.log).len(), if older { 3 } else { 6 });
        drop(opened);
        let report = LogReader::open(&Fs::os(), dir.path())
            .unwrap()
            .verify(BOOT_A);
        let report = report.unwrap();
        assert_eq!(
            (report.verdict, report.damaged_snapshot.is_some()),
            (Verdict::Clean, true)
        );
    }
}

#[test]
fn detects_missing_segment() {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = open(dir.path(), BOOT_A);
    let covered = fill(&mut opened.log, 7);
    snapshot(&mut opened.log, covered);
    // Delete the oldest segment, which still holds entries that are not in the snapshot.
    fill(&mut opened.log, 7);
    let oldest = opened.log.segments().next().unwrap().path().to_path_buf();
    drop(opened);
    for name in segment_files(dir.path()) {
        if dir.path().join("log").join(&name) <= oldest {
            fs::remove_file(dir.path().join("log").join(name)).unwrap();
        }
    }
    let error = refusal(try_open(dir.path(), BOOT_A)).to_string();
    assert!(error.contains("a segment is missing"), "{error}");
}

#[test]
fn log_ending_before_snapshot_is_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = open(dir.path(), BOOT_A);
    append(&mut opened.log, b"a");
    let begin = opened.log.written_end();
    let last = append(&mut opened.log, b"b");
    write_snapshot(&opened.log, last);
    drop(opened);
    let at = begin.offset() as usize;
    let file = segment_file(dir.path(), begin);
    let intact = fs::read(&file).unwrap();
    for boot in [BOOT_A, BOOT_B] {
        // Zero the batch entirely, or corrupt one byte.
        for (damaged, byte) in [(at..at + 4_096, 0), (at + 100..at + 101, 0xee)] {
            damage(&file, |bytes| bytes[damaged].fill(byte));
            let error = refusal(try_open(dir.path(), boot));
            assert!(matches!(error, OpenError::Corrupt { .. }), "{error}");
            fs::write(&file, &intact).unwrap();
        }
    }
    // Only the snapshot proves that the damaged batch was synced. Once the snapshot is deleted,
    // recovery treats the damage as an interrupted write and succeeds.
    fs::remove_file(snapshot_file(dir.path(), last)).unwrap();
    damage(&file, |bytes| bytes[at..at + 4_096].fill(0));
    open(dir.path(), BOOT_B);
}

#[test]
fn trims_torn_tail_after_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let (mut opened, covered) = recycled(dir.path());
    let begin = opened.log.written_end();
    let lost = append_unsynced(&mut opened.log, &[9; 6_000]);
    let segment = segment_file(dir.path(), opened.log.written_end());
    let same_segment = begin.segment_id() == opened.log.written_end().segment_id();
    let at = if same_segment {
        begin.offset() as usize
    } else {
        4_096
    };
    drop(opened);
    damage(&segment, |bytes| bytes[at + 4_096..at + 8_192].fill(0));
    for _ in 0..2 {
        let opened = open(dir.path(), BOOT_B);
        assert_eq!(
            opened.recovery.snapshot.map(|meta| meta.index),
            Some(covered)
        );
        assert!(opened.log.next_index() > lost.plus(1_000_000));
        assert_eq!(replay(&opened.log).len(), 2);
    }
    // The log now has a gap in its indexes. Recovery must also work from a snapshot past that gap.
    let mut opened = open(dir.path(), BOOT_B);
    let last = fill(&mut opened.log, 7);
    snapshot(&mut opened.log, last);
    drop(opened);
    assert_eq!(open(dir.path(), BOOT_B).log.next_index(), last.next());
}

#[test]
fn lost_memory_log_drops_snapshots() {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = open_memory(dir.path(), BOOT_A);
    let ceiling = opened.recovery.ceiling.unwrap();
    for _ in 0..2 {
        let mut last = LogIndex(0);
        for _ in 0..7 {
            last = append_unsynced(&mut opened.log, &PAYLOAD);
        }
        snapshot(&mut opened.log, last);
    }
    let covered = opened.log.index().base();
    drop(opened);
    // A process crash alone loses no data.
    let opened = open_memory(dir.path(), BOOT_A);
    assert_eq!(
        opened.recovery.snapshot.map(|meta| meta.index),
        Some(covered)
    );
    drop(opened);
    let opened = open_memory(dir.path(), BOOT_B);
    assert_eq!(opened.recovery.lost_memory_log, Some(ceiling));
    assert!(opened.snapshot.is_none());
    assert_eq!(opened.log.next_index(), ceiling);
    assert_eq!(
        fs::read_dir(dir.path().join("snapshots")).unwrap().count(),
        0
    );
}

#[test]
fn reader_sees_snapshot_and_remaining_log() {
    let dir = tempfile::tempdir().unwrap();
    let (opened, covered) = recycled(dir.path());
    let reader = LogReader::open(&Fs::os(), dir.path()).unwrap();
    let report = reader.verify(BOOT_A).unwrap();
    assert_eq!(report.verdict, Verdict::Clean);
    let snapshot = report.snapshot.unwrap();
    assert_eq!((snapshot.index, report.snapshot_items), (covered, 2));
    let mut seen = Vec::new();
    reader
        .for_each(&report, |_, batch| {
            seen.extend(batch.records().map(|record| record.index));
        })
        .unwrap();
    assert_eq!(
        seen.last().map(|last| last.next()),
        Some(opened.log.next_index())
    );
    assert!(seen.contains(&covered.next()));
    let mut reading = reader.snapshot().unwrap().unwrap();
    assert_eq!(reading.next_chunk(&mut Vec::new()).unwrap(), Some(1));

    // After further compaction, the reader must fail instead of returning a partial log.
    let mut opened = opened;
    for _ in 0..3 {
        let last = fill(&mut opened.log, 7);
        snapshot_and_spare(&mut opened.log, last);
    }
    assert!(reader.for_each(&report, |_, _| {}).is_err());
}

fn snapshot_and_spare(log: &mut Log, last: LogIndex) {
    snapshot(log, last);
    blocking::ensure_spare(log).unwrap();
}

#[test]
fn abandoned_snapshot_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = open(dir.path(), BOOT_A);
    let last = fill(&mut opened.log, 1);
    let mut writer =
        SnapshotWriter::create(&opened.log.snapshot_spec(last, config_entry(last))).unwrap();
    writer.chunk(1, b"one").unwrap();
    let files = || fs::read_dir(dir.path().join("snapshots")).unwrap().count();
    assert_eq!(files(), 1);
    writer.abandon().unwrap();
    assert_eq!(files(), 0);
    // Startup removes an incomplete snapshot.
    let _unfinished =
        SnapshotWriter::create(&opened.log.snapshot_spec(last, config_entry(last))).unwrap();
    drop(opened);
    assert!(open(dir.path(), BOOT_A).snapshot.is_none());
    assert_eq!(files(), 0);
}

#[test]
fn concurrent_snapshot_writers_do_not_interfere() {
    for older_ends_first in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let mut opened = open(dir.path(), BOOT_A);
        let older = fill(&mut opened.log, 1);
        let newer = fill(&mut opened.log, 1);
        // Two writers overlap when a node takes a snapshot while installing a received one.
        let begin = |last| {
            let spec = opened.log.snapshot_spec(last, config_entry(last));
            SnapshotWriter::create(&spec).unwrap()
        };
        let mut writers = vec![begin(older), begin(newer)];
        if !older_ends_first {
            writers.reverse();
        }
        let written = writers.into_iter().map(|writer| writer.finish().unwrap());
        for one in written.collect::<Vec<_>>() {
            let size = one.file.size().unwrap();
            assert_eq!(size, one.bytes, "the writer's handle must stay readable");
        }
        drop(opened);
        let snapshot = open(dir.path(), BOOT_A).snapshot.unwrap();
        assert_eq!(snapshot.meta().index, newer);
    }
}

#[test]
fn snapshot_stores_config_and_its_index() {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = open(dir.path(), BOOT_A);
    let last = fill(&mut opened.log, 5);
    snapshot(&mut opened.log, last);
    drop(opened);
    let opened = open(dir.path(), BOOT_A);
    let reader = opened.snapshot.unwrap();
    assert_eq!(reader.config(), config_entry(last));
    assert_ne!(reader.config().index, reader.meta().index);
    drop(reader);
    let file = dir
        .path()
        .join("snapshots")
        .join(format!("{:016x}.snap", last.0));
    let intact = fs::read(&file).unwrap();
    // Corrupt and truncate the file at every byte of the header's configuration fields.
    for at in 56..328 {
        let mut edited = intact.clone();
        edited[at] ^= 1;
        let truncated = intact[..at].to_vec();
        for bytes in [edited, truncated] {
            fs::write(&file, bytes).unwrap();
            let reader = LogReader::open(&Fs::os(), dir.path()).unwrap();
            assert!(reader.snapshot().unwrap().is_none(), "byte {at}");
        }
    }
}
