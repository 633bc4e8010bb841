//! The server's limits and timeouts. See also [`ticketing_protocol::limits`],
//! [`ticketing_raftlog::limits`] and [`crate::locks::limits`].
//!
//! A configurable limit has two constants: its allowed range `X` and its default `X_DEFAULT`. All
//! other limits are fixed.

use std::num::NonZeroU32;
use std::ops::RangeInclusive;
use std::time::Duration;

/// Shards per node.
pub const SHARDS: RangeInclusive<usize> = 1..=64;

/// Upper bound of the default shard count. Half as many saturate consensus if clients pipeline, but
/// with one request per connection the shards are the limit (`docs/guide/sizing.md`).
pub const SHARDS_DEFAULT_MAX: usize = 8;
/// The same under a memlock limit below [`MEMLOCK_LARGE_BYTES`], which local clusters must share.
pub const SHARDS_DEFAULT_MAX_LOW_MEMLOCK: usize = 4;

/// Admin connections that have shown no token. At the limit, a new one evicts an idle one of the
/// heaviest source.
pub const ADMIN_CONNECTIONS: usize = 64;
/// After this many accepts without emptying the admin address's listen backlog, a flood's new
/// connections are closed unread. Serving each would let the backlog overflow for all sources.
pub const ADMIN_ACCEPT_STREAK: usize = 256;
/// Further admin connections for each of the read-only token and the admin token.
pub const ADMIN_CONNECTIONS_PER_TOKEN: usize = 40;
/// Concurrent admin requests other than health probes, for each of the three roles: anonymous,
/// read-only and admin. Further ones get status 503.
pub const ADMIN_REQUESTS: usize = 32;
// Some connection must always be idle, so that eviction need not cut off a request.
const _: () = assert!(ADMIN_REQUESTS < ADMIN_CONNECTIONS_PER_TOKEN);
/// The least time between the starts of two requests of the anonymous role, or of the read-only one.
pub const ADMIN_REQUEST_INTERVAL: Duration = Duration::from_millis(1);
/// Queries to the shards that run at once for each role. Further ones wait.
pub const ADMIN_QUERIES: usize = 2;
// Queries must leave a helper thread for commands.
const _: () = assert!(3 * ADMIN_QUERIES < ADMIN_HELPERS);
/// Maximum size of an admin request's body.
pub const ADMIN_BODY_BYTES: usize = 64 << 10;
/// A reply relayed between admin servers is split into parts of this size.
pub const ADMIN_RELAY_PART_BYTES: usize = 256 << 10;
// Embedding a part in a JSON string at most doubles its size.
const _: () = assert!(3 * ADMIN_RELAY_PART_BYTES < PEER_BODY_MAX);
/// Relayed messages queued in each direction, and parts per reply. Further ones are dropped, and
/// their request fails.
pub const ADMIN_RELAY_MESSAGES: usize = 128;
/// How long to wait for a peer's admin server. It exceeds that server's own timeouts.
pub const ADMIN_RELAY_TIMEOUT: Duration =
    ADMIN_COMMAND_TIMEOUT.saturating_add(Duration::from_millis(500));
/// Idle timeout of an admin connection. It is long enough not to cut off a slow response.
pub const ADMIN_IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// Size of the admin server's blocking thread pool.
pub const ADMIN_HELPERS: usize = 8;
/// How long a scrape waits for the free disk space to be measured.
pub const STATVFS_TIMEOUT: Duration = Duration::from_millis(500);
/// Effectively forever, so that the admin server's blocking pool is never empty. tokio panics if
/// the pool is empty and spawning a thread fails.
pub const ADMIN_HELPER_KEEP_ALIVE: Duration = Duration::from_secs(365 * 24 * 3_600);

