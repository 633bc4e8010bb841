//! What a seed draws: sizes, manners of the network and the disks, and which faults there are.

use ticketing_raftlog::raft::Timing;

use crate::world::events::Us;
use crate::world::network::NetworkProfile;
use crate::world::rng::Rng;

/// Microseconds in a second and a millisecond.
pub const SECOND: Us = 1_000_000;
/// Microseconds in a millisecond.
pub const MS: Us = 1_000;

/// Most spare machines of a run.
pub const SPARES_MAX: u64 = 2;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// A process is killed; the page cache survives.
    Kill,
    /// A machine loses its power.
    PowerLoss,
    /// Every machine loses its power at once.
    Blackout,
    /// A bit of acknowledged data flips on a disk, and its process ends.
    BitFlip,
    /// A process stands still for a while.
    Freeze,
    /// One way between two nodes is cut.
    PartitionOneWay,
    /// Both ways between two nodes are cut.
    PartitionBothWays,
    /// A node reaches nobody.
    Isolate,
    /// The nodes fall apart into two halves.
    Split,
    /// Two halves that only one node connects.
    Bridge,
    /// Every link is mended.
    Heal,
    /// A connection breaks and comes back.
    Reconnect,
    /// A sync takes very long.
    DiskHang,
    /// Others fill a disk but for less than three segments, or remove what they wrote.
    Full,
    /// A node's clock jumps ahead.
    ClockJump,
    /// A node's clock goes at another rate.
    ClockDrift,
    /// A shard's lane is slow for a while.
    SlowChannel,
    /// A client's connections break.
    ClientDisconnect,
    /// The leader hands over.
    Transfer,
    /// A node is stopped in good order.
    Stop,
}

const ALL: [(Fault, u32); 20] = [
    (Fault::Kill, 600),
    (Fault::PowerLoss, 500),
    (Fault::Blackout, 150),
    (Fault::BitFlip, 80),
    (Fault::Freeze, 400),
    (Fault::PartitionOneWay, 400),
    (Fault::PartitionBothWays, 400),
    (Fault::Isolate, 500),
    (Fault::Split, 400),
    (Fault::Bridge, 300),
    (Fault::Heal, 700),
    (Fault::Reconnect, 400),
    (Fault::DiskHang, 300),
    (Fault::Full, 200),
    (Fault::ClockJump, 100),
    (Fault::ClockDrift, 300),
    (Fault::SlowChannel, 400),
    (Fault::ClientDisconnect, 500),
    (Fault::Transfer, 400),
    (Fault::Stop, 300),
];

/// How one run goes.
#[derive(Clone, Debug)]
pub struct Plan {
    /// How many voters.
    pub nodes: usize,
    /// How many clients.
    pub clients: usize,
    /// Keys that clients want at the same time.
    pub keys: usize,
    /// What the network does while there are faults.
    pub profile: NetworkProfile,
    /// Shortest and longest sync.
    pub sync_us: (Us, Us),
    /// Longest way through a lane between two cores.
    pub channel_delay_us: Us,
    /// A core's timing.
    pub timing: Timing,
    /// A snapshot each time that many entries were applied.
    pub snapshot_every: u64,
    /// Largest rate of a clock, either way.
    pub drift_ppm: u64,
    /// Clocks may jump: then nothing that is measured in time is promised.
    pub clocks_jump: bool,
    /// The faults there are.
    pub faults: Vec<Fault>,
    /// Average time between two faults.
    pub fault_interval_us: Us,
    /// When the faults stop.
    pub heal_at_us: Us,
    /// Average time that a client thinks between two requests.
    pub think_us: Us,
    /// Requests of a thousand that are of a rude client.
    pub misbehave_per_mille: u32,
    /// Spare machines, by which an operator replaces voters.
    pub spares: usize,
    /// A newcomer has the address of the one it replaces, and not one of its own.
    pub shared_addresses: bool,
    /// Average time from one staged situation to the next, if there are any.
    pub scenario_interval_us: Option<Us>,
    /// Average time between two Expires that are out of date, if there are any.
    pub late_expire_interval_us: Option<Us>,
    /// Nodes that meet ask each other's names, and judge the answer.
    pub checks_identity: bool,
    /// Average time between two times that folders are mixed up, if they are; then names are asked.
    pub wrong_dir_interval_us: Option<Us>,
    /// Releases of a thousand that a client sends to whatever node it is connected with.
    pub misroute_per_mille: u32,
    /// Acquires of a thousand that are of sets of keys.
    pub sets_per_mille: u32,
}

