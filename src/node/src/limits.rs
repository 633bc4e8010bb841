//! A node's limits and timeouts, including those of [`ticketing_core::limits`].

use std::num::NonZeroU32;
use std::ops::RangeInclusive;
use std::time::Duration;

pub use ticketing_core::limits::*;

/// Upper bound of the default shard count. Half as many saturate consensus if clients pipeline, but
/// with one request per connection the shards are the limit (`docs/guide/sizing.md`).
pub const SHARDS_DEFAULT_MAX: usize = 8;
/// The same under a memlock limit below [`MEMLOCK_LARGE_BYTES`], which local clusters must share.
pub const SHARDS_DEFAULT_MAX_LOW_MEMLOCK: usize = 4;
/// By default, pinned executors stay on one NUMA node if it has this many cores. Keeping to a smaller
/// one would leave a large machine with one or two shards.
pub const NUMA_NODE_CORES_MIN: usize = 4;

/// Admin connections that have shown no token. At the limit, a new one evicts an idle one of the
/// heaviest source.
pub const ADMIN_CONNECTIONS: usize = 64;
/// After this many accepts without emptying the admin address's listen backlog, a flood's new
/// connections are closed unread. Serving each would let the backlog overflow for all sources.
pub const ADMIN_ACCEPT_STREAK: usize = 256;
/// Further admin connections for each of the read-only token and the admin token.
pub const ADMIN_CONNECTIONS_PER_TOKEN: usize = 40;
/// Concurrent admin requests other than health probes, for each path or peer and each of the three
/// roles: anonymous, read-only and admin. Further ones get status 503.
pub const ADMIN_REQUESTS: usize = 16;
// Even with two stalled peers some connection is idle, so that eviction need not cut off a request.
const _: () = assert!(2 * ADMIN_REQUESTS < ADMIN_CONNECTIONS_PER_TOKEN);
/// Queries to the shards that run at once for each role. Further ones wait.
pub const ADMIN_QUERIES: usize = 2;
// Queries, and the history's one, must leave a helper thread for commands.
const _: () = assert!(3 * ADMIN_QUERIES + 1 < ADMIN_HELPERS);
/// Maximum size of an admin request's body.
pub const ADMIN_BODY_BYTES: usize = 64 << 10;
/// A reply relayed between admin servers is split into parts of this size.
pub const ADMIN_RELAY_PART_BYTES: usize = 256 << 10;
// Embedding a part in a JSON string at most doubles its size.
const _: () = assert!(3 * ADMIN_RELAY_PART_BYTES < PEER_BODY_MAX);
/// How long to wait for a peer's admin server. It exceeds that server's own timeouts.
pub const ADMIN_RELAY_TIMEOUT: Duration =
    ADMIN_COMMAND_TIMEOUT.saturating_add(Duration::from_millis(500));
/// Size of the admin server's blocking thread pool.
pub const ADMIN_HELPERS: usize = 8;

/// The most locks that one admin query returns.
pub const LOCKS_LISTED_MAX: usize = 10_000;
/// Samples that a node keeps for the dashboard's charts. A new one replaces the oldest.
pub const HISTORY_SAMPLES: usize = 300;
/// The points of all rooms in the dashboard's charts: 6 hours of one busy room, in about 1 MiB.
pub const HISTORY_ROOM_POINTS: usize = 10_800;

/// Size at which the audit log is rotated. One old file is kept.
pub const AUDIT_LOG_BYTES: u64 = 16 << 20;
/// How long a command waits for a line of the audit log, unless the disk timeout is longer.
pub const AUDIT_TIMEOUT: Duration = Duration::from_secs(2);
/// Lines of the audit log that wait for a hung disk. Further ones appear only in the node's log.
pub const AUDIT_LINES_WAITING: usize = 64;
/// The maximum length of the operator's reason for a forced release.
pub const REASON_BYTES: usize = 1_024;

/// The election timeout must span at least this many heartbeat intervals.
pub const HEARTBEATS_PER_ELECTION_MIN: u64 = 5;

/// How long the admin server waits for the replica to accept a command.
pub const ADMIN_COMMAND_TIMEOUT: Duration = Duration::from_secs(3);

/// Submission queue entries of each io_uring instance. A shard has three, and the consensus thread one.
/// Further requests wait in user space.
pub const RING_DEPTH: usize = 128;

/// A shard's ring depth if the memlock limit is at least [`MEMLOCK_LARGE_BYTES`] or does not apply; it
/// takes 1.5 MiB per shard. Deeper rings get a larger kernel hash table of pending polls. That
/// table is searched on every wake-up, and a small one is slow with thousands of connections.
pub const RING_DEPTH_LARGE: usize = 4_096;
/// With a memlock limit at least this high, io_uring rings use [`RING_DEPTH_LARGE`]. This limit
/// suffices for the maximum shard count, and is the one that `make deploy` sets.
pub const MEMLOCK_LARGE_BYTES: u64 = 128 << 20;

/// Locked memory per executor: three rings of 16 KiB, and `IO_BUFFER_BYTES` once per ring. The kernel
/// charges whole pages, of up to 64 KiB on aarch64, for each ring's two mappings and for the buffer.
/// The consensus thread needs less, but is counted like a shard.
#[must_use]
pub const fn memlock_per_executor_bytes(page_bytes: u64) -> u64 {
    (220 << 10) + 3 * 3 * page_bytes
}

/// glommio refuses to start with a lower memlock limit, even as root.
pub const MEMLOCK_MIN_BYTES: u64 = 512 << 10;

