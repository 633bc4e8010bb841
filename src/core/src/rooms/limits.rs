//! The bounds and times of waiting rooms.

use std::ops::RangeInclusive;

use ticketing_protocol::limits::ROOM_HEARTBEAT_MS;

/// Rooms per cluster.
pub const ROOMS_MAX: u64 = 256;
/// Numbers in all rooms, if every voter has the memory. One room may take three quarters of them.
pub const NUMBERS_MAX: u64 = 1 << 24;
/// The worst-case memory of a number: 6 bytes each in the record, in a snapshot's copy and in the
/// leader's presence, some spare capacity, and its part of a queued request.
pub const NUMBER_BYTES: u64 = 24;
/// The memory for this many numbers includes one request that waits for a commit.
pub const NUMBERS_PER_QUEUED_REQUEST: u64 = 64;
/// A page stores the numbers in a range of this length that are in the same state.
pub const PAGE_NUMBERS: u64 = 1_024;
/// A page counts toward the limit like this many numbers, in addition to those that it has.
pub const PAGE_OVERHEAD_NUMBERS: u64 = 16;
/// A room's settings, statistics and token buckets count like this many numbers.
pub const ROOM_OVERHEAD_NUMBERS: u64 = 1_024;

pub const RATE_PER_MIN: RangeInclusive<u32> = 1..=600_000;
pub const SESSION_S: RangeInclusive<u32> = 1..=86_400;
pub const SESSION_S_DEFAULT: u32 = 1_800;
/// Gateways renew a pass for at most this many sessions after its first one.
pub const RENEWED_SESSIONS_MAX: u32 = 3;
/// The links of one `room invite`.
pub const INVITATION_COUNT: RangeInclusive<u32> = 1..=10_000;
pub const INVITATION_VALIDITY_S: RangeInclusive<u32> = 1..=366 * 86_400;
/// 0 turns the limit off.
pub const NETWORK_SHARE_PER_MILLE: RangeInclusive<u32> = 0..=1_000;
pub const NETWORK_SHARE_PER_MILLE_DEFAULT: u32 = 10;
pub const EXEMPT_NETWORKS_MAX: usize = 64;
/// 0 turns the limit off.
pub const PASS_LIMIT_PER_MIN: RangeInclusive<u32> = 0..=600_000;
/// Ten pages a minute, each with over a hundred assets that are not exempt.
pub const PASS_LIMIT_PER_MIN_DEFAULT: u32 = 1_200;

pub const HEALTH_TIMEOUT_MS: RangeInclusive<u32> = 100..=30_000;
pub const HEALTH_TIMEOUT_MS_DEFAULT: u32 = 2_000;
/// From the start of a gateway's health check to its next one, unless the first takes longer.
pub const HEALTH_INTERVAL_MS: u64 = 2_000;
/// Calls are suspended once every gateway has had this many failures in a row.
pub const HEALTH_FAILURES: u32 = 2;
/// The gateways of a room whose connections and health checks count. Further ones are served too.
pub const GATEWAYS_TRACKED: usize = 64;

/// The numbers that a network may take at once.
pub const NETWORK_BURST: u64 = 20;
/// An IPv6 /48 gets the burst and the share of this many networks.
pub const SITE_SHARES: u64 = 4;
/// A room is quiet while it calls numbers, and a newcomer would wait less than this.
pub const QUIET_WAIT_MS: u64 = 5_000;
/// Applies to a network even in a quiet room, whose memory it could otherwise fill with sessions.
pub const FLOOD_JOINS_PER_MIN: u64 = 30_000;
/// For this long after the cookie domain is removed, a gateway may still issue cookies for it.
pub const COOKIE_DOMAIN_LAG_S: u32 = 15;

/// Unused rate accumulates for this long, beyond the time for one call.
pub const BURST_MS: u64 = 2_000;
/// The longest time for which a first entry is delayed.
pub const DELAY_MS_MAX: u64 = 20_000;
/// How far ahead of its schedule a visitor may collect an earlier call. One that is called during its
/// request gets [`BURST_MS`] instead, so that a quiet room delays no visitor.
pub const ENTRY_TOLERANCE_MS: u64 = 200;
/// After this long without a request, a gateway counts as disconnected.
pub const GATEWAY_SILENCE_MS: u64 = 3_000;
/// While sessions run, the room clock is written to the log at least this often. A restart sets the
/// clock back to the last entry.
pub const CLOCK_ENTRY_INTERVAL_MS: u64 = 10_000;
/// The least time between two commands for which no request waits.
pub const CALL_INTERVAL_MS: u64 = 100;
/// How often the leader logs the changes of presence, and retires numbers.
pub const SWEEP_INTERVAL_MS: u64 = 250;
/// The pages of one room that a sweep updates. The next sweep continues after them.
pub const SWEEP_PAGES: usize = 256;
/// The ranges in each of a command's lists. Further ones are left for the next command.
pub const LIST_RANGES_MAX: usize = 256;
/// The numbers in each of those lists, which bounds the time to apply a command.
pub const LIST_NUMBERS_MAX: u64 = 8_192;

// Heartbeats alone use the whole rate, and a few late ones are no outage.
const _: () = assert!(ROOM_HEARTBEAT_MS < BURST_MS && 4 * ROOM_HEARTBEAT_MS < GATEWAY_SILENCE_MS);

/// The values that tests shorten, or that depend on a node's memory.
#[derive(Clone, Copy, Debug)]
pub struct RoomLimits {
    /// How long a number is present after a poll, or after an outage.
    pub presence_ms: u64,
    /// How long a new number is present.
    pub first_presence_ms: u64,
    /// How long an absent number keeps its position, unless the room is full.
    pub absence_ms: u64,
    /// The numbers that this node has the memory for.
    pub numbers: u64,
    /// Gateways' requests per shard that wait for a commit. Further ones get Busy.
    pub queued_requests: usize,
}

impl RoomLimits {
    pub const DEFAULT: Self = Self {
        presence_ms: 90_000,
        first_presence_ms: 10_000,
        absence_ms: 86_400_000,
        numbers: NUMBERS_MAX,
        queued_requests: 1 << 16,
    };
}
