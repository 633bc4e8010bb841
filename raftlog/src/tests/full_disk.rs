//! Startup and log resets on a full disk or after an interrupted start.

use super::dir::Dir;
use super::members::{
    BOOT, NEXT_BOOT, append, entries, entry_of, last_at, new_member, open, options, receive,
};
use crate::error::OpenError;
use crate::types::Term;
use crate::wal::batch::{BatchBuilder, Control, EntryKind};
use crate::wal::blocking;
use crate::wal::log::Log;
use crate::wal::segment::Segment;
use crate::{BootId, Durability, OpenOptions, OpenedMember, Reserve};

/// The free space left on the disk: too little for a new log segment.
const FREE_BYTES: u64 = 16 << 10;
const _: () = assert!(FREE_BYTES < crate::limits::MIN_SEGMENT_BYTES as u64);

/// Creates a multi-segment log and installs a snapshot that replaces it, but does not reset the
/// log. Depending on `ahead`, the log ends before the snapshot or conflicts with it.
fn create_superseded_log(data: &Dir, ahead: u64, segments: usize) {
    data.create_member(&new_member(true)).unwrap();
    let mut opened = open(data);
    if segments == 1 {
        drop(fill_log(&mut opened.opened.log));
    }
    while opened.opened.log.segments().count() < segments {
        append(&mut opened, 2, &[1; 12_000]);
    }
    let last = last_at(ahead, 3);
    receive(&opened, last, entry_of(last));
    let spec = opened.opened.log.install_spec();
    let installed = spec.install(&last, &entry_of(last));
    assert!(installed.unwrap().is_some());
}

#[test]
fn reset_reclaims_space_from_old_log() {
    for (ahead, is_held) in [(1_000, false), (1_000, true), (5, false)] {
        let data = Dir::in_memory();
        create_superseded_log(&data, ahead, 4);
        if is_held {
            Reserve::new(&data.fs, &data.join("snapshots"), 64 << 10)
                .hold()
                .unwrap();
        }
        data.fill_disk(FREE_BYTES);
        let result = data.open_member(&options(BOOT));
        data.disk().set_capacity(None);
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

#[test]
#[ignore = "slow: make slow-tests"]
fn reset_on_full_disk_is_crash_safe() {
    for (ahead, segments) in [(1_000, 4), (5, 4), (1_000, 1), (5, 1)] {
        let template = Dir::in_memory();
        create_superseded_log(&template, ahead, segments);
        template.fill_disk(FREE_BYTES);
        interrupt_each_step(&template, |dir, boot| {
            let opened = dir.open_member(&options(boot))?;
            assert_eq!(opened.opened.log.index().base(), last_at(ahead, 3).index);
            assert!(entries(&opened).is_empty());
            Ok(())
        });
    }
}

#[test]
fn lost_memory_log_is_replaced_on_full_disk() {
    let memory = |boot| OpenOptions {
        durability: Durability::Memory,
        ..options(boot)
    };
    let template = Dir::in_memory();
    let mut opened = template.open_single(&memory(BootId([9; 16]))).unwrap();
    let issued = fill_log(&mut opened.log).next_index();
    drop(opened);
    template.fill_disk(0);
    interrupt_each_step(&template, |dir, boot| {
        let log = dir.open_single(&memory(boot))?.log;
        assert!(log.next_index() > issued && log.index().entries() == 0);
        Ok(())
    });
}

/// Interrupts `start` at each step by a process crash or a power loss. Later starts must succeed.
fn interrupt_each_step(template: &Dir, start: impl Fn(&Dir, BootId) -> Result<(), OpenError>) {
    for step in 0.. {
        for seed in 0..8 {
            let dir = template.copy();
            if dir.failing_after(step, || start(&dir, BOOT)).is_ok() {
                return assert!(step > 50, "only {step} steps were tested");
            }
            let restart = |boot| {
                start(&dir, boot)
                    .unwrap_or_else(|error| panic!("step {step}, seed {seed}: {error}"))
            };
            if seed < 2 {
                restart(BOOT);
            }
            dir.disk().lose_power(step * 8 + seed);
            restart(NEXT_BOOT);
        }
    }
}

#[test]
fn full_segment_opens_without_any_free_space() {
    let dir = Dir::in_memory();
    let mut opened = dir.open_single(&options(BOOT)).unwrap();
    let next = fill_log(&mut opened.log).first_index();
    drop(opened);
    // This also takes the block of the lock file, which is never synced.
    dir.disk().lose_unsynced(|_, _| false);
    dir.fill_disk(0);
    let opened = dir.open_single(&options(NEXT_BOOT)).unwrap();
    assert_eq!(opened.log.next_index(), next);
}

/// Appends until the log is full, and returns the batch that did not fit.
fn fill_log(log: &mut Log) -> BatchBuilder {
    let term = log.index().last_term().max(Term(2));
    // Fill with large entries, then small ones.
    for bytes in [12_000, 8] {
        loop {
            let mut batch = log.begin(Vec::new());
            let pushed = batch.push(EntryKind::Command, term, &vec![1; bytes]);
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
        let data = Dir::in_memory();
        create_superseded_log(&data, 1_000, 4);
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
        data.fill_disk(0);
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
fn reopen(data: &Dir, is_full: bool) -> OpenedMember {
    if is_full {
        data.fill_disk(0);
    }
    let opened = data.open_member(&options(BOOT));
    data.disk().set_capacity(None);
    opened.unwrap_or_else(|error| panic!("{error}"))
}

#[test]
fn log_past_snapshot_keeps_its_segments() {
    let data = Dir::in_memory();
    data.create_member(&new_member(true)).unwrap();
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
    let data = Dir::in_memory();
    data.create_member(&new_member(true)).unwrap();
    for step in 0.. {
        let dir = data.copy();
        let result = dir.failing_after(step, || dir.open_member(&options(BOOT)));
        let retry = |_: OpenError| dir.open_member(&options(BOOT)).map(|_| ());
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
    let data = Dir::in_memory();
    data.create_member(&new_member(true)).unwrap();
    data.fill_disk(0);
    let refused = data.open_member(&options(BOOT));
    data.disk().set_capacity(None);
    let refused = refused.unwrap_err();
    assert!(refused.to_string().contains("incarnation"), "{refused}");
    open(&data);
}
