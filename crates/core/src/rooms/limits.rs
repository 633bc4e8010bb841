//! The bounds and times of waiting rooms.

use std::ops::RangeInclusive;

use ticketing_protocol::limits::ROOM_HEARTBEAT_MS;

/// Rooms per cluster.
pub const ROOMS_MAX: u64 = 256;
/// Numbers in all rooms, if every voter has the memory. One room may take three quarters of them.
pub const NUMBERS_MAX: u64 = 1 << 24;
/// The worst-case memory of a number: the end of its session, a snapshot's copy of that, its last poll,
/// and its part of a queued request.
pub const NUMBER_BYTES: u64 = 16;
/// The memory for this many numbers includes one request that waits for a commit.
pub const NUMBERS_PER_QUEUED_REQUEST: u64 = 64;
/// Numbers are stored, counted toward the limit and retired in pages of this many.
pub const PAGE_NUMBERS: usize = 1_024;

pub const RATE_PER_MIN: RangeInclusive<u32> = 1..=600_000;
pub const SESSION_S: RangeInclusive<u32> = 1..=86_400;
pub const SESSION_S_DEFAULT: u32 = 1_800;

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
/// How often the leader looks for numbers that have become absent, and for pages to retire.
pub const SWEEP_INTERVAL_MS: u64 = 250;
/// The pages of one room that a sweep visits. The positions in a larger room lag behind.
pub const SWEEP_PAGES: usize = 256;
/// Ranges of called numbers in one command. Further ones are left for the next.
pub const CALL_RANGES_MAX: usize = 512;

// Heartbeats alone use the whole rate, and a few late ones are no outage.
const _: () = assert!(ROOM_HEARTBEAT_MS < BURST_MS && 4 * ROOM_HEARTBEAT_MS < GATEWAY_SILENCE_MS);

/// The values that tests shorten, or that depend on a node's memory.
#[derive(Clone, Copy, Debug)]
pub struct RoomLimits {
    /// How long a number is present after a poll, or after an outage.
    pub presence_ms: u64,
    /// How long a new number is present.
    pub first_presence_ms: u64,
    /// How long an absent number keeps its position. A leader change restarts this time.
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
