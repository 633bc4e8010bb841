//! Limits each network to its share of the numbers.
//!
//! Each network has a token bucket, which refills as the queue moves instead of with time. With a share of 1%,
//! the network earns one number for every 100 that the room issues or calls. So a script gains nothing by
//! coming early or asking often.
//!
//! A second bucket refills with time, and only stops floods.
//!
//! A room is *quiet* while a newcomer hardly has to wait. Its numbers then neither drain nor refill the first
//! bucket. If they refilled it, a script could earn credits just by taking spare numbers. Instead, a network's
//! numbers of the last seconds count against its burst, also in a rush that follows.

use std::collections::{BTreeMap, VecDeque};

use super::limits::{
    FLOOD_JOINS_PER_MIN, NETWORK_BURST, PRESENT_NUMBERS_PER_BURST, QUIET_JOINS_TRACKED,
    QUIET_JOINS_WINDOW_MS, SITE_SHARES,
};
use super::network::Network;
use crate::bug;

/// The credits that one number costs. Whenever the room issues or calls a number, every network earns
/// `share_per_mille` credits.
const NUMBER_CREDITS: u64 = 1_000;
/// The capacity of a bucket at the largest burst.
const BURST_CREDITS_MAX: u64 = *NETWORK_BURST.end() * NUMBER_CREDITS;
const MINUTE_US: u64 = 60_000_000;
/// Full buckets are not removed until there are this many buckets.
const PRUNE_LEN_MIN: usize = 64;

/// The state of the queue that a newcomer finds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Load {
    pub is_quiet: bool,
    pub present_numbers: u64,
}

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
    /// The time and the network of the latest numbers that were issued while the room was quiet, oldest first.
    /// They do not expire while it is busy, or a script would get a second burst just by waiting.
    quiet_joins: RecentJoins,
    /// The same for the requests that get no cookie. Another site's page can make those, so they must not use up the
    /// visitor's burst.
    immediate_joins: RecentJoins,
    /// The value of `clock` when the room became busy, or `None` while it is quiet.
    busy_since_clock: Option<u64>,
}

