//! Snapshot encoding and validation.

use proptest::prelude::*;

use crate::format::seal_block;
use crate::limits::{
    BLOCK_BYTES, CONFIG_BYTES, MAX_INDEX, MAX_REMOVED_NODES, MAX_SNAPSHOT_CHUNK_BYTES,
};
use crate::raft::{Config, ConfigEntry};
use crate::snapshot::{Decoder, Encoder, Fault, SnapshotHeader, SnapshotMeta};
use crate::types::{ClusterId, LogIndex, Position, SegmentId, Term};

const CLUSTER: ClusterId = ClusterId([7; 16]);

fn meta() -> SnapshotMeta {
    SnapshotMeta {
        index: LogIndex(1_000),
        term: Term(3),
        position: Position::new(SegmentId(2), 0x3000),
    }
}

fn config() -> ConfigEntry {
    ConfigEntry {
        index: LogIndex(900),
        config: super::memlog::config(1),
    }
}

type Chunks = Vec<(u32, Vec<u8>)>;

fn encode(meta: &SnapshotMeta, chunks: &Chunks) -> Vec<u8> {
    encode_with(meta, &config(), chunks)
}

fn encode_with(meta: &SnapshotMeta, config: &ConfigEntry, chunks: &Chunks) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut encoder = Encoder::begin(CLUSTER, meta, config, 0, &[], &mut bytes);
    for (items, body) in chunks {
        encoder.chunk(*items, body, &mut bytes);
    }
    let size = encoder.end(&mut bytes);
    assert_eq!(size, bytes.len() as u64);
    bytes
}

fn decode(bytes: &[u8]) -> Result<(SnapshotMeta, Chunks), Fault> {
    decode_with(bytes).map(|(meta, _, chunks)| (meta, chunks))
}

fn decode_with(bytes: &[u8]) -> Result<(SnapshotMeta, ConfigEntry, Chunks), Fault> {
    let block = &bytes[..bytes.len().min(BLOCK_BYTES)];
    let mut decoder = Decoder::begin(block, bytes.len() as u64, CLUSTER)?;
    let (mut at, mut chunks) = (BLOCK_BYTES, Vec::new());
    while let Some(size) = decoder.wants() {
        let piece = bytes.get(at..at + size).unwrap();
        if let Some(chunk) = decoder.feed(piece)? {
            chunks.push((chunk.items, chunk.body.to_vec()));
        }
        at += size;
    }
    assert_eq!(at, bytes.len(), "the decoder must consume the entire file");
    assert_eq!(
        decoder.items(),
        chunks.iter().map(|(n, _)| u64::from(*n)).sum::<u64>()
    );
    Ok((decoder.meta(), decoder.config(), chunks))
}

fn two_chunks() -> Chunks {
    vec![(2, b"first and second".to_vec()), (1, b"third".to_vec())]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn round_trips(
        index in 0..MAX_INDEX,
        term in any::<u64>(),
        position in any::<u64>(),
        chunks in prop::collection::vec((any::<u32>(), prop::collection::vec(any::<u8>(), 0..200)), 0..6),
        members in 0..20_u8,
        before in any::<prop::sample::Index>(),
    ) {
        let meta = SnapshotMeta {
            index: LogIndex(index),
            term: Term(term),
            position: Position::from_u64(position),
        };
        let config = ConfigEntry {
            index: LogIndex(before.index(index as usize + 1) as u64),
            config: super::memlog::config(members),
        };
        let bytes = encode_with(&meta, &config, &chunks);
        prop_assert_eq!(decode_with(&bytes), Ok((meta, config, chunks)));
    }

    #[test]
    fn rejects_random_bytes(mut bytes in prop::collection::vec(any::<u8>(), 0..400), real in any::<bool>()) {
        if real {
            // Prepend a valid header.
            let mut with_header = encode(&meta(), &Vec::new());
            with_header.truncate(BLOCK_BYTES);
            with_header.append(&mut bytes);
            bytes = with_header;
        }
        prop_assert!(decode(&bytes).is_err());
    }
}

/// A snapshot whose header is modified and then given a valid checksum.
fn forged(change: impl FnOnce(&mut SnapshotHeader)) -> Vec<u8> {
    let mut bytes = encode(&meta(), &two_chunks());
    let size = size_of::<SnapshotHeader>();
    let mut header: SnapshotHeader = bytemuck::pod_read_unaligned(&bytes[..size]);
    header.crc = 0;
    change(&mut header);
    bytes[..BLOCK_BYTES].copy_from_slice(&seal_block(&header));
    bytes
}

