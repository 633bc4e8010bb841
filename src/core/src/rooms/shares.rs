//! Limits each network to its share of the numbers.
//!
//! A network has a token bucket whose clock is the queue's movement: the numbers issued plus those
//! called. Coming early or asking often therefore gains nothing. A second bucket runs on real time, and
//! only stops floods. Each is stored as the time at which it will be full again.
//!
//! A quiet room's numbers are free, so they do not move the clock. Otherwise a script could refill its
//! bucket with them, and hoard absent numbers for the next sale.

use std::collections::BTreeMap;

use super::limits::{FLOOD_JOINS_PER_MIN, NETWORK_BURST, SITE_SHARES};
use super::network::Network;
use crate::bug;

/// A number's cost. Each movement earns every network its share per mille.
const NUMBER_CREDITS: u64 = 1_000;
const MINUTE_US: u64 = 60_000_000;
/// Fewer buckets are not worth pruning.
const PRUNE_LEN_MIN: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Shares {
    /// The credits that each network has earned under this leader.
    clock: u64,
    /// How many further calls move the clock: one for each number that was not free.
    calls_owed: u64,
    /// Full buckets are pruned whenever the length has doubled. Each charge refills all buckets, so
    /// only the networks of the last [`NETWORK_BURST`] / share charges can remain.
    buckets: BTreeMap<Network, Bucket>,
    prune_at_len: usize,
}

#[derive(Clone, Copy, Debug, Default)]
struct Bucket {
    full_at_clock: u64,
    full_at_us: u64,
}

impl Shares {
    pub fn new(uncalled: u64) -> Self {
        Self {
            calls_owed: uncalled,
            ..Self::default()
        }
    }

    /// Records a number that the room has issued while it was not quiet.
    pub fn issued(&mut self, share_per_mille: u32) {
        self.clock += u64::from(share_per_mille);
        self.calls_owed += 1;
    }

    pub fn called(&mut self, numbers: u64, share_per_mille: u32) {
        let counted = numbers.min(self.calls_owed);
        self.calls_owed -= counted;
        self.clock += counted * u64::from(share_per_mille);
    }

    /// In a room that `is_quiet`, only a flood is refused.
    pub fn allows(&self, now_ms: u64, network: Network, is_quiet: bool) -> bool {
        levels(network).all(|level| {
            let bucket = self.charged(now_ms, level, is_quiet);
            bucket.full_at_clock <= self.clock + NETWORK_BURST * NUMBER_CREDITS
                && bucket.full_at_us <= now_ms * 1_000 + MINUTE_US
        }) || bug::IgnoresNetworkShare.injected()
    }

    /// Records that the network has got a number.
    pub fn charge(&mut self, now_ms: u64, network: Network, is_quiet: bool) {
        if self.buckets.len() >= self.prune_at_len {
            self.buckets
                .retain(|_, it| it.full_at_clock > self.clock || it.full_at_us > now_ms * 1_000);
            self.prune_at_len = PRUNE_LEN_MIN.max(2 * self.buckets.len());
        }
        for level in levels(network) {
            self.buckets
                .insert(level.0, self.charged(now_ms, level, is_quiet));
        }
    }

    fn charged(&self, now_ms: u64, (prefix, shares): (Network, u64), is_quiet: bool) -> Bucket {
        let old = self.buckets.get(&prefix).copied().unwrap_or_default();
        let credits = if is_quiet { 0 } else { NUMBER_CREDITS };
        Bucket {
            full_at_clock: old.full_at_clock.max(self.clock) + credits / shares,
            full_at_us: old.full_at_us.max(now_ms * 1_000)
                + MINUTE_US / FLOOD_JOINS_PER_MIN / shares,
        }
    }
}

/// The prefixes that pay for a network's number, and how many shares each has.
fn levels(network: Network) -> impl Iterator<Item = (Network, u64)> {
    std::iter::once((network, 1)).chain(network.site().map(|it| (it, SITE_SHARES)))
}

#[test]
fn a_crowd_neither_grows_the_table_nor_refills_a_bucket_early() {
    let network = |n: u64| Network::from(core::net::IpAddr::from((n as u32).to_be_bytes()));
    let (mut shares, mut taken) = (Shares::default(), 0);
    for n in 1..=10_000 {
        while shares.allows(n, network(0), false) {
            shares.charge(n, network(0), false);
            taken += 1;
        }
        shares.charge(n, network(n), false);
        shares.issued(10);
        assert!(shares.buckets.len() <= 210);
    }
    assert_eq!(taken, 20 + 99);
}
