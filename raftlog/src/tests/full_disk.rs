//! Startup and log resets on a full disk or after an interrupted start.

use std::io::ErrorKind;
use std::path::Path;

use super::disk_errors::copy;
use super::members::{
    BOOT, NEXT_BOOT, append, append_many, entries, entry_of, last_at, new_member, open, options,
    receive,
};
use crate::error::OpenError;
use crate::fs::faults;
use crate::types::Term;
use crate::wal::batch::{BatchBuilder, Control, EntryKind};
use crate::wal::blocking;
use crate::wal::log::Log;
use crate::wal::segment::Segment;
use crate::{DataDir, OpenedMember};

/// The free space left on the disk: too little for a new log segment.
const FREE_BYTES: u64 = 16 << 10;
const _: () = assert!(FREE_BYTES < crate::limits::MIN_SEGMENT_BYTES as u64);

/// Creates a multi-segment log and installs a snapshot that replaces it, but does not reset the
/// log. Depending on `ahead`, the log ends before the snapshot or conflicts with it.
fn create_superseded_log(data: &Path, ahead: u64, is_held: bool) {
    DataDir::create_member(data, &new_member(true)).unwrap();
    let mut opened = open(data);
    append_many(&mut opened, 2, 10);
    while opened.opened.log.segments().count() < 4 {
        append(&mut opened, 2, &[1; 12_000]);
    }
    let last = last_at(ahead, 3);
    receive(&opened, last, entry_of(last));
    let spec = opened.opened.log.install_spec();
    let installed = spec.install(&last, &entry_of(last));
    assert!(installed.unwrap().is_some());
    if is_held {
        opened.opened.log.reserve().hold().unwrap();
    }
}

#[test]
fn reset_reclaims_space_from_old_log() {
    for error in [ErrorKind::StorageFull, ErrorKind::QuotaExceeded] {
        for (ahead, is_held) in [(1_000, false), (1_000, true), (5, false)] {
            let temp = tempfile::tempdir().unwrap();
            let data = temp.path().join("data");
            create_superseded_log(&data, ahead, is_held);
            faults::limit_space(Some((FREE_BYTES, error)));
            let result = DataDir::open_member(&data, &options(BOOT));
            faults::limit_space(None);
            let opened =
                result.unwrap_or_else(|error| panic!("ahead={ahead}, is_held={is_held}: {error}"));
            let log = &opened.opened.log;
            assert_eq!(log.index().base(), last_at(ahead, 3).index);
            assert!(entries(&opened).is_empty());
            assert_eq!(log.segment_files(), 1);
            assert!(
                !log.reserve().is_held(),
                "recovery should have freed the reserved disk space"
            );
        }
    }
}

#[test]
fn reset_on_full_disk_is_crash_safe() {
    for ahead in [1_000, 5] {
        let template = tempfile::tempdir().unwrap();
        let data = template.path().join("data");
        create_superseded_log(&data, ahead, false);
        let mut steps = 0;
        for step in 0.. {
            let temp = tempfile::tempdir().unwrap();
            let dir = temp.path().join("data");
            copy(&data, &dir);
            faults::limit_space(Some((FREE_BYTES, ErrorKind::StorageFull)));
            faults::arm(step);
            let result = DataDir::open_member(&dir, &options(BOOT));
            let unsynced = faults::disarm();
            let succeeded = result.is_ok();
            drop(result);
            let next = match step % 2 {
                0 => {
                    unsynced.lose_power(|_, _| false);
                    NEXT_BOOT
                }
                _ => {
                    // `unsynced` holds the lock file open; drop it to unlock the directory.
                    drop(unsynced);
                    BOOT
                }
            };
            let retry = DataDir::open_member(&dir, &options(next));
            faults::limit_space(None);
            let retry = retry.unwrap_or_else(|error| panic!("ahead={ahead}, step {step}: {error}"));
            let base = retry.opened.log.index().base();
            assert_eq!(base, last_at(ahead, 3).index, "step {step}");
            if succeeded && step > 20 {
                steps = step;
                break;
            }
        }
        assert!(steps > 50, "only {steps} steps were tested");
    }
}

