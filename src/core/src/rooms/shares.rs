//! Limits each network to its share of the numbers.
//!
//! Each network has a token bucket, which refills as the queue moves instead of with time. With a share of 1%,
//! the network earns one number for every 100 that the room issues or calls. So a script gains nothing by
//! coming early or asking often.
//!
//! A second bucket refills with time, and only stops floods.
//!
//! A room is *quiet* while a newcomer hardly has to wait. Its numbers are then free: they neither drain nor
//! refill the first bucket. If they refilled it, a script could earn credits just by taking free numbers.

use std::collections::BTreeMap;

use super::limits::{FLOOD_JOINS_PER_MIN, NETWORK_BURST, SITE_SHARES};
use super::network::Network;
use crate::bug;

/// The credits that one number costs. Whenever the room issues or calls a number, every network earns
/// `share_per_mille` credits.
const NUMBER_CREDITS: u64 = 1_000;
const MINUTE_US: u64 = 60_000_000;
/// Full buckets are not removed until there are this many buckets.
const PRUNE_LEN_MIN: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Shares {
    /// The credits that each network has earned under this leader, which are the same for all networks. A
    /// bucket stores the value of this counter at which it is full again, so raising the counter refills all
    /// buckets.
    clock: u64,
    /// How many of the waiting numbers were issued while the room was busy. Calling one of these earns credits.
    calls_owed: u64,
    /// A network without a bucket here has a full one. The map stays small, because a crowd moves the queue,
    /// which soon refills the buckets of the earlier visitors.
    buckets: BTreeMap<Network, Bucket>,
    /// The length of `buckets` at which the full ones are next removed.
    prune_at_len: usize,
}

/// A network's two token buckets, each stored as the moment when it is full again. The bucket for the share
/// uses [`Shares::clock`], and the one for floods uses real time.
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

    /// Adds credits to every network's bucket, because the room has issued a number. Do not call this while the
    /// room is quiet.
    pub fn issued(&mut self, share_per_mille: u32) {
        self.clock += u64::from(share_per_mille);
        self.calls_owed += 1;
    }

    pub fn called(&mut self, numbers: u64, share_per_mille: u32) {
        let counted = numbers.min(self.calls_owed);
        self.calls_owed -= counted;
        self.clock += counted * u64::from(share_per_mille);
    }

    /// Whether the network may take a number now, within both its share and [`FLOOD_JOINS_PER_MIN`]. If
    /// `is_quiet`, a newcomer hardly has to wait, and the share does not apply.
    pub fn allows(&self, now_ms: u64, network: Network, is_quiet: bool) -> bool {
        levels(network).all(|level| {
            let bucket = self.charged(now_ms, level, is_quiet);
            bucket.full_at_clock <= self.clock + NETWORK_BURST * NUMBER_CREDITS
                && bucket.full_at_us <= now_ms * 1_000 + MINUTE_US
        }) || bug::IgnoresNetworkShare.injected()
    }

    /// Takes the cost of one number from the network's buckets.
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

/// The address prefixes that are charged when `network` takes a number: the network itself and, for IPv6, its
/// /48. Each comes with a factor by which its limits are multiplied.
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
