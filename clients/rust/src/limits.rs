//! The client's limits and timeouts.

use std::time::Duration;

use ticketing_protocol::limits::{IN_FLIGHT_PER_CONNECTION_DEFAULT, LEASE_S_MAX, WAIT_S_MAX};

/// The longest wait timeout that an acquire may request.
pub const WAIT_MAX: Duration = Duration::from_secs(WAIT_S_MAX as u64);
/// Longest lease.
pub const LEASE_MAX: Duration = Duration::from_secs(LEASE_S_MAX as u64);

/// Default limit on a client's concurrent acquires.
pub const MAX_PENDING_DEFAULT: usize = 4_096;
/// Highest configurable limit on concurrent acquires.
pub const MAX_PENDING_MAX: usize = 16_384;
/// Canceled or timed-out requests still in flight per connection. At this limit the connection
/// accepts no new acquires.
pub const ABANDONED_MAX: usize = 4_096;
/// The most releases that a client may have pending, including those retried in the background.
pub const RELEASES_MAX: usize = 16_384;
/// Longest address, in bytes.
pub const ADDRESS_MAX_BYTES: usize = 1_024;
/// How many connections to open to a single-node server, so that one broken socket does not stop
/// service.
pub const SINGLE_CONNECTIONS: usize = 2;

/// Timeout for connecting and authenticating.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// A partial reply or a blocked write must make progress within this time.
pub const PROGRESS_TIMEOUT: Duration = Duration::from_secs(3);
/// The initial delay before reconnecting. It doubles after each failure.
pub const RECONNECT_MIN: Duration = Duration::from_millis(100);
/// Longest pause before a reconnect.
pub const RECONNECT_MAX: Duration = Duration::from_millis(3_200);
/// Longest reconnect delay after an authentication or configuration failure.
pub const REFUSED_RETRY: Duration = Duration::from_secs(30);

/// First pause before a request is sent again; it doubles.
pub const RETRY_MIN: Duration = Duration::from_millis(10);
/// Longest pause before an acquire is sent again.
pub const ACQUIRE_RETRY_MAX: Duration = Duration::from_millis(100);
/// Longest pause before a release is sent again.
pub const RELEASE_RETRY_MAX: Duration = Duration::from_millis(200);
/// Total time for which a release is retried.
pub const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of one release attempt. The server replies within 1.5 s.
pub const RELEASE_ATTEMPT: Duration = Duration::from_secs(2);

/// Total timeout of an acquire with wait 0. The server replies within 4.5 s.
pub const TRY_TIMEOUT: Duration = Duration::from_secs(5);
/// Extra time allowed for a reply after the wait, so that a delayed TimedOut is not reported as
/// Indeterminate.
pub const REPLY_GRACE: Duration = Duration::from_millis(250);
/// If an acquire is queued in the client for longer than this, the delay is subtracted from the
/// wait timeout sent to the server. Shorter delays are harmless, because the server sends TimedOut
/// slightly early.
pub const SEND_GRACE: Duration = Duration::from_millis(25);

/// The server's reply deadline for a release.
pub const RELEASE_REPLY_DEADLINE: Duration = Duration::from_millis(1_500);
/// The server's reply deadline for an acquire with wait 0.
pub const TRY_REPLY_DEADLINE: Duration = Duration::from_millis(4_500);
/// The client closes a connection if a reply is overdue and nothing has arrived for this long.
pub const SILENCE_TIMEOUT: Duration = Duration::from_secs(3);
/// The client closes a connection once a reply is this overdue, even if other replies are still
/// arriving.
pub const OVERDUE_TIMEOUT: Duration = Duration::from_secs(30);

/// Minimum interval between a connection's deadline checks.
pub const SWEEP_INTERVAL: Duration = Duration::from_millis(10);
/// TCP keepalive idle time.
pub const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
/// TCP keepalive probe interval.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);
/// TCP user timeout.
pub const TCP_USER_TIMEOUT: Duration = Duration::from_secs(10);

/// Request bytes batched into one write.
pub const WRITE_CHUNK: usize = 64 << 10;
/// Bytes of replies that are read at once.
pub const READ_BUFFER: usize = 32 << 10;

// The client must never exceed the server's default limit on in-flight requests per connection. The
// server allows 4,096 releases on top of that limit.
const _: () = assert!(MAX_PENDING_MAX + ABANDONED_MAX <= IN_FLIGHT_PER_CONNECTION_DEFAULT);
const _: () = assert!(
    MAX_PENDING_MAX + ABANDONED_MAX + RELEASES_MAX <= IN_FLIGHT_PER_CONNECTION_DEFAULT + 4_096
);
const _: () = assert!(MAX_PENDING_DEFAULT <= MAX_PENDING_MAX);
// When a reply is late, the call must time out before the whole connection does.
const _: () = assert!(REPLY_GRACE.as_millis() < SILENCE_TIMEOUT.as_millis());
const _: () = assert!(
    TRY_TIMEOUT.as_millis() < TRY_REPLY_DEADLINE.as_millis() + SILENCE_TIMEOUT.as_millis()
        && RELEASE_ATTEMPT.as_millis()
            < RELEASE_REPLY_DEADLINE.as_millis() + SILENCE_TIMEOUT.as_millis()
);
const _: () = assert!(SILENCE_TIMEOUT.as_millis() < OVERDUE_TIMEOUT.as_millis());
// The read buffer must hold more than 64 replies of the maximum size.
const _: () = assert!(READ_BUFFER > 64 * ticketing_protocol::limits::REPLY_FRAME_MAX);
