//! The bounds and times of the rooms listener.

use std::num::NonZeroUsize;
use std::sync::LazyLock;
use std::time::Duration;

use ticketing_client::limits::ROOM_CALLS_MAX;
use ticketing_console::overrides::overridable;
use ticketing_core::rooms::limits::{HEALTH_INTERVAL_MS, RoomLimits};

use crate::limits::CONNECTIONS_MAX;

/// The request line and the headers, which include all of the shop's cookies. Also bounds the head of
/// a health check's response.
pub const HEAD_BYTES_MAX: usize = 128 << 10;
/// A rendered page. nginx receives it in a header, so its `proxy_buffer_size` must be larger.
pub const PAGE_BYTES_MAX: usize = 40 << 10;
/// The longest URL that a page names in its refresh, after escaping. Others refresh without naming it.
pub const REFRESH_URL_BYTES_MAX: usize = 4 << 10;

/// The shortest advised time between polls, and the time until a new number's first poll.
pub static POLL_MIN_MS: LazyLock<u64> = LazyLock::new(|| overridable("room_poll_min_ms", 2_000));
/// The longest advised time between polls.
pub static POLL_MAX_MS: LazyLock<u64> = LazyLock::new(|| overridable("room_poll_max_ms", 30_000));
/// When a number is this old, the earlier ones that never polled are absent, despite any rounding.
pub const SETTLED_AGE_S: u32 = (RoomLimits::DEFAULT.first_presence_ms / 1_000) as u32 + 3;
/// From the last poll. It exceeds a day of absence followed by the longest session.
pub const COOKIE_LIFETIME_DAYS: i64 = 7;

/// After this long without a reply to a heartbeat, visitors get `unavailable` at once. Waiting for the
/// leader would use up the proxy's connections, which the visitors in the shop need.
pub const LEADER_SILENCE_MAX: Duration = Duration::from_secs(3);
/// The longest time for which a request waits for the leader. With a delay of 20 s, a response takes less
/// than the 30 s that Traefik allows.
pub const DECISION_TIMEOUT: Duration = Duration::from_secs(8);
/// Names that are being looked up, or were just found not to exist. Each costs the leader two requests
/// a second.
pub const UNKNOWN_NAMES_MAX: usize = 256;
/// The delayed responses of one number. A browser opens up to six connections.
pub const DELAYS_PER_NUMBER_MAX: usize = 8;
/// The cookies with a room's name that are verified in one request.
pub const COOKIES_VERIFIED_MAX: usize = 6;
/// A number's polls that reach the leader in half of [`POLL_MIN_MS`]. The second is for another tab.
pub const POLLS_PER_WINDOW: usize = 2;
/// The most recently polled numbers whose last reply is kept, in about 2 MiB.
pub const POLLS_TRACKED: NonZeroUsize = NonZeroUsize::new(14_000).unwrap();
/// The most recently used passes whose requests are counted, in at most 8 MiB.
pub const PASSES_TRACKED: NonZeroUsize = NonZeroUsize::new(28_000).unwrap();
/// The networks from which a pass works at a time, besides the one that took its number.
pub const PASS_NETWORKS_MAX: usize = 8;
/// After this long without a request, a network no longer counts toward that limit.
pub const PASS_NETWORK_IDLE: Duration = Duration::from_secs(300);
/// The networks of a room whose refusal is repeated. Further ones ask the leader each time.
pub const REFUSED_NETWORKS_MAX: usize = 7_000;
/// The networks whose refusals are reported by name after each heartbeat.
pub const NETWORKS_REPORTED: usize = 8;

/// A pass is renewed at most this often per session, because no cache may store those responses.
pub const RENEWALS_PER_SESSION: u32 = 30;

/// The body of a health check's response, which is never kept.
pub const HEALTH_BODY_BYTES_MAX: usize = 4 << 20;
/// The chunks of that body. Each takes time from the visitors' thread, however short it is.
pub const HEALTH_BODY_CHUNKS_MAX: usize = 1 << 15;
/// A check's pass outlasts its timeout by this, for the gateway that the proxy asks.
pub const HEALTH_PASS_MARGIN_S: u32 = 15;
/// See [`HEALTH_INTERVAL_MS`].
pub static HEALTH_INTERVAL: LazyLock<Duration> = LazyLock::new(|| {
    Duration::from_millis(overridable("room_health_interval_ms", HEALTH_INTERVAL_MS))
});

/// The most requests that wait for the leader, and also the most that are delayed. That leaves a fifth of
/// the connections for visitors with a pass.
#[must_use]
pub const fn waiting_max(connections_max: usize) -> usize {
    connections_max * 2 / 5
}

// The client has capacity left for the heartbeats.
const _: () = assert!(2 * waiting_max(CONNECTIONS_MAX) < ROOM_CALLS_MAX);
