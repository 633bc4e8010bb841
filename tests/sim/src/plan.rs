//! The parameters of a run, drawn from its seed: cluster size, workload, latencies and faults.

use std::net::{IpAddr, Ipv4Addr};

use clap::ValueEnum;
use ticketing_client::sans_io::Recovery;
use ticketing_core::limits::{
    DISK_TIMEOUT_MS_DEFAULT, ELECTION_TIMEOUT_MS_DEFAULT, HEARTBEAT_INTERVAL_MS_DEFAULT,
    RECENT_BYTES,
};
use ticketing_core::locks::TableLimits;
use ticketing_core::replica::{DroppedWriteLimits, ScrubPolicy, SnapshotPolicy};
use ticketing_core::shard::ShardLimits;
use ticketing_raftlog::Durability;
use ticketing_raftlog::limits::{MIN_SEGMENT_BYTES, SYNC_CEILING_STEP};
use ticketing_raftlog::raft::Timing;

use crate::clients::LEASES_PER_NAME;
use crate::host::HASH_EVERY;
use crate::world::events::Us;
use crate::world::network::NetworkProfile;
use crate::world::rng::Rng;

/// Microseconds in a second.
pub const SECOND: Us = 1_000_000;
/// Microseconds in a millisecond.
pub const MS: Us = 1_000;

/// Short enough for visitors to become absent during a run.
pub const ROOM_PRESENCE_MS: u64 = 2_000;
/// Every room exempts this address from the network share.
pub const EXEMPT_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

const SERVER_TIMING: Timing = Timing {
    election_ms: ELECTION_TIMEOUT_MS_DEFAULT,
    heartbeat_ms: HEARTBEAT_INTERVAL_MS_DEFAULT,
    disk_hung_ms: DISK_TIMEOUT_MS_DEFAULT,
};

const NEVER_MS: u64 = 1 << 40;

/// Maximum number of hosts available to replace voters.
const SPARES_MAX: usize = 2;
/// Maximum clock drift in either direction.
const DRIFT_PPM_MAX: u64 = 400;

/// Concentrates a run on situations that independent random choices rarely combine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Focus {
    /// The seed decides. About half of the seeds choose one of the other values.
    #[default]
    Any,
    /// Bits that flip in the files of running nodes, some of which have peers to catch up.
    BitRot,
    /// Power loss, I/O errors and corruption.
    Crashes,
    /// Committed batches that are damaged at a power loss, while other nodes are absent.
    DamagedTails,
    /// A single node with locks and rooms loses acknowledged writes in power losses, and restarts during its wait.
    DroppedWrites,
    /// One node fails at a time. No grant may then block its key without a client that holds it.
    Failover,
    /// Pipelined requests at full speed while one executor is stalled, with a check of the memory.
    Floods,
    /// Full disks, and restarts on them.
    FullDisks,
    /// Key sets that contend across shards.
    KeySets,
    /// Shared locks, permits and dismissals on few keys, with key sets and resumes.
    Sharing,
    /// A majority of the nodes is wiped, or restored from backups.
    LostMajority,
    /// Only leadership transfers, drains and graceful restarts, under load.
    Maintenance,
    /// Replacing voters.
    Membership,
    /// Leaders that are cut off with proposals in flight.
    Partitions,
    /// Callers that retry named acquires through several gateways, with dismissals and leader changes.
    NamedAcquires,
    /// Attempts and replies that arrive after the acquire was resumed or cancelled.
    Resumes,
    /// Every node is restored from a backup at once, or a single node starts on an empty disk.
    Rollbacks,
    /// Waiting rooms whose settings change, with leader changes and outages of all gateways.
    Rooms,
    /// Scripted sequences, such as figure 8 of the Raft paper.
    Scenarios,
    /// The disks, links or CPUs of all nodes stay slow, and leaders are killed.
    Slowness,
    /// Some disk operations take seconds on every node, or hang on a leader whose followers are cut off from
    /// each other. A leader that gives way must not make that worse.
    SlowDisks,
    /// Stalled cores.
    Stalls,
    /// One kind of disk operation hangs on the leader for good, while followers leave and return.
    StuckLeader,
    /// Wiped, restored, cloned and foreign data directories.
    WrongDirs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// A process is killed; the page cache survives.
    Kill,
    PowerLoss,
    /// All hosts lose power at once.
    Blackout,
    /// A bit of acknowledged data flips on disk, and the process restarts.
    BitFlip,
    /// A bit flips anywhere in the log or snapshot of a node that keeps running.
    BitRot,
    /// A host loses power before its sync mark, and its last batch is damaged although it committed.
    DamagedTail,
    /// A single node loses power, and with it its last acknowledged write or, under memory durability, its log.
    DroppedWrite,
    /// A small file that startup needs is deleted, emptied or corrupted while its node runs.
    FileLoss,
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
    /// All disk operations hang for a while, or those of one kind.
    DiskHang,
    /// Other programs' files use up almost all of a node's disk, or that space is freed again.
    Full,
    ClockJump,
    ClockDrift,
    /// The wall clock is set to a wrong time, from before 1970 to the year 9999, or corrected.
    WallClock,
    /// All nodes stop, and their data directories are backed up, restored or wiped.
    Rollback,
    /// One executor pauses while the others keep running.
    CoreStall,
    /// The disk fails with EIO, possibly during recovery.
    DiskError,
    ClientDisconnect,
    /// A client stops reading its replies for a while.
    SlowClient,
    /// One direction of a client's connection is delayed for seconds.
    DelayedFlow,
    /// A client sends a malformed frame.
    Garbage,
    /// The leader proposes an Expire with an old token. The server never does, but such an entry
    /// must not end a newer grant.
    StaleExpire,
    Drain,
    Transfer,
    /// A graceful shutdown, followed by a restart.
    Stop,
}

