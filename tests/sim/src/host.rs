//! A simulated machine: a disk, a clock and at most one server process.

use std::collections::{BTreeMap, VecDeque};

use ticketing::locks::TableLimits;
use ticketing_raftlog::peers::{Incarnation, PeerRegistry, RefusalTracker};
#[cfg(feature = "bugs")]
use ticketing_raftlog::raft::Bug;
use ticketing_raftlog::raft::{Config, ConfigEntry, EntryId, Epoch, Input, Start, Timing};
use ticketing_raftlog::{
    BatchSummary, ClusterId, HardState, LogIndex, NodeId, Position, Scan, SegmentBytes, SegmentId,
    Term, Verdict,
};

use crate::memlog::{CLUSTER, MemLog, RecoveryBugs, Write};
use crate::node::bugs::NodeBug;
use crate::node::messages::{Effect, PeerFrame, SnapshotFile, ToReplica, ToShard};
use crate::node::replica::{Replica, ReplicaSetup};
use crate::node::shard::{Shard, ShardSetup};
use crate::world::clock::Clock;
use crate::world::disk::{Disk, Sync};
use crate::world::events::Us;
use crate::world::rng::Rng;

/// The initial log position that `cluster init` gives every voter. Entries start right after it.
pub const GENESIS: EntryId = EntryId {
    term: Term(0),
    index: LogIndex(1 << 20),
};

#[must_use]
pub fn node_id(host: usize) -> NodeId {
    NodeId([host as u8 + 1; 16])
}

#[must_use]
pub fn host_of(node: NodeId) -> usize {
    usize::from(node.0[0]) - 1
}

/// The initial configuration. Panics if `voters` is not a valid cluster size.
#[must_use]
pub fn genesis(voters: usize) -> ConfigEntry {
    let ids: Vec<NodeId> = (0..voters).map(node_id).collect();
    match Config::new(&ids, &[]) {
        Ok(config) => ConfigEntry {
            index: GENESIS.index,
            config,
        },
        Err(error) => panic!("{error}"),
    }
}

/// The size of a log batch's header. The checksum always covers at least this many bytes.
const HEADER_BYTES: u64 = 64;

/// State hashes are compared at log indexes that are multiples of this value.
pub const HASH_EVERY: u64 = 16;

#[derive(Debug)]
pub enum ReplicaInput {
    Shard(ToReplica),
    Frame(usize, PeerFrame),
    Core(Input),
    /// A snapshot is durable. The flag is true if it came from the leader.
    SnapshotSaved(SnapshotFile, bool),
    /// A snapshot did not fit on the disk.
    SnapshotFailed(SnapshotFile, bool),
    /// Restarts a snapshot transfer that failed for lack of disk space.
    RetrySnapshot,
}

/// A queued disk operation.
#[derive(Debug)]
pub enum Job {
    Hard(HardState),
    Write(Write),
}

/// The disk operation in progress.
#[derive(Debug)]
pub enum ActiveJob {
    Hard(HardState),
    /// A log sync, with the batches to report when it completes.
    Sync(Sync, Vec<SyncedBatch>),
}

#[derive(Debug)]
pub struct SyncedBatch {
    pub summary: BatchSummary,
    pub epoch: Epoch,
    pub up_to: LogIndex,
    /// The snapshot index, if the batch resets the log.
    pub reset: Option<LogIndex>,
}

/// The volatile state of a running server.
pub struct Process {
    pub replica: Replica,
    pub log: MemLog,
    pub shards: Vec<Shard>,
    pub replica_inbox: VecDeque<ReplicaInput>,
    /// Whether this node's Raft loop is already scheduled to run.
    pub replica_due: bool,
    pub shard_inbox: Vec<VecDeque<ToShard>>,
    /// Whether each shard is already scheduled to run.
    pub shard_due: Vec<bool>,
    /// When each shard's next timer fires. The last element is the Raft loop's timer.
    pub timers_us: Vec<Us>,
    pub jobs: VecDeque<Job>,
    pub active_job: Option<ActiveJob>,
    /// Whether preallocation of the next log segment is scheduled.
    pub spare_due: bool,
    /// The last segment allocation failed for lack of disk space.
    pub full: bool,
    /// Maps each client connection to its shard.
    pub connections: BTreeMap<u32, u16>,
    /// Graceful shutdown has begun, so new connections are refused.
    pub stopping: bool,
    /// Whether the client port is open.
    pub open: bool,
    /// A peer reported that this node was replaced. The client port stays closed until the node
    /// hears from a leader.
    pub port_disabled: bool,
    /// Another process holds the client port, and a retry is scheduled.
    pub opening: bool,
    pub refusals: RefusalTracker,
}

