//! Crashes and power loss at every step of snapshotting and segment recycling. Acknowledged entries
//! must survive, stale ones must not reappear, and the file count must stay bounded.

use std::io;

use super::dir::Dir;
use crate::limits::MIN_SEGMENT_BYTES;
use crate::raft::ConfigEntry;
use crate::snapshot::SnapshotWriter;
use crate::types::{BootId, LogIndex, Term};
use crate::wal::batch::EntryKind;
use crate::wal::blocking;
use crate::wal::segment::Segment;
use crate::{OpenOptions, Opened};

/// Five entries fill a segment, so every round fills at least one.
const ENTRIES_PER_ROUND: [usize; 4] = [6, 6, 24, 6];
const RETIRED: usize = 2;

fn open(dir: &Dir, boot: u8) -> Opened {
    dir.open_single(&options(boot)).unwrap()
}

fn options(boot: u8) -> OpenOptions {
    OpenOptions {
        boot_id: BootId([boot; 16]),
        now_unix_s: 1_700_000_000,
        segment_bytes: MIN_SEGMENT_BYTES,
        retired_segments: RETIRED,
        ..OpenOptions::default()
    }
}

/// A toy state machine: the entry count and the last index.
type State = (u64, LogIndex);

fn state_of(opened: &mut Opened) -> State {
    let mut state = (0, LogIndex(0));
    if let Some(snapshot) = &mut opened.snapshot {
        let mut body = Vec::new();
        assert_eq!(snapshot.next_chunk(&mut body).unwrap(), Some(1));
        let number = |at: usize| u64::from_le_bytes(body[at..at + 8].try_into().unwrap());
        state = (number(0), LogIndex(number(8)));
        assert_eq!(snapshot.meta().index, state.1);
        assert_eq!(snapshot.next_chunk(&mut body).unwrap(), None);
    }
    for location in opened.log.batches() {
        for entry in location.entries() {
            assert!(entry.index > state.1, "duplicate entry");
            assert_eq!(
                entry.payload[..8],
                (state.0 + 1).to_le_bytes(),
                "missing entry"
            );
            state = (state.0 + 1, entry.index);
        }
    }
    state
}

fn append(opened: &mut Opened, state: &mut State) -> io::Result<()> {
    let log = &mut opened.log;
    blocking::ensure_spare(log)?;
    let mut payload = vec![b'x'; 12_000];
    payload[..8].copy_from_slice(&(state.0 + 1).to_le_bytes());
    let mut batch = log.begin(Vec::new());
    let index = batch.push(EntryKind::Command, Term(1), &payload).unwrap();
    let write = log.finish(batch).unwrap();
    blocking::append(log, write)?;
    *state = (state.0 + 1, index);
    Ok(())
}

fn config_entry() -> ConfigEntry {
    ConfigEntry {
        index: LogIndex(0),
        config: super::memlog::config(0),
    }
}

fn snapshot(opened: &mut Opened, state: State) -> io::Result<()> {
    let spec = opened.log.snapshot_spec(state.1, config_entry());
    let mut writer = SnapshotWriter::create(&spec)?;
    writer.chunk(
        1,
        &[state.0.to_le_bytes(), state.1.0.to_le_bytes()].concat(),
    )?;
    writer.finish()?;
    opened.log.recycle(&spec.meta);
    Ok(())
}

fn run(opened: &mut Opened, state: &mut State) -> io::Result<()> {
    for entries in ENTRIES_PER_ROUND {
        for _ in 0..entries {
            append(opened, state)?;
        }
        snapshot(opened, *state)?;
    }
    Ok(())
}

fn files(dir: &Dir, subdir: &str, ending: &str) -> usize {
    let files = dir.fs.list(&dir.join(subdir)).unwrap();
    files
        .iter()
        .filter(|file| file.to_string_lossy().ends_with(ending))
        .count()
}

#[derive(Debug, Clone, Copy)]
enum Crash {
    Process,
    /// A power loss that keeps only the oldest unsynced directory changes; `names` is how many.
    Power {
        names: usize,
    },
    /// A power loss that keeps only the newest unsynced directory change.
    PowerReordered,
}

