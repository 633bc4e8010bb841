//! Network addresses as operators write them: a host name or an IP address, and a port.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _};
use std::str::FromStr;
use std::{fmt, io};

use rustls::pki_types::{DnsName, ServerName};
use serde::{Deserialize, Serialize};
use ticketing_protocol::limits::ADDRESS_MAX_BYTES;
use ticketing_protocol::redact;

const INVALID_HOST: &str =
    "is not a valid host; write it like node-1.example.com, 10.0.0.1 or [fd00::1]";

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

/// Why a text is not a host or an address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{shown:?} {reason}")]
pub struct AddressError {
    /// The text, unless it could be a secret.
    pub shown: String,
    /// The rest of the sentence, with a form that works.
    pub reason: &'static str,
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
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let text = text.trim();
        let ip = match text.strip_prefix('[').and_then(|it| it.strip_suffix(']')) {
            Some(bare) => bare.parse::<Ipv6Addr>().map(IpAddr::V6),
            None => text.parse(),
        };
        let reason = match ip.map(|ip| ip.to_canonical()) {
            Ok(ip) if ip.is_multicast() || ip == Ipv4Addr::BROADCAST => {
                "is a multicast or broadcast address; use one of the host's own"
            }
            // These addresses need an interface number, which differs from host to host.
            Ok(IpAddr::V6(ip)) if ip.is_unicast_link_local() => {
                "is link-local; use a global or unique local address"
            }
            Ok(ip) => return Ok(Self::Ip(ip)),
            Err(_) if DnsName::try_from(text).is_ok() => {
                return Ok(Self::Name(text.to_ascii_lowercase()));
            }
            Err(_) => INVALID_HOST,
        };
        Err(AddressError::new(text, reason))
    }
}

impl FromStr for Address {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let text = text.trim();
        let refuse = |reason| Err(AddressError::new(text, reason));
        if text.contains(['/', '@']) {
            return refuse("is a URL or has a user; write only host:port, like node-1:5225");
        }
        if text.contains(',') {
            return refuse("has several addresses; give one host:port at a time");
        }
        let parts = text.rsplit_once(':').filter(|(host, _)| {
            !host.contains(char::is_whitespace) && (host.ends_with(']') || !host.contains(':'))
        });
        let Some((host, port)) = parts else {
            return refuse(
                "is not a host and port; write it like node-1:5225, 127.0.0.1:5225 or [::1]:5225",
            );
        };
        match port.parse() {
            Ok(number) if !port.starts_with('+') => Ok(host.parse::<Host>()?.with_port(number)),
            _ => refuse("has an invalid port; the port must be 0 to 65535"),
        }
    }
}

impl AddressError {
    #[must_use]
    pub fn new(text: &str, reason: &'static str) -> Self {
        // Omit the password of a URL.
        let shown = redact::value(text.rsplit('@').next().unwrap_or_default());
        let shown = shown.chars().take(ADDRESS_MAX_BYTES).collect();
        Self { shown, reason }
    }
}

impl From<AddressError> for String {
    fn from(error: AddressError) -> Self {
        error.to_string()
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
    type Error = AddressError;

    fn try_from(text: String) -> Result<Self, AddressError> {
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
            (" LOCALHOST:05225\r\n", "localhost:5225"),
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
    fn errors_name_the_cause() {
        for (text, cause) in [
            ("https://node:1", "URL"),
            ("me:secret@node:1", "user"),
            ("a:1, b:1", "several"),
            ("[::1]", "host and port"),
            ("node:+1", "port"),
            ("010.0.0.1:1", "valid host"),
        ] {
            let error = text.parse::<Address>().unwrap_err().to_string();
            assert!(
                error.contains(cause) && !error.contains("secret"),
                "{error}"
            );
        }
    }

    #[test]
    fn the_longest_address_fits_in_a_peer_frame() {
        let longest = format!("{}a:65535", "a.".repeat(126));
        assert_eq!(longest.len(), ADDRESS_MAX_BYTES);
        assert!(Address::dialable(&longest).is_ok());
        assert!(Address::dialable(&format!("a{longest}")).is_err());
    }
}
