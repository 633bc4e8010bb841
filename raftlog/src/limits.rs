//! Limits of the log and the Raft core, with compile-time checks of their relations.

use std::time::Duration;

/// Batches are aligned and padded to a multiple of this size.
pub const BLOCK_BYTES: usize = 4096;

/// Size of a segment's header. The first batch follows it.
pub const SEGMENT_HEADER_BYTES: usize = BLOCK_BYTES;

pub const DEFAULT_SEGMENT_BYTES: u32 = 64 << 20;

/// Minimum segment file size.
pub const MIN_SEGMENT_BYTES: u32 = 64 << 10;

/// Maximum segment file size. Offsets are 32 bits wide.
pub const MAX_SEGMENT_BYTES: u32 = 1 << 30;

/// Maximum size of a file that is read whole, such as the identity or the peers file.
pub const SMALL_FILE_MIB_MAX: u64 = 64;

/// Maximum size of a batch on disk, including padding. A batch must also fit in one segment.
pub const MAX_BATCH_BYTES: usize = 1 << 20;

pub const MAX_RECORDS_PER_BATCH: u32 = 16 << 10;

/// Maximum payload size of an entry.
pub const MAX_PAYLOAD_BYTES: usize = 16 << 10;

/// Maximum segment files per log, including preallocated ones. Each needs a file descriptor and a
/// memory mapping.
pub const MAX_SEGMENTS: usize = 4 << 10;

/// Maximum number of compacted segments kept for reuse. Older ones are deleted.
pub const MAX_RETIRED_SEGMENTS: usize = 64;

/// Default number of compacted segments kept for reuse.
pub const DEFAULT_RETIRED_SEGMENTS: usize = 4;

/// Maximum body size of a chunk in a snapshot file.
pub const MAX_SNAPSHOT_CHUNK_BYTES: usize = 1 << 20;

/// Bytes written to a snapshot file between syncs.
pub const SNAPSHOT_SYNC_BYTES: u64 = 8 << 20;

/// How many log indexes a single node skips after recovery discards a partial write, so that
/// fencing tokens in the discarded entries are never reissued.
pub const GAP_INDEXES: u64 = 1 << 20;

/// The first log index of a single node or a new cluster. A node that joins later starts at index 1,
/// so it counts as lagging until it has installed a snapshot.
pub const FIRST_INDEX: u64 = 1 << 20;

/// How far the persisted upper bound on log indexes ([`crate::NodeState::ceiling`]) is raised at a
/// time with memory durability. It is raised when the log comes within half a step of it.
pub const CEILING_STEP: u64 = 1 << 28;

/// The same for a cluster node with sync durability. A smaller step takes more writes of the state file,
/// but bounds a torn tail more closely.
pub const SYNC_CEILING_STEP: u64 = 1 << 15;

/// Maximum log index: half of the range in which a double represents fencing tokens exactly. The
/// token offset gets the other half.
pub const MAX_INDEX: u64 = 1 << 52;

/// Maximum index accepted from a peer. Leaves headroom for this node's own appends.
pub const MAX_PEER_INDEX: u64 = MAX_INDEX - (1 << 32);

/// Maximum uncommitted entries on a leader. Further proposals are refused.
pub const MAX_UNCOMMITTED_ENTRIES: u64 = 1 << 20;

/// Maximum uncommitted payload bytes on a leader. Further proposals are refused.
pub const MAX_UNCOMMITTED_BYTES: u64 = 256 << 20;

/// Maximum payload bytes per proposal.
pub const MAX_PROPOSAL_BYTES: u64 = MAX_BATCH_BYTES as u64;

pub const MAX_VOTERS: usize = 5;

pub const MAX_LEARNERS: usize = 4;

pub const MAX_APPEND_ENTRIES: u32 = MAX_RECORDS_PER_BATCH;

/// Maximum payload bytes per append message.
pub const MAX_APPEND_BYTES: u64 = MAX_PROPOSAL_BYTES;

/// Flow control window: unacknowledged entries per peer. The last message may overshoot it.
pub const WINDOW_ENTRIES: u64 = 64 << 10;

/// Maximum entries per message to a learner. Small, so catch-up does not stall the leader.
pub const LEARNER_APPEND_ENTRIES: u64 = 2 << 10;

/// Like [`WINDOW_ENTRIES`], for learners.
pub const LEARNER_WINDOW_ENTRIES: u64 = 4 << 10;

/// Flow control window: unacknowledged payload bytes per peer. The last message may overshoot it.
/// It allows 100 MiB/s at a round trip of 20 ms. Every node reserves several windows of memory.
pub const WINDOW_BYTES: u64 = 2 << 20;

/// Maximum payload bytes waiting for a follower's disk. Further appends are dropped and later
/// resent. Large enough for a full flow control window from each of two successive leaders.
pub const MAX_UNPERSISTED_BYTES: u64 = 2 * WINDOW_BYTES;

/// Maximum snapshot bytes per message.
pub const SNAPSHOT_CHUNK_BYTES: u32 = 256 << 10;

/// How long the log is kept for a peer that stops making progress after it has needed a snapshot.
/// This outlasts a reconnect, the installation of the snapshot, and one message on a slow link.
pub const CATCH_UP_STALL_MS: u64 = 60_000;

/// Maximum size of an encoded membership configuration. Flow control counts every configuration
/// entry as this many bytes.
pub const CONFIG_BYTES: u64 = 256;

/// Sanity limit on a term received from a peer. No real cluster holds this many elections.
pub const MAX_TERM: u64 = 1 << 60;

/// How often a timeout may double on a slow cluster: up to 32 times its configured value.
pub const MAX_BACKOFF_DOUBLINGS: u32 = 5;

