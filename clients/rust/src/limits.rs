//! The client's limits and timeouts.

use std::time::Duration;

use ticketing_protocol::limits::{
    DISMISSAL_MS_MAX, IN_FLIGHT_PER_CONNECTION_DEFAULT, LEASE_S_MAX, LEASE_S_MIN, RESEND_BITS,
    VOTERS_MAX, WAIT_S_MAX,
};

/// The longest wait timeout that an acquire may request.
pub const WAIT_MAX: Duration = Duration::from_secs(WAIT_S_MAX as u64);
/// Shortest lease.
pub const LEASE_MIN: Duration = Duration::from_secs(LEASE_S_MIN as u64);
/// Longest lease.
pub const LEASE_MAX: Duration = Duration::from_secs(LEASE_S_MAX as u64);

/// The longest time for which a dismissal lasts.
pub const DISMISSAL_MAX: Duration = Duration::from_millis(DISMISSAL_MS_MAX as u64);
/// The highest attempt number that the caller of a named acquire may choose.
pub const NAMED_ATTEMPTS_MAX: u32 = 1_000_000;
/// How often one such attempt is sent at most. One more number remains for its Cancel.
pub const NAMED_SENDS_MAX: u32 = (1 << RESEND_BITS) - 2;
const _: () = assert!(NAMED_ATTEMPTS_MAX <= u32::MAX >> RESEND_BITS);

/// Default limit on a client's concurrent acquires.
pub const MAX_PENDING_DEFAULT: usize = 4_096;
/// Highest configurable limit on concurrent acquires.
pub const MAX_PENDING_MAX: usize = 16_384;
/// Unanswered requests per connection, including abandoned ones, at which acquires wait in the
/// client. This is the server's default limit.
pub const IN_FLIGHT_MAX: usize = IN_FLIGHT_PER_CONNECTION_DEFAULT;
/// How far releases and Cancels may exceed [`IN_FLIGHT_MAX`].
pub const IN_FLIGHT_RELEASE_RESERVE: usize = 4_096;
/// The most releases and Cancels that a client may have pending.
pub const RELEASES_MAX: usize = 16_384;
/// The most requests for waiting rooms that a gateway's client may have pending.
pub const ROOM_CALLS_MAX: usize = 65_536;
/// Longest address, in bytes.
pub const ADDRESS_MAX_BYTES: usize = ticketing_protocol::limits::ADDRESS_MAX_BYTES;
/// How many connections to open to a single-node server, so that one broken socket does not stop
/// service.
pub const SINGLE_CONNECTIONS: usize = 2;

/// The most configured addresses of a cluster.
pub const SEEDS_MAX: usize = 16;
/// Links to advertised addresses: one per slot, and one for its predecessor's outstanding replies.
/// A further address is dialed once one of them has closed.
pub const DISCOVERED_LINKS_MAX: usize = 2 * VOTERS_MAX as usize;

/// Timeout for connecting and authenticating.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The initial delay before reconnecting. It doubles after each failure, unless acquires are pending.
pub const RECONNECT_MIN: Duration = Duration::from_millis(100);
/// Longest pause before a reconnect.
pub const RECONNECT_MAX: Duration = Duration::from_millis(3_200);
/// Longest reconnect delay after an authentication or configuration failure.
pub const REFUSED_RETRY: Duration = RECONNECT_MAX;

/// Longest pause before an acquire is sent again.
pub const ACQUIRE_RETRY_MAX: Duration = Duration::from_millis(100);
/// Longest pause before a release is sent again.
pub const RELEASE_RETRY_MAX: Duration = Duration::from_millis(200);
/// Total time for which a release is retried.
pub const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// Total timeout of an acquire with wait 0. The server replies within 4.5 s.
pub const TRY_TIMEOUT: Duration = Duration::from_secs(5);
/// Extra time allowed for a reply after the wait, so that a delayed TimedOut is not reported as
/// Indeterminate.
pub const REPLY_GRACE: Duration = Duration::from_millis(250);
/// A deadline is postponed in steps of this length while the client is behind with reading.
pub const CATCH_UP_INTERVAL: Duration = Duration::from_millis(50);
/// The most such steps for one call.
pub const CATCH_UPS_MAX: u16 = 600;
/// How long to wait for the rest of a backlog, which TCP may have to retransmit.
pub const FLOOD_TAIL: Duration = Duration::from_secs(1);
/// For how long an acquire with wait 0 may be sent or resumed.
pub const TRY_SEND_WINDOW: Duration = Duration::from_millis(4_500);

/// With requests outstanding, the client pings after this long without sending or without receiving.
pub const PING_INTERVAL: Duration = Duration::from_millis(500);
/// By default, a connection with outstanding requests is closed after this much silence.
pub const SILENCE_TIMEOUT: Duration = Duration::from_secs(3);
/// Shortest configurable silence timeout.
pub const SILENCE_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// Longest configurable silence timeout.
pub const SILENCE_TIMEOUT_MAX: Duration = Duration::from_secs(3_600);

/// The most events that wait for a slow hook or logger. Further ones are dropped and counted.
pub const EVENTS_MAX: usize = 16_384;

/// TCP keepalive idle time.
pub const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
/// TCP keepalive probe interval.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);
/// TCP user timeout.
pub const TCP_USER_TIMEOUT: Duration = Duration::from_secs(10);

/// Request bytes batched into one write.
pub const WRITE_CHUNK: usize = 64 << 10;

// Only abandoned requests can fill a connection.
const _: () = assert!(MAX_PENDING_MAX + RELEASES_MAX + ROOM_CALLS_MAX <= IN_FLIGHT_MAX);
const _: () = assert!(MAX_PENDING_DEFAULT <= MAX_PENDING_MAX);
// A Ping has time to be answered before the connection is closed.
const _: () = assert!(2 * PING_INTERVAL.as_millis() <= SILENCE_TIMEOUT_MIN.as_millis());
// A call on a silent connection has time for another attempt.
const _: () = assert!(SILENCE_TIMEOUT.as_millis() < RELEASE_TIMEOUT.as_millis());
const _: () = assert!(SILENCE_TIMEOUT.as_millis() < TRY_SEND_WINDOW.as_millis());