/// A slowness that affects all nodes and lasts until faults stop.
#[derive(Clone, Copy, Debug)]
pub enum Slowness {
    /// Every disk operation takes about this much longer.
    Disks(Us),
    /// Every packet between nodes takes this much longer.
    Links(Us),
    /// Every process runs only briefly between pauses of this length.
    Cpus(Us),
}

impl Slowness {
    /// How long one step of an election or a commit can be delayed.
    pub fn delay_us(self) -> Us {
        match self {
            Self::Disks(delay_us) => delay_us,
            Self::Links(delay_us) | Self::Cpus(delay_us) => 2 * delay_us,
        }
    }
}

/// Each fault, with the per-mille probability that a run enables it.
const ALL: [(Fault, u32); 30] = [
    (Fault::Kill, 600),
    (Fault::PowerLoss, 500),
    (Fault::Blackout, 150),
    (Fault::BitFlip, 80),
    (Fault::BitRot, 150),
    (Fault::DamagedTail, 150),
    (Fault::FileLoss, 150),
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
    (Fault::WallClock, 300),
    (Fault::CoreStall, 400),
    (Fault::DiskError, 150),
    (Fault::SlowClient, 300),
    (Fault::DelayedFlow, 400),
    (Fault::Garbage, 100),
    (Fault::StaleExpire, 150),
    (Fault::Drain, 100),
    (Fault::ClientDisconnect, 500),
    (Fault::Transfer, 400),
    (Fault::Stop, 300),
];

#[derive(Clone, Debug)]
pub struct Plan {
    pub focus: Focus,
    /// The number of voters; 1 is single mode.
    pub nodes: usize,
    pub clients: usize,
    /// The number of keys that clients contend for.
    pub keys: usize,
    /// Network behavior until faults stop.
    pub profile: NetworkProfile,
    /// Minimum and maximum sync latency.
    pub sync_us: (Us, Us),
    /// How fast the disks read until faults stop. `None` if reads take no extra time.
    pub read_bytes_per_second: Option<u64>,
    /// The size of the cache of recent log entries. Older ones are read from the disk.
    pub cache_bytes: usize,
    /// The longest that a shard takes to wake up.
    pub wake_delay_us: Us,
    /// Minimum and maximum capacity of a cross-core channel.
    pub channel_capacity: (u64, u64),
    /// The least and the most shards of a process.
    pub shards: (u64, u64),
    pub shard_limits: ShardLimits,
    pub table_limits: TableLimits,
    pub state_hash_every: u64,
    pub durability: Durability,
    pub segment_bytes: u32,
    pub sync_ceiling_step: u64,
    pub snapshots: SnapshotPolicy,
    pub scrub: ScrubPolicy,
    pub timing: Timing,
    pub disk_timeout_ms: u64,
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
    /// Mean time between starts on a wrong data directory, if enabled.
    pub wrong_dir_interval_us: Option<Us>,
    pub slowness: Option<Slowness>,
    /// Each client uses one of these.
    pub recoveries: &'static [Recovery],
    /// How many of every 1,000 acquires of an even-numbered key also request other keys.
    pub sets_per_mille: u32,
    /// How many of every 1,000 extended calls use modes or dismissal.
    pub sharing_per_mille: u32,
    /// The share of extended acquires that are named, and retried by a caller.
    pub named_per_mille: u32,
}