#[test]
fn rejects_invalid_config() {
    assert_eq!(
        decode_with(&forged(|_| {})).map(|(_, c, _)| c),
        Ok(config())
    );
    let at_the_end = forged(|header| header.config_index = 1_000);
    assert!(
        decode(&at_the_end).is_ok(),
        "a configuration at the snapshot's last index should be accepted"
    );
    type Forgery = (&'static str, fn(&mut SnapshotHeader));
    let forgeries: [Forgery; 8] = [
        ("index past the snapshot", |h| h.config_index = 1_001),
        ("zero length", |h| h.config_bytes = 0),
        ("length too short", |h| h.config_bytes -= 1),
        ("length too long", |h| h.config_bytes += 1),
        ("length exceeds the field", |h| {
            h.config_bytes = CONFIG_BYTES as u32 + 1
        }),
        ("nonzero padding", |h| h.config[255] = 1),
        ("two voters", |h| h.config[0] = 2),
        ("duplicate member", |h| h.config.copy_within(4..20, 20)),
    ];
    for (case, forge) in forgeries {
        let fault = decode(&forged(forge)).expect_err(case);
        let Fault::Damaged { offset, reason } = fault else {
            panic!("{case}: {fault:?}");
        };
        assert!(
            offset == 56 && reason.contains("configuration"),
            "{case}: {reason}"
        );
    }
    let empty = forged(|header| {
        header.config.fill(0);
        header.config[2] = 255;
        header.config_bytes = 4;
    });
    assert!(
        decode(&empty).is_err(),
        "an empty configuration must be rejected"
    );
}

#[test]
fn encoder_panics_on_invalid_config() {
    let later = ConfigEntry {
        index: LogIndex(1_001),
        ..config()
    };
    let empty = ConfigEntry {
        config: Config::unknown(),
        ..config()
    };
    for wrong in [later, empty] {
        let begin = || encode_with(&meta(), &wrong, &Vec::new());
        assert!(std::panic::catch_unwind(begin).is_err());
    }
}

#[test]
fn rejects_truncated_file() {
    for chunks in [Vec::new(), two_chunks()] {
        let intact = encode(&meta(), &chunks);
        for size in 0..intact.len() {
            assert!(
                decode(&intact[..size]).is_err(),
                "truncated to {size} bytes"
            );
        }
        assert!(
            decode(&[&intact[..], &[0]].concat()).is_err(),
            "a trailing byte must be rejected"
        );
    }
}

#[test]
fn detects_every_bit_flip() {
    let intact = encode(&meta(), &two_chunks());
    for bit in 0..intact.len() * 8 {
        let mut bytes = intact.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        match decode(&bytes) {
            Err(Fault::Damaged { offset, .. }) => assert!(offset <= bit as u64 / 8, "bit {bit}"),
            Err(Fault::Header(_)) => assert!(bit / 8 < BLOCK_BYTES),
            Ok(_) => panic!("flipped bit {bit} was not detected"),
        }
    }
}

#[test]
fn rejects_reordered_or_foreign_chunks() {
    let same_size = vec![(1, b"one".to_vec()), (1, b"two".to_vec())];
    let intact = encode(&meta(), &same_size);
    let (first, second) = (
        BLOCK_BYTES..BLOCK_BYTES + 24,
        BLOCK_BYTES + 24..BLOCK_BYTES + 48,
    );
    let mut swapped = intact.clone();
    swapped[first.clone()].copy_from_slice(&intact[second.clone()]);
    swapped[second.clone()].copy_from_slice(&intact[first.clone()]);
    let wrong = |offset| {
        let reason = "chunk checksum mismatch";
        Err(Fault::Damaged { offset, reason })
    };
    assert_eq!(decode(&swapped), wrong(BLOCK_BYTES as u64));

    let of_another_index = SnapshotMeta {
        index: LogIndex(1_001),
        ..meta()
    };
    let mut mixed = intact.clone();
    mixed[second.clone()].copy_from_slice(&encode(&of_another_index, &same_size)[second.clone()]);
    assert_eq!(decode(&mixed), wrong(second.start as u64));

    // Remove the first chunk.
    let without = [&intact[..first.start], &intact[second.start..]].concat();
    assert!(decode(&without).is_err());
    assert!(
        Decoder::begin(
            &intact[..BLOCK_BYTES],
            intact.len() as u64,
            ClusterId([8; 16])
        )
        .is_err()
    );
}

#[test]
fn enforces_chunk_size_limit() {
    let longest = vec![(1, vec![5; MAX_SNAPSHOT_CHUNK_BYTES])];
    assert_eq!(decode(&encode(&meta(), &longest)), Ok((meta(), longest)));
    let longer = vec![(1, vec![5; MAX_SNAPSHOT_CHUNK_BYTES + 1])];
    assert!(std::panic::catch_unwind(|| encode(&meta(), &longer)).is_err());
}

#[test]
fn the_count_of_removed_nodes_is_bounded() {
    let with = |count: usize| decode(&forged(|header| header.removed_count = count as u32));
    assert!(with(MAX_REMOVED_NODES).is_ok());
    assert!(with(MAX_REMOVED_NODES + 1).is_err());
}