/// The kernel's and systemd's default memlock limit, shared by all processes of a user.
pub const MEMLOCK_USUAL_BYTES: u64 = 8 << 20;

// `make test` needs two default three-node clusters to fit within the default memlock limit.
const _: () = assert!(
    2 * 3 * (SHARDS_DEFAULT_MAX_LOW_MEMLOCK as u64 + 1) * memlock_per_executor_bytes(4 << 10)
        <= MEMLOCK_USUAL_BYTES
);

/// Threads per executor, at most: its own, and glommio's blocking thread.
pub const THREADS_PER_EXECUTOR: usize = 2;
/// Threads that a node needs besides its executors: helpers for the disk and for dials, io_uring
/// workers, the admin server, its audit log, the watchdog and the config check. Slow cleanup must not take
/// their threads.
pub const THREADS_RESERVE: usize = 20 + ADMIN_HELPERS + CLEANUP_THREADS_MAX;

/// Open files reserved for log segments, peers and the admin address.
pub const OPEN_FILES_RESERVE: u64 = 336;

/// Open files per executor, at most: three rings, an eventfd and a listener.
pub const OPEN_FILES_PER_EXECUTOR: u64 = 5;

/// The client connections that an open-files limit allows.
#[must_use]
pub fn connections_within(open_files: Option<u64>, executors: usize) -> u32 {
    let free = open_files
        .unwrap_or(u64::MAX)
        .saturating_sub(open_files_reserved(executors));
    u32::try_from(free).unwrap_or(u32::MAX)
}

/// The open files that a node needs besides its client connections.
#[must_use]
pub const fn open_files_reserved(executors: usize) -> u64 {
    OPEN_FILES_RESERVE + OPEN_FILES_PER_EXECUTOR * executors as u64
}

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

/// The default of [`RESUME_GRACE_MS`] for a single node, whose clients must reconnect first.
pub const RESUME_GRACE_MS_SINGLE: u32 = 500;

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
/// Held locks per credential. Further acquires get Busy. Each of a credential's defaults is lowered to
/// half of the node's limit, so that one credential cannot fill the node.
pub const CREDENTIAL_LOCKS: RangeInclusive<u32> = 1..=1 << 28;
pub const CREDENTIAL_LOCKS_DEFAULT: u32 = 1 << 20;
// Nor can it fill the wait queue of a shared key.
const _: () = assert!(CREDENTIAL_ACQUIRES_DEFAULT < WAITERS_PER_KEY_DEFAULT);
const _: () = assert!(WAITERS_PER_KEY_DEFAULT <= IN_FLIGHT_MAX);

/// The time that a thread spends on new connections before it serves the established ones again.
/// Thousands of TLS handshakes in a row would delay their replies by seconds.
pub const HANDSHAKE_SLICE: Duration = Duration::from_millis(1);

/// Connections that the peer port accepts in one turn. This exceeds the TLS handshakes that fit in a turn,
/// so that a flood evicts its own connections instead of keeping the peers in the listen backlog. Closing each
/// takes one completion, of which recent kernels may deliver only 20 per wait.
pub const PEER_ACCEPTS_PER_TURN: usize = 16;
/// Bytes after which reading a peer pauses until the next wait, so that its flood cannot delay the timers.
pub const PEER_READ_BYTES_PER_WAIT: usize = 256 << 10;

/// Listen backlog per shard. The kernel caps it at `net.core.somaxconn`.
pub const LISTEN_BACKLOG: i32 = 16_384;

/// Plaintext encrypted per write: one full TLS record.
pub const TLS_RECORD_BYTES: usize = 16 * 1024;

/// Size of a shard's read buffer. Frames are parsed in place.
pub const READ_BUFFER_BYTES: usize = 64 * 1024;

/// Log bytes retained for a peer while it receives a snapshot and the entries after it.
pub const CATCH_UP_BYTES: RangeInclusive<u64> = 0..=1 << 40;
pub const CATCH_UP_BYTES_DEFAULT: u64 = 1 << 30;

/// The maximum number of servers on one host that can use the same port on different IP addresses.
pub const CLAIMS_PER_PORT: usize = 16;

/// Lines that one logging statement may emit in a burst. Further lines are suppressed and counted.
pub const LOG_BURST_LINES: NonZeroU32 = NonZeroU32::new(20).unwrap();
/// Lines per second that one logging statement may emit once it has used up [`LOG_BURST_LINES`].
pub const LOG_LINES_PER_SECOND: NonZeroU32 = NonZeroU32::new(1).unwrap();

/// TCP keepalive idle time of a peer connection. For clients, see [`CLIENT_PROBE_INTERVAL`].
pub const KEEPALIVE_IDLE: Duration = Duration::from_secs(15);
/// The time between TCP keepalive probes.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// The number of unanswered TCP keepalive probes after which a connection is dropped.
pub const KEEPALIVE_PROBES: u32 = 3;

// The read buffer must never fill up with a single incomplete frame.
const _: () = assert!(READ_BUFFER_BYTES >= 4 * ticketing_protocol::limits::EXT_REQUEST_FRAME_MAX);
// A leadership transfer can take one election timeout to fail.
const _: () = assert!(*ELECTION_TIMEOUT_MS.end() < ADMIN_COMMAND_TIMEOUT.as_millis() as u64);
// Listening on a wildcard address uses `CLAIMS_PER_PORT` file descriptors to keep other servers off
// the port. They must fit well within the descriptors set aside for the server itself.
const _: () = assert!((CLAIMS_PER_PORT as u64) < OPEN_FILES_RESERVE / 4);
const _: () = assert!(UNAUTHENTICATED_MAX <= CONNECTIONS_DEFAULT);
