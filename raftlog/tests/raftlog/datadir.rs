//! Opening new, unrelated, locked and corrupt data directories.

use std::fs;
use std::path::Path;

use crate::common::*;
use ticketing_raftlog::format::{
    IDENTITY, IdentityLayout, SEGMENT, STATE, SegmentHeader, StateLayout, open_block, seal_block,
};
use ticketing_raftlog::limits::{MAX_SEGMENT_BYTES, MAX_SEGMENTS, MIN_SEGMENT_BYTES};
use ticketing_raftlog::{
    DataDir, Durability, EntryKind, HardState, Mode, NodeId, OpenError, OpenOptions, Term, blocking,
};

const SEGMENT_FILE: &str = "log/00000001.seg";

#[test]
fn new_log_starts_at_clock_based_index() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("new");
    let opened = open(&dir, BOOT_A);
    assert!(opened.recovery.created);
    assert_eq!(opened.identity.mode, Mode::Single);
    assert_eq!(opened.identity.first_index, FIRST);
    assert_eq!(opened.identity.node_id, NodeId([0xd; 16]));
    assert_eq!(opened.recovery.first_index, FIRST);
    assert_eq!(opened.recovery.last_index, FIRST.previous());
    assert_eq!(opened.log.next_index(), FIRST);
    assert_eq!(opened.hard_state, HardState::default());
    assert_eq!((opened.recovery.entries, opened.recovery.starts), (0, 1));
    assert_eq!(opened.recovery.gap, None);
    drop(opened);
    let reopened = open(&dir, BOOT_A);
    assert!(!reopened.recovery.created);
    assert_eq!(reopened.recovery.starts, 2);
    assert_eq!(reopened.log.next_index(), FIRST);
}

#[test]
fn first_index_ignores_the_clock() {
    for now_unix_s in [0, u64::MAX] {
        let dir = tempfile::tempdir().unwrap();
        let options = OpenOptions {
            now_unix_s,
            ..options(BOOT_A, Durability::Sync)
        };
        let opened = DataDir::open_single(dir.path(), &options).unwrap();
        assert_eq!(opened.log.next_index(), FIRST);
    }
}

#[test]
fn entries_survive_over_many_segments() {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = open(dir.path(), BOOT_A);
    let mut expected = Vec::new();
    for n in 0..60_u32 {
        let payload = n.to_le_bytes().repeat(1 + n as usize * 40);
        expected.push((append(&mut opened.log, &payload), payload));
    }
    assert!(opened.log.segments().count() > 3);
    assert_eq!(replay(&opened.log), expected);
    drop(opened);
    for boot in [BOOT_A, BOOT_B] {
        let opened = open(dir.path(), boot);
        assert_eq!(replay(&opened.log), expected);
        assert_eq!(opened.recovery.entries, 60);
        assert_eq!(opened.recovery.gap, None);
        assert_eq!(opened.recovery.last_term, Term(1));
        for (index, payload) in &expected {
            let location = opened.log.locate(*index).unwrap();
            let record = location.entry(*index).unwrap();
            assert_eq!(record.payload, payload);
            assert_eq!(opened.log.term_at(*index), Some(Term(1)));
        }
        assert_eq!(opened.log.term_at(FIRST.previous()), Some(Term(0)));
        assert!(opened.log.locate(opened.log.next_index()).is_none());
    }
}

#[test]
fn spare_survives_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = open(dir.path(), BOOT_A);
    append(&mut opened.log, b"a");
    assert!(opened.log.has_spare());
    drop(opened);
    let mut opened = open(dir.path(), BOOT_A);
    assert!(opened.log.has_spare() && opened.log.wants_spare().is_none());
    for _ in 0..40 {
        append(&mut opened.log, &[1; 3000]);
    }
    let ids: Vec<u32> = opened.log.segments().map(|s| s.segment_id().0).collect();
    assert_eq!(ids, (1..=ids.len() as u32).collect::<Vec<_>>());
}

