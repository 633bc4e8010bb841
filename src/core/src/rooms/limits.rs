//! The bounds and times of waiting rooms.

use std::ops::RangeInclusive;

use ticketing_protocol::limits::ROOM_HEARTBEAT_MS;

/// Rooms per cluster.
pub const ROOMS_MAX: u64 = 256;
/// The most numbers in all rooms together. The limit is lower if some voter lacks the memory. One room may take
/// three quarters of it.
pub const NUMBERS_MAX: u64 = 1 << 24;
/// The worst-case memory of a number. It takes 6 bytes in each of three maps: the record, a snapshot in
/// progress, and the leader's presence. The rest covers spare capacity, queued requests, and at most 2 bytes
/// for its place in a draw.
pub const NUMBER_BYTES: u64 = 24;
/// The highest [`RoomLimits::queued_requests`]. Each join waits for its commit, so no command issues more numbers.
pub const QUEUED_REQUESTS_MAX: usize = 1 << 16;
/// The ratio of numbers to queued requests in the memory budget.
pub const NUMBERS_PER_QUEUED_REQUEST: u64 = 64;
/// Numbers are stored in pages, each of which covers this many consecutive numbers.
pub const PAGE_NUMBERS: u64 = 1_024;
/// The fixed memory of a page, as a multiple of [`NUMBER_BYTES`].
pub const PAGE_OVERHEAD_NUMBERS: u64 = 16;
/// The memory of a room's settings, statistics and token buckets, as a multiple of [`NUMBER_BYTES`].
pub const ROOM_OVERHEAD_NUMBERS: u64 = 1_024;

pub const RATE_PER_MIN: RangeInclusive<u32> = 1..=600_000;
pub const SESSION_S: RangeInclusive<u32> = 1..=86_400;
pub const SESSION_S_DEFAULT: u32 = 1_800;
/// Renewals can extend a pass by at most this many session lengths.
pub const RENEWED_SESSIONS_MAX: u32 = 3;
/// How many links one `room invite` may create.
pub const INVITATION_COUNT: RangeInclusive<u32> = 1..=10_000;
pub const INVITATION_VALIDITY_S: RangeInclusive<u32> = 1..=366 * 86_400;
/// 0 turns the limit off.
pub const NETWORK_SHARE_PER_MILLE: RangeInclusive<u32> = 0..=1_000;
pub const NETWORK_SHARE_PER_MILLE_DEFAULT: u32 = 10;
pub const EXEMPT_NETWORKS_MAX: usize = 64;
/// 0 turns the limit off.
pub const PASS_LIMIT_PER_MIN: RangeInclusive<u32> = 0..=600_000;
/// Enough for a visitor who loads ten pages a minute, each with over a hundred images and scripts.
pub const PASS_LIMIT_PER_MIN_DEFAULT: u32 = 1_200;

pub const HEALTH_TIMEOUT_MS: RangeInclusive<u32> = 100..=30_000;
pub const HEALTH_TIMEOUT_MS_DEFAULT: u32 = 2_000;
/// The time between the starts of a gateway's health checks. A slower check delays the next one.
pub const HEALTH_INTERVAL_MS: u64 = 2_000;
/// Calls are suspended after this many failures in a row, from any gateways.
pub const HEALTH_FAILURES: u32 = 2;
/// After this many failures in a row at one gateway, its further ones are ignored while another gateway succeeds.
pub const HEALTH_FAILURES_IGNORED_AFTER: u32 = 10;
/// The most gateways per room that the leader tracks. It serves further ones, but ignores their health checks.
pub const GATEWAYS_TRACKED: usize = 64;

