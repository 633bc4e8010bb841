//! A simulated machine: a disk, a clock and at most one server process.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ticketing_core::address::{self, Address};
use ticketing_core::auth::shared::Shared;
use ticketing_core::auth::token::{AuthToken, AuthTokens};
use ticketing_core::channels::flags::NodeFlags;
use ticketing_core::channels::messages::{ToReplica, ToShard};
use ticketing_core::channels::{Doorbell, Sender, channel};
use ticketing_core::fatal::FatalError;
use ticketing_core::metrics::cluster_view::ClusterView;
use ticketing_core::metrics::counters::ReplicaCounters;
use ticketing_core::peers::{self, Peers};
use ticketing_core::replica::{self, ClusterSetup, DiskDone, DiskOpKind, Now, Replica};
use ticketing_core::shard::{self, Shard};
use ticketing_raftlog::admission::{Incarnation, ProcessId};
use ticketing_raftlog::fs::MemFs;
use ticketing_raftlog::raft::{Config, ConfigEntry};
use ticketing_raftlog::{
    BootId, BootTime, ClusterId, DataDir, HardState, LogIndex, NewMember, NodeId, OpenOptions,
};

use crate::plan::Plan;
use crate::world::clock::Clock;
use crate::world::events::Us;
use crate::world::rng::Rng;

pub const CLUSTER: ClusterId = ClusterId([7; 16]);
pub const DATA_DIR: &str = "/data";
const CREATED_UNIX_S: u64 = 1_800_000_000;
/// The index before the first entry of a new log.
pub const GENESIS: LogIndex = LogIndex(ticketing_raftlog::limits::FIRST_INDEX - 1);
/// State hashes are compared at log indexes that are multiples of this value.
pub const HASH_EVERY: u64 = 16;

/// Indexes the run's sockets. The two ends of a connection differ in the lowest bit.
pub type SocketId = usize;

pub fn node_id(host: usize) -> NodeId {
    NodeId([host as u8 + 1; 16])
}

pub fn host_of(node: NodeId) -> usize {
    usize::from(node.0[0]) - 1
}

pub fn peer_address(host: usize) -> Address {
    address::Host::Ip([10, 0, 0, host as u8 + 1].into()).with_port(6225)
}

pub fn host_at(address: &Address) -> usize {
    match address.host {
        address::Host::Ip(IpAddr::V4(ip)) => usize::from(ip.octets()[3]) - 1,
        _ => panic!("no host has the address {address}"),
    }
}

pub fn genesis(voters: usize) -> ConfigEntry {
    let ids: Vec<NodeId> = (0..voters).map(node_id).collect();
    let config = Config::new(&ids, &[]).expect("a valid number of voters");
    ConfigEntry {
        index: GENESIS,
        config,
    }
}

/// A disk as `cluster init` or `cluster add-node` leaves it. A single node starts on an empty one.
pub fn new_disk(plan: &Plan, cluster_id: ClusterId, host: usize) -> MemFs {
    let disk = MemFs::new();
    let member = NewMember {
        cluster_id,
        node_id: node_id(host),
        genesis: (host < plan.nodes).then_some(genesis(plan.nodes).config),
        now_unix_s: CREATED_UNIX_S,
        segment_bytes: plan.segment_bytes,
    };
    if plan.nodes > 1 {
        DataDir::create_member(&disk.fs(), Path::new(DATA_DIR), &member).expect("an empty disk");
    }
    disk.sync_all();
    disk
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// The operator has not added the host to the cluster.
    Unused,
    InService,
    /// Recovery rejected the log, so the node never starts again.
    Corrupt,
    /// The node was replaced or removed.
    Retired,
}

pub struct Host {
    pub status: Status,
    pub clock: Clock,
    /// How far the wall clock is ahead of the true time.
    pub wall_error_ms: i64,
    pub disk: MemFs,
    /// The slot in the node's config file.
    pub slot: u8,
    /// The hosts whose peer addresses are in the node's config file.
    pub dials: Vec<usize>,
    /// Incremented at each process start. Events for earlier generations are dropped.
    pub generation: u64,
    /// `None` while the power is off.
    pub boot_id: Option<BootId>,
    pub process: Option<Process>,
    /// Disk operations do not run before this time.
    pub hung_until_us: Us,
    /// The kinds of operation that hang.
    pub hung_kinds: Vec<DiskOpKind>,
    /// The longest that one of them hangs.
    pub hang_max_us: Us,
    /// Appends do not run before this time, whatever else hangs.
    pub appends_from_us: Us,
    /// When that hang began, or the process started if that was later.
    pub hung_since_us: Us,
    /// When the last slow disk operation ends. Cleanup does not count.
    pub slow_until_us: Us,
    /// Whether an I/O error has been injected since the process started.
    pub disk_fails: bool,
    /// Whether any start has succeeded.
    pub has_run: bool,
}