#[derive(Debug, Default)]
struct RecentJoins(VecDeque<(u64, Network)>);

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

    /// Records the load that a newcomer finds. Call this before [`Self::allows`].
    pub fn observe(&mut self, now_ms: u64, load: Load) {
        if load.is_quiet || self.busy_since_clock.is_none() {
            self.quiet_joins.expire(now_ms);
            self.immediate_joins.expire(now_ms);
        }
        match self.busy_since_clock {
            _ if load.is_quiet => self.busy_since_clock = None,
            None => self.busy_since_clock = Some(self.clock),
            // The queue's movement has paid for all of the quiet numbers.
            Some(since) if self.clock >= since + BURST_CREDITS_MAX => self.quiet_joins.0.clear(),
            Some(_) => {}
        }
    }

    /// Whether a number is within the network's burst and share.
    ///
    /// In a quiet room, the network has earned `quiet_share_per_mille` of the other networks' recent numbers.
    pub fn allows(
        &self,
        now_ms: u64,
        network: Network,
        load: Load,
        quiet_share_per_mille: u32,
    ) -> bool {
        let burst = NETWORK_BURST.start() + load.present_numbers / PRESENT_NUMBERS_PER_BURST;
        let burst_credits = BURST_CREDITS_MAX.min(burst * NUMBER_CREDITS);
        levels(network).all(|level @ (prefix, shares)| {
            if !load.is_quiet {
                return self.charged(now_ms, level).full_at_clock <= self.clock + burst_credits;
            }
            let own = self.quiet_joins.count(prefix);
            let earned = (self.quiet_joins.0.len() as u64 - own) * u64::from(quiet_share_per_mille);
            (own + 1) * NUMBER_CREDITS <= (burst_credits + earned) * shares
                || bug::QuietRoomIgnoresBurst.injected()
        }) || bug::IgnoresNetworkShare.injected()
    }

    /// Whether a number that is called at once, and gives no cookie, is within the network's least burst.
    pub fn allows_immediate(&self, network: Network) -> bool {
        levels(network).all(|(prefix, shares)| {
            self.quiet_joins.count(prefix) + self.immediate_joins.count(prefix)
                < NETWORK_BURST.start() * shares
        })
    }

    /// Whether another number would exceed [`FLOOD_JOINS_PER_MIN`].
    pub fn is_flooding(&self, now_ms: u64, network: Network) -> bool {
        levels(network)
            .any(|level| self.flood_full_at_us(now_ms, level) > now_ms * 1_000 + MINUTE_US)
    }

    /// Remembers a number that was issued while the room was quiet, in case a rush follows.
    pub fn record_quiet_join(&mut self, now_ms: u64, network: Network) {
        self.quiet_joins.push(now_ms, network);
    }

    pub fn record_immediate_join(&mut self, now_ms: u64, network: Network) {
        self.immediate_joins.push(now_ms, network);
    }

    /// Takes the cost of one number from the network's buckets.
    pub fn charge(&mut self, now_ms: u64, network: Network) {
        if self.buckets.len() >= self.prune_at_len {
            self.buckets
                .retain(|_, it| it.full_at_clock > self.clock || it.full_at_us > now_ms * 1_000);
            self.prune_at_len = PRUNE_LEN_MIN.max(2 * self.buckets.len());
        }
        for level in levels(network) {
            self.buckets.insert(level.0, self.charged(now_ms, level));
        }
    }

    fn charged(&self, now_ms: u64, level @ (prefix, shares): (Network, u64)) -> Bucket {
        let old = self.buckets.get(&prefix).copied().unwrap_or_default();
        let full_at_clock = self.busy_since_clock.map_or(old.full_at_clock, |since| {
            let cost = NUMBER_CREDITS / shares;
            // The bucket is at least as empty as if the network had taken its quiet numbers when the rush began.
            let quiet_paid_at_clock =
                since + BURST_CREDITS_MAX.min(self.quiet_joins.count(prefix) * cost);
            old.full_at_clock.max(quiet_paid_at_clock).max(self.clock) + cost
        });
        Bucket {
            full_at_clock,
            full_at_us: self.flood_full_at_us(now_ms, level),
        }
    }

    /// When the bucket for floods would be full again after another number.
    fn flood_full_at_us(&self, now_ms: u64, (prefix, shares): (Network, u64)) -> u64 {
        let old_us = self
            .buckets
            .get(&prefix)
            .map_or(0, |bucket| bucket.full_at_us);
        old_us.max(now_ms * 1_000) + MINUTE_US / FLOOD_JOINS_PER_MIN / shares
    }
}

impl RecentJoins {
    fn push(&mut self, now_ms: u64, network: Network) {
        if self.0.len() == QUIET_JOINS_TRACKED {
            self.0.pop_front();
        }
        self.0.push_back((now_ms, network));
    }

    fn expire(&mut self, now_ms: u64) {
        let is_old = |(at_ms, _): &mut (u64, Network)| *at_ms + QUIET_JOINS_WINDOW_MS <= now_ms;
        while self.0.pop_front_if(is_old).is_some() {}
    }

    fn count(&self, prefix: Network) -> u64 {
        let networks = self.0.iter().map(|&(_, network)| network);
        networks
            .filter(|&network| network == prefix || network.site() == Some(prefix))
            .count() as u64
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
        let load = Load {
            is_quiet: false,
            present_numbers: n,
        };
        shares.observe(n, load);
        while shares.allows(n, network(0), load, 0) {
            shares.charge(n, network(0));
            taken += 1;
        }
        shares.charge(n, network(n));
        shares.issued(10);
        assert!(shares.buckets.len() <= 210);
    }
    assert_eq!(taken, 20 + 99);
}