/// How many numbers a network may take at once. The burst grows with the queue, so that a few early scripts
/// cannot fill its front.
pub const NETWORK_BURST: RangeInclusive<u64> = 5..=20;
/// The burst grows by one for this many present numbers.
pub const PRESENT_NUMBERS_PER_BURST: u64 = 100;
/// A *site* is an IPv6 /48, which contains many networks. Together they may take this many times the burst and the
/// share of one network.
pub const SITE_SHARES: u64 = 4;
/// A room is *quiet* if it is calling numbers and a newcomer would wait less than this. Otherwise it is *busy*.
pub const QUIET_WAIT_MS: u64 = 5_000;
/// A number that a quiet room issues counts against its network's burst for this long. If the room becomes busy
/// meanwhile, the number counts for the whole rush, because it is at the front of the new queue.
pub const QUIET_JOINS_WINDOW_MS: u64 = 10_000;
/// A quiet room remembers this many of its latest joins. That covers [`QUIET_JOINS_WINDOW_MS`] at up to 3,000 joins
/// a minute.
pub const QUIET_JOINS_TRACKED: usize = 512;
/// The most joins that a room holds at a time. They also take at most a quarter of
/// [`RoomLimits::queued_requests`].
pub const HELD_JOINS_MAX: usize = 2_048;
/// Unused calls count as spare when they are within this time of overflowing, so that none is lost between two
/// commands.
pub const SPARE_MS: u64 = 100;
/// A limit on each network's joins that applies even in a quiet room. Without it, one network could fill the
/// room's memory with sessions.
pub const FLOOD_JOINS_PER_MIN: u64 = 30_000;
/// For this long after the cookie domain is removed, a gateway may still issue cookies for it.
pub const COOKIE_DOMAIN_LAG_S: u32 = 15;

/// Unused calls accumulate for at most this long. The resulting burst is rounded up to a whole call.
pub const BURST_MS: u64 = 2_000;
/// The longest time for which a first entry is delayed.
pub const DELAY_MS_MAX: u64 = 20_000;
/// A first entry may happen this long before it is due. If the call happens during the visitor's own request,
/// the tolerance is [`BURST_MS`] instead, so that a quiet room delays no visitor.
pub const ENTRY_TOLERANCE_MS: u64 = 200;
/// After this long without a request, a gateway counts as disconnected.
pub const GATEWAY_SILENCE_MS: u64 = 3_000;
/// While sessions run, the room clock is written to the log at least this often. After a restart the clock
/// continues from its last logged value, so an older value would extend the sessions.
pub const CLOCK_ENTRY_INTERVAL_MS: u64 = 10_000;
/// Calls are batched for at least this long, unless a request is waiting for one.
pub const CALL_INTERVAL_MS: u64 = 100;
/// How often the leader logs the changes of presence, and retires numbers.
pub const SWEEP_INTERVAL_MS: u64 = 250;
/// The most pages of one room that a sweep updates. The next sweep continues after them.
pub const SWEEP_PAGES: usize = 256;
/// The most pages of a draw whose places are indexed in one turn of the shard.
pub const INDEXED_PAGES_PER_STEP: usize = 4;
/// The most ranges in each of a command's lists of numbers. Further ones are left for the next command.
pub const LIST_RANGES_MAX: usize = 256;
/// The most numbers in each of a command's lists. This bounds the time to apply a command.
pub const LIST_NUMBERS_MAX: u64 = 8_192;

// Heartbeats trigger calls, so they must arrive before the token bucket overflows. And a few late heartbeats
// must not look like a disconnected gateway.
const _: () = assert!(ROOM_HEARTBEAT_MS < BURST_MS && 4 * ROOM_HEARTBEAT_MS < GATEWAY_SILENCE_MS);

/// The values that tests shorten, or that depend on a node's memory.
#[derive(Clone, Copy, Debug)]
pub struct RoomLimits {
    /// How long a number stays present after a poll. Present numbers get this long again after a leader change,
    /// or after a period in which no gateway could forward polls.
    pub presence_ms: u64,
    /// How long a new number stays present without a first poll.
    pub first_presence_ms: u64,
    /// How long an absent number keeps its position, unless the room is full.
    pub absence_ms: u64,
    /// How many numbers this node has the memory for.
    pub numbers: u64,
    /// The most requests from gateways that may wait for a commit on one shard. Further ones get Busy.
    pub queued_requests: usize,
}

impl RoomLimits {
    pub const DEFAULT: Self = Self {
        presence_ms: 90_000,
        first_presence_ms: 10_000,
        absence_ms: 86_400_000,
        numbers: NUMBERS_MAX,
        queued_requests: QUEUED_REQUESTS_MAX,
    };
}