/// A running server, and the state of its drivers.
pub struct Process {
    pub replica: Replica,
    pub shards: Vec<Shard>,
    /// One executor per shard, then the replica's.
    pub executors: Vec<Executor>,
    pub key_seed: u64,
    pub flags: Arc<NodeFlags>,
    pub counters: Arc<ReplicaCounters>,
    pub view: Arc<ClusterView>,
    pub to_replica: Sender<ToReplica>,
    pub to_shards: Vec<Sender<ToShard>>,
    pub peer_sockets: BTreeMap<peers::ConnectionId, SocketId>,
    /// The disk operations that have not run yet.
    pub disk_ops: BTreeMap<u64, PendingOp>,
}

pub struct PendingOp {
    pub kind: DiskOpKind,
    /// The time during which the operation hangs. Empty if it does not.
    pub hung_us: Range<Us>,
    pub run: Box<dyn FnOnce() -> DiskDone>,
}

/// The scheduling state of one core.
#[derive(Default)]
pub struct Executor {
    pub doorbell: Arc<Doorbell>,
    /// The time of the next turn.
    pub wake_us: Option<Us>,
    pub stalled_until_us: Us,
    /// The sockets that this executor reads.
    pub sockets: Vec<SocketId>,
    /// Consecutive turns that ended with their deadline already passed.
    pub overdue_turns: u32,
    pub is_listening: bool,
    pub has_stopped: bool,
}