/// A leader is stable once it has lasted this many times the configured election timeout.
pub const STABLE_LEADER_TIMEOUTS: u64 = 4;

/// A slow write or commit extends the timeouts for one to two windows of this length.
pub const LATENCY_WINDOW_MS: u64 = 10_000;

/// Maximum pending ReadIndex requests. Further requests fail.
pub const MAX_PENDING_READS: usize = 1 << 10;

/// Maximum number of entries that a learner may lag by when promoted to voter.
pub const PROMOTION_LAG_ENTRIES: u64 = 4 << 10;

/// A learner's window and allowed lag grow by the entries that are appended during one round trip to it, up
/// to this many.
pub const MAX_ROUND_TRIP_ENTRIES: u64 = WINDOW_ENTRIES - LEARNER_WINDOW_ENTRIES;

/// Idle time after which a peer process is presumed dead and another process may use its node id.
/// This matters only for a partitioned or frozen machine, since sockets close when a process exits.
/// A shorter timeout would let a cloned node displace a stalled one; a longer one would delay
/// restarts.
pub const PEER_SILENT_MS: u64 = 1_000;

/// How long a process retries, before exiting, while peers report that its node id is already
/// connected. Much longer than [`PEER_SILENT_MS`], so a normal restart succeeds.
pub const DUPLICATE_PROCESS_RETRY_MS: u64 = 10_000;

/// A node remembers the process ids of this many starts. A restored backup is recognized until it
/// has been started this often.
pub const REMEMBERED_STARTS: usize = 32;

/// Maximum nodes in the peer registry. The oldest non-member is evicted first.
pub const MAX_REMEMBERED_NODES: usize = 64;

/// Maximum removed node ids in the peer registry and in a snapshot's header. The oldest is evicted first.
pub const MAX_REMOVED_NODES: usize = 128;

/// Delay before a peer's acknowledged index is saved to the peers file in the background.
pub const PEERS_SAVE_MS: u64 = 1_000;

/// How long startup waits for a previous process's in-flight writes.
pub const AWAIT_WRITES_TIMEOUT: Duration = Duration::from_secs(10);

const _: () = {
    assert!(SEGMENT_HEADER_BYTES.is_multiple_of(BLOCK_BYTES));
    assert!(MAX_BATCH_BYTES.is_multiple_of(BLOCK_BYTES));
    assert!((MIN_SEGMENT_BYTES as usize).is_multiple_of(BLOCK_BYTES));
    assert!((DEFAULT_SEGMENT_BYTES as usize).is_multiple_of(BLOCK_BYTES));
    assert!(
        MIN_SEGMENT_BYTES <= DEFAULT_SEGMENT_BYTES && DEFAULT_SEGMENT_BYTES <= MAX_SEGMENT_BYTES
    );
    // The largest payload fits in the smallest segment, with one block to spare for the batch
    // header, a control record, the run header and the trailer.
    assert!(SEGMENT_HEADER_BYTES + MAX_PAYLOAD_BYTES + BLOCK_BYTES <= MIN_SEGMENT_BYTES as usize);
    assert!(MAX_PAYLOAD_BYTES + BLOCK_BYTES <= MAX_BATCH_BYTES);
    assert!(
        DEFAULT_RETIRED_SEGMENTS <= MAX_RETIRED_SEGMENTS && MAX_RETIRED_SEGMENTS < MAX_SEGMENTS
    );
    assert!(MAX_SNAPSHOT_CHUNK_BYTES as u64 <= SNAPSHOT_SYNC_BYTES);
    assert!(MAX_SNAPSHOT_CHUNK_BYTES <= u32::MAX as usize);
    // Skipping GAP_INDEXES after a torn write must not exceed the persisted upper bound on log
    // indexes.
    assert!(GAP_INDEXES < CEILING_STEP / 2);
    assert!(MAX_RECORDS_PER_BATCH as u64 <= MAX_UNCOMMITTED_ENTRIES);
    // A full batch does not wait while the bound is being raised.
    assert!(MAX_RECORDS_PER_BATCH as u64 <= SYNC_CEILING_STEP / 2);
    // The flow control window must fit the largest AppendEntries message. It must also fit all the
    // entries that a learner may still lack when promoted.
    assert!(MAX_APPEND_ENTRIES as u64 <= WINDOW_ENTRIES && MAX_APPEND_BYTES <= WINDOW_BYTES);
    assert!(WINDOW_ENTRIES <= MAX_UNCOMMITTED_ENTRIES && WINDOW_BYTES <= MAX_UNCOMMITTED_BYTES);
    assert!(PROMOTION_LAG_ENTRIES + MAX_ROUND_TRIP_ENTRIES <= WINDOW_ENTRIES);
    assert!(WINDOW_ENTRIES < FIRST_INDEX);
    assert!(LEARNER_APPEND_ENTRIES <= LEARNER_WINDOW_ENTRIES);
    assert!(LEARNER_APPEND_ENTRIES <= MAX_APPEND_ENTRIES as u64);
    assert!(MAX_PROPOSAL_BYTES <= MAX_APPEND_BYTES && MAX_RECORDS_PER_BATCH <= MAX_APPEND_ENTRIES);
    assert!(MAX_VOTERS + MAX_LEARNERS < u8::MAX as usize);
    // A restarted node retries for long enough that its old connection times out.
    assert!(PEER_SILENT_MS * 4 <= DUPLICATE_PROCESS_RETRY_MS);
    // The peer registry must be larger than any cluster, so it can always evict a non-member.
    assert!(MAX_VOTERS + 1 + MAX_LEARNERS < MAX_REMEMBERED_NODES);
};
