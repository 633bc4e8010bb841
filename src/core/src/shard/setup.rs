//! A shard's parameters and limits.

use std::sync::Arc;

use ticketing_raftlog::RecoveryReport;

use crate::channels::flags::NodeFlags;
use crate::channels::messages::{FromReplica, SnapshotChunk, ToReplica, ToShard};
use crate::channels::{Doorbell, Receiver, Sender};
use crate::limits;
use crate::locks::TableLimits;
use crate::metrics::counters::ShardCounters;
use crate::rooms::RoomLimits;

/// Locks that a shard scans per loop iteration to list locks for an operator. Scanning this many
/// takes tens of microseconds.
const LOCKS_SCANNED_PER_TURN: u32 = 250;
/// Closed connections per shard whose client name and address are kept for lock listings.
const DEPARTED_CLIENTS_KEPT: usize = 8_192;
/// Bytes that a shard reads between two turns, which bounds the replies that one turn buffers.
const READ_BYTES_PER_TURN: usize = 512 << 10;
/// Messages that a shard takes from each channel per turn, so that a busy channel cannot starve
/// other work.
const SHARD_MESSAGES_PER_TURN: usize = 256;
/// Bytes of committed entries and snapshot chunks after which a shard ends its turn. They hold about 5,000 locks.
/// One such message can take milliseconds, so a limit on their number is not enough.
const APPLIED_BYTES_PER_TURN: usize = 256 << 10;

/// A shard's parameters.
#[derive(Debug)]
pub struct Setup {
    /// The shard ID, an index into `to_shards`.
    pub id: u16,
    /// The wall clock, for the rooms' opening times and the dashboard. No lock depends on it.
    pub unix_ms: fn() -> u64,
    /// Seed of the hash that spreads keys over shards.
    pub key_seed: u64,
    /// Whether the node runs in cluster mode.
    pub is_cluster: bool,
    /// Identifies the fencing domain to clients, also in single mode.
    pub cluster_id: [u8; 16],
    /// The state that the node found when it started.
    pub start: Start,
    /// Limits of the lock table.
    pub table: TableLimits,
    /// Limits on connections and queues.
    pub limits: ShardLimits,
    /// Rung whenever the shard needs a turn.
    pub doorbell: Arc<Doorbell>,
    /// From the other shards.
    pub from_shards: Receiver<ToShard>,
    /// Receives committed entries and other messages from the replica.
    pub from_replica: Receiver<FromReplica>,
    /// One channel per shard, indexed by shard ID. This shard's entry is unused.
    pub to_shards: Vec<Sender<ToShard>>,
    /// Sends messages to the replica.
    pub to_replica: Sender<ToReplica>,
    /// Carries this shard's snapshot chunks to the replica.
    pub to_snapshot: Sender<SnapshotChunk>,
    /// The shard's metrics.
    pub counters: Arc<ShardCounters>,
    /// Process-wide flags.
    pub flags: Arc<NodeFlags>,
}

/// The state that a node found when it started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// A new data directory. A single node then has no earlier waiters and needs no grace period.
    Fresh,
    /// An existing data directory.
    Recovered,
    /// The locks were lost, because the machine crashed under memory durability.
    LostState,
}

impl Start {
    /// Classifies the result of recovery.
    #[must_use]
    pub fn of(recovery: &RecoveryReport) -> Self {
        match recovery.lost_memory_log {
            Some(_) => Self::LostState,
            None if recovery.created => Self::Fresh,
            None => Self::Recovered,
        }
    }
}