/// Locks that a shard scans per loop iteration to list locks for an operator. Scanning this many
/// takes tens of microseconds.
pub const LOCKS_SCANNED_PER_TURN: u32 = 1_000;
pub const LOCK_LISTING_TIMEOUT: Duration = Duration::from_secs(2);
/// The most locks that one admin query returns.
pub const LOCKS_LISTED_MAX: usize = 10_000;
/// The most waiters that an admin query names per lock.
pub const WAITERS_LISTED_MAX: usize = 10;
/// The most holders that an admin query for one key names.
pub const HOLDERS_LISTED_MAX: usize = 1_000;
/// Closed connections per shard whose client name and address are kept for lock listings.
pub const DEPARTED_CLIENTS_KEPT: usize = 8_192;
/// How many recent leader changes, and lease expiries per shard, the dashboard keeps.
pub const EVENTS_KEPT: usize = 32;
/// Time between the samples of the dashboard's charts.
pub const HISTORY_INTERVAL: Duration = Duration::from_secs(1);
/// Samples that a node keeps for the dashboard's charts. A new one replaces the oldest.
pub const HISTORY_SAMPLES: usize = 300;
/// Pending admin queries per shard. Further ones fail.
pub const PENDING_QUERIES_MAX: usize = 16;

/// Size at which the audit log is rotated. One old file is kept.
pub const AUDIT_LOG_BYTES: u64 = 16 << 20;
/// The maximum length of the operator's reason for a forced release.
pub const REASON_BYTES: usize = 1_024;

/// The longest body of a peer frame: a full batch of records, and an allowance for fixed fields.
pub const PEER_BODY_MAX: usize = ticketing_raftlog::limits::MAX_BATCH_BYTES + 1024;

/// Maximum unsent bytes per peer, set to twice Raft's replication window. Further messages are
/// dropped, and Raft resends them.
pub const PEER_OUTPUT_BYTES: usize = 16 << 20;

/// Maximum bytes received from all peers but not yet processed. At the limit, reading pauses.
pub const PEER_INPUT_BYTES: usize = 32 << 20;

/// Size of a peer connection's read buffer. It grows temporarily for larger frames.
pub const PEER_READ_BYTES: usize = 64 << 10;

/// Bytes read from one peer before its task yields to the others.
pub const PEER_YIELD_BYTES: usize = 1 << 20;

/// Maximum peer events per turn of the replica, so that a flood cannot starve other work.
pub const PEER_EVENTS_PER_TURN: usize = 256;

/// A node accepts leadership transfers only after its client port has been open this long. Until
/// then clients may still be in their reconnect backoff.
pub const FIT_TO_LEAD_AFTER_MS: u64 = 4_000;

/// The most unauthenticated connections on the peer port. At the limit, a new connection evicts the
/// oldest of the heaviest source.
pub const PEER_UNAUTHENTICATED_MAX: usize = 64;

/// Maximum concurrent identity checks per peer. Four allows an inbound and an outbound connection
/// for both its old and its restarted process. Checks may write to disk, so without a limit they
/// would pile up on a hung disk.
pub const PEER_IDENTITY_CHECKS_MAX: usize = 4;

/// Timeout of an outbound peer handshake. See also [`PEER_TIMEOUT_DOUBLINGS`].
pub const PEER_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an inbound peer connection may take to authenticate, and then to send its verdict.
pub const PEER_ACCEPT_TIMEOUT: Duration = Duration::from_secs(8);
/// How often the connect and handshake timeouts double while attempts to reach a peer time out.
pub const PEER_TIMEOUT_DOUBLINGS: u32 = 3;

/// How long a dial waits for a host name lookup. A slower lookup continues, and serves a later dial.
pub const PEER_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a dial waits for a lookup if it can fall back on the previous result. It is short
/// because a refused dial is how followers detect that the leader has died.
pub const PEER_LOOKUP_REFRESH_TIMEOUT: Duration = Duration::from_millis(10);
/// How long a dial by name may take to try all of the name's IP addresses.
pub const PEER_DIAL_BY_NAME_TIMEOUT: Duration = Duration::from_secs(30);

/// How long connecting to one IP address of a peer may take. See also [`PEER_TIMEOUT_DOUBLINGS`].
pub const PEER_CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// `TCP_USER_TIMEOUT` for peer connections. Without it, TCP's retransmission backoff could keep a
/// connection stalled for up to two minutes after a partition heals.
pub const PEER_TCP_USER_TIMEOUT: Duration = Duration::from_secs(1);
/// On a slow link, that timeout is instead this many round trips, as measured when connecting.
pub const PEER_TCP_USER_TIMEOUT_ROUND_TRIPS: u32 = 8;
/// That timeout doubles whenever it breaks a connection to a live peer. It applies to the connections
/// made within this time.
pub const PEER_SEND_BACKOFF_MS: u64 = 600_000;

