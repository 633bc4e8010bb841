//! Resolves host names: those of peers at every dial, and those of listeners at startup.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use ticketing_core::address::Address;
use ticketing_core::channels::Doorbell;

use crate::limits::PEER_ADDRESSES_MAX;
use crate::runtime::Helpers;

/// How long a dial waits for a host name lookup. A slower lookup continues, and serves a later dial.
const PEER_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a dial waits for a lookup if it can fall back on the previous result. It is short
/// because a refused dial is how followers detect that the leader has died.
const PEER_LOOKUP_REFRESH_TIMEOUT: Duration = Duration::from_millis(10);

/// Looks up the peers' names on helper threads. Each name has at most one lookup running.
pub(super) struct Resolver {
    names: BTreeMap<Address, Name>,
    helpers: Helpers<(Address, io::Result<Vec<SocketAddr>>)>,
}

#[derive(Default)]
struct Name {
    is_looking_up: bool,
    /// The result of the last successful lookup.
    known: Vec<SocketAddr>,
    /// Why the last lookup failed. Without known addresses, one dial takes it as its error.
    error: Option<io::Error>,
}

impl Resolver {
    pub(super) fn new(doorbell: &Arc<Doorbell>) -> Self {
        Self {
            names: BTreeMap::new(),
            helpers: Helpers::new(doorbell),
        }
    }

    /// Starts a lookup unless one is running, and returns how long to wait for it.
    pub(super) fn look_up(&mut self, address: &Address) -> Duration {
        let name = self.name(address);
        let timeout = match name.known.is_empty() {
            true => PEER_LOOKUP_TIMEOUT,
            false => PEER_LOOKUP_REFRESH_TIMEOUT,
        };
        if !std::mem::replace(&mut name.is_looking_up, true) {
            let address = address.clone();
            self.helpers.start(|| {
                let result = address.resolve();
                (address, result)
            });
        }
        timeout
    }

    /// Call this whenever the doorbell has rung.
    pub(super) fn poll_helpers(&mut self) {
        while let Some((address, result)) = self.helpers.next_result() {
            let name = self.name(&address);
            if let (Err(error), None, [_, ..]) = (&result, &name.error, &name.known[..]) {
                tracing::warn!(%address, "{error}; using the peer's last known IP addresses");
            }
            name.error = result.map(|found| name.known = found).err();
            name.is_looking_up = false;
        }
    }

    pub(super) fn is_looking_up(&mut self, address: &Address) -> bool {
        self.name(address).is_looking_up
    }

    /// The result of the last successful lookup. An old one is safe to use, because the handshake
    /// verifies the peer's identity.
    pub(super) fn addresses(&mut self, address: &Address) -> io::Result<Vec<SocketAddr>> {
        let name = self.name(address);
        if name.known.is_empty() {
            let timed_out = || io::Error::other("the host name lookup timed out");
            return Err(name.error.take().unwrap_or_else(timed_out));
        }
        Ok(name.known.clone())
    }

    fn name(&mut self, address: &Address) -> &mut Name {
        // The names of former members would otherwise accumulate.
        if self.names.len() >= PEER_ADDRESSES_MAX && !self.names.contains_key(address) {
            self.names.clear();
        }
        self.names.entry(address.clone()).or_default()
    }
}

/// Chooses the socket address for a listener. Blocks if the host is a name.
pub fn listen_address(address: &Address) -> io::Result<SocketAddr> {
    if let Some(numeric) = address.numeric() {
        return Ok(numeric);
    }
    let found = address.resolve()?;
    let local = found
        .iter()
        .filter(|it| UdpSocket::bind((it.ip(), 0)).is_ok());
    let Some(&best) = local.min_by_key(|it| (it.ip().is_loopback(), it.is_ipv6())) else {
        return Err(io::Error::other(format!(
            "the name resolves to {found:?}, but this machine has no such address"
        )));
    };
    // Debian and Ubuntu map the machine's own name to 127.0.1.1, which no other host can reach.
    if best.ip().is_loopback() && !address.host.is_loopback() && names_this_machine(address) {
        tracing::info!("{address} resolves to loopback on this machine; listening on 0.0.0.0");
        return Ok((Ipv4Addr::UNSPECIFIED, address.port).into());
    }
    Ok(best)
}

fn names_this_machine(address: &Address) -> bool {
    let own = rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .to_lowercase();
    own.split('.').next() == address.host.to_string().split('.').next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remembers_a_bounded_number_of_names() {
        let mut resolver = Resolver::new(&Doorbell::new());
        for number in 0..=PEER_ADDRESSES_MAX {
            resolver.name(&format!("node-{number}:1").parse().unwrap());
        }
        assert!(resolver.names.len() <= PEER_ADDRESSES_MAX);
    }
}