/// A shard's bounds. Each count is at least 1. [`crate::limits`] explains the defaults, and a node
/// scales some of them to its memory.
#[derive(Clone, Copy, Debug)]
pub struct ShardLimits {
    /// Requests in flight per connection. Further acquires get Busy.
    pub in_flight: u32,
    /// Keys of releases and Cancels that wait for other executors, at which this shard takes no more
    /// requests. The release of a single held key is not counted, because the lock limit bounds those.
    pub releases_waiting: usize,
    /// Bytes read since the last turn, at which reading pauses.
    pub read_bytes_per_turn: usize,
    /// The queueing delay above which new acquires are shed.
    pub queue_delay_ms: u32,
    /// Acquires per commit round trip that are never shed.
    pub light_load_acquires: u32,
    /// Bytes of unsent replies per connection, at which reading pauses.
    pub output_bytes: u32,
    /// Bytes of unsent replies on all connections, above which the heaviest ones are closed.
    pub output_bytes_total: usize,
    /// Requests other than resumes held during a leader change. Further requests are refused.
    pub parked: usize,
    /// How long a new leader parks acquires for resumes to arrive.
    pub resume_grace_ms: u32,
    /// How long an extended connection with requests in flight may be silent.
    pub silence_ms: u32,
    /// How long a connection may have waited in the listen backlog.
    pub backlog_wait_ms: u64,
    /// How long a connection's socket may accept no pending output.
    pub stalled_write_ms: u64,
    /// How long a graceful shutdown waits for active connections.
    pub shutdown_timeout_ms: u64,
    /// Closed connections whose client name and address are kept.
    pub departed_clients: usize,
    /// Orphaned grants awaiting release. Further ones are left to expire.
    pub orphans: usize,
    /// Keys of requests that are under way to any one shard, at which reading pauses. It must be the same on
    /// all shards.
    pub window_keys: usize,
    /// How long the replica may take no proposals before acquires get Busy.
    pub proposals_blocked_ms: u32,
    /// Messages taken from each channel per turn.
    pub messages_per_turn: usize,
    /// Bytes of committed entries and snapshot chunks, at which a turn takes no more messages from the replica.
    pub applied_bytes_per_turn: usize,
    /// Locks per snapshot chunk.
    pub locks_per_chunk: u32,
    /// Locks scanned per turn for an admin query.
    pub locks_per_scan: u32,
    pub rooms: RoomLimits,
}

impl ShardLimits {
    /// Lowers the bounds that the memory budget counts as part of `waiters` waiters per shard, and of
    /// windows of `window_keys`.
    pub fn scale(&mut self, table: &mut TableLimits, waiters: usize, window_keys: usize) {
        let part = |divisor| waiters.max(1).div_ceil(divisor);
        self.parked = part(4);
        self.releases_waiting = part(8);
        self.departed_clients = DEPARTED_CLIENTS_KEPT.min(part(8));
        table.dismissals = table.dismissals.min(part(8));
        self.window_keys = window_keys;
        self.read_bytes_per_turn = READ_BYTES_PER_TURN / limits::WINDOW_KEYS.end() * window_keys;
    }
}

impl Default for ShardLimits {
    fn default() -> Self {
        Self {
            in_flight: limits::IN_FLIGHT_MAX,
            releases_waiting: 1 << 16,
            read_bytes_per_turn: READ_BYTES_PER_TURN,
            queue_delay_ms: limits::QUEUE_DELAY_MS_DEFAULT,
            light_load_acquires: limits::LIGHT_LOAD_ACQUIRES,
            output_bytes: limits::OUTPUT_BYTES,
            output_bytes_total: 64 << 20,
            parked: 1 << 17,
            resume_grace_ms: limits::RESUME_GRACE_MS_DEFAULT,
            silence_ms: limits::CLIENT_SILENCE_MS_DEFAULT,
            backlog_wait_ms: super::millis(limits::BACKLOG_WAIT_MAX),
            stalled_write_ms: super::millis(limits::STALLED_WRITE),
            shutdown_timeout_ms: super::millis(limits::SHUTDOWN_TIMEOUT),
            departed_clients: DEPARTED_CLIENTS_KEPT,
            orphans: limits::ORPHANS_MAX,
            window_keys: *limits::WINDOW_KEYS.end(),
            proposals_blocked_ms: limits::PROPOSALS_BLOCKED_MS,
            messages_per_turn: SHARD_MESSAGES_PER_TURN,
            applied_bytes_per_turn: APPLIED_BYTES_PER_TURN,
            locks_per_chunk: limits::SNAPSHOT_LOCKS_PER_CHUNK,
            locks_per_scan: LOCKS_SCANNED_PER_TURN,
            rooms: RoomLimits::DEFAULT,
        }
    }
}
