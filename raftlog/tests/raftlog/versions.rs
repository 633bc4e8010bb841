//! Files of other versions: what is read, what is refused and left alone, and a log that goes on in another version.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use crate::common::*;
use ticketing_raftlog::format::{
    FileKind, IDENTITY, INCARNATION, PEERS, SEGMENT, SNAPSHOT, STATE, seal_block,
};
use ticketing_raftlog::limits::{BLOCK_BYTES, MIN_SEGMENT_BYTES};
use ticketing_raftlog::raft::Config;
use ticketing_raftlog::{
    ClusterId, DataDir, Durability, EntryKind, Genesis, Log, LogIndex, LogReader, NewMember,
    NodeId, OpenError, Opened, Term, blocking,
};

const TIME: u64 = 1_800_000_000_123;

/// Appends an entry that says when it was written.
fn append_timed(log: &mut Log, payload: &[u8]) -> LogIndex {
    blocking::ensure_spare(log).expect("room on the disk");
    let mut batch = log.begin(Vec::new());
    let index = batch
        .push(EntryKind::Command, Term(1), payload)
        .expect("room in the batch");
    batch.set_time(TIME);
    let write = log.finish(batch).expect("there is a spare");
    blocking::append(log, write).expect("it is written");
    index
}

fn set_version(file: &Path, block: usize, version: u32) {
    damage(file, |bytes| {
        let block = &mut bytes[block * BLOCK_BYTES..][..BLOCK_BYTES];
        block[8..12].copy_from_slice(&version.to_le_bytes());
        let whole: [u8; BLOCK_BYTES] = (&*block).try_into().expect("a block");
        block.copy_from_slice(&seal_block(&whole));
    });
}

/// Every file below a folder, with its bytes.
fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(dir).expect("a folder") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            found.extend(contents(&path));
        } else {
            let bytes = fs::read(&path).expect("readable");
            found.insert(path, bytes);
        }
    }
    found
}

/// The folder of a cluster's node, which has every kind of file.
fn member(dir: &Path) {
    let nodes = [1, 2, 3].map(|node| NodeId([node; 16]));
    let made = DataDir::create_member(
        dir,
        &NewMember {
            cluster_id: ClusterId([7; 16]),
            node_id: nodes[0],
            genesis: Some(Genesis {
                first_index: FIRST,
                config: Config::new(&nodes, &[]).expect("three voters"),
            }),
            now_unix_s: NOW_UNIX_S,
            segment_bytes: MIN_SEGMENT_BYTES,
        },
    );
    made.expect("it is made");
    drop(DataDir::open_member(dir, &options(BOOT_A, Durability::Sync)).expect("it opens"));
}

fn only_file(dir: &Path) -> PathBuf {
    let mut files = fs::read_dir(dir).expect("a folder");
    files.next().expect("one").expect("an entry").path()
}

#[test]
fn each_kind_of_file_is_refused_one_version_past_its_bounds_and_nothing_is_changed() {
    let dir = tempfile::tempdir().expect("a folder");
    let dir = dir.path().join("data");
    member(&dir);
    let open = || DataDir::open_member(&dir, &options(BOOT_A, Durability::Sync));
    let kinds: [(PathBuf, usize, FileKind); 7] = [
        (dir.join("identity"), 0, IDENTITY),
        (dir.join("state"), 0, STATE),
        (dir.join("state"), 1, STATE),
        (dir.join("peers"), 0, PEERS),
        (dir.join("incarnation"), 0, INCARNATION),
        (dir.join("log/00000001.seg"), 0, SEGMENT),
        (only_file(&dir.join("snapshots")), 0, SNAPSHOT),
    ];
    // What a start that is refused must not sweep away.
    fs::write(dir.join("log/00000009.new"), b"unfinished").expect("written");
    for (file, block, kind) in kinds {
        let original = fs::read(&file).expect("readable");
        for version in [kind.version - 1, kind.version + 1] {
            set_version(&file, block, version);
            let before = contents(&dir);
            let error = open().expect_err("it is refused");
            let said = error.to_string();
            let shown = file.display();
            let OpenError::UnsupportedVersion {
                found, supported, ..
            } = error
            else {
                panic!("{shown}: {said}");
            };
            assert_eq!((found, supported), (version, kind.version));
            assert!(said.starts_with(&format!("{shown}: format version {version} ")));
            let remedy = "start the release that wrote it";
            assert!(said.contains(remedy) && !said.contains("damaged"), "{said}");
            assert_eq!(contents(&dir), before, "{shown}");
        }
        fs::write(&file, original).expect("written");
    }
    drop(open().expect("it opens again"));
    assert!(!dir.join("log/00000009.new").exists());
}

