//! Tests for reading a log that has unwritten changes.

use super::*;
use crate::limits::RECENT_BYTES;
use crate::replica::storage::log_reader::{ReadLog, Reader};
use ticketing_raftlog::{DataDir, EntryKind, OpenOptions, PendingWrite, blocking};

/// Creates a log with five entries of term 1. Also returns the first entry's index.
fn log() -> (tempfile::TempDir, DataDir, Log, LogIndex) {
    let dir = tempfile::tempdir().expect("temp dir");
    let options = OpenOptions {
        now_unix_s: 1_790_000_000,
        segment_bytes: ticketing_raftlog::limits::MIN_SEGMENT_BYTES,
        ..OpenOptions::default()
    };
    let opened = DataDir::open_single(&dir.path().join("data"), &options).expect("opened");
    let mut log = opened.log;
    let mut batch = log.begin(Vec::new());
    let first = batch.first_index();
    for entry in 0..5 {
        let pushed = batch.push(EntryKind::Command, Term(1), &[entry]);
        assert!(pushed.is_ok(), "the entry should fit in the batch");
    }
    let write = sealed(&mut log, batch);
    blocking::append(&mut log, write).expect("appended");
    (dir, opened.data_dir, log, first)
}

fn sealed(log: &mut Log, batch: BatchBuilder) -> PendingWrite {
    match log.finish(batch) {
        Ok(write) => write,
        Err(_) => panic!("the segment is full"),
    }
}

fn entries(first: LogIndex, term: u64, count: u64) -> Entries {
    repeated(first, term, count, b"new")
}

fn repeated(first: LogIndex, term: u64, count: u64, payload: &[u8]) -> Entries {
    let one = Entries::one(RecordKind::Command, Term(term), first, payload);
    Entries {
        count: count as u32,
        payloads: one.payloads.repeat(count as usize).into(),
        ..one
    }
}

fn empty_tail(log: &Log) -> Tail {
    Tail::new(RECENT_BYTES, log.next_index().previous())
}

/// The terms of `count` entries from `first` on, if all of them are in memory or can be read.
fn terms(tail: &Tail, log: &Log, first: LogIndex, count: u64) -> Option<Vec<u64>> {
    let term = |index| match tail.held(index, index) {
        Some(run) => Some(run.term.0),
        None => {
            let read = ReadLog::new(Reader::Shards, index, index, log, tail).run();
            Some(read.entries.first()?.term.0)
        }
    };
    (0..count).map(|at| term(first.plus(at))).collect()
}

#[test]
fn truncation_is_visible_before_it_is_written() {
    let (_dir, _data_dir, mut log, first) = log();
    let mut tail = empty_tail(&log);
    assert_eq!(terms(&tail, &log, first, 5), Some(vec![1; 5]));
    assert_eq!(tail.stale_from(), LogIndex(u64::MAX));

    let from = first.plus(2);
    let control = Control::Truncate {
        from,
        previous_term: Term(1),
    };
    tail.push(Op::Control(control), Epoch(1));
    assert_eq!(tail.stale_from(), from);
    assert_eq!(terms(&tail, &log, first, 2), Some(vec![1; 2]));
    assert_eq!(
        terms(&tail, &log, first, 3),
        None,
        "the third entry should be truncated"
    );
    assert_eq!(terms(&tail, &log, from, 1), None);

    tail.push(Op::Entries(entries(from, 2, 2)), Epoch(1));
    assert_eq!(terms(&tail, &log, first, 4), Some(vec![1, 1, 2, 2]));
    assert_eq!(
        terms(&tail, &log, first, 5),
        None,
        "the fifth entry should be truncated"
    );

    // Only the new entries are in memory; the older ones are only in the file.
    let held = |tail: &Tail, first: LogIndex, last: LogIndex| {
        let run = tail.held(first, last)?;
        Some((run.term.0, run.records().count()))
    };
    assert_eq!(held(&tail, first, from), None);
    assert_eq!(held(&tail, from, from), Some((2, 1)));
    assert_eq!(held(&tail, from, from.plus(9)), Some((2, 2)));
    assert_eq!(held(&tail, from.plus(2), from.plus(9)), None);

    // Reads give the same results while the batch is being written.
    let batch = tail.next_batch(&log, &mut Vec::new()).expect("a batch");
    assert!(tail.is_empty());
    assert_eq!(tail.stale_from(), from);
    assert_eq!(terms(&tail, &log, first, 4), Some(vec![1, 1, 2, 2]));
    assert_eq!(terms(&tail, &log, first, 5), None);

    let write = sealed(&mut log, batch);
    blocking::append(&mut log, write).expect("appended");
    assert_eq!(tail.written(), Epoch(1));
    assert_eq!(tail.stale_from(), LogIndex(u64::MAX));
    assert_eq!(terms(&tail, &log, first, 4), Some(vec![1, 1, 2, 2]));
    assert_eq!(terms(&tail, &log, first, 5), None);
}

