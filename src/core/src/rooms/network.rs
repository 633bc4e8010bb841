//! The addresses that count as one visitor's network.

use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::fmt;

const IPV4_BITS: u8 = 32;
/// Carriers and relays rotate a visitor's address within a prefix of this length.
const IPV4_POOL_BITS: u8 = 24;
/// The prefix that a provider commonly assigns to one household (RFC 6177).
const NETWORK_BITS: u8 = 56;
/// The largest prefix that one customer commonly gets.
const SITE_BITS: u8 = 48;

/// An IPv4 address or an IPv6 prefix. The high bits are the prefix, and the low byte is its length. The default
/// value matches no address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Network(pub u64);

impl Network {
    /// The lowest address in the network.
    pub fn address(self) -> IpAddr {
        match self.0 as u8 {
            ..=IPV4_BITS => Ipv4Addr::from_bits((self.0 >> 32) as u32).into(),
            _ => Ipv6Addr::from_bits(u128::from(self.0 >> 8) << 72).into(),
        }
    }

    /// The IPv4 /24 or IPv6 /48 around the network, within which one visitor's address may change at any time.
    #[must_use]
    pub fn pool(self) -> Self {
        self.site().unwrap_or(Self::new(self.0, IPV4_POOL_BITS))
    }

    /// The /48 around an IPv6 network.
    pub(super) fn site(self) -> Option<Self> {
        (self.0 as u8 == NETWORK_BITS).then(|| Self::new(self.0, SITE_BITS))
    }

    fn new(bits: u64, len: u8) -> Self {
        Self(bits & !(u64::MAX >> len) | u64::from(len))
    }
}

/// An IPv4 address is a network by itself, even in IPv6-mapped form. An IPv6 address belongs to its /56.
impl From<IpAddr> for Network {
    fn from(address: IpAddr) -> Self {
        match address.to_canonical() {
            IpAddr::V4(it) => Self::new(u64::from(it.to_bits()) << 32, IPV4_BITS),
            IpAddr::V6(it) => Self::new((it.to_bits() >> 64) as u64, NETWORK_BITS),
        }
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address() {
            IpAddr::V4(address) => write!(f, "{address}"),
            IpAddr::V6(address) => write!(f, "{address}/{}", self.0 as u8),
        }
    }
}
