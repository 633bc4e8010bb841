use ticketing_protocol::extension::SigningKey;
use ticketing_raftlog::fs::MemFs;
use ticketing_raftlog::limits::MIN_SEGMENT_BYTES;
use ticketing_raftlog::{
    BootId, BootTime, DataDir, Durability, EntryKind, HardState, OpenOptions, blocking,
};

use super::*;
use crate::rooms::limits::ROOMS_MAX;
use crate::rooms::{
    self, Header, RoomCommand, RoomLimits, RoomOperation, RoomOutputs, RoomStatus, RoomTable,
    Settings,
};

const DIR: &str = "/data";
const LEASE_MS: u32 = 30_000;
const WAIT_MS: u64 = padded_lease_ms(LEASE_MS);
const SKIPPED: u64 = 10;

impl Submit<SaveLeaseBound> for Option<SaveLeaseBound> {
    fn submit(&mut self, save: SaveLeaseBound) {
        *self = Some(save);
    }
}

/// A machine whose boot clock and process clock are the same.
#[derive(Clone)]
struct Machine {
    disk: MemFs,
    durability: Durability,
    boot: u8,
    now_ms: u64,
}

struct Node {
    opened: Opened,
    dropped: DroppedWrites,
}

impl Machine {
    fn new(durability: Durability) -> Self {
        Self {
            disk: MemFs::new(),
            durability,
            boot: 1,
            now_ms: 1_000_000,
        }
    }

    /// Has lost power, and with it a write of a node that had granted [`LEASE_MS`] and created these rooms.
    fn after_dropped_write(durability: Durability, rooms: &[String]) -> Self {
        let mut machine = Self::new(durability);
        let mut node = machine.lead();
        machine.grant(&mut node, LEASE_MS);
        rooms.iter().for_each(|name| node.create_room(name));
        machine.crash_and_damage(node);
        machine
    }

    fn now(&self) -> Now {
        let (clock_id, ms) = (self.boot.into(), self.now_ms);
        Now {
            boot: BootTime { clock_id, ms },
            us: ms * 1_000,
            unix_ms: 0,
        }
    }

    fn open(&self) -> Result<Opened, FatalError> {
        let options = OpenOptions {
            fs: self.disk.fs(),
            durability: self.durability,
            boot_id: BootId([self.boot; 16]),
            segment_bytes: MIN_SEGMENT_BYTES,
            ..OpenOptions::default()
        };
        Ok(DataDir::open_single(DIR.as_ref(), &options)?)
    }

    fn start(&self) -> Result<Node, FatalError> {
        let limits = DroppedWriteLimits {
            numbers: SKIPPED,
            ..DroppedWriteLimits::DEFAULT
        };
        let mut opened = self.open()?;
        let dropped = DroppedWrites::recover(self.now(), &mut opened, limits)?;
        Ok(Node { opened, dropped })
    }

    fn lead(&self) -> Node {
        let mut node = self.start().unwrap();
        begin_term(&mut node.opened);
        self.turn(&mut node);
        node
    }

    fn turn(&self, node: &mut Node) {
        let (term, mut save) = (node.opened.store.state().hard.term, None);
        node.dropped.save(self.now(), term, &mut save);
        if let Some(save) = save {
            node.dropped.save_done(save.run()).unwrap();
        }
    }

    fn grant(&self, node: &mut Node, lease_ms: u32) {
        node.dropped.observe_lease(lease_ms);
        self.turn(node);
        assert!(node.dropped.covers_proposals());
    }

    fn crash_and_damage(&mut self, mut node: Node) {
        let batch = node.append(EntryKind::Noop, &[]);
        drop(node);
        self.disk.flip_bit(&batch.0, batch.1 * 8 + 800);
        self.reboot();
    }

    fn reboot(&mut self) {
        self.disk.lose_power(self.boot.into());
        self.boot += 1;
    }

    /// The wait of a node that starts now.
    fn wait_ms(&self) -> u64 {
        let node = self.start().unwrap();
        node.dropped.grants_from_ms().saturating_sub(self.now_ms)
    }
}

impl Node {
    /// Returns the batch's file and offset.
    fn append(&mut self, kind: EntryKind, payload: &[u8]) -> (std::path::PathBuf, u64) {
        let (term, log) = (self.opened.store.state().hard.term, &mut self.opened.log);
        let mut batch = log.begin(Vec::new());
        batch.push(kind, term, payload).unwrap();
        blocking::append_batch(log, batch).unwrap();
        let last = log.batches().last().unwrap();
        (last.segment.path().to_owned(), last.batch_offset.into())
    }

    fn create_room(&mut self, name: &str) {
        let header = Header::new(7, SigningKey([3; 32]), Settings::new(60));
        let command = RoomCommand {
            name: name.to_owned(),
            clock_ms: 0,
            operation: RoomOperation::Create(header.into()),
        };
        let mut payload = Vec::new();
        command.encode(&mut payload);
        self.append(EntryKind::Command, &payload);
    }

    fn rooms(&self) -> Vec<RoomStatus> {
        let now = rooms::Now { ms: 0, unix_ms: 0 };
        let mut table = RoomTable::<()>::new(RoomLimits::DEFAULT, Default::default());
        for batch in self.opened.log.batches() {
            for command in batch
                .entries()
                .flat_map(|entry| RoomCommand::decode(entry.payload))
            {
                table.apply(now, &command, &mut RoomOutputs::default());
            }
        }
        table.lead(0);
        table.status(now)
    }
}

