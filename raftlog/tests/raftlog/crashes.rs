//! Crash recovery on real directories: torn tails, corruption and fencing token uniqueness.

use std::fs;

use crate::common::*;
use ticketing_raftlog::fs::Fs;
use ticketing_raftlog::limits::{CEILING_STEP, GAP_INDEXES};
use ticketing_raftlog::raft::{Config, ConfigEntry};
use ticketing_raftlog::{
    Control, DataDir, Durability, EntryKind, LogIndex, LogReader, NodeId, OpenError, Opened,
    Position, Term, Verdict, blocking,
};

fn stop_cleanly(mut opened: Opened) {
    let log = &mut opened.log;
    let segments: Vec<_> = log.segments().cloned().collect();
    for segment in segments {
        segment.file().sync().unwrap();
    }
    log.synced(log.written_end());
    let write = log.clean_stop_mark(Vec::new()).unwrap();
    blocking::append(log, write).unwrap();
    opened.store.record_clean_stop().unwrap();
}

/// Creates a data directory with a torn write: only the first block of the last batch is there.
/// Returns the directory and that batch's log index and position.
fn torn_dir() -> (tempfile::TempDir, LogIndex, Position) {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = open(dir.path(), BOOT_A);
    append(&mut opened.log, b"kept");
    let begin = opened.log.written_end();
    let lost = append_unsynced(&mut opened.log, &[9; 6000]);
    drop(opened);
    let at = begin.offset() as usize + 4096;
    damage(&segment_file(dir.path(), begin), |bytes| {
        bytes[at..].fill(0)
    });
    (dir, lost, begin)
}

#[test]
fn trims_torn_tail_and_skips_its_indexes() {
    for boot in [BOOT_A, BOOT_B] {
        let (dir, lost, begin) = torn_dir();
        let mut opened = open(dir.path(), boot);
        let trimmed = opened.recovery.trimmed.unwrap();
        assert_eq!(trimmed.at, begin);
        let next = lost.plus(GAP_INDEXES);
        assert_eq!(opened.recovery.gap, Some((lost, next)));
        assert_eq!(opened.recovery.last_index, next.previous());
        assert_eq!(append(&mut opened.log, b"after"), next);
        let expected = vec![
            (lost.previous(), b"kept".to_vec()),
            (next, b"after".to_vec()),
        ];
        assert_eq!(replay(&opened.log), expected);
        assert!(opened.log.locate(lost).is_none());
        let onward = opened.log.batches_from(lost).next().unwrap();
        assert_eq!(onward.first_index, next);
        drop((onward, opened));
        let reopened = open(dir.path(), boot);
        assert_eq!(
            (reopened.recovery.trimmed, reopened.recovery.gap),
            (None, None)
        );
        assert_eq!(replay(&reopened.log), expected);
    }
}

#[test]
fn interrupted_recovery_is_idempotent() {
    let (torn, lost, begin) = torn_dir();
    let recovered = tempfile::tempdir().unwrap();
    copy_dir(torn.path(), recovered.path());
    drop(open(recovered.path(), BOOT_B));
    let from = begin.offset() as usize;
    let next = lost.plus(GAP_INDEXES);
    let old_state = fs::read(torn.path().join("state")).unwrap();
    // Simulate a crash after each step of recovery: persisting the index to skip to, zeroing the
    // torn tail, recording the boot id, and writing the Gap record.
    for (floor, zeroed, boot, gap) in [
        (true, false, false, false),
        (true, true, false, false),
        (true, true, true, false),
        (true, true, true, true),
    ] {
        let dir = tempfile::tempdir().unwrap();
        copy_dir(
            if zeroed {
                recovered.path()
            } else {
                torn.path()
            },
            dir.path(),
        );
        if floor {
            fs::copy(recovered.path().join("state"), dir.path().join("state")).unwrap();
        }
        if !gap && zeroed {
            damage(&segment_file(dir.path(), begin), |bytes| {
                bytes[from..].fill(0)
            });
        }
        // To simulate a crash before the boot id was saved, reopen with a different boot id.
        let boot_id = if boot {
            BOOT_B
        } else {
            ticketing_raftlog::BootId([0xe; 16])
        };
        let opened = open(dir.path(), boot_id);
        assert_eq!(opened.log.next_index(), next);
        assert_eq!(replay(&opened.log).len(), 1);
    }
    assert_ne!(old_state, fs::read(recovered.path().join("state")).unwrap());
}

