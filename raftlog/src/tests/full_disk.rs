//! Starts that must begin their log anew, or write a small file, where the disk is full, or a start before was cut short.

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

/// Less than a segment takes.
const SOME_ROOM: u64 = 16 << 10;
const _: () = assert!(SOME_ROOM < crate::limits::MIN_SEGMENT_BYTES as u64);

/// A node's folder with several segments, and a snapshot that was installed and has not taken the log's place yet: the
/// log ends before it, or goes on in another leader's term. With the reserve if it `is_held`.
fn overtaken(data: &Path, ahead: u64, is_held: bool) {
    DataDir::create_member(data, &new_member(true)).expect("made");
    let mut opened = open(data);
    append_many(&mut opened, 2, 10);
    while opened.opened.log.segments().count() < 4 {
        append(&mut opened, 2, &[1; 12_000]);
    }
    let last = last_at(ahead, 3);
    receive(&opened, last, entry_of(last));
    let spec = opened.opened.log.install_spec();
    let installed = spec.install(&last, &entry_of(last));
    assert!(installed.expect("no error").is_some());
    if is_held {
        opened.opened.log.reserve().hold().expect("room");
    }
}

#[test]
fn a_start_that_drops_its_log_finds_the_room_in_it() {
    for error in [ErrorKind::StorageFull, ErrorKind::QuotaExceeded] {
        for (ahead, is_held) in [(1_000, false), (1_000, true), (5, false)] {
            let place = tempfile::tempdir().expect("a folder");
            let data = place.path().join("data");
            overtaken(&data, ahead, is_held);
            faults::limit_room(Some((SOME_ROOM, error)));
            let result = DataDir::open_member(&data, &options(BOOT));
            faults::limit_room(None);
            let opened = result.unwrap_or_else(|error| panic!("{ahead}, {is_held}: {error}"));
            let log = &opened.opened.log;
            assert_eq!(log.index().base(), last_at(ahead, 3).index);
            assert!(entries(&opened).is_empty());
            assert_eq!(log.segment_files(), 1);
            assert!(!log.reserve().is_held(), "it was given up first");
        }
    }
}

#[test]
fn such_a_start_can_be_cut_short_anywhere() {
    for ahead in [1_000, 5] {
        let template = tempfile::tempdir().expect("a folder");
        let data = template.path().join("data");
        overtaken(&data, ahead, false);
        let mut steps = 0;
        for step in 0.. {
            let place = tempfile::tempdir().expect("a folder");
            let dir = place.path().join("data");
            copy(&data, &dir);
            faults::limit_room(Some((SOME_ROOM, ErrorKind::StorageFull)));
            faults::arm(step);
            let result = DataDir::open_member(&dir, &options(BOOT));
            let undurable = faults::disarm();
            let is_whole = result.is_ok();
            drop(result);
            let next = match step % 2 {
                0 => {
                    undurable.cut_power(|_, _| false);
                    NEXT_BOOT
                }
                _ => {
                    // It has a handle of the lock file.
                    drop(undurable);
                    BOOT
                }
            };
            let again = DataDir::open_member(&dir, &options(next));
            faults::limit_room(None);
            let again = again.unwrap_or_else(|error| panic!("{ahead}, step {step}: {error}"));
            let base = again.opened.log.index().base();
            assert_eq!(base, last_at(ahead, 3).index, "step {step}");
            if is_whole && step > 20 {
                steps = step;
                break;
            }
        }
        assert!(steps > 50, "{steps} steps");
    }
}

/// Appends until nothing fits any more; gives the batch that found no room.
fn use_up(log: &mut Log) -> BatchBuilder {
    // The longest first, then what takes the least.
    for bytes in [12_000, 8] {
        loop {
            let mut batch = log.begin(Vec::new());
            let pushed = batch.push(EntryKind::Command, Term(3), &vec![1; bytes]);
            assert!(pushed.is_ok(), "an empty batch has room");
            match log.finish(batch) {
                Ok(write) => drop(blocking::append(log, write).expect("written")),
                Err(need) if bytes == 8 => return need.batch,
                Err(_) => break,
            }
        }
    }
    unreachable!("it returns what takes the least")
}

