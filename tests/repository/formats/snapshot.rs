//! A snapshot file, and its two sections: locks and rooms.

use ticketing_core::locks::{HeldLock, MaxHolders, Shape, held_locks};
use ticketing_core::rooms::{
    Header, Now, NumberState, RoomCommand, RoomLimits, RoomOperation, RoomOutputs, RoomTable,
    commands_in_chunk,
};
use ticketing_raftlog::format::{SNAPSHOT, read};
use ticketing_raftlog::limits::BLOCK_BYTES;
use ticketing_raftlog::raft::ConfigEntry;
use ticketing_raftlog::snapshot::{
    Chunk, ChunkKind, Decoder, Encoder, SnapshotHeader, SnapshotMeta,
};
use ticketing_raftlog::{ClusterId, NodeId, Position, SegmentId};

use super::pins::{Format, decoded, written};
use super::values::*;

#[derive(Debug)]
struct Snapshot<'a> {
    cluster_id: ClusterId,
    meta: SnapshotMeta,
    config: ConfigEntry,
    token_offset: u64,
    removed: Vec<NodeId>,
    chunks: Vec<Chunk<'a>>,
}

#[test]
fn the_snapshot_is_pinned() {
    let mut format = Format::new("snapshot", 1..=SNAPSHOT.version, "format::SNAPSHOT")
        .with_fixed_fields(&["draw"]);
    let files = format.add("file", (0..3).map(snapshot), encode_file, decode_file);
    let headers = files.iter().map(|file| read::<SnapshotHeader>(file));
    format.assert_fields_differ(&Vec::from_iter(headers));
    format.add(
        "chunk-kind",
        every_variant!(ChunkKind: State),
        |kind| vec![*kind as u8],
        |bytes| decoded((bytes == [1]).then_some(ChunkKind::State)?),
    );
    format.add(
        "locks",
        (0..6).flat_map(locks).map(|lock| [lock]),
        |[lock]| written(|out| lock.encode(out)),
        |bytes| decoded(held_locks(bytes).collect::<Result<Vec<_>, _>>().ok()?),
    );
    format.add(
        "room",
        room_headers().zip(0..).map(|(header, n)| room(n, header)),
        |commands| capture(commands),
        |bytes| decoded(Result::<Vec<_>, _>::from_iter(commands_in_chunk(bytes)?).ok()?),
    );
    format.check();
}

fn snapshot(n: u32) -> Snapshot<'static> {
    let chunk = |at| Chunk {
        items: at + 1,
        body: key(at),
    };
    Snapshot {
        cluster_id: ClusterId(bytes(n)),
        meta: SnapshotMeta {
            index: index(n + 80),
            term: term(n + 3),
            position: Position::new(SegmentId(n), n * 0x3000),
        },
        config: config_entry(n),
        token_offset: u64::from(n) + 9,
        removed: (0..n).map(node).collect(),
        chunks: (0..n).map(chunk).collect(),
    }
}

fn encode_file(file: &Snapshot<'_>) -> Vec<u8> {
    written(|out| {
        let mut encoder = Encoder::begin(
            file.cluster_id,
            &file.meta,
            &file.config,
            file.token_offset,
            &file.removed,
            out,
        );
        for chunk in &file.chunks {
            encoder.chunk(chunk.items, chunk.body, out);
        }
        encoder.end(out);
    })
}

fn decode_file(bytes: &[u8]) -> Option<String> {
    let cluster_id = ClusterId(read::<SnapshotHeader>(bytes)?.cluster_id);
    let mut decoder = Decoder::begin(bytes, bytes.len() as u64, cluster_id).ok()?;
    let (mut rest, mut chunks) = (&bytes[BLOCK_BYTES..], Vec::new());
    while let Some(count) = decoder.wants() {
        chunks.extend(decoder.feed(rest.split_off(..count)?).ok()?);
    }
    decoded(Snapshot {
        cluster_id,
        meta: decoder.meta(),
        config: decoder.config(),
        token_offset: decoder.token_offset(),
        removed: decoder.removed().to_vec(),
        chunks,
    })
}

fn locks(n: u32) -> impl Iterator<Item = HeldLock<'static>> {
    let shapes = every_variant!(Shape: Lock, SetMember, Set(keys(n), modes(n)));
    shapes.into_iter().map(move |shape| {
        let (key, max_holders) = match shape {
            Shape::Set(keys, _) => (keys.first(), MaxHolders::EXCLUSIVE),
            _ => (key(n), max_holders(n)),
        };
        HeldLock {
            key,
            shape,
            token: u64::from(n) + 71,
            lease_ms: n + 30_000,
            left_ms: n + 20_000,
            attempt: attempt(n),
            credential: credential(n),
            max_holders,
        }
    })
}

/// The commands that rebuild a room with numbers in every state.
fn room(n: u32, header: Header) -> Vec<RoomCommand> {
    let pages = number_states().into_iter().zip(1..).map(|(state, first)| {
        let time_s = if state == NumberState::Present { 0 } else { n };
        let runs = vec![(10 * first..10 * first + 2, time_s)];
        RoomOperation::Page { state, runs }
    });
    let operations = [RoomOperation::Create(header.into())].into_iter();
    let command = |operation| RoomCommand {
        name: format!("sale-{n}"),
        clock_ms: u64::from(n) + 5_000,
        operation,
    };
    operations.chain(pages).map(command).collect()
}

/// Restores a room, and returns the chunks of the next snapshot.
fn capture(commands: &[RoomCommand]) -> Vec<u8> {
    let mut table = RoomTable::<()>::new(RoomLimits::DEFAULT, Default::default());
    let now = Now { ms: 0, unix_ms: 0 };
    for command in commands {
        table.apply(now, command, &mut RoomOutputs::default());
    }
    let mut capture = table.capture();
    let chunks = std::iter::from_fn(|| capture.next_chunk());
    chunks.flat_map(|(_, bytes)| bytes).collect()
}