#[test]
fn batch_waits_for_spare_segment() {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = open(dir.path(), BOOT_A);
    let log = &mut opened.log;
    let mut batch = loop {
        let mut batch = log.begin(Vec::new());
        batch.push(EntryKind::Command, Term(1), &[7; 9000]).unwrap();
        match log.finish(batch) {
            Ok(write) => drop(blocking::append(log, write).unwrap()),
            Err(need) => break need.batch,
        }
    };
    let end = log.written_end();
    batch = log.finish(batch).unwrap_err().batch;
    assert_eq!(log.written_end(), end);
    let spec = log.wants_spare().unwrap();
    assert!(
        log.wants_spare().is_none(),
        "the log should ask only once for its next segment to be preallocated"
    );
    log.spare_failed();
    assert_eq!(
        log.wants_spare()
            .map(|again| (again.segment_id, again.reuse)),
        Some((spec.segment_id, spec.reuse)),
        "the segment should be requested again after a failure"
    );
    log.spare_failed();
    blocking::ensure_spare(log).unwrap();
    let write = log.finish(batch).unwrap();
    assert_eq!(write.segment.segment_id().0, 2);
    blocking::append(log, write).unwrap();
}

#[test]
fn segment_size_can_change() {
    let dir = tempfile::tempdir().unwrap();
    let open_with = |segment_bytes| {
        let options = OpenOptions {
            segment_bytes,
            ..options(BOOT_A, Durability::Sync)
        };
        DataDir::open_single(dir.path(), &options).unwrap()
    };
    let full_batch = |log: &mut ticketing_raftlog::Log| {
        blocking::ensure_spare(log).unwrap();
        let mut batch = log.begin(Vec::new());
        while batch
            .push(EntryKind::Command, Term(1), &[b'x'; 1_000])
            .is_ok()
        {}
        let entries = batch.entries() as usize;
        let write = log.finish(batch).ok();
        blocking::append(log, write.unwrap()).unwrap();
        entries
    };
    drop(open_with(4 * MIN_SEGMENT_BYTES));
    let mut entries = 0;
    // Shrink, grow and shrink the segment size.
    for size in [1, 2, 1] {
        let mut opened = open_with(size * MIN_SEGMENT_BYTES);
        for _ in 0..8 {
            entries += full_batch(&mut opened.log);
        }
        let active = opened.log.segments().last().unwrap().segment_bytes();
        assert_eq!(active, size * MIN_SEGMENT_BYTES);
    }
    assert_eq!(replay(&open_with(MIN_SEGMENT_BYTES).log).len(), entries);
}

#[test]
fn lock_error_names_holder_pid() {
    let dir = tempfile::tempdir().unwrap();
    let first = open(dir.path(), BOOT_A);
    let error = refusal(try_open(dir.path(), BOOT_A));
    assert!(
        matches!(error, OpenError::Locked { holder: Some(pid), .. } if pid == std::process::id())
    );
    assert!(error.to_string().contains("stop that process"));
    drop(first);
    open(dir.path(), BOOT_A);
}

#[test]
fn rejects_unrelated_directory() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("thesis.txt"), "chapter 1").unwrap();
    let error = refusal(try_open(dir.path(), BOOT_A));
    assert!(matches!(error, OpenError::Foreign { .. }));
    assert!(error.to_string().contains("thesis.txt") && error.to_string().contains("empty"));
    assert!(!dir.path().join("identity").exists());
}

#[test]
fn rejects_missing_parent_or_file_path() {
    let dir = tempfile::tempdir().unwrap();
    let missing = dir.path().join("missing");
    let error = refusal(try_open(&missing.join("data"), BOOT_A));
    assert!(matches!(error, OpenError::NoParent { .. }), "{error}");
    assert!(!missing.exists());
    let file = dir.path().join("file");
    fs::write(&file, "not ours").unwrap();
    let error = refusal(try_open(&file, BOOT_A)).to_string();
    assert!(error.contains(&format!("{}", file.display())), "{error}");
    assert_eq!(fs::read(&file).unwrap(), b"not ours");
}

#[test]
fn rejects_missing_identity() {
    let dir = tempfile::tempdir().unwrap();
    append(&mut open(dir.path(), BOOT_A).log, b"a");
    fs::remove_file(dir.path().join("identity")).unwrap();
    assert!(matches!(
        refusal(try_open(dir.path(), BOOT_A)),
        OpenError::Foreign { .. }
    ));
    assert!(dir.path().join(SEGMENT_FILE).exists());
}

