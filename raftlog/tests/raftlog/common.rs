//! Helpers for tests on real data directories.

use std::fs;
use std::path::{Path, PathBuf};

use ticketing_raftlog::admission::Incarnation;
use ticketing_raftlog::fs::Fs;
use ticketing_raftlog::limits::MIN_SEGMENT_BYTES;
use ticketing_raftlog::{
    BootId, ClusterId, DataDir, Durability, EntryKind, Log, LogIndex, NodeId, OpenError,
    OpenOptions, Opened, PendingWrite, Position, Term, blocking,
};

pub const BOOT_A: BootId = BootId([0xa; 16]);
pub const BOOT_B: BootId = BootId([0xb; 16]);
pub const NOW_UNIX_S: u64 = 1_790_000_000;
pub const FIRST: LogIndex = LogIndex(ticketing_raftlog::limits::FIRST_INDEX);

pub fn options(boot_id: BootId, durability: Durability) -> OpenOptions {
    OpenOptions {
        fs: Fs::os(),
        durability,
        boot_id,
        now_unix_s: NOW_UNIX_S,
        segment_bytes: MIN_SEGMENT_BYTES,
        retired_segments: 2,
        sync_ceiling_step: ticketing_raftlog::limits::SYNC_CEILING_STEP,
        new_cluster_id: ClusterId([0xc; 16]),
        new_node_id: NodeId([0xd; 16]),
        process: ticketing_raftlog::admission::ProcessId([4; 16]),
        new_incarnation: Incarnation([0xe; 16]),
    }
}

pub fn try_open(dir: &Path, boot_id: BootId) -> Result<Opened, OpenError> {
    DataDir::open_single(dir, &options(boot_id, Durability::Sync))
}

pub fn open(dir: &Path, boot_id: BootId) -> Opened {
    try_open(dir, boot_id).unwrap()
}

pub fn open_memory(dir: &Path, boot_id: BootId) -> Opened {
    DataDir::open_single(dir, &options(boot_id, Durability::Memory)).unwrap()
}

pub fn refusal(result: Result<Opened, OpenError>) -> OpenError {
    result.unwrap_err()
}

/// Seals a batch with one command, creating a segment when it needs one.
pub fn seal(log: &mut Log, payload: &[u8]) -> PendingWrite {
    blocking::ensure_spare(log).unwrap();
    let mut batch = log.begin(Vec::new());
    batch.push(EntryKind::Command, Term(1), payload).unwrap();
    log.finish(batch).unwrap()
}

pub fn append(log: &mut Log, payload: &[u8]) -> LogIndex {
    let write = seal(log, payload);
    let index = write.last_index;
    blocking::append(log, write).unwrap();
    index
}

/// As [`append`], without a sync.
pub fn append_unsynced(log: &mut Log, payload: &[u8]) -> LogIndex {
    let write = seal(log, payload);
    blocking::write_only(log, &write).unwrap();
    write.last_index
}

/// Reads all entries in log order, as startup does.
pub fn replay(log: &Log) -> Vec<(LogIndex, Vec<u8>)> {
    let mut entries = Vec::new();
    for location in log.batches() {
        entries.extend(location.entries().map(|e| (e.index, e.payload.to_vec())));
    }
    entries
}

pub fn segment_file(dir: &Path, position: Position) -> PathBuf {
    dir.join("log")
        .join(format!("{:08x}.seg", position.segment_id().0))
}

/// Modifies a file's bytes directly.
pub fn damage(file: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(file).unwrap();
    change(&mut bytes);
    fs::write(file, bytes).unwrap();
}

pub fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}