/// How often peers send each other keepalive frames. A peer that is silent for
/// [`ticketing_raftlog::limits::PEER_SILENT_MS`] is presumed dead. Only then may another process
/// connect under the same node ID.
pub const PEER_ALIVE_MS: u64 = 100;

/// The peers' progress is saved after this multiple of the last save's duration, if that exceeds
/// [`ticketing_raftlog::limits::PEERS_SAVE_MS`]. Otherwise the saves would monopolize a slow disk.
pub const PEERS_SAVE_INTERVAL_FACTOR: u64 = 10;
/// Upper bound of that delay.
pub const PEERS_SAVE_MAX_MS: u64 = 30_000;

/// A node detects a fork if the peer's last entry is from one of this many terms that it saw last.
pub const PEER_COMPARED_TERMS: usize = 256;

/// While a frame of at least this size arrives, its bytes stand in for the heartbeats behind it.
pub const PEER_LARGE_FRAME_BYTES: usize = 4 << 10;
/// How often such progress is reported to Raft.
pub const PEER_PROGRESS_MS: u64 = 20;

/// Initial delay before redialing a peer. It doubles with each failure.
pub const PEER_REDIAL_MIN_MS: u64 = 10;
/// Maximum delay before redialing a peer.
pub const PEER_REDIAL_MAX_MS: u64 = 500;
/// The maximum number of entries in the peer address table.
pub const PEER_ADDRESSES_MAX: usize = 32;

/// Minimum election timeout; the actual one is randomized up to twice this. A leader steps down
/// after this long without contact with a majority. Failed elections raise it temporarily.
pub const ELECTION_TIMEOUT_MS: RangeInclusive<u64> = 100..=2_000;
pub const ELECTION_TIMEOUT_MS_DEFAULT: u64 = 300;

/// Delay before disconnecting a removed peer, so that a removed leader can transfer leadership.
pub const REMOVED_PEER_CLOSE_MS: u64 = 1_000;

/// Delay before a replaced leader exits, so that its last messages reach its successor.
pub const REMOVED_LEADER_EXIT_DELAY_MS: u64 = 50;

pub const HEARTBEAT_INTERVAL_MS: RangeInclusive<u64> = 10..=400;
pub const HEARTBEAT_INTERVAL_MS_DEFAULT: u64 = 40;
/// The election timeout must span at least this many heartbeat intervals.
pub const HEARTBEATS_PER_ELECTION_MIN: u64 = 5;

/// Delay before a leader that is shutting down retries a failed leadership transfer.
pub const SHUTDOWN_TRANSFER_RETRY_MS: u64 = 40;

/// A leader steps down if a write takes this long, unless the other disks are just as slow. The
/// default tolerates latency spikes but allows failover within a second.
pub const DISK_TIMEOUT_MS: RangeInclusive<u64> = 100..=30_000;
pub const DISK_TIMEOUT_MS_DEFAULT: u64 = 700;

/// The nodes compare hashes of their lock state once per this many log entries.
pub const STATE_HASH_EVERY: u64 = 65_536;

/// How often the replica publishes the cluster state for the admin server.
pub const PUBLISH_CLUSTER_MS: u64 = 50;

/// How often a leader that is drained for maintenance retries transferring its leadership.
pub const DRAIN_RETRY_MS: u64 = 2_000;

/// How long the admin server waits for the replica to accept a command.
pub const ADMIN_COMMAND_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a request is held back while a new leader becomes ready or leadership is transferred.
pub const PARKED_MS: u64 = 300;

/// Maximum requests that a shard holds back during a leader change (see [`PARKED_MS`]). Further
/// requests are rejected immediately.
pub const PARKED_MAX: usize = 16_384;

/// How often a former leader requests the new one to release a lock that no client received.
pub const ORPHAN_RETRY_MS: u64 = 150;

/// Maximum locks per shard that are queued for release because their grant never reached the
/// client. Further such locks stay held until their leases expire.
pub const ORPHANS_MAX: usize = 4_096;

/// Submission queue entries in each of an executor's three io_uring instances. Further requests
/// wait in glommio's own queue.
pub const RING_DEPTH: usize = 128;