#[test]
fn corruption_error_names_file_and_offset() {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = open(dir.path(), BOOT_A);
    let begin = opened.log.written_end();
    append(&mut opened.log, &[9; 6000]);
    let mark = opened.log.mark(Vec::new()).unwrap();
    blocking::append(&mut opened.log, mark).unwrap();
    drop(opened);
    let file = segment_file(dir.path(), begin);
    let intact = fs::read(&file).unwrap();
    for boot in [BOOT_A, BOOT_B] {
        damage(&file, |bytes| bytes[begin.offset() as usize + 5000] ^= 1);
        let error = refusal(try_open(dir.path(), boot));
        let text = error.to_string();
        let OpenError::Corrupt {
            file: reported,
            offset,
            ..
        } = error
        else {
            panic!("{text}")
        };
        assert_eq!(
            (reported, offset),
            (file.clone(), u64::from(begin.offset()))
        );
        assert!(text.contains("replace this node"), "{text}");
        assert_ne!(
            fs::read(&file).unwrap(),
            intact,
            "recovery must leave the corrupt file as it is"
        );
        fs::write(&file, &intact).unwrap();
    }
    open(dir.path(), BOOT_B);
}

#[test]
fn erased_tail_after_a_graceful_shutdown_is_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = open(dir.path(), BOOT_A);
    let begin = opened.log.written_end();
    append(&mut opened.log, b"grant");
    stop_cleanly(opened);
    damage(&segment_file(dir.path(), begin), |bytes| {
        bytes[begin.offset() as usize..].fill(0)
    });
    for boot in [BOOT_A, BOOT_B] {
        let error = refusal(try_open(dir.path(), boot)).to_string();
        assert!(error.contains("shut down gracefully"), "{error}");
        let report = LogReader::open(&Fs::os(), dir.path()).unwrap().verify(boot);
        assert!(matches!(report.unwrap().verdict, Verdict::Corrupt { .. }));
    }
}

#[test]
fn rewrites_unsynced_batches() {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = open(dir.path(), BOOT_A);
    append(&mut opened.log, b"a");
    append_unsynced(&mut opened.log, b"b");
    append_unsynced(&mut opened.log, b"c");
    let before = fs::read(segment_file(dir.path(), opened.log.written_end())).unwrap();
    drop(opened);
    let opened = open(dir.path(), BOOT_A);
    assert_eq!(opened.recovery.rewritten_bytes, 2 * 4096);
    assert_eq!(replay(&opened.log).len(), 3);
    let after = fs::read(segment_file(dir.path(), opened.log.written_end())).unwrap();
    assert_eq!(before, after);
}

#[test]
fn gap_record_rolls_into_next_segment() {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = open(dir.path(), BOOT_A);
    while opened.log.written_end().offset() < ticketing_raftlog::limits::MIN_SEGMENT_BYTES {
        append(&mut opened.log, b"fill");
    }
    let next = opened.log.next_index();
    // Write the first batch of the second segment without syncing it. The test then corrupts it.
    let lost = append_unsynced(&mut opened.log, &[9; 6000]);
    let second = opened.log.written_end();
    drop(opened);
    damage(&segment_file(dir.path(), second), |bytes| {
        bytes[8192..12288].fill(0)
    });
    let opened = open(dir.path(), BOOT_B);
    assert_eq!(
        opened
            .recovery
            .trimmed
            .map(|trimmed| trimmed.segments_dropped),
        Some(1)
    );
    assert_eq!(opened.log.next_index(), lost.plus(GAP_INDEXES));
    assert_eq!(lost, next);
    assert_eq!(opened.log.segments().count(), 2);
    drop(opened);
    assert_eq!(
        open(dir.path(), BOOT_B).log.next_index(),
        lost.plus(GAP_INDEXES)
    );
}

