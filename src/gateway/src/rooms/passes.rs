//! Makes all copies of a pass count as one visitor. Each gateway counts by itself.

use std::time::Duration;

use lru::LruCache;
use ticketing_core::rooms::Network;
use tokio::time::Instant;

use super::delays::Key;
use super::limits::{PASS_NETWORK_IDLE, PASS_NETWORKS_MAX, PASSES_TRACKED};

/// A pass may use this much of its budget at once.
const BURST: Duration = Duration::from_secs(60);
/// The last part of the burst is for the network that took the number, so that copies cannot starve it.
const HOME_RESERVE: Duration = Duration::from_secs(10);

/// A refused request counts as a use for the cache, so a pass that keeps trying stays limited.
pub(super) struct PassLimiter(LruCache<Key, Usage>);

struct Usage {
    /// When the token bucket will be full again.
    full_at: Instant,
    /// Each with its last request.
    networks: Vec<(Network, Instant)>,
}

impl PassLimiter {
    pub fn new() -> Self {
        Self(LruCache::new(PASSES_TRACKED))
    }

    /// Counts a request, unless it must be refused. `roaming` is its network, or `None` for the one that
    /// took the number, which no copy can displace.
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