#[test]
fn a_log_without_any_room_left_gives_way_to_a_snapshot() {
    // Cut short behind each step: the snapshot is there, segments may be used again, one is made, all is done.
    for done in 0..4 {
        let place = tempfile::tempdir().expect("a folder");
        let data = place.path().join("data");
        overtaken(&data, 1_000, false);
        let mut opened = again(&data, false);
        while opened.opened.log.segments().count() < 3 {
            append(&mut opened, 3, &[1; 12_000]);
        }
        drop(use_up(&mut opened.opened.log));
        let last = last_at(2_000, 3);
        receive(&opened, last, entry_of(last));
        let log = &mut opened.opened.log;
        let installed = log.install_spec().install(&last, &entry_of(last));
        assert!(installed.expect("no error").is_some());
        faults::limit_room(Some((0, ErrorKind::StorageFull)));
        let reset = Control::Reset {
            index: last.index,
            term: last.term,
        };
        let mut batch = log.begin_with(Vec::new(), reset);
        if done > 0 {
            batch = log.finish(batch).expect_err("no room").batch;
            log.discard_if_superseded(last.index);
        }
        if done > 1 {
            let spec = log.wants_spare().expect("there is none");
            assert!(spec.reuse.is_some(), "a new one would find no room");
            log.add_spare(Segment::create(&spec).expect("it takes no room"));
        }
        if done > 2 {
            let write = log.finish(batch).expect("there is a spare");
            blocking::append(log, write).expect("written");
            assert_eq!(log.index().base(), last.index);
        }
        drop(opened);
        let opened = again(&data, true);
        assert_eq!(opened.opened.log.index().base(), last.index, "{done} done");
        assert!(entries(&opened).is_empty());
    }
}

/// Opens it on a disk that is full, or not.
fn again(data: &Path, is_full: bool) -> OpenedMember {
    faults::limit_room(is_full.then_some((0, ErrorKind::StorageFull)));
    let opened = DataDir::open_member(data, &options(BOOT));
    faults::limit_room(None);
    opened.unwrap_or_else(|error| panic!("{error}"))
}

#[test]
fn a_log_that_goes_on_behind_the_snapshots_index_keeps_its_segments() {
    let place = tempfile::tempdir().expect("a folder");
    let data = place.path().join("data");
    DataDir::create_member(&data, &new_member(true)).expect("made");
    let mut opened = open(&data);
    while opened.opened.log.segments().count() < 4 {
        append(&mut opened, 2, &[1; 12_000]);
    }
    let log = &mut opened.opened.log;
    // In another term: what is behind it would be taken for what follows the snapshot.
    log.discard_if_superseded(last_at(5, 3).index);
    assert_eq!(log.segments().count(), 4);
}

#[test]
fn a_first_start_cut_short_anywhere_is_begun_again() {
    let template = tempfile::tempdir().expect("a folder");
    let data = template.path().join("data");
    DataDir::create_member(&data, &new_member(true)).expect("made");
    for step in 0.. {
        let place = tempfile::tempdir().expect("a folder");
        let dir = place.path().join("data");
        copy(&data, &dir);
        faults::arm(step);
        let result = DataDir::open_member(&dir, &options(BOOT));
        drop(faults::disarm());
        let again = |_: OpenError| DataDir::open_member(&dir, &options(BOOT)).map(|_| ());
        let is_whole = result.is_ok();
        result
            .map(|_| ())
            .or_else(again)
            .unwrap_or_else(|error| panic!("step {step}: {error}"));
        if is_whole && step > 20 {
            return;
        }
    }
}

#[test]
fn a_first_start_without_room_is_begun_again_when_there_is_some() {
    let place = tempfile::tempdir().expect("a folder");
    let data = place.path().join("data");
    DataDir::create_member(&data, &new_member(true)).expect("made");
    faults::limit_room(Some((0, ErrorKind::StorageFull)));
    let refused = DataDir::open_member(&data, &options(BOOT));
    faults::limit_room(None);
    let refused = refused.expect_err("there is no room for its name");
    assert!(refused.to_string().contains("incarnation"), "{refused}");
    open(&data);
}
