//! The limits and timeouts that several state machines share or an operator can meet. See also
//! [`ticketing_protocol::limits`],
//! [`ticketing_raftlog::limits`] and [`crate::locks::limits`].
//!
//! A configurable limit has two constants: its allowed range `X` and its default `X_DEFAULT`. All
//! other limits are fixed.

use std::ops::RangeInclusive;
use std::time::Duration;

/// Shards per node.
pub const SHARDS: RangeInclusive<usize> = 1..=64;

/// Relayed messages queued in each direction, and parts per reply. Further ones are dropped, and
/// their request fails.
pub const ADMIN_RELAY_MESSAGES: usize = 128;

/// The most waiters that an admin query names per lock.
pub const WAITERS_LISTED_MAX: usize = 10;
/// The most holders that an admin query for one key names.
pub const HOLDERS_LISTED_MAX: usize = 1_000;
/// How many recent leader changes, and lease expiries per shard, the dashboard keeps.
pub const EVENTS_KEPT: usize = 32;
/// Pending admin queries per shard. Further ones fail.
pub const PENDING_QUERIES_MAX: usize = 16;

/// The longest body of a peer frame: a full batch of records, and an allowance for fixed fields.
pub const PEER_BODY_MAX: usize = ticketing_raftlog::limits::MAX_BATCH_BYTES + 1024;

/// Maximum unsent bytes per peer, set to twice Raft's replication window. Further messages are
/// dropped, and Raft resends them.
pub const PEER_OUTPUT_BYTES: usize = 2 * ticketing_raftlog::limits::WINDOW_BYTES as usize;

/// Maximum bytes received from all peers but not yet processed. At the limit, reading pauses.
pub const PEER_INPUT_BYTES: usize = PEER_OUTPUT_BYTES;

/// The most unauthenticated connections on the peer port. At the limit, a new connection evicts the
/// oldest of the heaviest source.
pub const PEER_UNAUTHENTICATED_MAX: usize = 64;

/// Maximum concurrent identity checks per peer. Four allows an inbound and an outbound connection
/// for both its old and its restarted process. Checks may write to disk, so without a limit they
/// would pile up on a hung disk.
pub const PEER_IDENTITY_CHECKS_MAX: usize = 4;

/// How long an inbound peer connection may take to authenticate, and then to send its decision.
pub const PEER_ACCEPT_TIMEOUT: Duration = Duration::from_secs(8);

/// `TCP_USER_TIMEOUT` for peer connections. Without it, TCP's retransmission backoff could keep a
/// connection stalled for up to two minutes after a partition heals.
pub const PEER_TCP_USER_TIMEOUT: Duration = Duration::from_secs(1);
/// [`PEER_TCP_USER_TIMEOUT`] doubles each time that it breaks a connection to a live peer. New connections get the
/// longer timeout until this long after the last such break.
pub const PEER_SEND_BACKOFF_MS: u64 = 600_000;

/// How often peers send each other keepalive frames. A peer that is silent for
/// [`ticketing_raftlog::limits::PEER_SILENT_MS`] is presumed dead. Only then may another process
/// connect under the same node ID.
pub const PEER_ALIVE_MS: u64 = 100;

/// The longest delay between two saves of the peers' progress, however slow the disk is.
pub const PEERS_SAVE_MAX_MS: u64 = 30_000;

/// Maximum delay before redialing a peer.
pub const PEER_REDIAL_MAX_MS: u64 = 500;
/// The maximum number of entries in the peer address table.
pub const PEER_ADDRESSES_MAX: usize = 32;

/// Minimum election timeout; the actual one is randomized up to twice this. A leader steps down
/// after this long without contact with a majority. Failed elections raise it temporarily.
pub const ELECTION_TIMEOUT_MS: RangeInclusive<u64> = 100..=2_000;
pub const ELECTION_TIMEOUT_MS_DEFAULT: u64 = 300;

pub const HEARTBEAT_INTERVAL_MS: RangeInclusive<u64> = 10..=400;
pub const HEARTBEAT_INTERVAL_MS_DEFAULT: u64 = 40;

/// A leader steps down if a write takes this long, unless the other disks are just as slow. The
/// default tolerates latency spikes but allows failover within a second.
pub const DISK_TIMEOUT_MS: RangeInclusive<u64> = 100..=30_000;
pub const DISK_TIMEOUT_MS_DEFAULT: u64 = 700;

/// How long a request is held back while a new leader becomes ready or leadership is transferred.
pub const PARKED_MS: u64 = 300;

/// How long a forced release by credential or prefix searches the table. The operator's command then
/// reports its progress, and is repeated.
pub const FORCE_RELEASE_SEARCH_MS: u64 = 1_000;

/// Maximum locks per shard that are queued for release because their grant never reached the
/// client. Further such locks stay held until their leases expire.
pub const ORPHANS_MAX: usize = 4_096;