/// The ring depth if the memlock limit is at least [`MEMLOCK_LARGE_BYTES`] or does not apply; it
/// takes 1.5 MiB per executor. Deeper rings get a larger kernel hash table of pending polls. That
/// table is searched on every wake-up, and a small one is slow with thousands of connections.
pub const RING_DEPTH_LARGE: usize = 4_096;
/// With a memlock limit at least this high, io_uring rings use [`RING_DEPTH_LARGE`]. This limit
/// suffices for the maximum shard count, and is the one that `make deploy` sets.
pub const MEMLOCK_LARGE_BYTES: u64 = 128 << 20;

/// Memory that each executor registers with io_uring for I/O buffers. This is the least that
/// glommio allows; larger log writes use heap buffers.
pub const IO_BUFFER_BYTES: usize = 64 << 10;

/// Locked memory per executor: three rings of 16 KiB, and [`IO_BUFFER_BYTES`] once per ring.
pub const MEMLOCK_PER_EXECUTOR_BYTES: u64 = 256 << 10;

/// glommio refuses to start with a lower memlock limit, even as root.
pub const MEMLOCK_MIN_BYTES: u64 = 512 << 10;

/// The kernel's and systemd's default memlock limit, shared by all processes of a user.
pub const MEMLOCK_USUAL_BYTES: u64 = 8 << 20;

/// How long startup waits for the kernel to free the locked memory of a process that has exited.
pub const MEMLOCK_WAIT: Duration = Duration::from_secs(2);
/// How often startup retries while it waits for the kernel to free locked memory.
pub const MEMLOCK_RETRY_INTERVAL: Duration = Duration::from_millis(100);

// `make test` needs two default three-node clusters to fit within the default memlock limit.
const _: () = assert!(
    2 * 3 * (SHARDS_DEFAULT_MAX_LOW_MEMLOCK as u64 + 1) * MEMLOCK_PER_EXECUTOR_BYTES
        <= MEMLOCK_USUAL_BYTES
);

/// Threads per executor: its own, and glommio's blocking thread.
pub const THREADS_PER_EXECUTOR: usize = 2;
/// Threads that a node needs besides its executors: blocking pools, io_uring workers, the admin
/// server, the watchdog and the config check.
pub const THREADS_RESERVE: usize = 16 + ADMIN_HELPERS;

/// Open files reserved for log segments, peers and the admin address.
pub const OPEN_FILES_RESERVE: u64 = 336;

/// Open files per executor: three rings, an eventfd and a listener.
pub const OPEN_FILES_PER_EXECUTOR: u64 = 5;

/// Client connections per node. A further one evicts an unauthenticated one. If there is none, it is
/// closed without a reply, which makes its client retry later.
pub const CONNECTIONS: RangeInclusive<u32> = 1..=1_000_000;
pub const CONNECTIONS_DEFAULT: u32 = 20_000;

/// With no connection limit configured, startup fails unless the open-files limit allows at least
/// this many connections.
pub const CONNECTIONS_MIN: u32 = 64;

/// The most locks per shard, counting those held or with a command in flight. At the limit,
/// acquires of new keys get Busy.
pub const LOCKS_PER_SHARD: RangeInclusive<u32> = 1..=1 << 28;
pub const LOCKS_PER_SHARD_DEFAULT: u32 = 1 << 21;

/// Waiters per shard. Further acquires get Busy.
pub const WAITERS_PER_SHARD: RangeInclusive<u32> = 0..=1 << 28;
pub const WAITERS_PER_SHARD_DEFAULT: u32 = 1 << 19;

/// Waiters per key. Further acquires get Busy.
pub const WAITERS_PER_KEY: RangeInclusive<u32> = 0..=1 << 28;
pub const WAITERS_PER_KEY_DEFAULT: u32 = 1 << 17;

/// How long a new leader parks acquires, so that resumed waiters can reclaim their positions.
pub const RESUME_GRACE_MS: RangeInclusive<u32> = 0..=2_000;
/// The default of [`RESUME_GRACE_MS`] in a cluster.
pub const RESUME_GRACE_MS_DEFAULT: u32 = 50;
/// The default of [`RESUME_GRACE_MS`] for a single node, whose clients must reconnect first.
pub const RESUME_GRACE_MS_SINGLE: u32 = 500;

