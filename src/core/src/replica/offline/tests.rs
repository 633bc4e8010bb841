use ticketing_protocol::extension::SigningKey;
use ticketing_raftlog::fs::MemFs;
use ticketing_raftlog::limits::{GAP_INDEXES, MIN_SEGMENT_BYTES};
use ticketing_raftlog::raft::{Config, ConfigEntry};
use ticketing_raftlog::{
    DataDir, Durability, EntryKind, OpenOptions, Opened, SnapshotSpec, SnapshotWriter, Term,
    blocking,
};

use super::*;
use crate::fencing::Noop;
use crate::limits::COMMIT_ALLOWANCE_MS;
use crate::locks::limits::{ADVANCE_BUDGET, padded_lease_ms};
use crate::locks::{KeySet, MaxHolders, Modes};
use crate::rooms::{Header, Ranges, RoomOperation, Settings, Update};

const DIR: &str = "/data";
const OFFSET: u64 = 5 << 40;
const LEASE_MS: u32 = 100_000;
/// When every batch is written.
const WRITTEN_MS: u64 = 1_000_000;

/// A single node in its first boot, number 1, which leads term 1.
struct Node {
    disk: MemFs,
    opened: Opened,
}

impl Node {
    fn new(durability: Durability) -> Self {
        let disk = MemFs::new();
        let options = OpenOptions {
            fs: disk.fs(),
            durability,
            boot_id: BootId([1; 16]),
            segment_bytes: 16 * MIN_SEGMENT_BYTES,
            ..OpenOptions::default()
        };
        let opened = DataDir::open_single(DIR.as_ref(), &options).unwrap();
        let mut node = Self { disk, opened };
        let noop = Noop {
            offset: OFFSET,
            previous_offset: 0,
        };
        node.append_as(EntryKind::Noop, &[noop.encode()]);
        node
    }

    /// Returns the last command's token.
    fn append(&mut self, commands: &[Vec<u8>]) -> u64 {
        self.append_as(EntryKind::Command, commands)
    }

    fn append_as(&mut self, kind: EntryKind, payloads: &[Vec<u8>]) -> u64 {
        let log = &mut self.opened.log;
        let mut batch = log.begin(Vec::new());
        batch.set_time(0, time(1, WRITTEN_MS));
        for payload in payloads {
            batch.push(kind, Term(1), payload).unwrap();
        }
        let write = log.finish(batch).unwrap();
        blocking::append(log, write).unwrap();
        log.next_index().previous().0 + OFFSET
    }

    fn take_snapshot(&self, now_ms: u64) {
        let (log, state) = (&self.opened.log, self.state(1, now_ms));
        let config = ConfigEntry {
            index: LogIndex(0),
            config: Config::new(&[self.opened.identity.node_id], &[]).unwrap(),
        };
        let spec = SnapshotSpec {
            token_offset: OFFSET,
            ..log.snapshot_spec(log.next_index().previous(), config)
        };
        let mut writer = SnapshotWriter::create(&spec).unwrap();
        for (items, body) in &state.initial.chunks {
            writer.chunk(*items, body).unwrap();
        }
        writer.finish().unwrap();
    }

    fn read(&self, boot: u8, now_ms: u64) -> Result<Option<SingleState>, FatalError> {
        let (boot_id, now) = (BootId([boot; 16]), time(boot, now_ms));
        SingleState::read(&self.disk.fs(), DIR.as_ref(), boot_id, now)
    }

    fn state(&self, boot: u8, now_ms: u64) -> SingleState {
        self.read(boot, now_ms).unwrap().unwrap()
    }

    /// Damages the next batch that `write` appends.
    fn damage(&mut self, write: impl FnOnce(&mut Self)) {
        let start = self.opened.log.written_end();
        write(self);
        let path = format!("{DIR}/log/{:08x}.seg", start.segment_id().0);
        self.disk
            .flip_bit(path.as_ref(), u64::from(start.offset() + 100) * 8);
    }
}

fn time(boot: u8, ms: u64) -> BootTime {
    let clock_id = boot.into();
    BootTime { clock_id, ms }
}

fn encoded(command: Command<'_>) -> Vec<u8> {
    let mut payload = Vec::new();
    command.encode(&mut payload);
    payload
}

fn grant_as(key: &str, max_holders: MaxHolders) -> Vec<u8> {
    encoded(Command::Grant {
        key: key.as_bytes(),
        lease_ms: LEASE_MS,
        attempt: None,
        credential: 9,
        max_holders,
    })
}

fn grant(key: &str) -> Vec<u8> {
    grant_as(key, MaxHolders::EXCLUSIVE)
}

fn in_room(clock_ms: u64, operation: RoomOperation) -> Vec<u8> {
    let (name, mut payload) = ("sale".to_owned(), Vec::new());
    let command = RoomCommand {
        name,
        clock_ms,
        operation,
    };
    command.encode(&mut payload);
    payload
}

fn left_ms(state: &SingleState) -> u64 {
    let mut locks = held_locks(&state.initial.chunks[0].1);
    locks.next().unwrap().unwrap().left_ms.into()
}

/// The token of the new cluster's first entry, if its clock is at 1970.
fn first_token(state: &SingleState) -> u64 {
    FIRST_INDEX + state.initial.token_offset
}