/// Appends until the log is full, and returns the batch that did not fit.
fn fill_log(log: &mut Log) -> BatchBuilder {
    // Fill with large entries, then small ones.
    for bytes in [12_000, 8] {
        loop {
            let mut batch = log.begin(Vec::new());
            let pushed = batch.push(EntryKind::Command, Term(3), &vec![1; bytes]);
            assert!(pushed.is_ok(), "an entry must fit in an empty batch");
            match log.finish(batch) {
                Ok(write) => drop(blocking::append(log, write).unwrap()),
                Err(need) if bytes == 8 => return need.batch,
                Err(_) => break,
            }
        }
    }
    unreachable!("the loop should return once a small entry does not fit")
}

#[test]
fn full_log_is_recycled_for_snapshot() {
    // Crash after each stage: snapshot installed, old segments freed, next segment created, Reset
    // record written.
    for done in 0..4 {
        let temp = tempfile::tempdir().unwrap();
        let data = temp.path().join("data");
        create_superseded_log(&data, 1_000, false);
        let mut opened = reopen(&data, false);
        while opened.opened.log.segments().count() < 3 {
            append(&mut opened, 3, &[1; 12_000]);
        }
        drop(fill_log(&mut opened.opened.log));
        let last = last_at(2_000, 3);
        receive(&opened, last, entry_of(last));
        let log = &mut opened.opened.log;
        let installed = log.install_spec().install(&last, &entry_of(last));
        assert!(installed.unwrap().is_some());
        faults::limit_space(Some((0, ErrorKind::StorageFull)));
        let reset = Control::Reset {
            index: last.index,
            term: last.term,
        };
        let mut batch = log.begin_with(Vec::new(), reset);
        if done > 0 {
            batch = log.finish(batch).unwrap_err().batch;
            log.discard_if_superseded(last.index);
        }
        if done > 1 {
            let spec = log.wants_spare().unwrap();
            assert!(
                spec.reuse.is_some(),
                "on a full disk, the next segment must reuse an old file"
            );
            log.add_spare(Segment::create(&spec).unwrap());
        }
        if done > 2 {
            let write = log.finish(batch).unwrap();
            blocking::append(log, write).unwrap();
            assert_eq!(log.index().base(), last.index);
        }
        drop(opened);
        let opened = reopen(&data, true);
        assert_eq!(
            opened.opened.log.index().base(),
            last.index,
            "after stage {done}"
        );
        assert!(entries(&opened).is_empty());
    }
}

/// Reopens the directory, optionally on a full disk.
fn reopen(data: &Path, is_full: bool) -> OpenedMember {
    faults::limit_space(is_full.then_some((0, ErrorKind::StorageFull)));
    let opened = DataDir::open_member(data, &options(BOOT));
    faults::limit_space(None);
    opened.unwrap_or_else(|error| panic!("{error}"))
}

#[test]
fn log_past_snapshot_keeps_its_segments() {
    let temp = tempfile::tempdir().unwrap();
    let data = temp.path().join("data");
    DataDir::create_member(&data, &new_member(true)).unwrap();
    let mut opened = open(&data);
    while opened.opened.log.segments().count() < 4 {
        append(&mut opened, 2, &[1; 12_000]);
    }
    let log = &mut opened.opened.log;
    // Suppose the leader's snapshot ends at an entry of term 3, where this longer log has term 2.
    // Recovery needs that entry to detect the mismatch, so all four segments must remain.
    log.discard_if_superseded(last_at(5, 3).index);
    assert_eq!(log.segments().count(), 4);
}

#[test]
fn interrupted_first_start_can_be_retried() {
    let template = tempfile::tempdir().unwrap();
    let data = template.path().join("data");
    DataDir::create_member(&data, &new_member(true)).unwrap();
    for step in 0.. {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("data");
        copy(&data, &dir);
        faults::arm(step);
        let result = DataDir::open_member(&dir, &options(BOOT));
        drop(faults::disarm());
        let retry = |_: OpenError| DataDir::open_member(&dir, &options(BOOT)).map(|_| ());
        let succeeded = result.is_ok();
        result
            .map(|_| ())
            .or_else(retry)
            .unwrap_or_else(|error| panic!("step {step}: {error}"));
        if succeeded && step > 20 {
            return;
        }
    }
}

#[test]
fn first_start_succeeds_once_space_is_freed() {
    let temp = tempfile::tempdir().unwrap();
    let data = temp.path().join("data");
    DataDir::create_member(&data, &new_member(true)).unwrap();
    faults::limit_space(Some((0, ErrorKind::StorageFull)));
    let refused = DataDir::open_member(&data, &options(BOOT));
    faults::limit_space(None);
    let refused = refused.unwrap_err();
    assert!(refused.to_string().contains("incarnation"), "{refused}");
    open(&data);
}
