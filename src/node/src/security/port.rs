//! Ensures that only one server process listens on an address.
//!
//! The executors share one address through SO_REUSEPORT. That would also let a second server run by
//! the same user bind it silently, and both would grant the same keys.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr as UnixAddr, UnixListener};
use std::time::{Duration, Instant};

use socket2::{Domain, Protocol, Socket, Type};

use crate::limits::CLAIMS_PER_PORT;

/// Keeps an address claimed until dropped.
#[derive(Debug)]
pub struct PortClaim {
    address: SocketAddr,
    _names: Vec<UnixListener>,
    /// Keeps the kernel from assigning the same port to another socket before the shards listen.
    _assigned: Option<Socket>,
}

impl PortClaim {
    /// The claimed address. If port 0 was requested, this has the port that the OS assigned.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

/// Retries [`claim`] for up to `limit` while the address is in use, since a previous process may be
/// about to release it.
///
/// # Errors
/// As [`claim`].
pub fn claim_within(address: SocketAddr, limit: Duration) -> io::Result<PortClaim> {
    retry_while_in_use(limit, || claim(address))
}

pub(crate) fn retry_while_in_use<T>(
    limit: Duration,
    attempt: impl Fn() -> io::Result<T>,
) -> io::Result<T> {
    const RETRY_INTERVAL: Duration = Duration::from_millis(10);
    let began = Instant::now();
    loop {
        match attempt() {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && began.elapsed() < limit => {
                std::thread::sleep(RETRY_INTERVAL);
            }
            result => return result,
        }
    }
}

/// Claims `address` for this process. A wildcard conflicts with every IPv4 and IPv6 address on its
/// port.
///
/// A trial bind without SO_REUSEPORT detects existing listeners. Abstract Unix socket names act as
/// locks against another server starting concurrently.
///
/// # Errors
/// `AddrInUse` on a conflicting listener or claim, or another OS error.
pub fn claim(address: SocketAddr) -> io::Result<PortClaim> {
    let names = match address.port() {
        // Port 0 cannot be locked yet. It is locked below, once the kernel has assigned a port.
        0 => None,
        // Lock the port before the trial bind, which could otherwise make another starting server's
        // bind fail.
        _ => Some(hold_names(address)?),
    };
    let probe = try_bind(address)?;
    let address = probe
        .local_addr()?
        .as_socket()
        .ok_or_else(|| io::Error::other("the bound socket has no IP address"))?;
    let assigned = names.is_none().then_some(probe);
    let names = names.map_or_else(|| hold_names(address), Ok)?;
    Ok(PortClaim {
        address,
        _names: names,
        _assigned: assigned,
    })
}

/// Binds without listening, which fails beside a listener, but does not keep a server from binding.
pub(crate) fn try_bind(address: SocketAddr) -> io::Result<Socket> {
    let probe = Socket::new(
        Domain::for_address(address),
        Type::STREAM,
        Some(Protocol::TCP),
    )?;
    // Ignore a previous process's connections in TIME_WAIT.
    probe.set_reuse_address(true)?;
    probe.bind(&address.into())?;
    Ok(probe)
}

/// Locks `address` by binding abstract Unix socket names. Each port has a pool of
/// [`CLAIMS_PER_PORT`] names. A specific address binds one of them, plus a name for its IP. A
/// wildcard binds the whole pool, so it conflicts with every other claim.
fn hold_names(address: SocketAddr) -> io::Result<Vec<UnixListener>> {
    let port = address.port();
    let names = (0..CLAIMS_PER_PORT).map(|name| format!("{port}/place-{name}"));
    let ip = address.ip().to_canonical();
    if ip.is_unspecified() {
        return names.map(|name| hold_name(&name)).collect();
    }
    // Include the interface in the name, so that the same IPv6 link-local address on two interfaces
    // does not count as a conflict.
    let interface = match (address, ip) {
        (SocketAddr::V6(address), IpAddr::V6(_)) => address.scope_id(),
        _ => 0,
    };
    let own = hold_name(&format!("{port}/{ip}/{interface}"))?;
    for name in names {
        match hold_name(&name) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            held => return Ok(vec![own, held?]),
        }
    }
    Err(io::ErrorKind::AddrInUse.into())
}

fn hold_name(name: &str) -> io::Result<UnixListener> {
    let name = UnixAddr::from_abstract_name(format!("ticketing/client-port/{name}"))?;
    UnixListener::bind_addr(&name)
}

#[cfg(test)]
mod tests {
    //! A test that claims a port twice reserves it. An assigned port is free only on the address
    //! that asked for it, and only while it stays bound.

    use ticketing_harness::{Ports, skips_without};

    use super::*;