#[test]
#[ignore = "slow: make slow-tests"]
fn recycling_is_crash_safe() {
    let template = Dir::in_memory();
    let mut opened = open(&template, 1);
    let mut state = (0, LogIndex(0));
    run(&mut opened, &mut state).unwrap();
    assert_eq!(state.0, ENTRIES_PER_ROUND.iter().sum::<usize>() as u64);
    drop(opened);
    assert_eq!(state_of(&mut open(&template, 1)), state);

    for step in 0.. {
        for crash in [
            Crash::Process,
            Crash::Power { names: 0 },
            Crash::Power { names: 1 },
            Crash::PowerReordered,
        ] {
            let dir = Dir::in_memory();
            let mut opened = open(&dir, 1);
            let mut acknowledged = (0, LogIndex(0));
            let result = dir.failing_after(step, || run(&mut opened, &mut acknowledged));
            if result.is_ok() {
                return assert!(step > 40, "only {step} steps were tested");
            }
            drop(opened);
            let boot = match crash {
                Crash::Process => 1,
                Crash::Power { names } => {
                    dir.disk().lose_unsynced(|name, _| name < names);
                    2
                }
                Crash::PowerReordered => {
                    dir.disk().lose_unsynced(|name, all| name + 1 == all);
                    2
                }
            };
            let mut opened = open(&dir, boot);
            let context = format!("{crash:?} after step {step}");
            assert_eq!(opened.recovery.trimmed, None, "{context}");
            assert_eq!(opened.recovery.damaged_snapshot, None, "{context}");
            let mut state = state_of(&mut opened);
            // A process crash also keeps an entry that was written but not yet synced.
            let unsynced = boot == 1 && state.0 == acknowledged.0 + 1;
            assert!(state == acknowledged || unsynced, "{context}");
            assert_eq!(files(&dir, "log", ".new"), 0, "{context}");
            assert_eq!(files(&dir, "snapshots", ".new"), 0, "{context}");

            run(&mut opened, &mut state).unwrap();
            // At most four segments in use, one preallocated, and those kept for reuse.
            assert!(files(&dir, "log", ".seg") <= 4 + 1 + RETIRED, "{context}");
            assert_eq!(files(&dir, "snapshots", ".snap"), 1, "{context}");
            drop(opened);
            assert_eq!(state_of(&mut open(&dir, 3)), state, "{context}");
        }
    }
}

#[test]
fn failed_segment_reuse_is_recoverable() {
    // Fail the first I/O operation of segment creation, then the second, and so on.
    for failing in 0..6 {
        let dir = Dir::in_memory();
        let mut opened = open(&dir, 1);
        let mut state = (0, LogIndex(0));
        run(&mut opened, &mut state).unwrap();
        let mut reused = 0;
        for number in 0..30 {
            let log = &mut opened.log;
            if let Some(spec) = log.wants_spare() {
                reused += usize::from(spec.reuse.is_some());
                let result =
                    dir.failing_after(failing, || crate::wal::segment::Segment::create(&spec));
                match result {
                    Ok(segment) => log.add_spare(segment),
                    Err(_) => log.spare_failed(),
                }
            }
            append(&mut opened, &mut state).unwrap();
            if number % 6 == 0 {
                snapshot(&mut opened, state).unwrap();
            }
        }
        assert!(reused > 2, "only {reused} segments were reused");
        drop(opened);
        assert_eq!(state_of(&mut open(&dir, 2)), state, "step {failing}");
    }
}

/// Preallocates as many extra segments as the log asks for, and returns their number.
fn preallocate(opened: &mut Opened) -> usize {
    let mut created = 0;
    while let Some(spec) = opened.log.wants_spare_ahead() {
        assert!(
            !opened.log.could_use_spare_ahead(),
            "the log should request only one spare segment at a time"
        );
        let segment = Segment::create(&spec).unwrap();
        opened.log.add_spare(segment);
        created += 1;
    }
    created
}

#[test]
fn preallocated_spares_are_bounded_and_reused() {
    let dir = Dir::in_memory();
    let mut opened = open(&dir, 1);
    let mut state = (0, LogIndex(0));
    assert_eq!(
        preallocate(&mut opened),
        0,
        "the log should not preallocate further ahead until its next segment exists"
    );
    append(&mut opened, &mut state).unwrap();
    assert_eq!(preallocate(&mut opened), RETIRED - 1);
    assert_eq!(opened.log.segment_files(), RETIRED + 1);
    drop(opened);
    let mut opened = open(&dir, 1);
    assert_eq!(state_of(&mut opened), state);
    assert_eq!(opened.log.segment_files(), RETIRED + 1);
    for _ in 0..ENTRIES_PER_ROUND[0] {
        append(&mut opened, &mut state).unwrap();
    }
    // The log rolled over into a preallocated segment without creating a file.
    assert_eq!(opened.log.segments().count(), 2);
    assert_eq!(opened.log.segment_files(), RETIRED + 1);
    snapshot(&mut opened, state).unwrap();
    assert_eq!(
        preallocate(&mut opened),
        0,
        "no extra segments should be requested while a compacted one can be reused"
    );
    run(&mut opened, &mut state).unwrap();
    drop(opened);
    assert_eq!(state_of(&mut open(&dir, 2)), state);
}

#[test]
fn startup_with_spares_is_crash_safe() {
    let mut failures = 0;
    for step in 0.. {
        let dir = Dir::in_memory();
        let mut opened = open(&dir, 1);
        let mut state = (0, LogIndex(0));
        append(&mut opened, &mut state).unwrap();
        blocking::ensure_spare(&mut opened.log).unwrap();
        preallocate(&mut opened);
        drop(opened);
        let result = dir.failing_after(step, || dir.open_single(&options(1)));
        if let Ok(opened) = result {
            assert!(opened.log.has_spare());
            break;
        }
        failures += 1;
        dir.disk().lose_unsynced(|_, _| false);
        for boot in [2, 3] {
            let opened = dir.open_single(&options(boot));
            let mut opened = opened.unwrap_or_else(|error| panic!("step {step}: {error}"));
            assert_eq!(state_of(&mut opened), state, "step {step}");
            append(&mut opened, &mut state).unwrap();
        }
    }
    assert!(failures > 10, "only {failures} steps were tested");
}
