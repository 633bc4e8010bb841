//! The log: segment headers, batches and records. Records also travel to peers, unchanged.

use ticketing_core::fencing::Noop;
use ticketing_core::locks::Command;
use ticketing_core::rooms::{
    Closer, DrawSetting, Header, Ranges, RoomCommand, RoomOperation, Update, Voids,
};
use ticketing_protocol::extension::DrawSeed;
use ticketing_raftlog::format::{
    BATCH_HEADER_BYTES, BatchHeader, CommandFormat, RunHeader, SEGMENT, SegmentHeader, open_block,
    read,
};
use ticketing_raftlog::fs::MemFs;
use ticketing_raftlog::limits::{BLOCK_BYTES, MIN_SEGMENT_BYTES};
use ticketing_raftlog::raft::Config;
use ticketing_raftlog::{
    BatchRef, BootTime, ClusterId, Control, EntryKind, Planner, PlannerStart, Position, RecordKind,
    RecordRef, Segment, SegmentId, SegmentInfo, SegmentSpec, Term,
};

use super::pins::{Format, decoded, written};
use super::values::*;

#[derive(Debug)]
struct Batch {
    /// Selects the batch's place in the log, and its times.
    n: u32,
    control: Option<Control>,
    entries: Vec<(EntryKind, Term, Vec<u8>)>,
    is_clean_stop: bool,
}

#[test]
fn the_log_is_pinned() {
    let mut format =
        Format::new("segment", 1..=SEGMENT.version, "format::SEGMENT").with_fixed_fields(&["draw"]);
    format.add(
        "header",
        (0..2).map(segment_header),
        create_segment,
        |bytes| {
            let header: SegmentHeader = open_block(bytes, &SEGMENT).ok()?;
            decoded(SegmentHeader { crc: 0, ..header })
        },
    );
    let batches = format.add("batch", batches(), encode_batch, decode_batch);
    let headers = |bytes: &Vec<u8>| {
        let run = read::<RunHeader>(&bytes[BATCH_HEADER_BYTES..]);
        (read::<BatchHeader>(bytes), run)
    };
    format.assert_fields_differ(&Vec::from_iter(batches.iter().map(headers)));
    format.add(
        "record-kind",
        every_variant!(RecordKind: Noop, Command, Config, Truncate, Reset, Gap),
        |kind| vec![*kind as u8],
        |bytes| decoded(RecordKind::from_u8(bytes[0])?),
    );
    format.add("noop", (0..2).map(noop), |noop| noop.encode(), decode_noop);
    format.add(
        "config",
        (0..3).map(config),
        |config| written(|out| config.encode(out)),
        |bytes| decoded(Config::decode(bytes).ok()?),
    );
    format.add(
        "lock-command",
        (0..6).flat_map(lock_commands),
        |command| written(|out| command.encode(out)),
        |bytes| decoded(Command::decode(bytes).ok()?),
    );
    format.add(
        "room-command",
        room_commands(),
        |command| written(|out| command.encode(out)),
        |bytes| decoded(RoomCommand::decode(bytes).ok()?),
    );
    format.check();
}

/// The commands that format 1 cannot express. Those that it can are in the pins of the segment.
#[test]
fn the_newest_commands_are_pinned() {
    let newest = CommandFormat::NEWEST as u32;
    let mut format = Format::new("command", newest..=newest, "CommandFormat::NEWEST");
    let closers = every_variant!(Closer: Shop, Operator);
    let draw = |n: u32, count| DrawSetting {
        seed: DrawSeed(bytes(n)),
        first: u64::from(n) + 9,
        count,
    };
    let mut commands = room_commands();
    let mut n = 0;
    commands.retain_mut(|command| {
        let settings = match &mut command.operation {
            RoomOperation::Create(header) => &mut header.settings,
            RoomOperation::Update(update) => {
                update.settings.get_or_insert_with(|| settings(n, None))
            }
            RoomOperation::Delete | RoomOperation::Page { .. } => return false,
        };
        settings.closed_by = pick(&[Some(closers[0]), Some(closers[1]), None], n);
        settings.is_paused = settings.closed_by.is_some();
        settings.draw = (n > 0).then(|| draw(n, is_odd(n).then_some(n.into())));
        n += 1;
        true
    });
    format.add(
        "room-command",
        commands,
        |command| written(|out| command.encode(out)),
        |bytes| decoded(RoomCommand::decode(bytes).ok()?),
    );
    format.check();
}

fn segment_header(n: u32) -> SegmentHeader {
    SegmentHeader {
        magic: SEGMENT.magic,
        version: SEGMENT.version,
        crc: 0,
        cluster_id: bytes(n),
        segment_id: n + 2,
        recycled_from: n,
        segment_bytes: MIN_SEGMENT_BYTES << n,
        salt: n + 3,
    }
}

/// Returns the header block and the end marker.
fn create_segment(header: &SegmentHeader) -> Vec<u8> {
    let fs = MemFs::new().fs();
    let create = |segment_id, reuse| {
        let spec = SegmentSpec {
            fs: fs.clone(),
            dir: "/log".into(),
            cluster_id: ClusterId(header.cluster_id),
            segment_id: SegmentId(segment_id),
            segment_bytes: header.segment_bytes,
            salt: header.salt,
            surplus: Vec::new(),
            reuse,
            is_awaited: Default::default(),
        };
        Segment::create(&spec).unwrap()
    };
    let old = (header.recycled_from > 0).then(|| create(header.recycled_from, None).segment_id());
    let file = fs.read(create(header.segment_id, old).path()).unwrap();
    file[..2 * BLOCK_BYTES].to_vec()
}