#[test]
fn discarding_a_batch_discards_its_successors() {
    let (_dir, _data_dir, log, first) = log();
    let mut tail = empty_tail(&log);
    tail.push(Op::Entries(entries(first.plus(5), 1, 2)), Epoch(0));
    let discarded = tail.next_batch(&log, &mut Vec::new()).expect("a batch");
    assert_eq!(discarded.first_index(), first.plus(5));
    // Queue another entry behind the unwritten batch; it must be discarded along with the batch.
    tail.push(Op::Entries(entries(first.plus(7), 1, 1)), Epoch(0));
    drop(discarded);
    tail.discard();
    assert!(tail.next_batch(&log, &mut Vec::new()).is_none());
    assert_eq!(terms(&tail, &log, first, 5), Some(vec![1; 5]));
    assert_eq!(terms(&tail, &log, first.plus(5), 1), None);
}

#[test]
#[should_panic(expected = "at their own indexes")]
fn panics_on_an_index_gap() {
    let (_dir, _data_dir, log, first) = log();
    let mut tail = empty_tail(&log);
    tail.push(Op::Entries(entries(first.plus(7), 1, 1)), Epoch(0));
    tail.next_batch(&log, &mut Vec::new());
}

#[test]
fn pending_reset_hides_the_file() {
    let (_dir, _data_dir, log, first) = log();
    let mut tail = empty_tail(&log);
    let control = Control::Reset {
        index: first.plus(1),
        term: Term(2),
    };
    tail.push(Op::Control(control), Epoch(1));
    assert_eq!(tail.stale_from(), LogIndex(0));
    assert_eq!(terms(&tail, &log, first, 1), None);
    tail.push(Op::Entries(entries(first.plus(2), 2, 1)), Epoch(1));
    assert_eq!(terms(&tail, &log, first.plus(2), 1), Some(vec![2]));
}

#[test]
fn reset_is_written_first_and_alone() {
    for is_written in [false, true] {
        let (_dir, _data_dir, mut log, first) = log();
        let mut tail = empty_tail(&log);
        let next = first.plus(5);
        tail.push(Op::Entries(entries(next, 1, 2)), Epoch(0));
        // With `is_written`, this batch's write is in progress at the reset. Without it, the write
        // never starts, as on a full disk.
        let batch = tail.next_batch(&log, &mut Vec::new()).expect("a batch");
        tail.push(Op::Entries(entries(next.plus(2), 1, 2)), Epoch(0));
        let index = first.plus(90);
        tail.reset(index, Term(3), Epoch(1), is_written);
        tail.push(Op::Entries(entries(index.next(), 3, 2)), Epoch(1));
        assert_eq!(tail.pending_reset(), Some(index));
        if is_written {
            let write = sealed(&mut log, batch);
            blocking::append(&mut log, write).expect("appended");
            assert_eq!(tail.written(), Epoch(0));
        }
        let reset = tail.next_batch(&log, &mut Vec::new()).expect("a batch");
        assert_eq!((reset.entries(), reset.next_index()), (0, index.next()));
        assert_eq!(
            tail.pending_reset(),
            Some(index),
            "the log reset should stay pending until it is written"
        );
        let write = sealed(&mut log, reset);
        blocking::append(&mut log, write).expect("appended");
        assert_eq!(tail.written(), Epoch(1));
        assert_eq!(tail.pending_reset(), None);
        write_next(&mut tail, &mut log);
        assert_eq!(log.index().base(), index);
        assert_eq!(terms(&tail, &log, index.next(), 2), Some(vec![3; 2]));
        assert!(tail.is_empty());
    }
}

