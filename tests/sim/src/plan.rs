//! The parameters of a run, drawn from its seed: cluster size, workload, latencies and faults.

use ticketing_raftlog::raft::Timing;

use crate::world::events::Us;
use crate::world::network::NetworkProfile;
use crate::world::rng::Rng;

/// Microseconds in a second.
pub const SECOND: Us = 1_000_000;
/// Microseconds in a millisecond.
pub const MS: Us = 1_000;

/// Maximum number of hosts available to replace voters.
pub const SPARES_MAX: u64 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// A process is killed; the page cache survives.
    Kill,
    PowerLoss,
    /// All hosts lose power at once.
    Blackout,
    /// A bit of acknowledged data flips on disk, and the process restarts.
    BitFlip,
    /// A process pauses, as if by SIGSTOP.
    Freeze,
    PartitionOneWay,
    PartitionBothWays,
    /// One node is partitioned from all others.
    Isolate,
    /// The cluster is partitioned into two groups.
    Split,
    /// Partitions the network in two like `Split`, but one node still reaches both sides.
    Bridge,
    /// All partitions end.
    Heal,
    /// A peer connection drops briefly.
    Reconnect,
    DiskHang,
    /// Other programs' files use up almost all of a node's disk, or that space is freed again.
    Full,
    ClockJump,
    ClockDrift,
    /// A node's cross-core channels are temporarily slow.
    SlowChannel,
    ClientDisconnect,
    /// A leadership transfer.
    Transfer,
    /// A graceful shutdown, followed by a restart.
    Stop,
}

/// Each fault, with the per-mille probability that a run enables it.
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

#[derive(Clone, Debug)]
pub struct Plan {
    /// The number of voters.
    pub nodes: usize,
    pub clients: usize,
    /// The number of keys that clients contend for.
    pub keys: usize,
    /// Network behavior until faults stop.
    pub profile: NetworkProfile,
    /// Minimum and maximum sync latency.
    pub sync_us: (Us, Us),
    /// Maximum latency of a cross-core channel.
    pub channel_delay_us: Us,
    pub timing: Timing,
    /// The number of applied entries between snapshots.
    pub snapshot_every: u64,
    /// Maximum clock drift in either direction.
    pub drift_ppm: u64,
    /// Clocks may jump forward, which disables the checkers that depend on time.
    pub clocks_jump: bool,
    pub faults: Vec<Fault>,
    /// Mean time between faults.
    pub fault_interval_us: Us,
    /// When faults stop.
    pub heal_at_us: Us,
    /// Mean time between a client's tasks.
    pub think_us: Us,
    /// The share of client tasks that misbehave.
    pub misbehave_per_mille: u32,
    /// The number of spare hosts available to replace voters.
    pub spares: usize,
    /// A new node reuses the client address of the node that it replaces.
    pub shared_addresses: bool,
    /// Mean time between scripted scenarios, if enabled.
    pub scenario_interval_us: Option<Us>,
    /// Mean time between injected Expire commands that carry an outdated token, if enabled.
    pub late_expire_interval_us: Option<Us>,
    /// Whether peers run admission checks when they connect.
    pub checks_identity: bool,
    /// Mean interval between faults that start a node with a wrong data directory. `None` disables
    /// them. Requires `checks_identity`.
    pub wrong_dir_interval_us: Option<Us>,
    /// The share of releases sent to a random node instead of the leader.
    pub misroute_per_mille: u32,
    /// How many of every 1,000 acquires of an even-numbered key also request other keys.
    pub sets_per_mille: u32,
}

impl Plan {
    /// Randomly chooses a simulation's basic settings. The `draw_*` methods choose the others, each
    /// with its own random number generator.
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

    pub fn enable_wrong_dirs(&mut self, interval_us: Us) {
        self.checks_identity = true;
        self.wrong_dir_interval_us = Some(interval_us);
    }

    pub fn enable_membership_changes(&mut self) {
        self.spares = SPARES_MAX as usize;
    }

    /// Enables situations that random faults would rarely produce.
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

    pub fn draw_sets(&mut self, rng: &mut Rng) {
        if rng.chance(600) {
            self.sets_per_mille = rng.range(50, 800) as u32;
        }
    }

    pub fn draw_members(&mut self, rng: &mut Rng) {
        if rng.chance(450) {
            self.spares = rng.range(1, SPARES_MAX) as usize;
        }
        self.shared_addresses = rng.chance(400);
    }
}