#[test]
fn memory_log_survives_process_crash() {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = open_memory(dir.path(), BOOT_A);
    assert_eq!(opened.recovery.ceiling, Some(FIRST.plus(CEILING_STEP)));
    assert_eq!(opened.log.ceiling_due(None), None);
    append_unsynced(&mut opened.log, b"a");
    drop(opened);
    let opened = open_memory(dir.path(), BOOT_A);
    assert_eq!(opened.recovery.lost_memory_log, None);
    assert_eq!(replay(&opened.log).len(), 1);
    assert_eq!(opened.recovery.ceiling, Some(FIRST.plus(CEILING_STEP)));
}

#[test]
fn lost_memory_log_restarts_at_ceiling() {
    for durability in [Durability::Memory, Durability::Sync] {
        let dir = tempfile::tempdir().unwrap();
        let mut opened = open_memory(dir.path(), BOOT_A);
        for _ in 0..40 {
            append_unsynced(&mut opened.log, &[1; 3000]);
        }
        let hard = ticketing_raftlog::HardState {
            term: Term(5),
            voted_for: None,
        };
        opened.store.write(&hard).unwrap();
        let ceiling = opened.recovery.ceiling.unwrap();
        drop(opened);
        // Corrupt the old segments, which recovery must ignore.
        damage(&dir.path().join("log/00000002.seg"), |bytes| {
            bytes[9000..20000].fill(0xff)
        });
        let opened = DataDir::open_single(dir.path(), &options(BOOT_B, durability)).unwrap();
        assert_eq!(opened.recovery.lost_memory_log, Some(ceiling));
        assert_eq!(opened.log.next_index(), ceiling);
        assert_eq!(
            (opened.recovery.entries, opened.recovery.last_term),
            (0, Term(5))
        );
        assert_eq!(opened.hard_state, hard);
        assert_eq!(opened.log.segments().count(), 1);
        let raised = (durability == Durability::Memory).then(|| ceiling.plus(CEILING_STEP));
        assert_eq!(opened.recovery.ceiling, raised);
        drop(opened);
        let reopened = DataDir::open_single(dir.path(), &options(BOOT_B, durability)).unwrap();
        assert_eq!(
            (reopened.recovery.lost_memory_log, reopened.log.next_index()),
            (None, ceiling)
        );
    }
}

#[test]
fn interrupted_reset_raises_ceiling_again() {
    let dir = tempfile::tempdir().unwrap();
    let opened = open_memory(dir.path(), BOOT_A);
    let ceiling = opened.recovery.ceiling.unwrap();
    drop(opened);
    // Create a segment with the highest possible id, so that creating the new log fails.
    let last = dir.path().join("log/ffffffff.seg");
    fs::write(&last, "").unwrap();
    let refused = DataDir::open_single(dir.path(), &options(BOOT_B, Durability::Memory));
    assert!(
        refusal(refused)
            .to_string()
            .contains("segment ids are exhausted")
    );
    fs::remove_file(&last).unwrap();
    let opened = open_memory(dir.path(), BOOT_B);
    assert_eq!(
        opened.recovery.lost_memory_log,
        Some(ceiling.plus(CEILING_STEP))
    );
}

#[test]
fn memory_log_survives_graceful_reboot() {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = open_memory(dir.path(), BOOT_A);
    append_unsynced(&mut opened.log, b"a");
    stop_cleanly(opened);
    let opened = open_memory(dir.path(), BOOT_B);
    assert!(opened.recovery.clean_stop && opened.recovery.lost_memory_log.is_none());
    assert_eq!(replay(&opened.log).len(), 1);
    drop(opened);
    // This time the node did not shut down gracefully, so another reboot loses the log.
    assert!(
        open_memory(dir.path(), BOOT_A)
            .recovery
            .lost_memory_log
            .is_some()
    );
}

#[test]
fn raised_ceiling_is_durable() {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = open_memory(dir.path(), BOOT_A);
    let raised = opened.recovery.ceiling.unwrap().plus(CEILING_STEP);
    opened.store.raise_ceiling(raised).unwrap();
    opened.log.ceiling_raised(raised);
    drop(opened);
    assert_eq!(
        open_memory(dir.path(), BOOT_B).recovery.lost_memory_log,
        Some(raised)
    );
}