    fn loopback(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    /// Retries as a server does, because the kernel may assign the same port to a concurrent test.
    #[track_caller]
    fn claim_free(address: SocketAddr) -> PortClaim {
        claim_within(address, Duration::from_secs(10)).expect("the address should be free")
    }

    #[test]
    fn claim_is_exclusive_until_dropped() {
        let ports = Ports::reserve();
        let first = claim_free(loopback(ports.first));
        let taken = claim(first.address()).expect_err("a second claim should fail");
        assert_eq!(taken.kind(), io::ErrorKind::AddrInUse);
        let address = first.address();
        drop(first);
        claim_free(address);
    }

    #[test]
    fn an_assigned_port_stays_claimed_and_bound() {
        let first = claim_free(loopback(0));
        claim(first.address()).expect_err("a second claim should fail");
        let other = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
        assert!(other.bind(&first.address().into()).is_err());
    }

    fn at(address: &str, port: u16) -> SocketAddr {
        SocketAddr::new(address.parse().expect("an address"), port)
    }

    #[test]
    fn only_overlapping_addresses_conflict() {
        let ports = Ports::reserve();
        let port = ports.first;
        let clash = [
            ("0.0.0.0", "127.0.0.1"),
            ("0.0.0.0", "0.0.0.0"),
            ("0.0.0.0", "::"),
            ("::", "127.0.0.1"),
            ("::", "::1"),
            ("::ffff:127.0.0.1", "127.0.0.1"),
            ("::ffff:0.0.0.0", "127.0.0.2"),
        ];
        let has_ipv6 = !skips_without("::1");
        let is_usable = |ip: &&str| has_ipv6 || !ip.contains(':');
        for (one, other) in clash
            .into_iter()
            .filter(|it| is_usable(&it.0) && is_usable(&it.1))
        {
            for (first, second) in [(one, other), (other, one)] {
                let first = claim_free(at(first, port));
                let taken = claim(at(second, port)).expect_err(second);
                assert_eq!(taken.kind(), io::ErrorKind::AddrInUse, "{one} {other}");
                drop(first);
                claim_free(at(second, port));
            }
        }
        let distinct = ["127.0.0.1", "127.0.0.2", "::1"]
            .into_iter()
            .filter(is_usable);
        let _claims = Vec::from_iter(distinct.map(|ip| claim_free(at(ip, port))));
    }

    #[test]
    fn limits_claims_per_port() {
        let ports = Ports::reserve();
        let port = ports.first;
        let mut claims = Vec::new();
        for host in 1..=CLAIMS_PER_PORT {
            claims.push(claim_free(at(&format!("127.0.0.{host}"), port)));
        }
        let one_more = at(&format!("127.0.0.{}", CLAIMS_PER_PORT + 1), port);
        let full = claim(one_more).expect_err("a claim over the limit should fail");
        assert_eq!(full.kind(), io::ErrorKind::AddrInUse);
        claims.pop();
        claim_free(one_more);
    }

    #[test]
    fn concurrent_claims_never_overlap() {
        let ports = Ports::reserve();
        let port = ports.first;
        for _ in 0..20 {
            let start = std::sync::Barrier::new(6);
            let claims: Vec<_> = std::thread::scope(|scope| {
                let threads =
                    ["0.0.0.0", "127.0.0.1", "::", "127.0.0.2", "0.0.0.0", "::"].map(|address| {
                        let start = &start;
                        scope.spawn(move || {
                            start.wait();
                            claim(at(address, port)).ok()
                        })
                    });
                threads
                    .into_iter()
                    .filter_map(|claim| claim.join().expect("no panic"))
                    .collect()
            });
            let wild = |claim: &&PortClaim| claim.address().ip().is_unspecified();
            let wildcards = claims.iter().filter(wild).count();
            assert!(wildcards == 0 || claims.len() == 1, "{claims:?}");
        }
    }

    #[test]
    fn waits_for_an_address_to_be_released() {
        let ports = Ports::reserve();
        let first = claim_free(loopback(ports.first));
        let address = first.address();
        let taken = claim_within(address, Duration::from_millis(50))
            .expect_err("the address should still be claimed");
        assert_eq!(taken.kind(), io::ErrorKind::AddrInUse);
        let releaser = std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(50));
            drop(first);
        });
        claim_free(address);
        releaser.join().expect("ended");
    }

    #[test]
    fn detects_a_foreign_reuseport_listener() {
        let foreign = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
        foreign.set_reuse_port(true).expect("set SO_REUSEPORT");
        foreign.set_reuse_address(true).expect("set SO_REUSEADDR");
        foreign.bind(&loopback(0).into()).expect("a port");
        foreign.listen(1).expect("listening");
        let address = foreign
            .local_addr()
            .expect("the bound address")
            .as_socket()
            .expect("an internet address");
        let taken =
            claim(address).expect_err("the claim should fail while another socket is listening");
        assert_eq!(taken.kind(), io::ErrorKind::AddrInUse);
    }
}
