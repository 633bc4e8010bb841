//! Resolves host names: those of peers at every dial, and those of listeners at startup.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_lite::FutureExt as _;
use futures_lite::future::BoxedLocal;
use ticketing_core::address::Address;

use crate::limits::PEER_ADDRESSES_MAX;
use crate::runtime::{self, Socket};

/// How long a dial waits for a host name lookup. A slower lookup continues, and serves a later dial.
const PEER_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a dial waits for a lookup if it can fall back on the previous result. It is short
/// because a refused dial is how followers detect that the leader has died.
const PEER_LOOKUP_REFRESH_TIMEOUT: Duration = Duration::from_millis(10);

/// Connects to peers without blocking the executor. Each address has at most one lookup running.
#[derive(Default)]
pub(super) struct Resolver(RefCell<BTreeMap<Address, Name>>);

#[derive(Default)]
struct Name {
    lookup: Option<BoxedLocal<io::Result<Vec<SocketAddr>>>>,
    // The result of the last successful lookup.
    known: Vec<SocketAddr>,
    is_failing: bool,
}

impl Resolver {
    /// Connects from the IP address of `from` to the first of `address`'s IP addresses that accepts.
    pub(super) async fn connect(
        &self,
        from: SocketAddr,
        address: &Address,
        timeout_per_ip: Duration,
    ) -> io::Result<Socket> {
        if let Some(to) = address.numeric() {
            return Socket::connect(from.ip(), to).await;
        }
        let (mut kinds, mut causes) = (Vec::new(), Vec::new());
        for to in self.resolve(address).await? {
            let connect = Socket::connect(from.ip(), to);
            match runtime::timeout(timeout_per_ip, connect).await.flatten() {
                Ok(socket) => return Ok(socket),
                Err(error) => {
                    kinds.push(error.kind());
                    causes.push(format!("{}: {error}", to.ip()));
                }
            }
        }
        // Prefer TimedOut: the peer may be alive at the address that did not reply.
        let kind = [io::ErrorKind::TimedOut, io::ErrorKind::ConnectionRefused]
            .into_iter()
            .find(|kind| kinds.contains(kind));
        // Only changed errors are logged, so the order must not depend on round-robin DNS.
        causes.sort();
        Err(io::Error::new(
            kind.unwrap_or(io::ErrorKind::Other),
            causes.join(", "),
        ))
    }

    /// Falls back on the previous result if the lookup fails or is slow. That is safe, because the
    /// handshake verifies the peer's identity.
    async fn resolve(&self, address: &Address) -> io::Result<Vec<SocketAddr>> {
        let known = self.with_name(address, |name| name.known.clone());
        let lookup = poll_fn(|cx| self.with_name(address, |name| name.poll_lookup(cx, address)));
        if known.is_empty() {
            let found = runtime::timeout(PEER_LOOKUP_TIMEOUT, lookup).await;
            return found.map_err(|_| io::Error::other("the host name lookup timed out"))?;
        }
        let found = runtime::timeout(PEER_LOOKUP_REFRESH_TIMEOUT, lookup).await;
        Ok(found.flatten().unwrap_or(known))
    }

    fn with_name<T>(&self, address: &Address, call: impl FnOnce(&mut Name) -> T) -> T {
        let mut names = self.0.borrow_mut();
        // The names of former members would otherwise accumulate.
        if names.len() >= PEER_ADDRESSES_MAX && !names.contains_key(address) {
            names.clear();
        }
        call(names.entry(address.clone()).or_default())
    }
}

impl Name {
    fn poll_lookup(
        &mut self,
        cx: &mut Context<'_>,
        address: &Address,
    ) -> Poll<io::Result<Vec<SocketAddr>>> {
        let lookup = self.lookup.get_or_insert_with(|| {
            let address = address.clone();
            runtime::blocking(move || address.resolve()).boxed_local()
        });
        let result = ready!(lookup.poll(cx));
        match &result {
            Ok(found) => self.known.clone_from(found),
            Err(error) if !self.is_failing && !self.known.is_empty() => {
                tracing::warn!(%address, "{error}; using the peer's last known IP addresses");
            }
            Err(_) => {}
        }
        (self.lookup, self.is_failing) = (None, result.is_err());
        Poll::Ready(result)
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
        let resolver = Resolver::default();
        for number in 0..=PEER_ADDRESSES_MAX {
            resolver.with_name(&format!("node-{number}:1").parse().unwrap(), |_| ());
        }
        assert!(resolver.0.borrow().len() <= PEER_ADDRESSES_MAX);
    }
}