#[test]
fn switching_to_memory_sets_ceiling() {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = open(dir.path(), BOOT_A);
    assert_eq!(opened.recovery.ceiling, None);
    let last = append(&mut opened.log, b"a");
    drop(opened);
    let opened = open_memory(dir.path(), BOOT_B);
    assert_eq!(
        opened.recovery.ceiling,
        Some(last.next().plus(CEILING_STEP))
    );
    assert_eq!(replay(&opened.log).len(), 1);
}

#[test]
fn reads_live_log_without_lock() {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = open(dir.path(), BOOT_A);
    for n in 0..30_u8 {
        append(&mut opened.log, &[n; 3000]);
    }
    let reader = LogReader::open(&Fs::os(), dir.path()).unwrap();
    assert_eq!(reader.identity(), &opened.identity);
    let report = reader.verify(BOOT_A).unwrap();
    assert_eq!(report.verdict, Verdict::Clean);
    assert_eq!((report.entries, report.end), (30, opened.log.written_end()));
    assert_eq!(report.last_index, opened.log.next_index().previous());
    append(&mut opened.log, b"later");
    let mut seen = Vec::new();
    let collect = |file: &std::path::Path, batch: &ticketing_raftlog::BatchRef<'_>| {
        assert_eq!(file, reader.path_of(batch.position()));
        let entries = batch.records().filter(|record| record.kind.is_entry());
        seen.extend(entries.map(|e| (e.index, e.payload.to_vec())));
    };
    reader.for_each(&report, collect).unwrap();
    assert_eq!(seen, replay(&opened.log)[..30]);
}

#[test]
fn reader_reports_torn_tail_without_repair() {
    let (dir, _, begin) = torn_dir();
    let file = segment_file(dir.path(), begin);
    let before = fs::read(&file).unwrap();
    let reader = LogReader::open(&Fs::os(), dir.path()).unwrap();
    let report = reader.verify(BOOT_B).unwrap();
    assert!(matches!(report.verdict, Verdict::TornTail { at, .. } if at == begin));
    assert_eq!((report.entries, report.end), (1, begin));
    assert_eq!(fs::read(&file).unwrap(), before);
    let empty = tempfile::tempdir().unwrap();
    let error = LogReader::open(&Fs::os(), empty.path()).unwrap_err();
    assert!(matches!(error, OpenError::Foreign { .. }));
    assert_eq!(fs::read_dir(empty.path()).unwrap().count(), 0);
}

#[test]
fn concurrent_writes_are_not_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = open(dir.path(), BOOT_A);
    append(&mut opened.log, b"a");
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for n in 0..300_usize {
                append(&mut opened.log, &vec![1; n * 20]);
            }
        });
        while !writer.is_finished() {
            let reader = LogReader::open(&Fs::os(), dir.path()).unwrap();
            let report = reader.verify(BOOT_A).unwrap();
            assert!(
                !matches!(report.verdict, Verdict::Corrupt { .. }),
                "{report:?}"
            );
        }
    });
}

fn append_config(opened: &mut Opened, learner: u8) -> ConfigEntry {
    let config = Config::new(&[opened.identity.node_id], &[NodeId([learner; 16])]).unwrap();
    let mut payload = Vec::new();
    config.encode(&mut payload);
    let mut batch = opened.log.begin(Vec::new());
    let index = batch.push(EntryKind::Config, Term(1), &payload).unwrap();
    let write = opened.log.finish(batch).unwrap();
    blocking::append(&mut opened.log, write).unwrap();
    ConfigEntry { index, config }
}

#[test]
fn recovers_untruncated_configs() {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = open(dir.path(), BOOT_A);
    assert_eq!(opened.recovery.configs, []);
    let first = append_config(&mut opened, 8);
    append(&mut opened.log, b"a command");
    let truncated = append_config(&mut opened, 9);
    let control = Control::Truncate {
        from: truncated.index,
        previous_term: Term(1),
    };
    let batch = opened.log.begin_with(Vec::new(), control);
    let write = opened.log.finish(batch).unwrap();
    blocking::append(&mut opened.log, write).unwrap();
    let last = append_config(&mut opened, 10);
    assert_eq!(last.index, truncated.index);
    drop(opened);
    let opened = open(dir.path(), BOOT_A);
    assert_eq!(opened.recovery.configs, [first, last]);
}