/// For this long after a start that lost the locks, a resume may stem from before that start.
pub const LOST_STATE_MS: u64 =
    ticketing_protocol::limits::WAIT_MS_MAX as u64 + crate::locks::limits::TRY_REPLY_MS;

/// An extended connection with requests in flight is closed once it has sent nothing for this long.
pub const CLIENT_SILENCE_MS: RangeInclusive<u32> = 1_000..=300_000;
pub const CLIENT_SILENCE_MS_DEFAULT: u32 = 3_000;
/// The time between TCP keepalive probes on a client connection. Its `TCP_USER_TIMEOUT` exceeds
/// [`CLIENT_SILENCE_MS`] by this much.
pub const CLIENT_PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Unauthenticated client connections per node. A further one evicts one of the heaviest source.
pub const UNAUTHENTICATED_MAX: u32 = 16_384;
/// Accepting pauses while this many evicted connections are still open. They use reserved files.
pub const EVICTIONS_PENDING_MAX: usize = OPEN_FILES_RESERVE as usize / 16;

/// Named client credentials. Every handshake computes an HMAC for each of their tokens.
pub const CREDENTIALS_MAX: usize = 256;
/// The longest name of a credential.
pub const CREDENTIAL_NAME_BYTES: usize = 32;
/// Key prefixes per credential. A request compares its keys with each of them.
pub const CREDENTIAL_PREFIXES_MAX: usize = 64;
/// Connections per credential and node, in the range of [`CONNECTIONS`]. Further ones are closed.
pub const CREDENTIAL_CONNECTIONS_DEFAULT: u32 = 4_096;
/// Outstanding acquires per credential. Further ones get Busy.
pub const CREDENTIAL_ACQUIRES: RangeInclusive<u32> = 1..=1 << 28;
pub const CREDENTIAL_ACQUIRES_DEFAULT: u32 = 65_536;
// By default, one credential can fill neither the node nor the wait queue of a shared key.
const _: () = assert!(CREDENTIAL_CONNECTIONS_DEFAULT < CONNECTIONS_DEFAULT);
const _: () = assert!(CREDENTIAL_ACQUIRES_DEFAULT < WAITERS_PER_KEY_DEFAULT);

/// Timeout of the client handshake.
pub const HANDSHAKE_MS: u32 = 10_000;

/// A connection that waited this long in the listen backlog is closed without a handshake. Clients
/// give up after 10 s, so in a longer backlog every handshake would be wasted.
pub const BACKLOG_WAIT_MAX: Duration = Duration::from_secs(7);

/// The time that a shard spends on new connections before it serves the established ones again.
/// Thousands of TLS handshakes in a row would delay their replies by seconds.
pub const HANDSHAKE_SLICE: Duration = Duration::from_millis(1);

/// Listen backlog per shard. The kernel caps it at `net.core.somaxconn`.
pub const LISTEN_BACKLOG: i32 = 16_384;

/// Plaintext encrypted per write: one full TLS record.
pub const TLS_RECORD_BYTES: usize = 16 * 1024;

/// Requests in flight per connection. Further acquires get Busy.
pub const IN_FLIGHT_MAX: u32 = 32_768;

/// How many releases a connection may have in flight beyond [`IN_FLIGHT_MAX`]. Releases are never
/// rejected as Busy, so at this limit the server stops reading from the connection.
pub const IN_FLIGHT_RELEASE_RESERVE: u32 = 4_096;

/// A shard sheds acquires while grants and releases take this much longer than usual.
pub const QUEUE_DELAY_MS: RangeInclusive<u32> = 1..=60_000;
pub const QUEUE_DELAY_MS_DEFAULT: u32 = 20;
/// How long that delay must persist before shedding starts, so that bursts are absorbed.
pub const OVERLOAD_PERSIST_US: u64 = 100_000;
/// Shedding ends once it has not been needed for this long.
pub const OVERLOAD_CLEAR_US: u64 = 1_000_000;
/// Acquires per commit round trip that a shard always admits. A backlog this small is not the cause
/// of a delay.
pub const LIGHT_LOAD_ACQUIRES: u32 = 256;
/// Acquires per commit round trip that each connection may always send to each shard.
pub const ADMISSION_WINDOW_MIN: u32 = 2;

/// A connection is closed if it stays at its limit of in-flight requests for this long.
pub const STALLED_READ: Duration = Duration::from_secs(1);

