//! The gateway's bounds and timeouts.

use std::sync::LazyLock;
use std::time::Duration;

use ticketing_client::limits::MAX_PENDING_MAX;
use ticketing_console::overrides::overridable;

/// The default and highest limit on authorized connections.
pub const CONNECTIONS_MAX: usize = 20_480;
/// The lowest limit on connections that leaves some for releases and new callers.
pub const CONNECTIONS_MIN: usize = 20;
/// File descriptors for the cluster's connections, the listener and reloads.
pub const FILES_RESERVE: usize = 64;

/// Fits 16 keys and their dismissal with every byte escaped.
pub const BODY_BYTES_MAX: usize = 32 << 10;
/// The request line and the headers.
pub const HEAD_BYTES_MAX: usize = 16 << 10;

/// For a body, and for each request head until the connection has made an authorized request.
pub static READ_TIMEOUT: LazyLock<Duration> =
    LazyLock::new(|| Duration::from_millis(overridable("read_timeout_ms", 10_000)));
/// The least time between two unauthorized requests on one connection, so that pipelined probes
/// cannot take the gateway's only thread from its authorized callers.
pub static UNAUTHORIZED_INTERVAL: LazyLock<Duration> =
    LazyLock::new(|| Duration::from_millis(overridable("unauthorized_interval_ms", 1_000)));
/// Exceeds the idle timeouts of load balancers, so that they never reuse a closing connection.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(620);
/// How often a drain, or an accept that finds every connection busy, checks again.
pub const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// After this long without a leader, `/readyz` fails. It exceeds the time of an election.
pub static ELECTION_MAX: LazyLock<Duration> =
    LazyLock::new(|| Duration::from_millis(overridable("election_max_ms", 3_000)));
/// After this long without a leader, new acquires fail at once, so that callers try another gateway.
pub static OUTAGE_MAX: LazyLock<Duration> =
    LazyLock::new(|| Duration::from_millis(overridable("outage_ms", 10_000)));
/// How often the connection to the leader is checked.
pub const OUTAGE_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long startup waits for the cluster to accept or refuse the configuration.
pub const STARTUP_WAIT: Duration = Duration::from_secs(2);
/// How long a drain waits for the requests of the last connections. It is also the least time that
/// an acquire gets before the drain cancels it.
pub const DRAIN_LINGER: Duration = Duration::from_secs(1);
/// The grants that a gateway remembers for a drain. At this limit, it forgets all but the newest half.
pub const HOLDERS_MAX: usize = 1 << 16;
/// How often a drain checks whether a holder still has its lock.
pub const HOLDER_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The most such checks in progress.
pub const HOLDER_CHECKS_MAX: usize = 512;
/// How often a certificate that expires soon is logged.
pub const EXPIRY_WARNING_INTERVAL: Duration = Duration::from_secs(3_600);

/// The longest id of an acquire, in characters of printable ASCII.
pub const ID_BYTES_MAX: usize = 128;
/// The ids whose first key a gateway remembers, for 255 s. It may remember twice as many for twice as long.
pub const IDS_REMEMBERED: usize = 100_000;

/// The most acquires in progress. Waiters must leave connections for the releases that they wait for.
#[must_use]
pub const fn acquires_max(connections_max: usize) -> usize {
    connections_max * 4 / 5
}

/// The most open connections. The extra tenth lets new ones show their token without displacing an
/// authorized one.
#[must_use]
pub const fn sockets_max(connections_max: usize) -> usize {
    connections_max * 11 / 10
}

const _: () = assert!(acquires_max(CONNECTIONS_MAX) == MAX_PENDING_MAX);