/// Once `has_space` says that the queued entries fit in the allocated segments, queueing more must
/// not change that. The entries may already be applied, and no snapshot can be taken until they are
/// written.
#[test]
fn entries_that_fit_still_fit_after_more_are_queued() {
    const PAYLOAD: [u8; 100] = [7; 100];
    let run = |first, count| repeated(first, 1, count, &PAYLOAD);
    let (mut fitted, mut did_not_fit) = (0, 0);
    for has_spare in [false, true] {
        for blocks_used in 0..14 {
            for count in [1, 30, 100, 200] {
                let (_dir, _data_dir, mut log, first) = log();
                for at in 0..blocks_used {
                    let mut tail = empty_tail(&log);
                    tail.push(Op::Entries(run(first.plus(5 + at), 1)), Epoch(0));
                    write_next(&mut tail, &mut log);
                }
                if has_spare {
                    blocking::ensure_spare(&mut log).expect("the next segment should be allocated");
                }
                let mut tail = empty_tail(&log);
                let waits = log.next_index();
                tail.push(Op::Entries(run(waits, count)), Epoch(0));
                if !tail.has_space(&log) {
                    did_not_fit += 1;
                    continue;
                }
                fitted += 1;
                tail.push(Op::Entries(run(waits.plus(count), 2_000)), Epoch(0));
                while log.next_index() < waits.plus(count) {
                    write_next(&mut tail, &mut log);
                }
            }
        }
    }
    assert!(
        fitted > 20 && did_not_fit > 20,
        "both cases should be common: {fitted} fit, {did_not_fit} did not"
    );
}

#[test]
fn truncates_unwritten_entries() {
    let (_dir, _data_dir, log, first) = log();
    let mut tail = empty_tail(&log);
    tail.push(Op::Entries(entries(first.plus(5), 1, 3)), Epoch(0));
    let control = Control::Truncate {
        from: first.plus(6),
        previous_term: Term(1),
    };
    tail.push(Op::Control(control), Epoch(1));
    tail.push(Op::Entries(entries(first.plus(6), 3, 1)), Epoch(1));
    assert_eq!(terms(&tail, &log, first.plus(4), 3), Some(vec![1, 1, 3]));
    assert_eq!(terms(&tail, &log, first.plus(7), 1), None);
}

/// Queues `count` entries of `term`, starting at index `first`, and writes them to the log.
fn append(tail: &mut Tail, log: &mut Log, first: LogIndex, term: u64, count: u64) {
    tail.push(Op::Entries(entries(first, term, count)), Epoch(1));
    write_next(tail, log);
}

/// Writes the next batch.
fn write_next(tail: &mut Tail, log: &mut Log) {
    let batch = tail.next_batch(log, &mut Vec::new()).expect("a batch");
    let write = sealed(log, batch);
    blocking::append(log, write).expect("appended");
    tail.written();
}