/// Bytes of unsent replies per connection. Above this the server stops reading from it.
pub const OUTPUT_BYTES: u32 = 1024 * 1024;

/// A connection is closed if its socket accepts no pending output for this long.
pub const STALLED_WRITE: Duration = Duration::from_secs(10);

/// Messages that a shard takes from each channel per turn, so that a busy channel cannot starve
/// other work.
pub const SHARD_MESSAGES_PER_TURN: usize = 256;

/// Size of a shard's read buffer. Frames are parsed in place.
pub const READ_BUFFER_BYTES: usize = 64 * 1024;

/// Bytes read from one client before its task yields, so that a flood cannot starve other clients.
pub const CLIENT_YIELD_BYTES: usize = 128 * 1024;
/// Likewise for the number of reads. A TLS read takes 4 KiB, however little plaintext that holds.
pub const CLIENT_YIELD_READS: usize = 32;

/// Capacity of the channel from other shards to a shard. Each message is a batch.
pub const SHARD_CHANNEL_MESSAGES: usize = 1_024;

/// Capacity of the channel from the shards to the replica. Each message holds at most about
/// [`PROPOSAL_BYTES_WAITING`], so this bounds the backlog when the disk hangs.
pub const PROPOSAL_MESSAGES: usize = 64;

/// How many acquires a shard may queue for another shard whose channel is full. Any further acquire
/// gets a Busy reply.
pub const FORWARD_WAITING_ACQUIRES: usize = 8_192;

/// Bytes of proposals buffered by a shard. Above this acquires get Busy, but releases and expiries
/// are still proposed.
pub const PROPOSAL_BYTES_WAITING: usize = 1024 * 1024;

/// The most proposal bytes that the replica buffers. Above this it stops reading from the shards,
/// which slows them down.
pub const CONSENSUS_BYTES_WAITING: usize = 4 * 1024 * 1024;

/// The maximum number of batches that a leader replicates while its own disk is still busy with an
/// earlier write.
pub const PROPOSALS_AHEAD: usize = 4;

/// A batch of proposals ends with the command, or the lock handoff, that reaches this size.
pub const PROPOSAL_BATCH_BYTES: usize = 256 * 1024;
// Even a batch of empty commands must be within Raft's limit.
const _: () = assert!(
    PROPOSAL_BATCH_BYTES / ticketing_raftlog::format::RECORD_HEADER_BYTES + 2
        < ticketing_raftlog::limits::MAX_RECORDS_PER_BATCH as usize
);

/// Size of the cache of recent log entries, which saves disk reads for peers and shards.
pub const RECENT_BYTES: usize = 16 << 20;

/// Estimated memory overhead of each cached batch, counted toward the [`RECENT_BYTES`] limit.
pub const RECENT_OVERHEAD_BYTES: usize = 128;

/// Maximum number of committed log entries sent to a shard in one message.
pub const COMMITTED_RECORDS_PER_MESSAGE: usize = 4_096;

/// Capacity of the channel from the replica to a shard.
pub const COMMITTED_MESSAGES_WAITING: usize = 64;

/// Memory for committed entries that do not fit in that channel, per shard. At this limit, dispatch
/// pauses for all shards. A stalled shard stops proposing, so on a leader its backlog stays small.
pub const SHARD_BACKLOG_BYTES: usize = 32 << 20;

/// A follower that is up to date wakes its shards at most this often (ADR 0010).
pub const FOLLOWER_APPLY_INTERVAL_US: u64 = 10_000;

/// After this much idle time, an empty batch is appended to inform crash recovery that all earlier
/// batches were synced.
pub const IDLE_MARK_MS: u64 = 50;

/// Size of a log segment, in bytes: a multiple of the log's block size.
pub const SEGMENT_BYTES: u32 = ticketing_raftlog::limits::DEFAULT_SEGMENT_BYTES;

/// Log bytes between snapshots. The log takes about twice this much disk space.
pub const SNAPSHOT_LOG_BYTES: RangeInclusive<u64> = 64 * 1024..=1 << 40;
pub const SNAPSHOT_LOG_BYTES_DEFAULT: u64 = 256 * 1024 * 1024;

/// Log entries between snapshots. This bounds the replay at startup.
pub const SNAPSHOT_LOG_ENTRIES: u64 = 1 << 20;