thread_local! {
    /// The wall clock of the shard that is running, which only waiting rooms read.
    pub static SHARD_UNIX_MS: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

/// The hosts' clocks differ by seconds, so that a new leader's can be before a past opening.
pub fn shard_unix_ms(host: usize, now_us: Us) -> u64 {
    now_us / 1_000 + host as u64 % 3 * 3_000
}

impl Process {
    pub fn peers(&mut self) -> &mut Peers {
        self.replica.peers_mut().expect("a cluster node")
    }

    /// The longest time for which an operation has been hanging.
    pub fn hung_for_us(&self, now_us: Us) -> Us {
        let hung = self
            .disk_ops
            .values()
            .filter(|op| op.hung_us.contains(&now_us));
        hung.map(|op| now_us - op.hung_us.start).max().unwrap_or(0)
    }

    pub fn ring_all(&self) {
        self.executors
            .iter()
            .for_each(|executor| executor.doorbell.ring());
    }

    /// The last configuration that this node knows to be committed.
    pub fn committed_config(&self) -> ConfigEntry {
        let core = self.replica.core();
        core.config_at(core.commit()).unwrap_or(core.config())
    }
}

impl Host {
    pub fn new(plan: &Plan, host: usize, clock: Clock) -> Self {
        Self {
            status: if host < plan.nodes {
                Status::InService
            } else {
                Status::Unused
            },
            clock,
            wall_error_ms: 0,
            disk: new_disk(plan, CLUSTER, host),
            slot: host as u8,
            dials: (0..plan.nodes).filter(|other| *other != host).collect(),
            generation: 0,
            boot_id: None,
            process: None,
            hung_until_us: 0,
            hung_kinds: Vec::new(),
            hang_max_us: Us::MAX,
            appends_from_us: 0,
            hung_since_us: 0,
            slow_until_us: 0,
            disk_fails: false,
            has_run: false,
        }
    }

    pub fn now(&self, now_us: Us) -> Now {
        let us = self.clock.local_us(now_us);
        let clock_id = self
            .boot_id
            .map_or(0, |id| u128::from_le_bytes(id.0) as u64);
        // Each boot's clock has its own origin, close enough to the last for a mix-up to matter.
        let ms = us / 1_000 + clock_id % 20_000;
        let unix_ms = CREATED_UNIX_S * 1_000 + now_us / 1_000;
        Now {
            boot: BootTime { clock_id, ms },
            us,
            unix_ms: unix_ms.saturating_add_signed(self.wall_error_ms),
        }
    }

    /// The segment and snapshot files.
    pub fn files(&self) -> Vec<PathBuf> {
        let lists =
            ["log", "snapshots"].map(|dir| self.disk.fs().list(&Path::new(DATA_DIR).join(dir)));
        let paths = lists.into_iter().flatten().flatten();
        paths
            .filter(|path| path.extension().is_some_and(|e| e == "seg" || e == "snap"))
            .collect()
    }

    /// Recovers the data directory and starts a process with a random number of shards. Returns the
    /// recovered term and vote.
    pub fn start(
        &mut self,
        host: usize,
        now_us: Us,
        plan: &Plan,
        rng: &mut Rng,
    ) -> Result<HardState, FatalError> {
        self.generation += 1;
        self.hung_since_us = now_us;
        let options = OpenOptions {
            fs: self.disk.fs(),
            durability: plan.durability,
            boot_id: *self.boot_id.get_or_insert(BootId(rng.bytes())),
            now_unix_s: CREATED_UNIX_S,
            segment_bytes: plan.segment_bytes,
            retired_segments: rng.range(1, 4) as usize,
            sync_ceiling_step: plan.sync_ceiling_step,
            new_cluster_id: CLUSTER,
            new_node_id: node_id(host),
            new_incarnation: Incarnation(rng.bytes()),
            process: ProcessId(rng.bytes()),
        };
        let count = rng.range(plan.shards.0, plan.shards.1) as usize;
        let (key_seed, now) = (rng.draw(), self.now(now_us));
        let executors: Vec<Executor> = (0..=count).map(|_| Executor::default()).collect();
        let doorbell = &executors[count].doorbell;
        let (flags, view) = (Arc::<NodeFlags>::default(), Arc::<ClusterView>::default());
        let (opened, cluster) = if plan.nodes == 1 {
            (DataDir::open_single(Path::new(DATA_DIR), &options)?, None)
        } else {
            let member = DataDir::open_member(Path::new(DATA_DIR), &options)?;
            let peers = peers::Setup {
                cluster_id: member.opened.identity.cluster_id,
                node_id: member.opened.identity.node_id,
                slot: Some(self.slot),
                incarnation: member.incarnation,
                starts: member.opened.store.state().starts,
                process: options.process,
                start_history: member.opened.store.state().start_history,
                advertised: peer_address(host),
                client_address: peer_address(host).host.with_port(5225),
                dial: self.dials.iter().copied().map(peer_address).collect(),
                data_dir: DATA_DIR.into(),
                tokens: Shared::new(AuthTokens::one(AuthToken::none())),
                profile: Shared::new(peers::Profile::default()),
                fs: options.fs,
                nonce_seed: rng.bytes(),
                doorbell: Arc::clone(doorbell),
            };
            let cluster = ClusterSetup {
                slot: self.slot,
                peers,
                file: member.peers,
                configs: member.configs,
                seed: rng.draw(),
                timing: plan.timing,
                state_hash_every: plan.state_hash_every,
                settings_grace_ms: 0,
                fit_to_lead_after_ms: ticketing_core::limits::FIT_TO_LEAD_AFTER_MS,
                view: Arc::clone(&view),
            };
            (member.opened, Some(cluster))
        };

        let mut capacity = || rng.range(plan.channel_capacity.0, plan.channel_capacity.1) as usize;
        let (to_replica, proposals) = channel(capacity(), doorbell);
        let (to_snapshot, snapshot_chunks) = channel(capacity(), doorbell);
        let between = executors[..count]
            .iter()
            .map(|e| channel(capacity(), &e.doorbell));
        let (to_shards, from_shards): (Vec<_>, Vec<_>) = between.unzip();
        let (mut shards, mut commits) = (Vec::new(), Vec::new());
        for (id, from_shards) in from_shards.into_iter().enumerate() {
            let doorbell = Arc::clone(&executors[id].doorbell);
            let (to_shard, from_replica) = channel(capacity(), &doorbell);
            let setup = shard::Setup {
                id: id as u16,
                unix_ms: || SHARD_UNIX_MS.get(),
                key_seed,
                is_cluster: cluster.is_some(),
                cluster_id: opened.identity.cluster_id.0,
                start: shard::Start::of(&opened.recovery),
                table: plan.table_limits.clone(),
                limits: plan.shard_limits,
                doorbell,
                from_shards,
                from_replica,
                to_shards: to_shards.clone(),
                to_replica: to_replica.clone(),
                to_snapshot: to_snapshot.clone(),
                counters: Arc::default(),
                flags: Arc::clone(&flags),
            };
            commits.push(to_shard);
            shards.push(Shard::new(setup, now.us));
        }
        let (hard_state, counters) = (opened.hard_state, Arc::new(ReplicaCounters::new(count)));
        let setup = replica::Setup {
            opened,
            key_seed,
            durability: plan.durability,
            cache_bytes: plan.cache_bytes,
            snapshots: plan.snapshots,
            scrub: plan.scrub,
            disk_timeout_ms: plan.disk_timeout_ms,
            dropped_write_limits: plan.dropped_write_limits(),
            doorbell: Arc::clone(doorbell),
            from_shards: proposals,
            snapshot_chunks,
            to_shards: commits,
            counters: Arc::clone(&counters),
            flags: Arc::clone(&flags),
            cluster,
        };
        let replica = Replica::new(now, setup)?;
        doorbell.ring();
        self.process = Some(Process {
            replica,
            shards,
            executors,
            key_seed,
            flags,
            counters,
            view,
            to_replica,
            to_shards,
            peer_sockets: BTreeMap::new(),
            disk_ops: BTreeMap::new(),
        });
        Ok(hard_state)
    }
}

/// Kinds of invalid data directory. Peers must reject a node that starts from one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WrongDir {
    /// A newly initialized directory with the ID of an existing node.
    Empty,
    /// A backup taken before the node's last start.
    Stale,
    /// A backup of a running node, which has persisted more committed entries since.
    Behind,
    /// A clone of a running node, started on another host.
    Copy,
    /// A directory from another cluster.
    Foreign,
}