/// Client connections per node. A further one evicts an unauthenticated one. If there is none, it is
/// closed without a reply, which makes its client retry later.
pub const CONNECTIONS: RangeInclusive<u32> = 1..=1_000_000;
pub const CONNECTIONS_DEFAULT: u32 = 20_000;

/// A node accepts leadership transfers only after its client port has been open this long. Until
/// then clients may still be in their reconnect backoff.
pub const FIT_TO_LEAD_AFTER_MS: u64 = 4_000;

/// How long a new leader parks acquires, so that resumed waiters can reclaim their positions.
pub const RESUME_GRACE_MS: RangeInclusive<u32> = 0..=2_000;
/// The default of [`RESUME_GRACE_MS`] in a cluster.
pub const RESUME_GRACE_MS_DEFAULT: u32 = 50;

/// For this long after a start that lost the locks, a resume may stem from before that start.
pub const LOST_STATE_MS: u64 =
    ticketing_protocol::limits::WAIT_MS_MAX as u64 + crate::locks::limits::TRY_REPLY_MS;

/// An extended connection with requests in flight is closed once it has sent nothing for this long.
pub const CLIENT_SILENCE_MS: RangeInclusive<u32> = 1_000..=300_000;
pub const CLIENT_SILENCE_MS_DEFAULT: u32 = 3_000;

/// A connection that waited this long in the listen backlog is closed without a handshake. Clients
/// give up after 10 s, so in a longer backlog every handshake would be wasted.
pub const BACKLOG_WAIT_MAX: Duration = Duration::from_secs(7);

/// Requests in flight per connection: enough for one connection to fill a key's wait queue. Further
/// acquires get Busy.
pub const IN_FLIGHT_MAX: u32 = ticketing_protocol::limits::IN_FLIGHT_PER_CONNECTION_DEFAULT as u32;

/// A shard sheds acquires while grants and releases take this much longer than usual.
pub const QUEUE_DELAY_MS: RangeInclusive<u32> = 1..=60_000;
pub const QUEUE_DELAY_MS_DEFAULT: u32 = 20;
/// Acquires per commit round trip that a shard always admits. A backlog this small is not the cause
/// of a delay.
pub const LIGHT_LOAD_ACQUIRES: u32 = 256;

/// Bytes of unsent replies per connection. Above this the server stops reading from it.
pub const OUTPUT_BYTES: u32 = 1024 * 1024;

/// A connection is closed if its socket accepts no pending output for this long.
pub const STALLED_WRITE: Duration = Duration::from_secs(10);

/// The flow control window from each shard to each shard, which a node scales to its memory.
pub const WINDOW_KEYS: RangeInclusive<usize> = 32..=8_192;

/// The worst-case memory of one key in a window: its request, its reply or key set messages, and the
/// spare capacity of their batches.
pub const WINDOW_KEY_BYTES: u64 = 1_024;
/// Likewise for a holder, its key, its part of a key set, and its proposals or its copy in a snapshot.
pub const LOCK_BYTES: u64 = 1_024;
/// Likewise for a waiting key set or a parked request, its last reply, and the limits that follow the one on
/// waiters.
pub const WAITER_BYTES: u64 = 1_536;

/// Capacity of the channel from other shards to a shard. Each message is a batch.
pub const SHARD_CHANNEL_MESSAGES: usize = 1_024;

/// Acquires get Busy once the replica has taken none of a shard's proposals for this long. Releases and
/// expiries are still proposed. The lock limit bounds the proposals that wait meanwhile.
pub const PROPOSALS_BLOCKED_MS: u32 = 1_000;

/// The most proposal bytes that the replica buffers. Above this it stops reading from the shards,
/// which slows them down.
pub const CONSENSUS_BYTES_WAITING: usize = 4 * 1024 * 1024;

/// The maximum number of batches that a leader replicates while its own disk is still busy with an
/// earlier write.
pub const PROPOSALS_AHEAD: usize = 4;

// Even a batch of the shortest commands must be within Raft's limit.
const _: () = assert!(
    crate::locks::limits::PROPOSAL_BATCH_BYTES / crate::locks::command::COMMAND_BYTES_MIN + 2
        < ticketing_raftlog::limits::MAX_RECORDS_PER_BATCH as usize
);

/// Size of the cache of recent log entries, which saves disk reads for peers and shards.
pub const RECENT_BYTES: usize = 8 << 20;
/// The same on a single node, where no peer can lag and a batch is applied once it is written.
pub const RECENT_BYTES_SINGLE: usize = 2 * ticketing_raftlog::limits::MAX_BATCH_BYTES;

/// Estimated memory overhead of each cached batch, counted toward the [`RECENT_BYTES`] limit.
pub const RECENT_OVERHEAD_BYTES: usize = 128;

/// One read of the log covers the batches that start within this many bytes on disk. The shards and each
/// peer have one read at a time, so appends never queue behind much reading.
pub const LOG_READ_BYTES: u32 = 512 << 10;

/// Maximum number of committed log entries sent to a shard in one message.
pub const COMMITTED_RECORDS_PER_MESSAGE: usize = 4_096;