/// Log retained for lagging peers during compaction, as a multiple of the snapshot threshold or the
/// snapshot size, whichever is larger.
pub const LOG_KEPT_FOR_PEERS: u64 = 2;

/// Log bytes retained for a peer while it receives a snapshot and the entries after it.
pub const CATCH_UP_BYTES: RangeInclusive<u64> = 0..=1 << 40;
pub const CATCH_UP_BYTES_DEFAULT: u64 = 1 << 30;

/// How far fencing tokens may be ahead of the leader's clock without a warning. It allows for the
/// skew between the clocks of successive leaders.
pub const TOKENS_AHEAD_MS_MAX: u64 = 1_000;

/// The interval between warnings while fencing tokens are ahead of the clock.
pub const TOKENS_AHEAD_REMINDER_MS: u64 = 600_000;

/// The pause between writes of the `commit-times` file.
pub const COMMIT_TIMES_SAVE_MS: u64 = 250;

/// How long after its write a batch counts as committed, if the process ended before recording the
/// commit. Any value keeps leases safe, because clients count them from no later than the proposal.
pub const COMMIT_ALLOWANCE_MS: u64 = 500;

/// How often a leader and its followers exchange commit times, which they also do on connecting and
/// after an election. This reaches a follower that was paused, and makes up for dropped frames.
pub const COMMIT_AGES_INTERVAL_MS: u64 = 1_000;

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
/// The size of the scrubber's reads. It is small so that an append never waits long for the disk.
pub const SCRUB_STEP_BYTES: usize = 128 << 10;
/// How often a node checks its data directory, and the longest that it leaves its disk unwritten.
pub const DIR_CHECK_MS: u64 = 1_000;
/// How often a node checks that its config, token and certificate files are still valid.
pub const CONFIG_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How often the replica reviews the members' health.
pub const HEALTH_CHECK_MS: u64 = 2 * PEER_ALIVE_MS;
/// How long a member may be disconnected before it is unhealthy. It allows for a reconnect.
pub const MEMBER_ABSENT_MS: u64 = 1_000;
/// How long a member may send nothing, or know no leader, before it is unhealthy.
pub const MEMBER_SILENT_MS: u64 = 2_000;
/// How long a member may take to persist a committed entry before it is unhealthy.
pub const MEMBER_LAGGING_MS: u64 = 3_000;
/// How long a hung or full disk must work again before it counts as healthy. It spans two test
/// writes, so that a disk that keeps failing is reported once.
pub const DISK_RECOVERY_MS: u64 = 3 * DIR_CHECK_MS;
/// How often the replica checks whether a repair can proceed.
pub const REPAIR_POLL_MS: u64 = 100;

/// Delay before retrying a snapshot that failed on a full disk.
pub const SNAPSHOT_RETRY_MS: u64 = 1_000;

/// Delay before retrying a segment allocation that failed on a full disk.
pub const SPARE_RETRY_MS: u64 = 100;

/// How long the log must be idle before extra segment files are preallocated. Preallocation slows
/// appends, so a brief pause in traffic should not trigger it.
pub const SPARES_AHEAD_IDLE_MS: u64 = 3_000;

/// Extra segments are preallocated only while the disk has space for this many segments.
pub const SPARES_AHEAD_FREE: u64 = 16;

/// Delay before retrying preallocation after finding too little free space.
pub const SPARES_AHEAD_RETRY_MS: u64 = 60_000;

/// Interval between repeated disk-full warnings.
pub const FULL_REMINDER_MS: u64 = 60_000;

/// During graceful shutdown, a connection is closed once it has been idle this long.
pub const SHUTDOWN_IDLE_TIMEOUT: Duration = Duration::from_millis(250);
/// Deadline for closing all connections during graceful shutdown.
pub const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of servers on one host that can use the same port on different IP addresses.
pub const CLAIMS_PER_PORT: usize = 16;

/// How long startup waits for its address to become free. After a process exits, io_uring keeps its
/// listening sockets open for about 200 ms.
pub const CLAIM_TIMEOUT: Duration = Duration::from_secs(2);