impl Plan {
    /// What the seed's stream draws.
    #[must_use]
    pub fn draw(rng: &mut Rng) -> Self {
        let lossy_network = rng.chance(500);
        let profile = NetworkProfile {
            delay_us: (rng.range(10, 80), rng.range(100, 3_000)),
            slow_us: if rng.chance(300) {
                rng.range(5, 200) * MS
            } else {
                0
            },
            lose_per_mille: if lossy_network && rng.chance(700) {
                rng.range(1, 80) as u32
            } else {
                0
            },
            duplicate_per_mille: if lossy_network && rng.chance(700) {
                rng.range(1, 80) as u32
            } else {
                0
            },
            reorders: lossy_network && rng.chance(600),
        };
        let faults: Vec<Fault> = ALL
            .iter()
            .filter(|(_, per_mille)| rng.chance(*per_mille))
            .map(|(fault, _)| *fault)
            .collect();
        let quiet = rng.chance(50);
        let clocks_jump = faults.contains(&Fault::ClockJump);
        Self {
            nodes: if rng.chance(650) { 3 } else { 5 },
            clients: rng.range(2, 8) as usize,
            keys: rng.range(1, 6) as usize,
            profile,
            sync_us: (rng.range(50, 300), rng.range(400, 8_000)),
            channel_delay_us: if rng.chance(300) {
                rng.range(1, 30) * MS
            } else {
                100
            },
            timing: Timing::default(),
            snapshot_every: rng.range(30, 400),
            drift_ppm: 400,
            clocks_jump,
            faults: if quiet { Vec::new() } else { faults },
            fault_interval_us: rng.range(150, 3_000) * MS,
            heal_at_us: rng.range(8, 30) * SECOND,
            think_us: rng.range(5, 400) * MS,
            misbehave_per_mille: if rng.chance(700) {
                rng.range(50, 400) as u32
            } else {
                0
            },
            spares: 0,
            shared_addresses: false,
            scenario_interval_us: None,
            late_expire_interval_us: None,
            misroute_per_mille: 0,
            sets_per_mille: 0,
            checks_identity: false,
            wrong_dir_interval_us: None,
        }
    }

    /// Folders are mixed up, whatever was drawn.
    pub fn enable_wrong_dirs(&mut self, interval_us: Us) {
        self.checks_identity = true;
        self.wrong_dir_interval_us = Some(interval_us);
    }

    /// Members change, whatever was drawn.
    pub fn enable_membership_changes(&mut self) {
        self.spares = SPARES_MAX as usize;
    }

    /// What another stream of the seed draws: what would hardly ever happen by itself.
    pub fn draw_rare(&mut self, rng: &mut Rng) {
        if rng.chance(100) {
            self.scenario_interval_us = Some(rng.range(1_000, 5_000) * MS);
        }
        if rng.chance(100) {
            self.late_expire_interval_us = Some(rng.range(200, 2_000) * MS);
        }
        if rng.chance(150) {
            self.misroute_per_mille = rng.range(50, 600) as u32;
        }
        if rng.chance(200) {
            self.enable_wrong_dirs(rng.range(300, 2_000) * MS);
        }
    }

    /// What another stream of the seed draws: how many sets clients want.
    pub fn draw_sets(&mut self, rng: &mut Rng) {
        if rng.chance(600) {
            self.sets_per_mille = rng.range(50, 800) as u32;
        }
    }

    /// What another stream of the seed draws: whether members change.
    pub fn draw_members(&mut self, rng: &mut Rng) {
        if rng.chance(450) {
            self.spares = rng.range(1, SPARES_MAX) as usize;
        }
        self.shared_addresses = rng.chance(400);
    }
}