impl Plan {
    pub fn draw(rng: &mut Rng, focus: Focus) -> Self {
        let mut plan = Self::draw_unfocused(rng);
        plan.focus = match focus {
            Focus::Any if rng.chance(500) => *rng.pick(Focus::value_variants()),
            focus => focus,
        };
        plan.apply_focus(rng);
        let mut excluded = Vec::new();
        if plan.nodes == 1 {
            (
                plan.spares,
                plan.scenario_interval_us,
                plan.wrong_dir_interval_us,
            ) = (0, None, None);
            excluded.push(Fault::BitFlip);
        }
        if plan.durability == Durability::Memory {
            // This mode does not promise to keep locks through the loss of the page cache.
            excluded.extend([Fault::PowerLoss, Fault::Blackout, Fault::BitFlip]);
        }
        if plan.nodes == 1
            && [Fault::BitRot, Fault::FileLoss]
                .iter()
                .any(|it| plan.faults.contains(it))
        {
            // A restart before the repair would stop the only node for good.
            excluded.extend([
                Fault::Kill,
                Fault::PowerLoss,
                Fault::Blackout,
                Fault::DiskError,
                Fault::Stop,
            ]);
        }
        if plan.wrong_dir_interval_us.is_some() {
            // These runs restore copies of data directories, which would bring repaired damage back.
            excluded.extend([Fault::BitRot, Fault::FileLoss]);
        }
        if plan.focus == Focus::Rollbacks {
            // Only a correct clock protects tokens, and a restore would undo injected damage.
            excluded.extend([
                Fault::WallClock,
                Fault::BitFlip,
                Fault::BitRot,
                Fault::FileLoss,
            ]);
            // A wiped node cannot create its log on a full disk.
            excluded.extend((plan.nodes == 1).then_some(Fault::Full));
        }
        let restores = plan.wrong_dir_interval_us.is_some() || plan.focus == Focus::Rollbacks;
        if plan.nodes == 1 || plan.durability == Durability::Memory || restores {
            excluded.push(Fault::DamagedTail);
        } else if plan.faults.contains(&Fault::DamagedTail) {
            // These can cost the only other copy.
            excluded.extend([Fault::BitFlip, Fault::BitRot, Fault::FileLoss]);
        }
        plan.faults.retain(|fault| !excluded.contains(fault));
        plan
    }

    /// The same run, but no node ever judges its disk.
    pub fn without_disk_timeouts(mut self) -> Self {
        (self.disk_timeout_ms, self.timing.disk_hung_ms) = (NEVER_MS, NEVER_MS);
        self
    }

    pub fn has_disk_timeouts(&self) -> bool {
        self.disk_timeout_ms != NEVER_MS
    }

    pub fn has_rooms(&self) -> bool {
        matches!(self.focus, Focus::Rooms | Focus::DroppedWrites)
    }

    /// The workload's own limits, so that a wait ends within the run.
    pub fn dropped_write_limits(&self) -> DroppedWriteLimits {
        DroppedWriteLimits {
            lease_ms: LEASES_PER_NAME as u32 * 1_000,
            numbers: self.shard_limits.rooms.queued_requests as u64,
        }
    }

    pub fn draw_drift_ppm(rng: &mut Rng) -> i64 {
        rng.range(0, 2 * DRIFT_PPM_MAX) as i64 - DRIFT_PPM_MAX as i64
    }

