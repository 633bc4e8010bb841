//! Logs failed authentication. A flood from one source, or on one port, does not hide the others.

use std::fmt::Display;
use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;
use std::sync::LazyLock;
use std::time::Duration;

use governor::{DefaultKeyedRateLimiter, Quota, RateLimiter};
use ticketing_core::auth::sources::Source;

/// Failed authentications that are logged in a burst, per source address and port.
pub const AUTH_LOG_BURST_LINES: NonZeroU32 = NonZeroU32::new(3).unwrap();
/// After that burst, one is logged per this interval.
const AUTH_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Sources are hashed into this many rate limiters per port, which bounds their memory.
const AUTH_LOG_BUCKETS: u64 = 16_384;

/// The listener on which authentication failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Port {
    Client,
    Peer,
    Admin,
    Gateway,
}

/// Logs a warning, unless the source of `address` has had its share of lines. `reason` must contain
/// neither a secret nor unescaped text from the caller.
pub fn failed(port: Port, address: SocketAddr, reason: impl Display) {
    static LIMITER: LazyLock<Limiter> = LazyLock::new(Limiter::new);
    if !LIMITER.allows(port, address.ip()) {
        return;
    }
    // The log's own rate limit applies to each statement separately.
    match port {
        Port::Client => tracing::warn!(%address, "client authentication failed: {reason}"),
        Port::Peer => tracing::warn!(%address, "peer authentication failed: {reason}"),
        Port::Gateway => tracing::warn!(%address, "gateway authentication failed: {reason}"),
        Port::Admin => tracing::warn!(%address, "admin authentication failed: {reason}"),
    }
}

struct Limiter {
    hasher: RandomState,
    buckets: DefaultKeyedRateLimiter<(Port, u64)>,
}

impl Limiter {
    fn new() -> Self {
        let quota = Quota::with_period(AUTH_LOG_INTERVAL).expect("the interval is not zero");
        Self {
            hasher: RandomState::new(),
            buckets: RateLimiter::keyed(quota.allow_burst(AUTH_LOG_BURST_LINES)),
        }
    }

    fn allows(&self, port: Port, ip: IpAddr) -> bool {
        let bucket = self.hasher.hash_one(Source::from(ip)) % AUTH_LOG_BUCKETS;
        self.buckets.check_key(&(port, bucket)).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_each_source_and_port_in_bounded_memory() {
        let (limiter, ip) = (Limiter::new(), |n: u32| IpAddr::from(n.to_be_bytes()));
        let logged = (0..100).filter(|_| limiter.allows(Port::Client, ip(0)));
        assert_eq!(logged.count(), AUTH_LOG_BURST_LINES.get() as usize);
        assert!((1..4).any(|n| limiter.allows(Port::Client, ip(n))));
        for n in 0..2 * AUTH_LOG_BUCKETS as u32 {
            limiter.allows(Port::Client, ip(n));
        }
        assert!(limiter.buckets.len() <= AUTH_LOG_BUCKETS as usize);
        assert!(limiter.allows(Port::Admin, ip(0)));
    }
}