/// A message of committed entries ends once all shards' copies take this much. Each shard with a key of
/// a key set gets the whole entry.
pub const COMMITTED_BYTES_PER_MESSAGE: usize = 512 << 10;

/// Memory for the committed entries that the shards have yet to take, in their channels or waiting for
/// capacity. At this limit, dispatch pauses. A stalled shard stops proposing, so on a leader its backlog
/// stays small.
pub const DISPATCH_BACKLOG_BYTES: usize = 4 << 20;

/// The nodes compare hashes of their lock state once per this many log entries.
pub const STATE_HASH_EVERY: u64 = 65_536;
/// A follower that is up to date wakes its shards at most this often (ADR 0010).
pub const FOLLOWER_APPLY_INTERVAL_US: u64 = 10_000;

/// Size of a log segment, in bytes: a multiple of the log's block size.
pub const SEGMENT_BYTES: u32 = ticketing_raftlog::limits::DEFAULT_SEGMENT_BYTES;

/// Log bytes between snapshots. The log takes about twice this much disk space.
pub const SNAPSHOT_LOG_BYTES: RangeInclusive<u64> = 64 * 1024..=1 << 40;
pub const SNAPSHOT_LOG_BYTES_DEFAULT: u64 = 256 * 1024 * 1024;

/// Log retained for lagging peers during compaction, as a multiple of the snapshot threshold or the
/// snapshot size, whichever is larger.
pub const LOG_KEPT_FOR_PEERS: u64 = 2;

/// How long after its write a batch counts as committed, if the process ended before recording the
/// commit. Any value keeps leases safe, because clients count them from no later than the proposal.
pub const COMMIT_ALLOWANCE_MS: u64 = 500;

/// This many segment files force a snapshot regardless of the configured thresholds.
pub const SNAPSHOT_SEGMENT_FILES: usize = ticketing_raftlog::limits::MAX_SEGMENTS / 2;

/// How many locks a shard scans per event loop iteration while taking a snapshot.
pub const SNAPSHOT_LOCKS_PER_CHUNK: u32 = 4_096;

/// Capacity of the snapshot chunk channel. Shards stop producing chunks while it is full.
pub const SNAPSHOT_CHUNKS_WAITING: usize = 4;

/// The pause before each pass of the scrubber.
pub const SCRUB_INTERVAL_MS: u64 = 30_000;
/// The scrubber's highest read rate, low enough that under 1% of appends coincide with a read.
pub const SCRUB_BYTES_PER_SECOND: u64 = 1 << 20;
/// How often a node checks its data directory, and the longest that it leaves its disk unwritten.
pub const DIR_CHECK_MS: u64 = 1_000;
/// How often the replica reviews the members' health.
pub const HEALTH_CHECK_MS: u64 = 2 * PEER_ALIVE_MS;
/// How long a hung or full disk must work again before it counts as healthy. It spans two test
/// writes, so that a disk that keeps failing is reported once.
pub const DISK_RECOVERY_MS: u64 = 3 * DIR_CHECK_MS;
/// How often the replica checks whether a repair can proceed.
pub const REPAIR_POLL_MS: u64 = 100;

/// The most helper threads that close and delete files at once. If each call takes 3 s, they complete ten a second.
pub const CLEANUP_THREADS_MAX: usize = 32;

/// Delay before retrying a snapshot that failed on a full disk.
pub const SNAPSHOT_RETRY_MS: u64 = 1_000;

/// Interval between repeated disk-full warnings.
pub const FULL_REMINDER_MS: u64 = 60_000;

/// During graceful shutdown, a connection is closed once it has been idle this long.
pub const SHUTDOWN_IDLE_TIMEOUT: Duration = Duration::from_millis(250);
/// Deadline for closing all connections during graceful shutdown.
pub const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

// An acquire with wait 0 must outlast the longest randomized election timeout.
const _: () = assert!(2 * *ELECTION_TIMEOUT_MS.end() < crate::locks::limits::TRY_REPLY_MS);
// An acquire with wait 0 must outlast the grace period.
const _: () =
    assert!(PARKED_MS + (*RESUME_GRACE_MS.end() as u64) < crate::locks::limits::TRY_REPLY_MS);
// The locks that a shard sends in one snapshot message must fit in one snapshot file chunk.
const _: () = assert!(
    SNAPSHOT_LOCKS_PER_CHUNK as usize * crate::locks::HELD_LOCK_BYTES_MAX
        + crate::locks::HELD_SET_BYTES_MAX
        <= ticketing_raftlog::limits::MAX_SNAPSHOT_CHUNK_BYTES
);
const _: () = assert!(PEER_ALIVE_MS * 4 <= ticketing_raftlog::limits::PEER_SILENT_MS);
// During shutdown, idle connections must time out before the deadline closes all of them.
const _: () = assert!(SHUTDOWN_IDLE_TIMEOUT.as_millis() < SHUTDOWN_TIMEOUT.as_millis());
