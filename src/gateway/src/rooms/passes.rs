//! Limits the requests and the networks of each pass, so that copying a pass gains little. Each gateway counts
//! separately.
//!
//! A network here is a whole [`Network::pool`]. The *home network* of a pass is the one from which its visitor
//! took the number.

use std::time::Duration;

use lru::LruCache;
use ticketing_core::rooms::Network;
use tokio::time::Instant;

use super::delays::Key;
use super::limits::{PASS_NETWORK_IDLE, PASS_NETWORKS_MAX, PASSES_TRACKED};

/// Each pass has a token bucket, which holds the requests allowed in this period.
const BURST: Duration = Duration::from_secs(60);
/// The bucket's last 10 seconds' worth of requests are reserved for the home network. Copies of the pass
/// elsewhere thus cannot lock out its owner.
const HOME_RESERVE: Duration = Duration::from_secs(10);

/// The usage of the most recently seen passes. A refused request also refreshes its entry, so a busy pass
/// cannot escape its limit by being evicted from the cache.
pub(super) struct PassLimiter(LruCache<Key, Usage>);

struct Usage {
    /// When the token bucket will be full again.
    full_at: Instant,
    /// The networks other than home that use the pass, each with the time of its last request.
    networks: Vec<(Network, Instant)>,
}

impl PassLimiter {
    pub fn new() -> Self {
        Self(LruCache::new(PASSES_TRACKED))
    }

    /// Returns whether a request is allowed, and counts it if so. `roaming` is the request's network, or `None`
    /// if that is the home network.
    pub fn try_use(
        &mut self,
        now: Instant,
        key: Key,
        roaming: Option<Network>,
        limit_per_min: u32,
    ) -> bool {
        let Some(interval) = BURST.checked_div(limit_per_min) else {
            return true;
        };
        let usage = self.0.get_or_insert_mut(key, || Usage {
            full_at: now,
            networks: Vec::new(),
        });
        let full_at = usage.full_at.max(now) + interval;
        let is_in_reserve = usage.full_at + HOME_RESERVE > now + BURST;
        let is_allowed = roaming.is_none_or(|it| usage.admits(now, it) && !is_in_reserve)
            && full_at <= now + BURST;
        if is_allowed {
            usage.full_at = full_at;
        }
        is_allowed
    }
}

impl Usage {
    fn admits(&mut self, now: Instant, network: Network) -> bool {
        self.networks
            .retain(|it| it.0 != network && now < it.1 + PASS_NETWORK_IDLE);
        let fits = self.networks.len() < PASS_NETWORKS_MAX;
        self.networks.extend(fits.then_some((network, now)));
        fits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASS: Key = (1, 1);

    #[test]
    fn refused_copies_take_neither_the_budget_nor_a_network_from_the_owner() {
        let (mut limiter, began) = (PassLimiter::new(), Instant::now());
        for minute in 0..30 {
            let mut try_from = |it| limiter.try_use(began + BURST * minute, PASS, it, 10);
            let copies = (0..500).filter(|&it| try_from(Some(Network(it))));
            assert!(copies.eq(0..PASS_NETWORKS_MAX as u64));
            assert_eq!([None; 3].map(try_from), [true, true, false]);
        }
    }

    #[test]
    fn admitted_copies_share_the_budget_and_cannot_starve_the_owner() {
        let (mut limiter, began, mut copies) = (PassLimiter::new(), Instant::now(), 0);
        for second in 0..=600 {
            let now = began + Duration::from_secs(second);
            copies += (0..100)
                .filter(|it| limiter.try_use(now, PASS, Some(Network(it % 4)), 600))
                .count();
            assert!(limiter.try_use(now, PASS, None, 600));
        }
        assert!((5_400..=6_000).contains(&copies), "{copies}");
    }

    #[test]
    fn a_phone_may_change_networks_every_minute() {
        let (mut limiter, began) = (PassLimiter::new(), Instant::now());
        for minute in 0..120 {
            let network = Some(Network(minute.into()));
            assert!(limiter.try_use(began + BURST * minute, PASS, network, 10));
        }
    }

    #[test]
    fn a_crowd_neither_grows_the_table_nor_frees_a_limited_pass() {
        let (mut limiter, now) = (PassLimiter::new(), Instant::now());
        for number in 1..2 * PASSES_TRACKED.get() as u64 {
            assert!(limiter.try_use(now, (1, number), None, 1));
            assert!(number % 1_000 != 0 || !limiter.try_use(now, PASS, None, 1));
        }
        assert_eq!(limiter.0.len(), PASSES_TRACKED.get());
        assert!(limiter.try_use(now, PASS, None, 0));
    }
}