    fn draw_unfocused(rng: &mut Rng) -> Self {
        let lossy = u32::from(rng.chance(500));
        let profile = NetworkProfile {
            delay_us: (rng.range(10, 80), rng.range(100, 3_000)),
            slow_us: sometimes(rng, 300, 5, 200) * MS,
            lose_per_mille: sometimes(rng, 700 * lossy, 1, 80) as u32,
            duplicate_per_mille: sometimes(rng, 700 * lossy, 1, 80) as u32,
            reorders: rng.chance(600 * lossy),
        };
        // Slow shards with tiny channels could not keep up with any load, so they are not combined.
        let (wake_delay_us, channel_capacity, shard_limits) = match rng.below(4) {
            0 => (rng.range(1, 30) * MS, (64, 64), ShardLimits::default()),
            1 => (100, (1, 64), ShardLimits::default()),
            2 => (rng.range(50, 1_000), (1, 3), ShardLimits::default()),
            _ => (rng.range(50, 500), (1, 3), tight_limits(rng)),
        };
        let faults = ALL.iter().filter(|(_, per_mille)| rng.chance(*per_mille));
        Self {
            faults: faults.map(|(fault, _)| *fault).collect(),
            focus: Focus::Any,
            nodes: *rng.pick(&[1, 3, 3, 3, 3, 3, 3, 5, 5, 5]),
            clients: rng.range(2, 8) as usize,
            keys: rng.range(1, 6) as usize,
            profile,
            sync_us: (rng.range(50, 300), rng.range(400, 8_000)),
            read_bytes_per_second: rng.chance(300).then(|| 1 << rng.range(20, 27)),
            cache_bytes: *rng.pick(&[0, 1 << 10, 16 << 10, RECENT_BYTES]),
            wake_delay_us,
            channel_capacity,
            shards: (1, 4),
            shard_limits,
            state_hash_every: HASH_EVERY,
            durability: if rng.chance(100) {
                Durability::Memory
            } else {
                Durability::Sync
            },
            segment_bytes: MIN_SEGMENT_BYTES * rng.pick(&[1, 1, 2, 5]),
            sync_ceiling_step: *rng.pick(&[4, 32, SYNC_CEILING_STEP]),
            snapshots: SnapshotPolicy {
                log_bytes: rng.range(64, 2_048) << 10,
                log_entries: rng.range(16, 400),
                catch_up_bytes: rng.range(0, 8_192) << 10,
            },
            scrub: ScrubPolicy {
                interval_ms: rng.range(500, 2_000),
                bytes_per_second: rng.range(2, 16) << 20,
            },
            timing: *rng.pick(&[Timing::default(), SERVER_TIMING]),
            disk_timeout_ms: DISK_TIMEOUT_MS_DEFAULT,
            fault_interval_us: rng.range(150, 3_000) * MS,
            heal_at_us: rng.range(8, 30) * SECOND,
            think_us: rng.range(5, 400) * MS,
            misbehave_per_mille: sometimes(rng, 700, 50, 400) as u32,
            spares: sometimes(rng, 400, 1, SPARES_MAX as u64) as usize,
            shared_addresses: rng.chance(400),
            scenario_interval_us: rng.chance(50).then(|| rng.range(1, 5) * SECOND),
            wrong_dir_interval_us: rng.chance(100).then(|| rng.range(300, 2_000) * MS),
            slowness: None,
            recoveries: match rng.below(5) {
                0 => &[Recovery::PlainV3],
                1 => &[Recovery::Resume],
                _ => &[
                    Recovery::Resume,
                    Recovery::Resume,
                    Recovery::Cancel,
                    Recovery::PlainV3,
                ],
            },
            sets_per_mille: sometimes(rng, 600, 50, 800) as u32,
            sharing_per_mille: sometimes(rng, 500, 100, 1_000) as u32,
            named_per_mille: sometimes(rng, 400, 50, 300) as u32,
            // Small enough for simulated workloads to reach.
            table_limits: TableLimits {
                waiters_per_key: 40,
                waiters_total: 120,
                locks_total: 64,
                duplicate_releases: 16,
                waiters_per_slice: if rng.chance(250) { 1 } else { 1_000 },
                checks_invariants: true,
                ..TableLimits::default()
            },
        }
    }