#[test]
fn caches_recent_entries_until_truncated() {
    let (_dir, _data_dir, mut log, first) = log();
    let mut tail = empty_tail(&log);
    let next = first.plus(5);
    append(&mut tail, &mut log, next, 2, 3);
    append(&mut tail, &mut log, next.plus(3), 2, 2);
    let held = |tail: &Tail, at: LogIndex, last: LogIndex| {
        let records = tail.held(at, last)?.records();
        Some(Vec::from_iter(
            records.map(|it| (it.index.0 - first.0, it.term.0)),
        ))
    };
    assert_eq!(
        held(&tail, first, next),
        None,
        "entries written before the cache existed should not be cached"
    );
    assert_eq!(
        held(&tail, next, next.plus(9)),
        Some(vec![(5, 2), (6, 2), (7, 2)])
    );
    assert_eq!(held(&tail, next.plus(1), next.plus(1)), Some(vec![(6, 2)]));
    assert_eq!(held(&tail, next.plus(4), next.plus(9)), Some(vec![(9, 2)]));
    assert_eq!(held(&tail, next.plus(5), next.plus(9)), None);

    for (skipped, count) in [(0, 3), (1, 1), (2, 3), (5, 0)] {
        let expected = entries(next, 2, count.into()).payloads;
        assert_eq!(tail.records(next.plus(skipped), count), Some(expected));
    }
    assert_eq!(tail.records(next.previous(), 2), None);

    // Truncate in the middle of a cached batch, and check before and after the write.
    let from = next.plus(1);
    let control = Control::Truncate {
        from,
        previous_term: Term(2),
    };
    tail.push(Op::Control(control), Epoch(2));
    tail.push(Op::Entries(entries(from, 3, 1)), Epoch(2));
    for written in [false, true] {
        if written {
            write_next(&mut tail, &mut log);
        }
        assert_eq!(held(&tail, next, next.plus(9)), Some(vec![(5, 2)]));
        assert_eq!(tail.records(next, 3), None);
        assert_eq!(held(&tail, from, next.plus(9)), Some(vec![(6, 3)]));
        assert_eq!(held(&tail, next.plus(2), next.plus(9)), None);
        assert_eq!(
            terms(&tail, &log, first, 7),
            Some(vec![1, 1, 1, 1, 1, 2, 3])
        );
        assert_eq!(terms(&tail, &log, first, 8), None);
    }

    // A log reset clears the whole cache, even if the snapshot ends at a cached entry.
    let control = Control::Reset {
        index: next.plus(1),
        term: Term(3),
    };
    tail.push(Op::Control(control), Epoch(3));
    assert_eq!(held(&tail, next, next.plus(9)), None);
    write_next(&mut tail, &mut log);
    assert_eq!(held(&tail, next, next.plus(9)), None);
    append(&mut tail, &mut log, next.plus(2), 4, 1);
    assert_eq!(held(&tail, next.plus(2), next.plus(9)), Some(vec![(7, 4)]));
}

#[test]
fn cache_respects_its_limit() {
    let (_dir, _data_dir, mut log, first) = log();
    let mut keeps_none = Tail::new(0, first.plus(4));
    append(&mut keeps_none, &mut log, first.plus(5), 2, 1);
    assert_eq!(keeps_none.held(first.plus(5), first.plus(5)), None);
    assert_eq!(keeps_none.evicted(), first.plus(5));

    let mut tail = empty_tail(&log);
    let run = |at: u64, bytes: usize| Entries {
        payloads: vec![0; bytes].into(),
        ..entries(LogIndex(at), 1, 1)
    };
    let mut write = |at, bytes| {
        tail.writing.push(run(at, bytes));
        tail.written();
        (tail.recent.len(), tail.recent_bytes)
    };
    // At the limit nothing is evicted. Above it, the oldest batch is evicted.
    let half = RECENT_BYTES / 2 - RECENT_OVERHEAD_BYTES;
    assert_eq!(write(1, half), (1, RECENT_BYTES / 2));
    assert_eq!(write(2, half), (2, RECENT_BYTES));
    assert_eq!(
        write(3, 1),
        (2, RECENT_BYTES / 2 + 1 + RECENT_OVERHEAD_BYTES)
    );
}