/// What a server does with a log that has nothing to do: a spare, the marks that are due, and no file for nothing.
fn idle(log: &mut Log) {
    blocking::ensure_spare(log).expect("room");
    while log.needs_mark() {
        let mark = log.mark(Vec::new()).expect("there is a spare");
        blocking::append(log, mark).expect("written");
        blocking::ensure_spare(log).expect("room");
    }
}

#[test]
fn a_log_without_a_snapshot_keeps_its_beginning() {
    let dir = tempfile::tempdir().expect("a folder");
    let (joining, single) = (dir.path().join("joining"), dir.path().join("single"));
    let made = DataDir::create_member(
        &joining,
        &NewMember {
            cluster_id: ClusterId([7; 16]),
            node_id: NodeId([4; 16]),
            genesis: None,
            now_unix_s: NOW_UNIX_S,
            segment_bytes: MIN_SEGMENT_BYTES,
        },
    );
    made.expect("it is made");
    drop(open_synced(&single));
    for _ in 0..4 {
        let opened = DataDir::open_member(&joining, &options(BOOT_A, Durability::Sync));
        let mut log = opened.expect("it opens").opened.log;
        idle(&mut log);
        assert_eq!(log.index().base(), LogIndex(0));
        idle(&mut open_synced(&single).log);
    }
    let mut opened = open_synced(&single);
    let index = append_timed(&mut opened.log, b"the first");
    idle(&mut opened.log);
    drop(opened);
    let entries = replay(&open_synced(&single).log);
    assert_eq!(entries, [(index, b"the first".to_vec())]);
}

#[test]
fn a_first_batch_that_begins_a_segment_of_its_own_does_not_take_the_logs_beginning() {
    let dir = tempfile::tempdir().expect("a folder");
    let mut opened = open_synced(dir.path());
    blocking::ensure_spare(&mut opened.log).expect("room");
    let mut batch = opened.log.begin(Vec::new());
    while batch
        .push(EntryKind::Command, Term(1), &[b'x'; 1_000])
        .is_ok()
    {}
    let entries = batch.entries();
    let write = opened.log.finish(batch).expect("there is a spare");
    blocking::append(&mut opened.log, write).expect("written");
    assert_eq!(opened.log.segments().count(), 2);
    idle(&mut opened.log);
    drop(opened);
    assert_eq!(replay(&open_synced(dir.path()).log).len(), entries as usize);
}

fn open_synced(dir: &Path) -> Opened {
    DataDir::open_single(dir, &options(BOOT_A, Durability::Sync)).expect("open")
}

#[test]
fn batches_record_their_write_time() {
    let dir = tempfile::tempdir().expect("tempdir");
    append_timed(&mut open_synced(dir.path()).log, b"payload");
    let reader = LogReader::open(dir.path()).expect("open");
    let report = reader.verify(BOOT_A).expect("verify");
    let mut times = Vec::new();
    reader
        .for_each(&report, |_, batch| times.push(batch.written_unix_ms()))
        .expect("read");
    // The first batch only starts the log and has no timestamp.
    assert_eq!(times, [None, Some(TIME)]);
}