/// Settings shared by all hosts of a run.
#[derive(Clone, Debug)]
pub struct HostSetup {
    pub timing: Timing,
    /// See [`ReplicaSetup::snapshot_every`].
    pub snapshot_every: u64,
    #[cfg(feature = "bugs")]
    pub bug: Option<Bug>,
    #[cfg(feature = "bugs")]
    pub table_bug: Option<ticketing::locks::TableBug>,
    pub node_bug: Option<NodeBug>,
    pub disk_bug: Option<DiskBug>,
}

/// A bug that can be injected into storage or recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskBug {
    /// Recovery mistakes corrupt synced data for an interrupted write and discards it.
    TrimsBelowMark,
    /// A sync reports success without making data durable.
    SyncsNothing,
    /// A truncation is not recorded in the log.
    TruncatesWithoutRecord,
    /// Recovery accepts stale batches in a recycled segment.
    #[cfg(feature = "bugs")]
    AcceptsStaleBytes,
}

pub struct Host {
    pub id: NodeId,
    pub clock: Clock,
    /// Incremented at each process start. Events for earlier generations are dropped.
    pub generation: u64,
    pub process: Option<Process>,
    /// The process is paused, as if by SIGSTOP.
    pub frozen: bool,
    pub disk: Disk,
    /// The durable term and vote.
    pub hard: HardState,
    pub snapshot: Option<SnapshotFile>,
    /// A snapshot from the leader that is saved, but has not yet durably replaced the log.
    pub installing: Option<SnapshotFile>,
    /// The host has not lost power since the process last ran.
    pub same_boot: bool,
    /// New syncs do not complete before this time.
    pub hung_until_us: Us,
    /// Cross-core channels are slow until this time.
    pub slow_until_us: Us,
    /// Recovery rejected the log, so the node never starts again.
    pub broken: bool,
    /// The configuration written by `cluster init` or `cluster add-node`.
    pub first_config: ConfigEntry,
    /// Whether the host is in use. A standby host is unused until the operator adds it to the
    /// cluster.
    pub in_use: bool,
    /// The node was replaced or removed, and never starts again.
    pub retired: bool,
    pub registry: PeerRegistry,
    /// The durable copy of `registry`.
    pub saved_registry: PeerRegistry,
    /// When `registry` was last saved by the periodic flush.
    pub saved_us: Us,
    pub cluster_id: ClusterId,
    /// The data directory's random id, chosen when the directory is first used.
    pub incarnation: Option<Incarnation>,
    /// How many times a process has started on this data directory.
    pub starts: u64,
}

impl Host {
    /// Creates a host with a new data directory. `first` is the initial configuration, or `None`
    /// for a node that joins later with an empty log.
    #[must_use]
    pub fn new(id: NodeId, clock: Clock, first: Option<ConfigEntry>) -> Self {
        let mut disk = Disk::default();
        let base = first.map_or(EntryId::default(), |_| GENESIS);
        let mut log = MemLog::create(&mut disk, base);
        while let Some(write) = log.take_write() {
            disk.write(write.segment_id, write.offset, &write.bytes);
        }
        let sync = disk.begin_sync();
        disk.end_sync(&sync);
        Self {
            id,
            clock,
            generation: 0,
            process: None,
            frozen: false,
            disk,
            hard: HardState::default(),
            snapshot: None,
            installing: None,
            same_boot: true,
            hung_until_us: 0,
            slow_until_us: 0,
            broken: false,
            first_config: first.unwrap_or(ConfigEntry {
                index: base.index,
                config: Config::unknown(),
            }),
            in_use: first.is_some(),
            retired: false,
            registry: PeerRegistry::default(),
            saved_registry: PeerRegistry::default(),
            saved_us: 0,
            cluster_id: CLUSTER,
            incarnation: None,
            starts: 0,
        }
    }

    /// Whether the host runs a process or may start one again.
    #[must_use]
    pub fn is_in_service(&self) -> bool {
        self.in_use && !self.retired
    }

    /// Whether a process exists, even if paused.
    #[must_use]
    pub fn is_up(&self) -> bool {
        self.process.is_some()
    }

