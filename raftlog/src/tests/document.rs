//! Checks the hex dumps in `docs/reference/log-format.md` against the code.

use crate::format::crc_seed;
use crate::limits::{BLOCK_BYTES, MIN_SEGMENT_BYTES};
use crate::raft::{Config, ConfigEntry};
use crate::snapshot::{Encoder, SnapshotMeta};
use crate::types::{ClusterId, LogIndex, NodeId, Position, SegmentId, Term};
use crate::wal::batch::{Control, EntryKind};
use crate::wal::parse::{Block, inspect};
use crate::wal::planner::{Planner, SegmentInfo, Start};

const DOCUMENT: &str = include_str!("../../../docs/reference/log-format.md");

/// The cluster id of the example: 00, 01, ... 0f.
const CLUSTER: ClusterId = ClusterId([0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15]);
/// The position of a log's second batch.
const POSITION: Position = Position::new(SegmentId(1), 0x2000);

const SALT: u32 = 0x5566_7788;
const TOKEN_OFFSET: u64 = 1_876_951_040_000_000;

/// Parses one of the document's hex dumps. Omitted lines are zero.
fn documented(dump: usize, size: usize) -> Vec<u8> {
    let dump = DOCUMENT
        .split("```hex\n")
        .nth(dump)
        .and_then(|rest| rest.split("```").next());
    // Round the buffer size up to a whole number of 16-byte hex dump lines.
    let mut block = vec![0; size.next_multiple_of(16)];
    let mut lines = 0;
    for line in dump.unwrap().lines().filter(|line| *line != "*") {
        let (offset, rest) = line.split_once("  ").unwrap();
        let at = usize::from_str_radix(offset, 16).unwrap();
        let digits: String = rest
            .split('|')
            .next()
            .unwrap_or_default()
            .split_whitespace()
            .collect();
        for (n, byte) in block[at..at + digits.len() / 2].iter_mut().enumerate() {
            *byte = u8::from_str_radix(&digits[n * 2..n * 2 + 2], 16).unwrap();
        }
        lines += 1;
    }
    assert!(lines > 8);
    block.truncate(size);
    block
}

/// The example batch, encoded by the planner.
fn written() -> Vec<u8> {
    let mut planner = Planner::new(Start {
        cluster_id: CLUSTER,
        active: SegmentInfo {
            segment_id: SegmentId(1),
            segment_bytes: MIN_SEGMENT_BYTES,
            salt: SALT,
        },
        offset: POSITION.offset(),
        previous_crc: 0x1122_3344,
        next_index: LogIndex(2_000_000),
        last_term: Term(2),
        carried: Position::ZERO,
        ceiling: None,
    });
    let gap = Control::Gap {
        next: LogIndex(3_048_576),
        last_term: Term(2),
    };
    let mut batch = planner.begin(Vec::new(), Some(gap));
    let offsets = [TOKEN_OFFSET, 0].map(u64::to_le_bytes).concat();
    batch.push(EntryKind::Noop, Term(3), &offsets).unwrap();
    for payload in [b"grant seat-13", b"grant seat-14"] {
        batch.push(EntryKind::Command, Term(3), payload).unwrap();
    }
    planner.plan(batch, None, false).unwrap().bytes
}

#[test]
fn batch_example_matches_encoder() {
    assert_eq!(documented(1, 2 * BLOCK_BYTES), written());
}

#[test]
fn batch_example_parses() {
    let bytes = documented(1, 2 * BLOCK_BYTES);
    let Block::Batch(batch) = inspect(&bytes, POSITION, crc_seed(CLUSTER, SegmentId(1)), SALT)
    else {
        panic!("the example is not a valid batch");
    };
    let summary = batch.summarize(Term(2)).unwrap();
    assert_eq!((summary.entries, batch.synced()), (3, POSITION));
    assert_eq!(batch.header().previous_crc, 0x1122_3344);
    let records: Vec<_> = batch.records().collect();
    assert_eq!(records.len(), 4);
    let command = records[3];
    assert_eq!(
        (command.term, command.payload),
        (Term(3), &b"grant seat-14"[..])
    );
}

/// The example snapshot from the format documentation, which holds one lock.
fn snapshot() -> Vec<u8> {
    let index = LogIndex(3_048_577);
    let token = index.0 + TOKEN_OFFSET;
    let lock = [
        &token.to_le_bytes()[..],
        &30_000_u32.to_le_bytes(),
        &30_050_u32.to_le_bytes(),
        &[7],
        b"seat-14",
    ]
    .concat();
    let meta = SnapshotMeta {
        index,
        term: Term(3),
        position: Position::new(SegmentId(1), 0x3000),
    };
    let mut bytes = Vec::new();
    let id = |first| NodeId(std::array::from_fn(|n| first + n as u8));
    let config = ConfigEntry {
        index: LogIndex(2_000_000),
        config: Config::new(&[id(0x20), id(0x40), id(0x60)], &[]).unwrap(),
    };
    let mut encoder = Encoder::begin(CLUSTER, &meta, &config, TOKEN_OFFSET, &[], &mut bytes);
    encoder.chunk(1, &lock, &mut bytes);
    encoder.end(&mut bytes);
    bytes
}

#[test]
fn snapshot_example_matches_encoder() {
    let bytes = snapshot();
    assert_eq!(documented(2, bytes.len()), bytes);
}
