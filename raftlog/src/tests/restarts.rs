//! A process crash leaves changes that are visible but not durable. The next process must not rely
//! on them, because a power loss can still undo them.

use super::dir::Dir;
use super::members::{
    BOOT, NEXT_BOOT, append, append_many, entries, entry_of, last_at, new_member, open, options,
    receive,
};
use crate::fs::MemFs;
use crate::{LogReader, OpenedMember, Verdict, blocking};

/// Calls `crash(dir, steps)` with more and more steps until it returns true. Each time, a new
/// process appends entries, which must survive a power loss.
fn survives_later_power_loss(crash: impl Fn(&Dir, u64) -> bool) {
    for step in 0.. {
        let dir = Dir::on(MemFs::new());
        let completed = crash(&dir, step);
        let mut opened = open(&dir);
        // Stop on entering the second segment: creating a third would sync the directory.
        while opened.opened.log.segments().count() < 2 {
            append(&mut opened, 3, &[1; 12_000]);
        }
        let acknowledged = (entries(&opened), opened.incarnation);
        drop(opened);
        dir.disk().lose_unsynced(|_, _| false);
        let opened = dir.open_member(&options(NEXT_BOOT));
        let opened = opened.unwrap_or_else(|error| panic!("step {step}: {error}"));
        assert_eq!(
            (entries(&opened), opened.incarnation),
            acknowledged,
            "step {step}"
        );
        if completed {
            return assert!(step > 5);
        }
    }
}

fn create(dir: &Dir) -> OpenedMember {
    dir.create_member(&new_member(true)).unwrap();
    open(dir)
}

#[test]
fn crash_while_creating_data_dir() {
    survives_later_power_loss(|dir, step| {
        let created = dir.failing_after(step, || dir.create_member(&new_member(true)));
        // This fails if the first attempt got far enough.
        let _ = dir.create_member(&new_member(true));
        created.is_ok()
    });
}

#[test]
fn crash_during_first_start() {
    survives_later_power_loss(|dir, step| {
        dir.create_member(&new_member(true)).unwrap();
        dir.failing_after(step, || dir.open_member(&options(BOOT)).is_ok())
    });
}

#[test]
fn crash_while_creating_segment() {
    survives_later_power_loss(|dir, step| {
        let mut opened = create(dir);
        let log = &mut opened.opened.log;
        let created = dir.failing_after(step, || blocking::ensure_spare(log));
        created.is_ok()
    });
}

#[test]
fn crash_while_installing_snapshot() {
    // The log ends before the snapshot, or conflicts with it.
    for stale_entries in [1, 80] {
        survives_later_power_loss(|dir, step| {
            let (mut opened, last) = (create(dir), last_at(50, 3));
            append_many(&mut opened, 2, stale_entries);
            receive(&opened, last, entry_of(last));
            let spec = opened.opened.log.install_spec();
            let installed = dir.failing_after(step, || spec.install(&last, &entry_of(last)));
            installed.is_ok()
        });
    }
}

#[test]
fn superseded_log_passes_verification() {
    let dir = Dir::in_memory();
    let (opened, last) = (create(&dir), last_at(50, 3));
    receive(&opened, last, entry_of(last));
    let spec = opened.opened.log.install_spec();
    spec.install(&last, &entry_of(last)).unwrap().unwrap();
    let report = LogReader::open(&dir.fs, &dir).unwrap().verify(BOOT);
    assert_eq!(report.unwrap().verdict, Verdict::Clean);
}