#[test]
fn rejects_missing_state_or_log() {
    for lost in ["state", SEGMENT_FILE] {
        let dir = tempfile::tempdir().unwrap();
        drop(open(dir.path(), BOOT_A));
        fs::remove_file(dir.path().join(lost)).unwrap();
        let error = refusal(try_open(dir.path(), BOOT_A));
        assert!(matches!(error, OpenError::Corrupt { .. }), "{error}");
        assert!(error.to_string().contains("replace this node"));
    }
}

#[test]
fn redoes_interrupted_creation() {
    let intact = tempfile::tempdir().unwrap();
    drop(open(intact.path(), BOOT_A));
    let parts = ["identity", "state", SEGMENT_FILE];
    for missing in 0..1 << parts.len() {
        let dir = tempfile::tempdir().unwrap();
        copy_dir(intact.path(), dir.path());
        fs::write(dir.path().join("creating"), "").unwrap();
        fs::write(dir.path().join("log/00000001.new"), "half").unwrap();
        for (bit, part) in parts.iter().enumerate() {
            if missing & 1 << bit != 0 {
                fs::remove_file(dir.path().join(part)).unwrap();
            }
        }
        let opened = open(dir.path(), BOOT_B);
        assert!(opened.recovery.created);
        assert_eq!(opened.log.next_index(), FIRST);
        assert!(!dir.path().join("creating").exists());
        assert!(!dir.path().join("log/00000001.new").exists());
    }
}

#[test]
fn rejects_cluster_directory_in_single_mode() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(dir.path(), BOOT_A));
    damage(&dir.path().join("identity"), |bytes| {
        let mut layout: IdentityLayout = open_block(bytes, &IDENTITY).unwrap();
        layout.mode = 2;
        *bytes = seal_block(&IdentityLayout { crc: 0, ..layout });
    });
    let error = refusal(try_open(dir.path(), BOOT_A));
    assert!(matches!(error, OpenError::WrongMode { .. }));
    assert!(error.to_string().contains("config file"));
}

#[test]
fn rejects_wrong_magic() {
    for file in ["identity", "state", SEGMENT_FILE] {
        let dir = tempfile::tempdir().unwrap();
        drop(open(dir.path(), BOOT_A));
        damage(&dir.path().join(file), |bytes| {
            for block in bytes.chunks_mut(4096) {
                block[0] ^= 1;
            }
        });
        let error = refusal(try_open(dir.path(), BOOT_A));
        assert!(
            matches!(error, OpenError::WrongMagic { .. }),
            "{file}: {error}"
        );
    }
}

#[test]
fn detects_every_header_bit_flip() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(dir.path(), BOOT_A));
    let identity = fs::read(dir.path().join("identity")).unwrap();
    let segment = fs::read(dir.path().join(SEGMENT_FILE)).unwrap();
    let header = &segment[..4096];
    for (block, kind) in [(&identity[..], &IDENTITY), (header, &SEGMENT)] {
        let mut block = block.to_vec();
        for bit in 0..block.len() * 8 {
            block[bit / 8] ^= 1 << (bit % 8);
            assert!(open_block::<[u8; 64]>(&block, kind).is_err(), "bit {bit}");
            block[bit / 8] ^= 1 << (bit % 8);
        }
        assert!(open_block::<[u8; 64]>(&block, kind).is_ok());
        assert!(open_block::<[u8; 64]>(&block[..4095], kind).is_err());
    }
}

#[test]
fn rejects_mismatched_segment() {
    let refused = |change: &dyn Fn(&Path)| {
        let dir = tempfile::tempdir().unwrap();
        drop(open(dir.path(), BOOT_A));
        change(&dir.path().join(SEGMENT_FILE));
        let error = refusal(try_open(dir.path(), BOOT_A));
        assert!(matches!(error, OpenError::Corrupt { .. }), "{error}");
    };
    refused(&|file| damage(file, |bytes| bytes.truncate(4096 * 3)));
    refused(&|file| damage(file, |bytes| bytes.truncate(100)));
    refused(&|file| damage(file, |bytes| bytes.extend([0; 4096])));
    refused(&|file| fs::rename(file, file.with_file_name("00000002.seg")).unwrap());
    let change_header = |file: &Path, change: fn(&mut SegmentHeader)| {
        damage(file, |bytes| {
            let mut header: SegmentHeader = open_block(bytes, &SEGMENT).unwrap();
            change(&mut header);
            bytes[..4096].copy_from_slice(&seal_block(&SegmentHeader { crc: 0, ..header }));
        });
    };
    refused(&|file| change_header(file, |header| header.cluster_id[3] ^= 1));
    refused(&|file| change_header(file, |header| header.segment_bytes += 4096));
}

