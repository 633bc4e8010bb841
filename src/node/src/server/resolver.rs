//! Resolves host names: those of peers at every dial, and those of listeners at startup.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::Duration;

use ticketing_core::address::Address;

use crate::limits::PEER_ADDRESSES_MAX;
use crate::runtime;

/// How long a dial waits for a host name lookup. A slower lookup continues, and serves a later dial.
const PEER_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a dial waits for a lookup if it can fall back on the previous result. It is short
/// because a refused dial is how followers detect that the leader has died.
const PEER_LOOKUP_REFRESH_TIMEOUT: Duration = Duration::from_millis(10);

/// Remembers the peers' names between dials. Each has at most one lookup running.
#[derive(Default)]
pub(super) struct Resolver(BTreeMap<Address, Arc<Mutex<Name>>>);

#[derive(Default)]
struct Name {
    lookup: Option<mpsc::Receiver<io::Result<Vec<SocketAddr>>>>,
    // The result of the last successful lookup.
    known: Vec<SocketAddr>,
    is_failing: bool,
}

impl Resolver {
    /// Returns a blocking call, which connects from `from` to the first of `address`'s IP addresses that
    /// accepts.
    pub(super) fn dial(
        &mut self,
        from: IpAddr,
        address: Address,
        timeout_per_ip: Duration,
    ) -> impl FnOnce() -> io::Result<TcpStream> + use<> {
        // The names of former members would otherwise accumulate.
        if self.0.len() >= PEER_ADDRESSES_MAX && !self.0.contains_key(&address) {
            self.0.clear();
        }
        let name = Arc::clone(self.0.entry(address.clone()).or_default());
        move || {
            if let Some(to) = address.numeric() {
                return runtime::connect(from, to, timeout_per_ip);
            }
            let found = name
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .resolve(&address)?;
            connect_to_any(from, &found, timeout_per_ip)
        }
    }
}

impl Name {
    /// Falls back on the previous result if the lookup fails or is slow. That is safe, because the
    /// handshake verifies the peer's identity.
    fn resolve(&mut self, address: &Address) -> io::Result<Vec<SocketAddr>> {
        let lookup = self.lookup.get_or_insert_with(|| {
            let (address, (sender, result)) = (address.clone(), mpsc::channel());
            runtime::spawn_blocking(move || drop(sender.send(address.resolve())));
            result
        });
        let timeout = match self.known.is_empty() {
            true => PEER_LOOKUP_TIMEOUT,
            false => PEER_LOOKUP_REFRESH_TIMEOUT,
        };
        if let Ok(result) = lookup.recv_timeout(timeout) {
            self.lookup = None;
            let was_failing = std::mem::replace(&mut self.is_failing, result.is_err());
            match result {
                Ok(found) => self.known = found,
                Err(error) if self.known.is_empty() => return Err(error),
                Err(_) if was_failing => {}
                Err(error) => {
                    tracing::warn!(%address, "{error}; using the peer's last known IP addresses");
                }
            }
        }
        Some(self.known.clone())
            .filter(|known| !known.is_empty())
            .ok_or_else(|| io::Error::other("the host name lookup timed out"))
    }
}

fn connect_to_any(from: IpAddr, found: &[SocketAddr], timeout: Duration) -> io::Result<TcpStream> {
    let (mut kinds, mut causes) = (Vec::new(), Vec::new());
    for &to in found {
        match runtime::connect(from, to, timeout) {
            Ok(stream) => return Ok(stream),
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

    const FROM: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 9));

    #[test]
    fn remembers_a_bounded_number_of_names() {
        let mut resolver = Resolver::default();
        for number in 0..=PEER_ADDRESSES_MAX {
            let name = format!("node-{number}:1").parse().unwrap();
            drop(resolver.dial(FROM, name, Duration::ZERO));
        }
        assert!(resolver.0.len() <= PEER_ADDRESSES_MAX);
    }

    #[test]
    fn tries_each_address_and_reports_a_refusal_only_if_none_is_silent() {
        let [open, full] =
            [2, 3].map(|host| runtime::listen(([127, 0, 0, host], 0).into()).unwrap());
        // A listener with a full backlog ignores connection attempts.
        rustix::net::listen(&full, 0).unwrap();
        let (closed, silent) = (([127, 0, 0, 4], 1).into(), full.local_addr().unwrap());
        let _queued = TcpStream::connect(silent).unwrap();

        let found = [closed, open.local_addr().unwrap()];
        connect_to_any(FROM, &found, ticketing_harness::TIMEOUT).unwrap();
        assert_eq!(open.accept().unwrap().1.ip(), FROM);
        let refused = connect_to_any(FROM, &[closed], ticketing_harness::TIMEOUT).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
        let error = connect_to_any(FROM, &[closed, silent], Duration::from_millis(5)).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert!(
            error
                .to_string()
                .starts_with("127.0.0.3: timed out, 127.0.0.4: "),
            "{error}"
        );
    }
}