fn begin_term(opened: &mut Opened) {
    let hard = HardState {
        term: Term(opened.hard_state.term.0 + 1),
        voted_for: None,
    };
    opened.store.write(&hard).unwrap();
}

#[test]
fn an_intact_log_causes_no_wait() {
    let mut machine = Machine::new(Durability::Sync);
    let mut node = machine.lead();
    machine.grant(&mut node, LEASE_MS);
    node.create_room("sale");
    drop(node);
    machine.reboot();
    assert_eq!(machine.wait_ms(), 0);
    assert_eq!(machine.start().unwrap().rooms()[0].issued, 0);
}

#[test]
fn the_wait_continues_across_restarts_and_reboots() {
    for durability in [Durability::Sync, Durability::Memory] {
        let mut machine = Machine::after_dropped_write(durability, &[]);
        assert_eq!(machine.wait_ms(), WAIT_MS);
        machine.now_ms += 4_000;
        assert_eq!(machine.wait_ms(), WAIT_MS - 4_000);
        let mut node = machine.lead();
        machine.now_ms += 6_000;
        machine.turn(&mut node);
        drop(node);
        machine.reboot();
        machine.now_ms += 1_000_000;
        // Under memory durability, that was another loss.
        let passed_ms = if durability == Durability::Sync {
            10_000
        } else {
            0
        };
        assert_eq!(machine.wait_ms(), WAIT_MS - passed_ms);
    }
}

#[test]
fn another_dropped_write_starts_the_wait_over() {
    let mut machine = Machine::after_dropped_write(Durability::Sync, &[]);
    let mut node = machine.lead();
    machine.now_ms += WAIT_MS;
    machine.turn(&mut node);
    machine.crash_and_damage(node);
    assert_eq!(machine.wait_ms(), WAIT_MS);
}

#[test]
fn a_crash_at_any_step_of_recovery_keeps_the_wait_and_the_skip() {
    for durability in [Durability::Sync, Durability::Memory] {
        let crashed = Machine::after_dropped_write(durability, &["sale".to_owned()]);
        for step in 0.. {
            let mut has_started = false;
            for loses_power in [false, true] {
                let mut machine = crashed.clone();
                machine.disk = crashed.disk.duplicate();
                machine.disk.sync_all();
                machine.disk.fail_after(Some(step));
                has_started = machine.start().is_ok();
                machine.disk.fail_after(None);
                if loses_power {
                    machine.reboot();
                }
                assert!(machine.wait_ms() >= WAIT_MS, "step {step}");
                for room in machine.start().unwrap().rooms() {
                    assert!(room.issued >= SKIPPED, "step {step}");
                    assert_eq!(room.activity.unwrap().waiting, 0, "step {step}");
                }
            }
            if has_started {
                break;
            }
        }
    }
}

#[test]
fn every_room_skips_its_numbers_once() {
    let names = Vec::from_iter((0..ROOMS_MAX).map(|room| format!("room-{room}")));
    let machine = Machine::after_dropped_write(Durability::Sync, &names);
    for _ in 0..2 {
        let rooms = machine.start().unwrap().rooms();
        assert_eq!(rooms.len(), names.len());
        assert!(rooms.iter().all(|room| room.issued == SKIPPED));
    }
}

#[test]
fn a_longer_lease_waits_for_the_file() {
    let machine = Machine::new(Durability::Sync);
    let mut node = machine.lead();
    machine.grant(&mut node, LEASE_MS);
    node.dropped.observe_lease(LEASE_MS - 1);
    assert!(node.dropped.covers_proposals());
    node.dropped.observe_lease(LEASE_MS + 1);
    assert!(!node.dropped.covers_proposals());
}

#[test]
fn the_bound_falls_once_the_longer_leases_have_ended() {
    for (periods, lease_ms) in [(1, LEASE_MS_MAX), (2, LEASE_MS)] {
        let mut machine = Machine::new(Durability::Sync);
        let mut node = machine.lead();
        machine.grant(&mut node, LEASE_MS_MAX);
        for _ in 0..periods {
            machine.grant(&mut node, LEASE_MS);
            machine.now_ms += PERIOD_MS;
            machine.turn(&mut node);
        }
        machine.crash_and_damage(node);
        assert_eq!(machine.wait_ms(), padded_lease_ms(lease_ms));
    }
}

#[test]
fn without_a_current_bound_the_wait_covers_the_longest_lease() {
    const FILE: &str = "/data/lease-bound";
    let faults: [fn(&Machine); 3] = [
        |machine| machine.disk.flip_bit(FILE.as_ref(), 40 * 8),
        |machine| machine.disk.fs().remove_if_present(FILE.as_ref()).unwrap(),
        // A release that does not know the file leads a term.
        |machine| begin_term(&mut machine.open().unwrap()),
    ];
    for fault in faults {
        let machine = Machine::after_dropped_write(Durability::Sync, &[]);
        fault(&machine);
        assert_eq!(machine.wait_ms(), PERIOD_MS);
    }
}

#[test]
fn a_full_disk_loses_only_the_file() {
    let mut machine = Machine::new(Durability::Sync);
    let mut node = machine.start().unwrap();
    begin_term(&mut node.opened);
    machine.disk.set_capacity(Some(0));
    machine.grant(&mut node, LEASE_MS);
    machine.crash_and_damage(node);
    assert_eq!(machine.wait_ms(), PERIOD_MS);
}
