//! One attempt to connect to a peer: looks up its name, and tries its IP addresses in order.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ticketing_core::address::Address;

use super::resolver::Resolver;
use crate::runtime::PeerSocket;

pub(super) struct Dial {
    from: IpAddr,
    address: Address,
    timeout_per_ip: Duration,
    step: Step,
    /// When the step times out. A numeric address has no deadline here, because `Peers` times it.
    deadline_ms: Option<u64>,
    untried: VecDeque<SocketAddr>,
    failures: Vec<(IpAddr, io::Error)>,
}

enum Step {
    Start,
    Resolving,
    NextAddress,
    Connecting(IpAddr, PeerSocket),
}

impl Dial {
    /// The connection will come from the IP address `from`, if that can reach the peer.
    pub(super) fn new(from: IpAddr, address: Address, timeout_per_ip: Duration) -> Self {
        let numeric = address.numeric();
        Self {
            from,
            address,
            timeout_per_ip,
            step: numeric.map_or(Step::Start, |_| Step::NextAddress),
            deadline_ms: None,
            untried: numeric.into_iter().collect(),
            failures: Vec::new(),
        }
    }

    pub(super) fn address(&self) -> &Address {
        &self.address
    }

    pub(super) fn deadline_ms(&self) -> Option<u64> {
        self.deadline_ms
    }

    /// The socket that is connecting.
    pub(super) fn socket(&self) -> Option<&PeerSocket> {
        match &self.step {
            Step::Connecting(_, socket) => Some(socket),
            _ => None,
        }
    }

    /// Returns the connected socket, or `None` while the dial waits for a lookup, its socket or its deadline.
    pub(super) fn poll(
        &mut self,
        now_ms: u64,
        resolver: &mut Resolver,
    ) -> io::Result<Option<PeerSocket>> {
        let after = |timeout: Duration| Some(now_ms + timeout.as_millis() as u64);
        loop {
            let is_overdue = self.deadline_ms.is_some_and(|at_ms| now_ms >= at_ms);
            match std::mem::replace(&mut self.step, Step::NextAddress) {
                Step::Start => {
                    self.deadline_ms = after(resolver.look_up(&self.address));
                    self.step = Step::Resolving;
                }
                Step::Resolving if resolver.is_looking_up(&self.address) && !is_overdue => {
                    self.step = Step::Resolving;
                    return Ok(None);
                }
                Step::Resolving => self.untried = resolver.addresses(&self.address)?.into(),
                Step::NextAddress => {
                    let to = self.untried.pop_front().ok_or_else(|| self.error())?;
                    self.deadline_ms = self.deadline_ms.and(after(self.timeout_per_ip));
                    match PeerSocket::connect(self.from, to) {
                        Ok(socket) => self.step = Step::Connecting(to.ip(), socket),
                        Err(error) => self.failures.push((to.ip(), error)),
                    }
                }
                Step::Connecting(ip, mut socket) => match socket.check_connected() {
                    Ok(()) => return Ok(Some(socket)),
                    Err(error) if error.kind() != io::ErrorKind::WouldBlock => {
                        self.failures.push((ip, error));
                    }
                    Err(_) if is_overdue => {
                        self.failures.push((ip, io::ErrorKind::TimedOut.into()))
                    }
                    Err(_) => {
                        self.step = Step::Connecting(ip, socket);
                        return Ok(None);
                    }
                },
            }
        }
    }

    /// Sums up the failures of all addresses.
    fn error(&mut self) -> io::Error {
        if self.address.numeric().is_some()
            && let Some((_, error)) = self.failures.pop()
        {
            return error;
        }
        // Prefer TimedOut: the peer may be alive at the address that did not reply.
        let kind = [io::ErrorKind::TimedOut, io::ErrorKind::ConnectionRefused]
            .into_iter()
            .find(|&kind| self.failures.iter().any(|(_, error)| error.kind() == kind));
        let causes = self.failures.iter();
        let mut causes = Vec::from_iter(causes.map(|(ip, error)| format!("{ip}: {error}")));
        // Only changed errors are logged, so the order must not depend on round-robin DNS.
        causes.sort();
        io::Error::new(kind.unwrap_or(io::ErrorKind::Other), causes.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use ticketing_core::channels::Doorbell;

    use super::*;
    use crate::runtime::Ring;

    const TIMEOUT_MS: u64 = 500;

    /// Dials a name that has resolved to `addresses`. Time passes only when a socket does not answer.
    fn dial(addresses: &[SocketAddr], silent: SocketAddr) -> io::Result<u64> {
        let (mut ring, doorbell) = (Ring::new()?, Doorbell::new());
        let (name, timeout) = ("peer:1".parse().unwrap(), Duration::from_millis(TIMEOUT_MS));
        let mut dial = Dial::new([127, 0, 0, 1].into(), name, timeout);
        (dial.step, dial.deadline_ms) = (Step::NextAddress, Some(0));
        dial.untried.extend(addresses);
        let (mut resolver, mut now_ms) = (Resolver::new(&doorbell), 0);
        while dial.poll(now_ms, &mut resolver)?.is_none() {
            ring.watch(dial.socket().unwrap(), 0);
            if matches!(dial.step, Step::Connecting(ip, _) if ip == silent.ip()) {
                now_ms = dial.deadline_ms().unwrap();
                continue;
            }
            ring.wait(&doorbell, None)?;
            while ring.next_completion().is_some() {}
        }
        Ok(now_ms)
    }

    #[test]
    fn tries_each_address_of_a_name_for_a_limited_time() {
        let listeners = ["127.0.0.2:0", "127.0.0.3:0"].map(|ip| TcpListener::bind(ip).unwrap());
        let [open, silent] = listeners
            .each_ref()
            .map(|listener| listener.local_addr().unwrap());
        // A listener with a full backlog ignores connection attempts.
        rustix::net::listen(&listeners[1], 0).unwrap();
        let _queued = TcpStream::connect(silent).unwrap();
        let closed = SocketAddr::from(([127, 0, 0, 4], 1));

        assert_eq!(dial(&[closed, silent, open], silent).unwrap(), TIMEOUT_MS);
        let refused = dial(&[closed], silent).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
        // One refusal does not show that the peer is dead.
        let error = dial(&[closed, silent], silent).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        let causes = "127.0.0.3: timed out, 127.0.0.4: Connection refused";
        assert!(error.to_string().starts_with(causes), "{error}");
    }
}