/// How often the watchdog wakes each executor and checks its progress.
pub const WATCHDOG_INTERVAL: Duration = Duration::from_millis(250);
/// Consecutive checks without progress after which an executor counts as stalled: two seconds.
pub const WATCHDOG_STALL_CHECKS: u32 = 8;
/// Checks between two warnings about the same limit: ten seconds.
pub const REFUSAL_LOG_CHECKS: u32 = 40;

/// Lines that one logging statement may emit in a burst. Further lines are suppressed and counted.
pub const LOG_BURST_LINES: NonZeroU32 = NonZeroU32::new(20).unwrap();
/// Lines per second that one logging statement may emit once it has used up [`LOG_BURST_LINES`].
pub const LOG_LINES_PER_SECOND: NonZeroU32 = NonZeroU32::new(1).unwrap();
/// How often lost log lines are reported, in watchdog intervals (five seconds in total).
pub const LOG_LOSS_REPORT_CHECKS: u32 = 20;

/// Failed authentications that are logged in a burst, per source address and port.
pub const AUTH_LOG_BURST_LINES: NonZeroU32 = NonZeroU32::new(3).unwrap();
/// After that burst, one is logged per this interval.
pub const AUTH_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Sources are hashed into this many rate limiters per port, which bounds their memory.
pub const AUTH_LOG_BUCKETS: u64 = 16_384;

/// TCP keepalive idle time of a peer connection. For clients, see [`CLIENT_PROBE_INTERVAL`].
pub const KEEPALIVE_IDLE: Duration = Duration::from_secs(15);
/// The time between TCP keepalive probes.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// The number of unanswered TCP keepalive probes after which a connection is dropped.
pub const KEEPALIVE_PROBES: u32 = 3;

// The read buffer must never fill up with a single incomplete frame.
const _: () = assert!(READ_BUFFER_BYTES >= 4 * ticketing_protocol::limits::EXT_REQUEST_FRAME_MAX);
// An acquire with wait 0 must outlast the longest randomized election timeout.
const _: () = assert!(2 * *ELECTION_TIMEOUT_MS.end() < crate::locks::limits::TRY_REPLY_MS);
// A leadership transfer can take one election timeout to fail.
const _: () = assert!(*ELECTION_TIMEOUT_MS.end() < ADMIN_COMMAND_TIMEOUT.as_millis() as u64);
// An acquire with wait 0 must outlast the grace period.
const _: () =
    assert!(PARKED_MS + (*RESUME_GRACE_MS.end() as u64) < crate::locks::limits::TRY_REPLY_MS);
// The locks that a shard sends in one snapshot message must fit in one snapshot file chunk.
const _: () = assert!(
    SNAPSHOT_LOCKS_PER_CHUNK as usize * crate::locks::HELD_LOCK_BYTES_MAX
        + crate::locks::HELD_SET_BYTES_MAX
        <= ticketing_raftlog::limits::MAX_SNAPSHOT_CHUNK_BYTES
);
// Listening on a wildcard address uses `CLAIMS_PER_PORT` file descriptors to keep other servers off
// the port. They must fit well within the descriptors set aside for the server itself.
const _: () = assert!((CLAIMS_PER_PORT as u64) < OPEN_FILES_RESERVE / 4);
const _: () = assert!(PROPOSAL_BYTES_WAITING <= CONSENSUS_BYTES_WAITING);
const _: () = assert!(UNAUTHENTICATED_MAX <= CONNECTIONS_DEFAULT);
const _: () = assert!(PEER_ALIVE_MS * 4 <= ticketing_raftlog::limits::PEER_SILENT_MS);
// During shutdown, idle connections must time out before the deadline closes all of them.
const _: () = assert!(SHUTDOWN_IDLE_TIMEOUT.as_millis() < SHUTDOWN_TIMEOUT.as_millis());

/// A certificate that expires within this time causes warnings.
pub const CERTIFICATE_WARNING: Duration = Duration::from_hours(30 * 24);
/// How often a running node repeats those warnings.
pub const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_hours(1);

/// `ticketing lock` sends its command SIGTERM this long before the lease expires (at most a quarter
/// of the lease). SIGKILL follows halfway between SIGTERM and expiry.
pub const LOCK_STOP_MARGIN: Duration = Duration::from_secs(5);
/// How long `ticketing lock` waits at least for processes to exit after SIGKILL.
pub const LOCK_KILL_TIMEOUT: Duration = Duration::from_secs(5);