#[test]
fn validates_segment_size() {
    let with = |segment_bytes| {
        let dir = tempfile::tempdir().unwrap();
        let options = OpenOptions {
            segment_bytes,
            ..options(BOOT_A, Durability::Sync)
        };
        DataDir::open_single(dir.path(), &options)
    };
    assert!(with(MIN_SEGMENT_BYTES).is_ok());
    for bytes in [
        0,
        MIN_SEGMENT_BYTES - 4096,
        MIN_SEGMENT_BYTES + 1,
        MAX_SEGMENT_BYTES + 4096,
    ] {
        let error = refusal(with(bytes));
        assert!(
            matches!(error, OpenError::BadOption { .. }),
            "{bytes}: {error}"
        );
    }
}

#[test]
fn enforces_segment_count_limit() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(dir.path(), BOOT_A));
    let add = |number: usize| {
        fs::write(dir.path().join(format!("log/{number:08x}.seg")), "").unwrap();
    };
    (2..=MAX_SEGMENTS).for_each(add);
    let at_the_bound = refusal(try_open(dir.path(), BOOT_A)).to_string();
    assert!(
        at_the_bound.contains("truncated segment header"),
        "{at_the_bound}"
    );
    add(MAX_SEGMENTS + 1);
    let beyond = refusal(try_open(dir.path(), BOOT_A)).to_string();
    assert!(
        beyond.contains("4097 segments exceed the limit of 4096"),
        "{beyond}"
    );
}

#[test]
fn reports_permission_error() {
    // Even root cannot create directories in /sys.
    let error = refusal(try_open(Path::new("/sys/ticketing"), BOOT_A));
    assert!(matches!(error, OpenError::NoAccess { .. }), "{error}");
    assert!(error.to_string().contains("read and write access"));
}

#[test]
fn hard_state_survives_one_corrupt_slot() {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = open(dir.path(), BOOT_A);
    let hard = HardState {
        term: Term(9),
        voted_for: Some(NodeId([3; 16])),
    };
    opened.store.write(&hard).unwrap();
    drop(opened);
    let state = dir.path().join("state");
    let intact = fs::read(&state).unwrap();
    for slot in [0, 4096] {
        for at in [0, 13, 30, 4095] {
            fs::write(&state, &intact).unwrap();
            damage(&state, |bytes| bytes[slot + at] ^= 4);
            let mut opened = open(dir.path(), BOOT_A);
            assert_eq!(opened.hard_state, hard);
            // After a write, both copies of the state must be valid again.
            opened.store.write(&hard).unwrap();
            let bytes = fs::read(&state).unwrap();
            assert!(
                bytes
                    .chunks(4096)
                    .all(|b| open_block::<StateLayout>(b, &STATE).is_ok())
            );
        }
    }
    damage(&state, |bytes| {
        bytes[20] ^= 1;
        bytes[4096 + 20] ^= 1;
    });
    assert!(matches!(
        refusal(try_open(dir.path(), BOOT_A)),
        OpenError::Corrupt { .. }
    ));
}

#[test]
fn panics_on_second_vote_or_lower_term() {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = open(dir.path(), BOOT_A);
    let vote = |term, node| HardState {
        term: Term(term),
        voted_for: Some(NodeId([node; 16])),
    };
    opened.store.write(&vote(2, 1)).unwrap();
    opened.store.write(&vote(2, 1)).unwrap();
    for wrong in [
        vote(2, 2),
        vote(1, 1),
        HardState {
            term: Term(2),
            voted_for: None,
        },
    ] {
        let store = std::panic::AssertUnwindSafe(&mut opened.store);
        let result = std::panic::catch_unwind(move || {
            let store = store;
            store.0.write(&wrong).is_ok()
        });
        assert!(result.is_err(), "writing {wrong:?} did not panic");
    }
    opened.store.write(&vote(3, 2)).unwrap();
}