    /// Recovers the log and starts a process. Returns whether recovery discarded a partial write at
    /// the end of the log. Fails if the log is corrupt.
    pub fn start(
        &mut self,
        now_us: Us,
        setup: &HostSetup,
        rng: &mut Rng,
        effects: &mut Vec<Effect>,
    ) -> Result<bool, Verdict> {
        self.generation += 1;
        self.frozen = false;
        self.starts += 1;
        let bugs = RecoveryBugs {
            trims_below_mark: setup.disk_bug == Some(DiskBug::TrimsBelowMark),
            #[cfg(feature = "bugs")]
            accepts_stale_bytes: setup.disk_bug == Some(DiskBug::AcceptsStaleBytes),
        };
        let same_boot = self.same_boot;
        // Use the newest snapshot, even if the node crashed before resetting its log to it.
        self.snapshot = self.installing.take().or(self.snapshot.take());
        let newest = self.snapshot.as_ref().map(SnapshotFile::meta);
        let recovered = MemLog::recover(&mut self.disk, newest, same_boot, bugs)?;
        self.same_boot = true;
        let snapshot = self.snapshot.clone();
        let shards = rng.range(1, 4) as usize;
        let key_seed = rng.draw();
        let base = recovered.log.base();
        let first = snapshot
            .as_ref()
            .map_or(self.first_config, |file| file.config);
        let configs = ConfigEntry::list(Some(first), &recovered.configs);
        let replica_setup = ReplicaSetup {
            start: Start {
                node_id: self.id,
                hard_state: self.hard,
                base,
                extents: recovered.extents,
                snapshot: snapshot.as_ref().map(|file| file.snapshot),
                configs,
                timing: setup.timing,
                seed: rng.draw(),
                #[cfg(feature = "bugs")]
                bug: setup.bug,
            },
            shards,
            key_seed,
            snapshot_every: setup.snapshot_every,
            hash_every: HASH_EVERY,
            snapshot,
            bug: setup.node_bug,
        };
        let replica = match Replica::new(replica_setup, effects) {
            Ok(replica) => replica,
            Err(error) => panic!("the Raft core rejected the recovered state: {error}"),
        };
        let now_ms = self.clock.local_ms(now_us);
        let shard = |id: usize| {
            let setup = ShardSetup {
                id: id as u16,
                shards,
                key_seed,
                limits: table_limits(),
                bug: setup.node_bug,
                #[cfg(feature = "bugs")]
                table_bug: setup.table_bug,
            };
            Shard::new(setup, now_ms)
        };
        let mut log = recovered.log;
        log.forgets_truncations(setup.disk_bug == Some(DiskBug::TruncatesWithoutRecord));
        self.process = Some(Process {
            replica,
            log,
            shards: (0..shards).map(shard).collect(),
            replica_inbox: VecDeque::new(),
            replica_due: false,
            shard_inbox: (0..shards).map(|_| VecDeque::new()).collect(),
            shard_due: vec![false; shards],
            timers_us: vec![Us::MAX; shards + 1],
            jobs: VecDeque::new(),
            active_job: None,
            spare_due: false,
            full: false,
            connections: BTreeMap::new(),
            stopping: false,
            open: false,
            port_disabled: false,
            opening: false,
            refusals: RefusalTracker::new(self.id),
        });
        Ok(recovered.trimmed)
    }

    /// Kills the process. A hard state write in progress may or may not become durable.
    pub fn kill(&mut self, rng: &mut Rng) {
        if let Some(process) = self.process.take()
            && let Some(ActiveJob::Hard(hard)) = process.active_job
            && rng.chance(500)
        {
            self.hard = hard;
        }
        self.frozen = false;
    }

    /// Completes the installation of the snapshot at `index` once the log's Reset record is synced.
    pub fn reset_is_durable(&mut self, index: LogIndex) {
        if self
            .installing
            .as_ref()
            .is_some_and(|file| file.snapshot.last.index == index)
        {
            self.snapshot = self.installing.take();
        }
    }

    /// Picks a random log byte that recovery knows was synced, because a later batch header says
    /// so.
    #[must_use]
    pub fn acknowledged_byte(&self, rng: &mut Rng) -> Option<(SegmentId, u32)> {
        let mut scan = match &self.snapshot {
            Some(file) => Scan::after_snapshot(CLUSTER, file.meta()),
            None => Scan::new(CLUSTER),
        };
        let mut batches = Vec::new();
        for file in self.disk.segments() {
            let segment = SegmentBytes {
                segment_id: file.segment_id,
                recycled_from: file.recycled_from,
                bytes: file.durable(),
            };
            scan.segment(&segment, |batch| {
                let end = batch.position().offset() + batch.padded_bytes();
                batches.push((batch.position(), Position::new(file.segment_id, end)));
            });
        }
        batches.retain(|(_, end)| *end < scan.mark());
        if batches.is_empty() || self.installing.is_some() {
            return None;
        }
        let (start, _) = *rng.pick(&batches);
        Some((
            start.segment_id(),
            start.offset() + rng.below(HEADER_BYTES) as u32,
        ))
    }
}

/// Limits that are small enough for simulated workloads to reach.
fn table_limits() -> TableLimits {
    TableLimits {
        waiters_per_key: 40,
        waiters_total: 120,
        locks_total: 64,
        parked_releases: 16,
        ..TableLimits::default()
    }
}

/// Kinds of invalid data directory. Peers must reject a node that starts from one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WrongDir {
    /// A newly initialized directory with the ID of an existing node.
    Empty,
    /// A backup taken before the node's last start.
    Stale,
    /// A clone of a running node, started on another host.
    Copy,
    /// A directory from another cluster.
    Foreign,
}
