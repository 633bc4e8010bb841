//! Tests of on-disk format versions, batch timestamps, and when the first segment is kept.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use crate::common::*;
use ticketing_raftlog::format::{
    FileKind, IDENTITY, INCARNATION, PEERS, SEGMENT, SNAPSHOT, STATE, seal_block,
};
use ticketing_raftlog::fs::Fs;
use ticketing_raftlog::limits::{BLOCK_BYTES, MIN_SEGMENT_BYTES};
use ticketing_raftlog::raft::Config;
use ticketing_raftlog::{
    ClusterId, DataDir, Durability, EntryKind, Log, LogIndex, LogReader, NewMember, NodeId,
    OpenError, Opened, Term, blocking,
};

const TIME: u64 = 1_800_000_000_123;

/// Appends an entry in a timestamped batch.
fn append_timed(log: &mut Log, payload: &[u8]) -> LogIndex {
    blocking::ensure_spare(log).unwrap();
    let mut batch = log.begin(Vec::new());
    let index = batch.push(EntryKind::Command, Term(1), payload).unwrap();
    batch.set_time(TIME, ticketing_raftlog::BootTime::default());
    let write = log.finish(batch).unwrap();
    blocking::append(log, write).unwrap();
    index
}

fn set_version(file: &Path, block: usize, version: u32) {
    damage(file, |bytes| {
        let block = &mut bytes[block * BLOCK_BYTES..][..BLOCK_BYTES];
        block[8..12].copy_from_slice(&version.to_le_bytes());
        let intact: [u8; BLOCK_BYTES] = (&*block).try_into().unwrap();
        block.copy_from_slice(&seal_block(&intact));
    });
}

/// The contents of every file under `dir`.
fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(contents(&path));
        } else {
            let bytes = fs::read(&path).unwrap();
            found.insert(path, bytes);
        }
    }
    found
}

/// Creates a cluster node's directory, which has every kind of file.
fn member(dir: &Path) {
    let nodes = [1, 2, 3].map(|node| NodeId([node; 16]));
    let created = DataDir::create_member(
        &Fs::os(),
        dir,
        &NewMember {
            cluster_id: ClusterId([7; 16]),
            node_id: nodes[0],
            genesis: Some(Config::new(&nodes, &[]).unwrap()),
            now_unix_s: NOW_UNIX_S,
            segment_bytes: MIN_SEGMENT_BYTES,
        },
    );
    created.unwrap();
    drop(DataDir::open_member(dir, &options(BOOT_A, Durability::Sync)).unwrap());
}

fn only_file(dir: &Path) -> PathBuf {
    let mut files = fs::read_dir(dir).unwrap();
    files.next().unwrap().unwrap().path()
}

#[test]
fn rejects_unknown_versions_without_changes() {
    let dir = tempfile::tempdir().unwrap();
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
    // A rejected start must not even remove temporary files.
    fs::write(dir.join("log/00000009.new"), b"unfinished").unwrap();
    for (file, block, kind) in kinds {
        let original = fs::read(&file).unwrap();
        for version in [kind.oldest - 1, kind.version + 1] {
            set_version(&file, block, version);
            let before = contents(&dir);
            let error = open().unwrap_err();
            let message = error.to_string();
            let path = file.display();
            let OpenError::UnsupportedVersion {
                found, supported, ..
            } = error
            else {
                panic!("{path}: {message}");
            };
            assert_eq!((found, supported), (version, kind.version));
            assert!(message.starts_with(&format!("{path}: format version {version} ")));
            let remedy = "start the release that wrote it";
            assert!(
                message.contains(remedy) && !message.contains("corrupt"),
                "{message}"
            );
            assert_eq!(contents(&dir), before, "{path}");
        }
        fs::write(&file, original).unwrap();
    }
    drop(open().unwrap());
    assert!(!dir.join("log/00000009.new").exists());
}

/// Mimics an idle server: preallocates the next segment and records the synced position.
fn idle(log: &mut Log) {
    blocking::ensure_spare(log).unwrap();
    while log.needs_mark() {
        let mark = log.mark(Vec::new()).unwrap();
        blocking::append(log, mark).unwrap();
        blocking::ensure_spare(log).unwrap();
    }
}

#[test]
fn idle_log_keeps_first_segment() {
    let dir = tempfile::tempdir().unwrap();
    let (joining, single) = (dir.path().join("joining"), dir.path().join("single"));
    let created = DataDir::create_member(
        &Fs::os(),
        &joining,
        &NewMember {
            cluster_id: ClusterId([7; 16]),
            node_id: NodeId([4; 16]),
            genesis: None,
            now_unix_s: NOW_UNIX_S,
            segment_bytes: MIN_SEGMENT_BYTES,
        },
    );
    created.unwrap();
    drop(open_synced(&single));
    for _ in 0..4 {
        let opened = DataDir::open_member(&joining, &options(BOOT_A, Durability::Sync));
        let mut log = opened.unwrap().opened.log;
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
fn first_segment_without_entries_is_kept() {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = open_synced(dir.path());
    blocking::ensure_spare(&mut opened.log).unwrap();
    let mut batch = opened.log.begin(Vec::new());
    while batch
        .push(EntryKind::Command, Term(1), &[b'x'; 1_000])
        .is_ok()
    {}
    let entries = batch.entries();
    let write = opened.log.finish(batch).unwrap();
    blocking::append(&mut opened.log, write).unwrap();
    assert_eq!(opened.log.segments().count(), 2);
    idle(&mut opened.log);
    drop(opened);
    assert_eq!(replay(&open_synced(dir.path()).log).len(), entries as usize);
}

fn open_synced(dir: &Path) -> Opened {
    DataDir::open_single(dir, &options(BOOT_A, Durability::Sync)).unwrap()
}

#[test]
fn batches_record_their_write_time() {
    let dir = tempfile::tempdir().unwrap();
    append_timed(&mut open_synced(dir.path()).log, b"payload");
    let reader = LogReader::open(&Fs::os(), dir.path()).unwrap();
    let report = reader.verify(BOOT_A).unwrap();
    let mut times = Vec::new();
    reader
        .for_each(&report, |_, batch| times.push(batch.written_unix_ms()))
        .unwrap();
    // The first batch only starts the log and has no timestamp.
    assert_eq!(times, [None, Some(TIME)]);
}
