//! Chooses which connection to evict at a limit, so that a flood displaces only itself.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};

/// An IPv4 address, or an IPv6 /64 network, because one host can use every address in that.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Source(IpAddr);

impl From<IpAddr> for Source {
    fn from(ip: IpAddr) -> Self {
        Self(match ip.to_canonical() {
            IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into(),
            ip => ip,
        })
    }
}

/// Connections grouped by [`Source`]. Keys must be unique, and older connections must have lower
/// keys. Every operation takes logarithmic time.
///
/// For a small limit, collect the candidates when needed and call [`Self::victim`].
#[derive(Debug)]
pub struct BySource<K> {
    keys: BTreeMap<Source, BTreeSet<K>>,
    /// Each source's number of connections and its oldest one.
    ranking: BTreeSet<(Reverse<usize>, K)>,
}

impl<K: Copy + Ord> BySource<K> {
    pub fn insert(&mut self, ip: IpAddr, key: K) {
        self.update(ip.into(), |keys| keys.insert(key));
    }

    /// Does nothing if the connection is unknown.
    pub fn remove(&mut self, ip: IpAddr, key: K) {
        self.update(ip.into(), |keys| keys.remove(&key));
    }

    /// The oldest connection of the sources that have the most.
    #[must_use]
    pub fn victim(&self) -> Option<K> {
        self.ranking.first().map(|&(_, key)| key)
    }

    fn update(&mut self, source: Source, change: impl FnOnce(&mut BTreeSet<K>) -> bool) {
        let rank = |keys: &BTreeSet<K>| Some((Reverse(keys.len()), *keys.first()?));
        let keys = self.keys.entry(source).or_default();
        if let Some(old) = rank(keys) {
            self.ranking.remove(&old);
        }
        change(keys);
        self.ranking.extend(rank(keys));
        if keys.is_empty() {
            self.keys.remove(&source);
        }
    }
}

impl<K> Default for BySource<K> {
    fn default() -> Self {
        Self {
            keys: BTreeMap::new(),
            ranking: BTreeSet::new(),
        }
    }
}

impl<K: Copy + Ord> FromIterator<(IpAddr, K)> for BySource<K> {
    fn from_iter<I: IntoIterator<Item = (IpAddr, K)>>(connections: I) -> Self {
        let mut all = Self::default();
        for (ip, key) in connections {
            all.insert(ip, key);
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn eviction_order(ips: &[&str]) -> Vec<usize> {
        let ips: Vec<IpAddr> = ips.iter().map(|ip| ip.parse().unwrap()).collect();
        let mut all: BySource<usize> = ips.iter().copied().zip(0..).collect();
        let evict = || all.victim().inspect(|&key| all.remove(ips[key], key));
        let order = std::iter::from_fn(evict).collect();
        assert!(all.keys.is_empty());
        order
    }

    #[test]
    fn evicts_from_the_heaviest_source_and_then_the_oldest() {
        let ips = ["10.0.0.9", "10.0.0.2", "10.0.0.2", "10.0.0.2", "10.0.0.1"];
        assert_eq!(eviction_order(&ips), [1, 2, 0, 3, 4]);
    }

    #[test]
    fn an_ipv6_network_is_one_source_but_mapped_ipv4_addresses_are_not() {
        let ips = ["fd00:0:0:1::1", "fd00::1", "fd00::ffff:0:0:2"];
        assert_eq!(eviction_order(&ips), [1, 0, 2]);
        let ips = ["::ffff:10.0.0.1", "::ffff:10.0.0.2", "10.0.0.2"];
        assert_eq!(eviction_order(&ips), [1, 0, 2]);
    }
}
