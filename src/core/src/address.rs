//! Network addresses as operators write them: a host name or an IP address, and a port.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _};
use std::str::FromStr;
use std::{fmt, io};

use rustls_pki_types::{DnsName, ServerName};
use serde::{Deserialize, Serialize};
use ticketing_protocol::redact;

/// An IP address or a host name. Parsing normalizes different spellings of the same host.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Host {
    /// A unicast or wildcard address.
    Ip(IpAddr),
    /// A DNS name in lower case.
    Name(String),
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Address {
    pub host: Host,
    /// The TCP port. With 0, a listener gets any free port.
    pub port: u16,
}

impl Host {
    /// 127.0.0.1.
    pub const LOOPBACK: Self = Self::Ip(IpAddr::V4(Ipv4Addr::LOCALHOST));

    /// Parses a host that others can connect to.
    ///
    /// # Errors
    /// The text is malformed or is a wildcard address.
    pub fn dialable(text: &str) -> Result<Self, String> {
        let host: Self = text.parse()?;
        if host.is_wildcard() {
            return Err(format!(
                "{host} is not a unicast address; use the address at which other hosts reach this node"
            ));
        }
        Ok(host)
    }

    #[must_use]
    pub fn with_port(&self, port: u16) -> Address {
        let host = self.clone();
        Address { host, port }
    }

    /// Whether this is a loopback address or `localhost`. Other names could resolve to anything.
    #[must_use]
    pub fn is_loopback(&self) -> bool {
        match self {
            Self::Ip(ip) => ip.is_loopback(),
            Self::Name(name) => name == "localhost",
        }
    }

    /// Whether this is `0.0.0.0` or `::`.
    #[must_use]
    pub fn is_wildcard(&self) -> bool {
        matches!(self, Self::Ip(ip) if ip.is_unspecified())
    }

    /// The name that this host's TLS certificate must have.
    ///
    /// # Errors
    /// The name is invalid, which parsing rules out.
    pub fn server_name(&self) -> io::Result<ServerName<'static>> {
        let name = self.to_string().trim_end_matches('.').to_owned();
        ServerName::try_from(name).map_err(io::Error::other)
    }
}

impl Address {
    /// Parses an address that others can connect to.
    ///
    /// # Errors
    /// The text is malformed, is a wildcard address, or has port 0.
    pub fn dialable(text: &str) -> Result<Self, String> {
        let address: Self = text.parse()?;
        if address.port == 0 {
            return Err(format!("{address} needs a fixed port, not 0"));
        }
        Host::dialable(&address.host.to_string()).map(|_| address)
    }

    /// The socket address, unless the host is a name.
    #[must_use]
    pub fn numeric(&self) -> Option<SocketAddr> {
        match self.host {
            Host::Ip(ip) => Some(SocketAddr::new(ip, self.port)),
            Host::Name(_) => None,
        }
    }

    /// Whether listeners on the two addresses would conflict.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        // A name can stand for any of the machine's addresses.
        let is_specific = |it: &Self| it.numeric().is_some() && !it.host.is_wildcard();
        let are_apart = is_specific(self) && is_specific(other) && self.host != other.host;
        self.port != 0 && self.port == other.port && !are_apart
    }

    /// Returns at least one socket address. The system's resolver can block for many seconds, so
    /// never call this on an executor.
    ///
    /// # Errors
    /// The lookup failed.
    pub fn resolve(&self) -> io::Result<Vec<SocketAddr>> {
        let found = (self.host.to_string(), self.port).to_socket_addrs()?;
        // A listener on `localhost` needs no token, so the resolver must not make it public.
        let found = found.filter(|it| it.ip().is_loopback() || !self.host.is_loopback());
        Some(Vec::from_iter(found))
            .filter(|found| !found.is_empty())
            .ok_or_else(|| io::Error::other("the host name has no usable address"))
    }
}

impl FromStr for Host {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let ip = match text.strip_prefix('[').and_then(|it| it.strip_suffix(']')) {
            Some(bare) => bare.parse::<Ipv6Addr>().map(IpAddr::V6),
            None => text.parse(),
        };
        match ip.map(|ip| ip.to_canonical()) {
            Ok(ip) if ip.is_multicast() || ip == Ipv4Addr::BROADCAST => Err(format!(
                "{ip} is not a unicast address; use one of the host's own"
            )),
            // These addresses need an interface number, which differs from host to host.
            Ok(IpAddr::V6(ip)) if ip.is_unicast_link_local() => Err(format!(
                "{ip} is link-local; use a global or unique local address"
            )),
            Ok(ip) => Ok(Self::Ip(ip)),
            Err(_) if DnsName::try_from(text).is_ok() => Ok(Self::Name(text.to_ascii_lowercase())),
            Err(_) => Err(format!(
                "{:?} is not a valid host; write it like node-1.example.com, 10.0.0.1 or [fd00::1]",
                redact::value(text)
            )),
        }
    }
}

impl FromStr for Address {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let shown = redact::value(text);
        let (host, port) = text
            .rsplit_once(':')
            .filter(|(host, _)| host.starts_with('[') || !host.contains(':'))
            .ok_or_else(|| {
                format!(
                    "{shown:?} is not a host and port; write it like node-1:5225, 127.0.0.1:5225 or \
                     [::1]:5225"
                )
            })?;
        let port = port
            .parse()
            .map_err(|_| format!("{shown:?}: the port must be 0 to 65535"))?;
        Ok(host.parse::<Host>()?.with_port(port))
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(ip) => ip.fmt(f),
            Self::Name(name) => name.fmt(f),
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.numeric() {
            Some(address) => address.fmt(f),
            None => write!(f, "{}:{}", self.host, self.port),
        }
    }
}

impl From<SocketAddr> for Address {
    fn from(address: SocketAddr) -> Self {
        Host::Ip(address.ip().to_canonical()).with_port(address.port())
    }
}

impl TryFrom<String> for Address {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Address> for String {
    fn from(address: Address) -> Self {
        address.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn normalizes_addresses() {
        for (text, normalized) in [
            ("Node-1.Example.com.:1", "node-1.example.com.:1"),
            ("compose_node_1:65535", "compose_node_1:65535"),
            ("[::ffff:10.0.0.1]:1", "10.0.0.1:1"),
            ("[FD00:0::1]:1", "[fd00::1]:1"),
        ] {
            assert_eq!(Address::dialable(text).unwrap().to_string(), normalized);
        }
    }

    #[test]
    fn rejects_addresses_that_cannot_be_dialed() {
        let all = "node :1 node:0 node:65536 ::1:1 [node]:1 http://node:1 a\"b:1 10.1:1 10.0.0.256:1 \
                   0.0.0.0:1 [::]:1 [::ffff:0.0.0.0]:1 224.0.0.1:1 255.255.255.255:1 [fe80::1]:1 \
                   [fe80::1%2]:1";
        for text in all.split(' ') {
            assert!(Address::dialable(text).is_err(), "{text}");
        }
    }

    #[test]
    fn the_longest_address_fits_in_a_peer_frame() {
        let longest = format!("{}a:65535", "a.".repeat(126));
        assert_eq!(longest.len(), ticketing_protocol::limits::ADDRESS_MAX_BYTES);
        assert!(Address::dialable(&longest).is_ok());
        assert!(Address::dialable(&format!("a{longest}")).is_err());
    }
}
