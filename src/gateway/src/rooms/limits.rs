//! The bounds and times of the rooms listener.

use std::num::NonZeroUsize;
use std::sync::LazyLock;
use std::time::Duration;

use ticketing_client::limits::ROOM_CALLS_MAX;
use ticketing_console::overrides::overridable;
use ticketing_core::rooms::limits::{HEALTH_INTERVAL_MS, RoomLimits, SWEEP_INTERVAL_MS};
use ticketing_protocol::limits::ROOM_JOIN_HOLD_MS;

use crate::limits::CONNECTIONS_MAX;

/// The largest HTTP head, which must fit all of the shop's cookies. It applies to the proxy's requests and to
/// the responses to health checks.
pub const HEAD_BYTES_MAX: usize = 128 << 10;
/// How many entries at the end of `X-Forwarded-For` are read.
pub const FORWARDED_ADDRESSES_MAX: usize = 16;
/// The largest waiting page. nginx receives the page in a header, so its `proxy_buffer_size` must be larger.
pub const PAGE_BYTES_MAX: usize = 40 << 10;
/// The longest escaped URL in a page's `<meta http-equiv=refresh>`. A longer URL is omitted from that element.
pub const REFRESH_URL_BYTES_MAX: usize = 4 << 10;

/// The shortest advised time between polls, and the time until a new number's first poll.
pub static POLL_MIN_MS: LazyLock<u64> = LazyLock::new(|| overridable("room_poll_min_ms", 2_000));
/// The longest advised time between polls.
pub static POLL_MAX_MS: LazyLock<u64> = LazyLock::new(|| overridable("room_poll_max_ms", 30_000));
/// A new number's position is reliable after this long. By then, the numbers ahead of it that never polled have
/// become absent. The extra 3 s allow for rounding.
pub const SETTLED_AGE_S: u32 = (RoomLimits::DEFAULT.first_presence_ms / 1_000) as u32 + 3;
/// The first polls after a draw are spread out to this many a second, within [`POLL_MIN_MS`] and [`POLL_MAX_MS`].
pub const DRAWN_POLLS_PER_S: u64 = 5_000;
/// A leader commits an opening about this long after its time, at the latest.
pub const OPENING_LAG_MS: u64 = SWEEP_INTERVAL_MS + 50;
/// For this long after a link was refused, the waiting page says why.
pub const INVITATION_NOTICE_MINUTES: i64 = 10;
/// The cookie's `Max-Age`, which each poll renews. It exceeds a day of absence followed by the longest session.
pub const COOKIE_LIFETIME_DAYS: i64 = 7;

/// After this long without a reply to a heartbeat, visitors get `unavailable` at once. Waiting for the
/// leader would use up the proxy's connections, which the visitors in the shop need.
pub const LEADER_SILENCE_MAX: Duration = Duration::from_secs(3);
/// The longest time for which a request waits for the leader. Together with the longest delay of a first entry
/// (20 s), it stays below Traefik's timeout of 30 s.
pub const DECISION_TIMEOUT: Duration = Duration::from_secs(8);
/// The most room names that are being looked up, or were just found not to exist. Each costs the leader two
/// requests a second.
pub const UNKNOWN_NAMES_MAX: usize = 256;
/// The most responses that are delayed for one number at a time. It exceeds the six connections that a browser
/// opens.
pub const DELAYS_PER_NUMBER_MAX: usize = 8;
/// The most cookies whose signature is verified in one request.
pub const COOKIES_VERIFIED_MAX: usize = 6;
/// How many polls of one number reach the leader in each window, which is half of [`POLL_MIN_MS`] long. Further
/// polls get a copy of the last reply. The limit is 2 so that a visitor can have two browser tabs open.
pub const POLLS_PER_WINDOW: usize = 2;
/// How many numbers have their last reply cached. The cache takes about 2 MiB.
pub const POLLS_TRACKED: NonZeroUsize = NonZeroUsize::new(14_000).unwrap();
/// How many passes have their requests counted. The counts take at most 8 MiB.
pub const PASSES_TRACKED: NonZeroUsize = NonZeroUsize::new(28_000).unwrap();
/// How many networks may use a pass at a time, besides the one from which its visitor joined.
pub const PASS_NETWORKS_MAX: usize = 8;
/// After this long without a request, a network no longer counts toward [`PASS_NETWORKS_MAX`].
pub const PASS_NETWORK_IDLE: Duration = Duration::from_secs(300);
/// How many networks per room have a refusal cached. Joins from further networks go to the leader each time.
pub const REFUSED_NETWORKS_MAX: usize = 7_000;
/// How many of the most refused networks are named in a report to the leader. The rest are reported as one
/// total.
pub const NETWORKS_REPORTED: usize = 8;

/// An active visitor's pass is renewed about this many times per session length. Renewals must be rare, because
/// each sets a cookie, which makes the shop's response uncacheable.
pub const RENEWALS_PER_SESSION: u32 = 30;

/// The largest body that a health check reads. The body is searched as it arrives, and is not stored.
pub const HEALTH_BODY_BYTES_MAX: usize = 4 << 20;
/// The most chunks in a health check's body. Even a tiny chunk costs time on the thread that serves the
/// visitors.
pub const HEALTH_BODY_CHUNKS_MAX: usize = 1 << 15;
/// A health check's pass is valid for the check's timeout plus this margin. Another gateway may verify the
/// pass, and its room clock may be ahead.
pub const HEALTH_PASS_MARGIN_S: u32 = 15;
/// See [`HEALTH_INTERVAL_MS`].
pub static HEALTH_INTERVAL: LazyLock<Duration> = LazyLock::new(|| {
    Duration::from_millis(overridable("room_health_interval_ms", HEALTH_INTERVAL_MS))
});

/// The limit on requests that wait for the leader. Delayed responses have a separate limit of the same size.
/// Each is two fifths of the connections, which leaves a fifth for visitors with a pass.
#[must_use]
pub const fn waiting_max(connections_max: usize) -> usize {
    connections_max * 2 / 5
}

const _: () = assert!(ROOM_JOIN_HOLD_MS < DECISION_TIMEOUT.as_millis() as u64);
// The client limits its pending requests. Visitors must not reach that limit, or heartbeats could not be sent.
const _: () = assert!(2 * waiting_max(CONNECTIONS_MAX) < ROOM_CALLS_MAX);
