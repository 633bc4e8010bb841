//! Tests for snapshots on a full disk, and for how much log is kept after a snapshot.

use ticketing_raftlog::raft::{Config, ConfigEntry, Needed};
use ticketing_raftlog::{DataDir, EntryKind, NodeId, OpenOptions, Term, blocking};

use super::*;
use crate::channels::{Doorbell, channel};
use crate::limits::LOG_KEPT_FOR_PEERS;
use crate::replica::storage::disk::Actions;

/// A log of several segments, and the last index of each of its batches.
fn log() -> (tempfile::TempDir, DataDir, Log, Vec<LogIndex>) {
    let dir = tempfile::tempdir().expect("temp dir");
    let options = OpenOptions {
        now_unix_s: 1_790_000_000,
        segment_bytes: ticketing_raftlog::limits::MIN_SEGMENT_BYTES,
        ..OpenOptions::default()
    };
    let opened = DataDir::open_single(&dir.path().join("data"), &options).expect("opened");
    let mut log = opened.log;
    let mut batches = Vec::new();
    for _ in 0..12 {
        blocking::ensure_spare(&mut log).expect("the next segment should be allocated");
        let mut batch = log.begin(Vec::new());
        let pushed = batch.push(EntryKind::Command, Term(1), &[1; 12_000]);
        batches.push(pushed.expect("the entry should fit in an empty batch"));
        let write = log
            .finish(batch)
            .expect("a preallocated segment should be available");
        blocking::append(&mut log, write).expect("appended");
    }
    assert!(log.could_recycle());
    (dir, opened.data_dir, log, batches)
}

const POLICY: SnapshotPolicy = SnapshotPolicy {
    log_bytes: 1_000,
    log_entries: 1_000,
    catch_up_bytes: 7_000,
};

fn snapshots(log: &Log) -> Snapshots {
    let (_, from_shards) = channel(1, &Doorbell::new());
    Snapshots::new(POLICY, from_shards, 1, log)
}

/// Starts a snapshot and makes it fail for lack of space while the disk is in state `space`.
/// Returns the disk's next state.
fn fails(
    snapshots: &mut Snapshots,
    log: &Log,
    uses_reserve: bool,
    mut space: DiskSpace,
) -> DiskSpace {
    let config = ConfigEntry {
        index: LogIndex(0),
        config: Config::new(&[NodeId([1; 16])], &[]).expect("one voter"),
    };
    let spec = log.snapshot_spec(log.index().next_index().previous(), config);
    snapshots.begin(
        spec,
        uses_reserve,
        &mut Actions::new(crate::limits::DISK_TIMEOUT_MS_DEFAULT),
    );
    let full = Err(io::ErrorKind::StorageFull.into());
    let failed = snapshots.disk_done(NOW_MS, full, &mut space, log, &ReplicaCounters::default());
    assert!(matches!(failed, Ok(None)));
    assert!(matches!(snapshots.state, State::Discarding(1)));
    snapshots.state = State::Idle;
    space
}

const NOW_MS: u64 = 10_000;

#[test]
fn gives_up_only_after_failing_with_the_reserve() {
    use DiskSpace::{Available, Exhausted, Full};
    let (_dir, _data_dir, log, _) = log();
    for space in [Available, Full] {
        let mut snapshots = snapshots(&log);
        assert_eq!(fails(&mut snapshots, &log, false, space), space);
        assert!(!snapshots.is_waiting(NOW_MS, Available, &log));
        assert!(
            snapshots.is_waiting(NOW_MS, Full, &log),
            "a retry with the reserve should start at once"
        );
        assert_eq!(fails(&mut snapshots, &log, true, Full), Exhausted);
        assert!(!snapshots.is_waiting(NOW_MS, Exhausted, &log));
        assert!(snapshots.is_waiting(NOW_MS + SNAPSHOT_RETRY_MS, Exhausted, &log));
    }
}

#[test]
fn retention_limit_applies_per_peer() {
    let (_dir, _data_dir, log, batches) = log();
    let last = batches[batches.len() - 1];
    let (far, near) = (batches[1], batches[8]);
    let far_bytes = log.bytes_after(far);
    for is_catching_up in [false, true] {
        let up_to = |has: &[LogIndex], bytes| {
            let retention = Retention {
                lagging_bytes: if is_catching_up { 0 } else { bytes },
                catch_up_bytes: if is_catching_up { bytes } else { u64::MAX },
                remedy: "",
            };
            let needed = has.iter().map(|has| Needed {
                peer: NodeId::default(),
                from: has.next(),
                is_catching_up,
            });
            retention.compaction_index(&log, last, needed)
        };
        assert_eq!(up_to(&[], u64::MAX), last);
        assert_eq!(up_to(&[near, far], far_bytes), far);
        assert_eq!(up_to(&[near, far], far_bytes - 1), near);
        assert_eq!(up_to(&[far], far_bytes - 1), last);
    }
}

#[test]
fn retention_scales_with_snapshot_size() {
    let (_dir, _data_dir, log, _) = log();
    let kept = |bytes, is_disk_full| {
        let retention = Retention::new(&POLICY, bytes, &log, is_disk_full);
        [retention.lagging_bytes, retention.catch_up_bytes]
    };
    assert_eq!(
        kept(10, false),
        [POLICY.log_bytes * LOG_KEPT_FOR_PEERS, POLICY.catch_up_bytes]
    );
    assert_eq!(kept(5_000, false), [5_000 * LOG_KEPT_FOR_PEERS; 2]);
    let newest = log.segments().last().expect("the log has a segment");
    assert_eq!(kept(5_000, true), [u64::from(newest.written_bytes()); 2]);
}