#[test]
fn has_the_state_of_the_snapshot_and_of_the_log_after_it() {
    let joins = |calls| {
        let update = Update {
            joins: 1_500,
            calls: Ranges::new(vec![calls]).unwrap(),
            ..Update::default()
        };
        RoomOperation::Update(update.into())
    };
    let room = Header::new(7, SigningKey([3; 32]), Settings::new(60));
    let commands = [
        grant("released"),
        grant("kept"),
        grant_as("shared", MaxHolders::SHARED),
        in_room(0, RoomOperation::Create(room.into())),
        in_room(4_000, joins(1..3)),
        encoded(Command::Release {
            key: b"released",
            token: FIRST_INDEX + 1 + OFFSET,
        }),
        grant_as("shared", MaxHolders::SHARED),
        encoded(Command::GrantSet {
            keys: KeySet::parse(b"\x02\x01a\x01b").unwrap(),
            lease_ms: LEASE_MS,
            attempt: None,
            credential: 0,
            modes: Modes::EXCLUSIVE,
        }),
        in_room(9_000, joins(3..9)),
    ];
    let sums = |tables: &Tables| (tables.locks.state_sum(), tables.rooms.state_sum());
    for snapshot_after in 0..=commands.len() {
        let (mut node, mut expected, mut token) = (Node::new(Durability::Sync), Tables::new(), 0);
        for (at, command) in commands.iter().enumerate() {
            token = node.append(std::slice::from_ref(command));
            assert!(expected.apply(token, command));
            if at == snapshot_after {
                node.take_snapshot(WRITTEN_MS);
            }
        }
        let (state, mut restored) = (node.state(1, WRITTEN_MS), Tables::new());
        assert!(
            state
                .initial
                .chunks
                .iter()
                .all(|it| restored.restore(&it.1))
        );
        assert_eq!(sums(&restored), sums(&expected), "{snapshot_after}");
        assert_eq!((state.rooms, state.live_leases), (1, 4));
        assert_eq!(first_token(&state), token + 1);
    }
}

#[test]
fn only_the_clock_of_the_same_boot_shortens_a_lease() {
    let mut node = Node::new(Durability::Sync);
    node.append(&[grant("seat")]);
    let (full_ms, later_ms) = (padded_lease_ms(LEASE_MS), WRITTEN_MS + 30_000);
    let rest_ms = full_ms - 30_000 + COMMIT_ALLOWANCE_MS;
    assert_eq!(left_ms(&node.state(1, later_ms)), rest_ms);
    for now_ms in [0, later_ms, 9 * later_ms] {
        assert_eq!(left_ms(&node.state(2, now_ms)), full_ms);
    }
    node.take_snapshot(later_ms);
    assert!((rest_ms..rest_ms + 200).contains(&left_ms(&node.state(2, 9 * later_ms))));
}

#[test]
fn leases_that_have_run_out_are_not_live() {
    let mut node = Node::new(Durability::Sync);
    let grants = Vec::from_iter((0..=ADVANCE_BUDGET).map(|it| grant(&it.to_string())));
    grants.chunks(1_000).for_each(|it| _ = node.append(it));
    let live_after = |ms| node.state(1, WRITTEN_MS + ms).live_leases;
    assert_eq!(live_after(LEASE_MS.into()), grants.len() as u64);
    assert_eq!(live_after(u64::from(LEASE_MS) + 1_000), 0);
}

#[test]
fn tokens_pass_those_of_a_torn_tail_and_the_stored_offset() {
    let mut node = Node::new(Durability::Sync);
    let token = node.append(&[grant("kept")]);
    // The write's second block has reached the disk, and its first has not.
    let end = node.opened.log.written_end();
    let segment = node.opened.log.segments().last().unwrap();
    segment
        .write_at(b"torn", u64::from(end.offset()) + 4_096)
        .unwrap();
    let state = node.state(2, 0);
    assert!(state.is_tail_torn && state.live_leases == 1);
    assert!(first_token(&state) > token + GAP_INDEXES);
    node.opened.store.raise_token_offset(2 * OFFSET).unwrap();
    assert!(first_token(&node.state(2, 0)) > token + OFFSET);
}

#[test]
fn refuses_a_log_whose_last_write_may_have_been_acknowledged() {
    let mut node = Node::new(Durability::Sync);
    node.damage(|log| _ = log.append(&[grant("dropped")]));
    assert_eq!(node.read(2, 0).unwrap_err().kind, Fatal::DataDir);
}

#[test]
fn refuses_a_log_with_damaged_grants() {
    let mut node = Node::new(Durability::Sync);
    node.damage(|log| _ = log.append(&[grant("damaged")]));
    node.append(&[grant("later")]);
    assert_eq!(node.read(2, 0).unwrap_err().kind, Fatal::Corrupt);
}

#[test]
fn a_log_in_memory_outlasts_a_kill_but_not_a_crash_of_the_machine() {
    let mut node = Node::new(Durability::Memory);
    node.append(&[grant("seat")]);
    assert_eq!(node.state(1, WRITTEN_MS).live_leases, 1);
    assert!(node.read(2, 0).unwrap().is_none());
}
