//! Fuzzes the recovery scan with mutations of a valid log. The scan must be deterministic and must
//! not panic or invent entries.
//!
//! The input is a list of 5-byte edits: offset (u24), value and operation. An edit may recompute
//! the batch checksum to reach the validation that follows it.

#![no_main]

use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;
use ticketing_raftlog::format::{batch_crc, crc_seed, salt_of};
use ticketing_raftlog::limits::BLOCK_BYTES;
use ticketing_raftlog::raft::Config;
use ticketing_raftlog::{
    ClusterId, DataDir, EntryKind, NodeId, OpenOptions, Scan, SegmentBytes, SegmentId, Term,
    blocking,
};

const CLUSTER: ClusterId = ClusterId([7; 16]);
const BATCHES: usize = 6;
const EDIT_BYTES: usize = 5;

/// The first segment of a valid log, holding a few batches.
static IMAGE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let dir = tempfile::tempdir().unwrap();
    let options = OpenOptions {
        segment_bytes: 64 << 10,
        now_unix_s: 1_700_000_000,
        new_cluster_id: CLUSTER,
        ..OpenOptions::default()
    };
    let mut opened = DataDir::open_single(dir.path(), &options).unwrap();
    for batch in 0..BATCHES {
        let mut builder = opened.log.begin(Vec::new());
        for entry in 0..=batch {
            let payload = vec![entry as u8; 16 * entry];
            builder.push(EntryKind::Command, Term(1), &payload).unwrap();
        }
        if batch % 2 == 1 {
            let voters = [1, 2, 3].map(|n| NodeId([n; 16]));
            let config = Config::new(&voters, &[NodeId([9; 16])]).unwrap();
            let mut payload = Vec::new();
            config.encode(&mut payload);
            builder.push(EntryKind::Config, Term(1), &payload).unwrap();
        }
        let write = opened.log.finish(builder).unwrap();
        blocking::append(&mut opened.log, write).unwrap();
    }
    let segment = opened.log.segments().next().unwrap();
    std::fs::read(segment.path()).unwrap()
});

fuzz_target!(|input: &[u8]| {
    let mut bytes = IMAGE.clone();
    for edit in input.chunks_exact(EDIT_BYTES) {
        apply(edit, &mut bytes);
    }
    let run_scan = |same_boot| {
        let segment = SegmentBytes {
            segment_id: SegmentId(1),
            recycled_from: SegmentId(0),
            salt: salt_of(OpenOptions::default().new_node_id),
            bytes: &bytes,
        };
        let mut scan = Scan::new(CLUSTER);
        let mut records = 0_u64;
        scan.segment(&segment, |batch| records += batch.records().count() as u64);
        let configs = scan.configs().to_vec();
        let entries = scan.index();
        for config in &configs {
            assert!(
                entries.locate(config.index).is_some(),
                "recovered configuration has no log entry"
            );
        }
        (format!("{:?}", scan.verdict(same_boot)), records, configs)
    };
    for same_boot in [false, true] {
        assert_eq!(run_scan(same_boot), run_scan(same_boot));
    }
});

fn apply(edit: &[u8], bytes: &mut Vec<u8>) {
    let at = usize::from(edit[0]) << 16 | usize::from(edit[1]) << 8 | usize::from(edit[2]);
    let at = at % bytes.len().max(1);
    match edit[4] % 4 {
        0 => bytes[at] = edit[3],
        1 => bytes[at] ^= 1 << (edit[3] % 8),
        2 => {
            bytes[at] = edit[3];
            seal(bytes, at);
        }
        // Copy a block from elsewhere, to model stale or misplaced writes.
        _ => {
            let from = usize::from(edit[3]) * BLOCK_BYTES % bytes.len();
            let to = at / BLOCK_BYTES * BLOCK_BYTES;
            let len = BLOCK_BYTES.min(bytes.len() - from.max(to));
            bytes.copy_within(from..from + len, to);
        }
    }
}

/// Recomputes the checksum of the one-block batch that contains `at`.
fn seal(bytes: &mut [u8], at: usize) {
    let start = at / BLOCK_BYTES * BLOCK_BYTES;
    let Some(batch) = bytes.get_mut(start..start + BLOCK_BYTES) else {
        return;
    };
    let crc = batch_crc(crc_seed(CLUSTER, SegmentId(1)), batch);
    batch[8..12].copy_from_slice(&crc.to_le_bytes());
}