    fn apply_focus(&mut self, rng: &mut Rng) {
        use Fault::*;
        if matches!(
            self.focus,
            Focus::DamagedTails
                | Focus::Failover
                | Focus::LostMajority
                | Focus::Maintenance
                | Focus::Partitions
                | Focus::Scenarios
                | Focus::SlowDisks
                | Focus::Slowness
                | Focus::Stalls
                | Focus::StuckLeader
        ) {
            // These need proposals in flight at a leader change, so keep many keys changing hands.
            (self.nodes, self.keys, self.think_us) =
                (self.nodes.max(3), 30, self.clients as u64 * 25 * MS);
            self.heal_at_us = self.heal_at_us.min(15 * SECOND);
        }
        let faults: &[Fault] = match self.focus {
            Focus::Any | Focus::Floods => return,
            Focus::BitRot => {
                self.durability = *rng.pick(&[Durability::Sync, Durability::Memory]);
                self.cache_bytes = self.cache_bytes.min(1 << 10);
                &[BitRot, BitRot, BitRot, FileLoss, Isolate, Heal]
            }
            Focus::Crashes => &[PowerLoss, Blackout, Kill, DiskError, BitFlip, Split, Heal],
            Focus::DamagedTails => {
                (self.durability, self.wrong_dir_interval_us) = (Durability::Sync, None);
                &[DamagedTail, DamagedTail, DamagedTail, Kill, Heal]
            }
            Focus::DroppedWrites => {
                self.add_rooms(rng);
                self.nodes = 1;
                self.durability =
                    *rng.pick(&[Durability::Sync, Durability::Sync, Durability::Memory]);
                if rng.chance(300) {
                    self.recoveries = &[Recovery::Resume, Recovery::Cancel, Recovery::PlainV3];
                }
                // A single node that has these is never restarted.
                self.faults
                    .retain(|fault| ![BitRot, FileLoss].contains(fault) && rng.chance(300));
                self.faults
                    .extend([DroppedWrite, DroppedWrite, Kill, PowerLoss, Stop]);
                (self.fault_interval_us, self.heal_at_us) = (rng.range(1, 4) * SECOND, 30 * SECOND);
                return;
            }
            Focus::FullDisks => {
                self.nodes = *rng.pick(&[1, 3]);
                &[Full, Full, Kill, Stop]
            }
            Focus::Sharing => {
                (self.sharing_per_mille, self.misbehave_per_mille, self.keys) = (850, 300, 4);
                self.think_us = self.clients as u64 * 60 * MS;
                &[CoreStall, Kill, Isolate, Heal]
            }
            Focus::KeySets => {
                (self.sets_per_mille, self.misbehave_per_mille, self.keys) = (600, 300, 6);
                &[CoreStall]
            }
            Focus::Maintenance
            | Focus::Failover
            | Focus::LostMajority
            | Focus::SlowDisks
            | Focus::Slowness
            | Focus::StuckLeader => {
                (
                    self.spares,
                    self.scenario_interval_us,
                    self.wrong_dir_interval_us,
                ) = (0, None, None);
                self.profile = NetworkProfile::RELIABLE;
                self.faults.clear();
                match self.focus {
                    Focus::Maintenance => &[Transfer, Transfer, Drain, Stop],
                    Focus::LostMajority => {
                        self.heal_at_us = 30 * SECOND;
                        self.faults
                            .extend([Kill, PowerLoss, Transfer, Isolate, Heal, Heal]);
                        self.fault_interval_us = 3 * SECOND;
                        return;
                    }
                    Focus::Slowness => {
                        let kinds = [
                            Slowness::Disks(rng.range(100, 1_500) * MS),
                            Slowness::Links(rng.range(50, 700) * MS),
                            Slowness::Cpus(rng.range(100, 700) * MS),
                        ];
                        // With tiny steps, most appends would wait for two more flushes.
                        self.sync_ceiling_step = SYNC_CEILING_STEP;
                        (self.slowness, self.heal_at_us) = (Some(*rng.pick(&kinds)), 45 * SECOND);
                        &[]
                    }
                    Focus::SlowDisks | Focus::StuckLeader => {
                        let (seconds, calm) = match self.focus {
                            Focus::SlowDisks => (120, 8),
                            _ => (25, 2),
                        };
                        (self.nodes, self.heal_at_us) = (*rng.pick(&[3, 5]), seconds * SECOND);
                        self.think_us *= calm;
                        // With tiny steps, a slow state file soon stops every commit.
                        if self.focus == Focus::SlowDisks && rng.chance(800) {
                            self.sync_ceiling_step = SYNC_CEILING_STEP;
                        }
                        self.snapshots.log_entries = *rng.pick(&[16, 200]);
                        self.cache_bytes = self.cache_bytes.min(1 << 10);
                        &[]
                    }
                    _ => &[Kill, PowerLoss, Freeze, ClientDisconnect],
                }
            }
            Focus::Membership => {
                (self.nodes, self.spares) = (self.nodes.max(3), SPARES_MAX);
                &[Isolate, Heal, Transfer]
            }
            Focus::Partitions => {
                self.snapshots.log_entries = 16;
                &[Isolate, Split, Heal, Heal, ClientDisconnect, SlowClient]
            }
            Focus::NamedAcquires => {
                (self.named_per_mille, self.sharing_per_mille) = (600, 600);
                (self.recoveries, self.keys) = (&[Recovery::Resume], *rng.pick(&[3, 12]));
                (self.think_us, self.snapshots.log_entries) = (self.clients as u64 * 80 * MS, 16);
                &[
                    DelayedFlow,
                    ClientDisconnect,
                    Transfer,
                    Transfer,
                    Kill,
                    Isolate,
                    Heal,
                ]
            }
            Focus::Rollbacks => {
                (self.nodes, self.spares) = (*rng.pick(&[1, 3]), 0);
                (self.scenario_interval_us, self.wrong_dir_interval_us) = (None, None);
                &[Rollback, Rollback, Kill, Heal]
            }
            Focus::Rooms => {
                self.add_rooms(rng);
                self.scenario_interval_us = rng.chance(300).then_some(SECOND);
                self.faults.extend([Transfer, Kill, Heal]);
                return;
            }
            Focus::Scenarios => {
                self.nodes = *rng.pick(&[3, 5]);
                self.scenario_interval_us = Some(SECOND);
                &[]
            }
            Focus::Resumes => {
                (self.recoveries, self.misbehave_per_mille) = (&[Recovery::Resume], 300);
                (self.keys, self.fault_interval_us) = (*rng.pick(&[2, 30]), 200 * MS);
                &[
                    DelayedFlow,
                    DelayedFlow,
                    DelayedFlow,
                    Transfer,
                    ClientDisconnect,
                ]
            }
            Focus::Stalls => &[CoreStall, Transfer, Kill],
            Focus::WrongDirs => {
                (self.nodes, self.wrong_dir_interval_us) = (self.nodes.max(3), Some(500 * MS));
                return;
            }
        };
        self.faults.retain(|_| rng.chance(300));
        self.faults.extend(faults);
        self.fault_interval_us = self.fault_interval_us.min(SECOND);
    }