/// A batch with each control record, one with only entries, a sync mark, and the mark of a graceful shutdown.
fn batches() -> Vec<Batch> {
    let controls = |n: u32| {
        every_variant!(Control:
            Truncate { from: index(n + 50), previous_term: term(n + 1) },
            Reset { index: index(n + 60), term: term(n + 2) },
            Gap { next: index(n + 900), last_term: term(n + 3) },
        )
    };
    let entry = |kind| match kind {
        EntryKind::Config => (kind, term(10), written(|out| config(0).encode(out))),
        _ => (kind, term(9), b"payload".to_vec()),
    };
    let kinds = every_variant!(EntryKind: Noop, Command, Config);
    let mut contents = Vec::from_iter((0..2).flat_map(controls).map(|own| (Some(own), 1, false)));
    contents.extend([(None, 2, false), (None, 0, false), (None, 0, true)]);
    let batch = |((control, copies, is_clean_stop), n)| Batch {
        n,
        control,
        entries: Vec::from_iter(kinds.iter().flat_map(|&kind| vec![entry(kind); copies])),
        is_clean_stop,
    };
    contents.into_iter().zip(0..).map(batch).collect()
}

fn encode_batch(batch: &Batch) -> Vec<u8> {
    let n = batch.n;
    let mut planner = Planner::new(PlannerStart {
        cluster_id: CLUSTER,
        active: SegmentInfo {
            segment_id: SegmentId(n + 1),
            segment_bytes: MIN_SEGMENT_BYTES,
            salt: n + 0x5566_7788,
        },
        offset: 2 * BLOCK_BYTES as u32,
        previous_crc: n + 0x1122_3344,
        next_index: index(n + 100),
        last_term: term(4),
        carried: Position::ZERO,
        ceiling: None,
    });
    let mut builder = planner.begin(Vec::new(), batch.control);
    for (kind, term, payload) in &batch.entries {
        builder.push(*kind, *term, payload).unwrap();
    }
    let boot = BootTime {
        clock_id: u64::from(n) + 5,
        ms: n.into(),
    };
    builder.set_time(u64::from(n) + 6, boot);
    let planned = planner.plan(builder, None, batch.is_clean_stop);
    planned.unwrap().bytes
}

/// Ignores the checksum, which would hide every other change.
fn decode_batch(bytes: &[u8]) -> Option<String> {
    let batch = BatchRef::trusted(bytes)?;
    let entries = batch.records().filter_map(|record| {
        let kind = match record.kind {
            RecordKind::Noop => EntryKind::Noop,
            RecordKind::Command => EntryKind::Command,
            RecordKind::Config => EntryKind::Config,
            _ => return None,
        };
        Some((kind, record.term, record.payload.to_vec()))
    });
    decoded(Batch {
        n: batch.written().ms as u32,
        control: batch.summarize(term(4)).ok()?.control,
        entries: entries.collect(),
        is_clean_stop: batch.is_clean_stop(),
    })
}

pub fn noop(n: u32) -> Noop {
    Noop {
        offset: u64::from(n) + 1_876_951_040_000_000,
        previous_offset: n.into(),
    }
}

fn decode_noop(payload: &[u8]) -> Option<String> {
    decoded(Noop::of(&RecordRef {
        kind: RecordKind::Noop,
        term: term(1),
        index: index(1),
        payload,
    })?)
}

fn lock_commands(n: u32) -> Vec<Command<'static>> {
    let (key, keys, lease_ms, token) = (key(n), keys(n), n + 30_000, u64::from(n) + 71);
    let (attempt, credential) = (attempt(n), credential(n));
    Vec::from(every_variant!(Command:
        Grant { key, lease_ms, attempt, credential, max_holders: max_holders(n) },
        Release { key, token },
        Expire { key, token },
        GrantSet { keys, lease_ms, attempt, credential, modes: modes(n) },
        ReleaseSet { keys, token },
        ExpireSet { keys, token },
    ))
}

fn room_commands() -> Vec<RoomCommand> {
    let (headers, states) = (Vec::from_iter(room_headers()), number_states());
    let voids = every_variant!(Voids: CalledPasses, AllPasses, Invitations);
    let voids = Vec::from_iter([None].into_iter().chain(voids.map(Some)));
    let mut commands = Vec::new();
    for n in 0..headers.len().max(states.len()).max(voids.len()) as u32 {
        let header: Header = pick(&headers, n);
        let operations = every_variant!(RoomOperation:
            Create(header.into()),
            Update(update(n, pick(&voids, n)).into()),
            Delete,
            Page { state: pick(&states, n), runs: vec![(1..u64::from(n) + 2, n + 5), (500..501, 6)] },
        );
        commands.extend(operations.map(|operation| RoomCommand {
            name: format!("shop/sale-{n}"),
            clock_ms: u64::from(n) + 5_000,
            operation,
        }));
    }
    commands
}

fn update(n: u32, ends_sessions: Option<Voids>) -> Update {
    let list = |first: u64| {
        let ranges = [first..first + 2, first + 70..first + 71];
        Ranges::new(ranges[..pick(&[0, 1, 2], n)].to_vec()).unwrap()
    };
    Update {
        settings: is_odd(n).then(|| settings(n / 2 * 3, None)),
        ends_sessions,
        invitations: 2 * n,
        retired: list(1),
        returned: list(2),
        absent: list(3),
        abandoned: list(4),
        joins: 3 * n,
        calls: list(5),
    }
}