    fn add_rooms(&mut self, rng: &mut Rng) {
        (self.recoveries, self.snapshots.log_entries) = (&[Recovery::Resume], 40);
        self.shard_limits.rooms.presence_ms = ROOM_PRESENCE_MS;
        self.shard_limits.rooms.first_presence_ms = ROOM_PRESENCE_MS / 4;
        // Most of this is the overhead of the two rooms.
        self.shard_limits.rooms.numbers = *rng.pick(&[2_200, 2_300, 100_000]);
        self.shard_limits.rooms.queued_requests = *rng.pick(&[2, 1_000]);
        // The rooms' checkers compare the leader's monotonic clock with real time.
        self.faults.retain(|fault| *fault != Fault::ClockJump);
    }
}

/// A number in `low..=high` with probability `per_mille / 1000`, and otherwise 0.
fn sometimes(rng: &mut Rng, per_mille: u32, low: u64, high: u64) -> u64 {
    rng.range(low, high) * u64::from(rng.chance(per_mille))
}

/// Limits that are small enough for a few clients to reach.
fn tight_limits(rng: &mut Rng) -> ShardLimits {
    ShardLimits {
        in_flight: rng.range(4, 12) as u32,
        releases_waiting: rng.range(2, 40) as usize,
        read_bytes_per_turn: rng.range(30, 300) as usize,
        output_bytes: rng.range(20, 200) as u32,
        parked: rng.range(1, 4) as usize,
        window_keys: rng.range(1, 10) as usize,
        proposals_blocked_ms: rng.range(1, 20) as u32,
        messages_per_turn: rng.range(1, 3) as usize,
        locks_per_chunk: rng.range(1, 4) as u32,
        locks_per_scan: 2,
        applied_bytes_per_turn: 100,
        // Shedding can justify almost any Busy, so half of the runs do without it.
        queue_delay_ms: if rng.chance(500) { 1 } else { u32::MAX },
        light_load_acquires: 2,
        ..ShardLimits::default()
    }
}
