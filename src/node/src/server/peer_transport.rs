//! The driver of [`Peers`]: opens and closes its connections, and moves their bytes.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ticketing_core::address::Address;
use ticketing_core::auth::shared::Shared;
use ticketing_core::channels::Doorbell;
use ticketing_core::channels::admin::RelayChannel;
use ticketing_core::fatal::{Fatal, FatalError};
use ticketing_core::peers::{Action, ConnectionId, Peers};
use ticketing_security::auth_log::{self, Port};
use ticketing_security::tls::PeerTls;

use super::dial::Dial;
use super::resolver::Resolver;
use crate::limits::{HANDSHAKE_SLICE, PEER_REDIAL_MAX_MS};
use crate::runtime::{Clock, Helpers, PeerSocket, Ring};
use crate::security::tls_session::TlsSession;

/// The network settings of a cluster node.
#[derive(Debug)]
pub(super) struct TransportSetup {
    pub(super) listen: SocketAddr,
    pub(super) tls: Option<Shared<PeerTls>>,
    pub(super) allow_cleartext: bool,
    /// `None` if the node has no admin server. Its messages ring the consensus thread's doorbell.
    pub(super) admin: Option<RelayChannel>,
}

/// The sockets of the replica's peer connections. A socket's token in the ring is its connection's ID.
pub(super) struct PeerTransport {
    setup: TransportSetup,
    /// Has one `accept` running, and gets the listener back with its result.
    acceptor: Helpers<(TcpListener, TcpStream, SocketAddr)>,
    resolver: Resolver,
    dials: BTreeMap<ConnectionId, Dial>,
    streams: BTreeMap<ConnectionId, Stream>,
    /// The unauthenticated connections that are ready, in FIFO order. Their TLS handshakes are
    /// expensive, and any host can ask for them.
    handshakes: VecDeque<ConnectionId>,
    doorbell: Arc<Doorbell>,
    clock: Clock,
}

/// An established connection.
struct Stream {
    socket: PeerSocket,
    tls: Option<TlsSession>,
}

impl PeerTransport {
    pub(super) fn start(
        setup: TransportSetup,
        doorbell: &Arc<Doorbell>,
        clock: Clock,
    ) -> Result<Self, FatalError> {
        let listen = setup.listen;
        let listener = PeerSocket::listen(listen).map_err(|error| {
            Fatal::Listen.error(format_args!(
                "cannot listen for peers on {listen}: {error}; is another process using it?"
            ))
        })?;
        let acceptor = Helpers::new(doorbell);
        acceptor.start(|| accept(listener));
        Ok(Self {
            setup,
            acceptor,
            resolver: Resolver::new(doorbell),
            dials: BTreeMap::new(),
            streams: BTreeMap::new(),
            handshakes: VecDeque::new(),
            doorbell: Arc::clone(doorbell),
            clock,
        })
    }

    /// Reads and writes a connection, or queues it for [`Self::poll`] if it is unauthenticated.
    pub(super) fn socket_ready(&mut self, id: ConnectionId, peers: &mut Peers, ring: &mut Ring) {
        if !peers.is_unauthenticated(id) {
            self.transfer(id, peers, ring, Stream::write_and_read);
        } else if !self.handshakes.contains(&id) {
            self.handshakes.push_back(id);
        }
    }

    /// Continues the dials and the handshakes, and takes one new connection and one admin message.
    /// Rings the doorbell if more work may be left.
    pub(super) fn poll(&mut self, peers: &mut Peers, ring: &mut Ring) {
        self.resolver.poll_helpers();
        for (id, dial) in std::mem::take(&mut self.dials) {
            self.continue_dial(id, dial, peers, ring);
        }
        if let Some((listener, stream, from)) = self.acceptor.next_result() {
            self.acceptor.start(|| accept(listener));
            let id = peers.accepted(self.clock.now_us(), from);
            let opened = PeerSocket::new(stream).and_then(|socket| self.open(socket, None, peers));
            self.add_stream(id, opened, peers, ring);
        }
        if let Some((to, message)) = self.setup.admin.as_ref().and_then(RelayChannel::try_recv) {
            peers.send_admin_message(to, &message);
            self.doorbell.ring();
        }
        let mut slice_began = None;
        while let Some(id) = self.handshakes.pop_front() {
            let began = *slice_began.get_or_insert_with(Instant::now);
            self.transfer(id, peers, ring, Stream::write_and_read);
            if began.elapsed() >= HANDSHAKE_SLICE {
                break;
            }
        }
    }

    /// When to call [`Self::poll`] if nothing else happens.
    pub(super) fn next_deadline_ms(&self) -> Option<u64> {
        match self.handshakes.is_empty() {
            true => self.dials.values().filter_map(Dial::deadline_ms).min(),
            false => Some(0),
        }
    }

    pub(super) fn start_actions(&mut self, peers: &mut Peers, ring: &mut Ring) {
        while let Some(action) = peers.poll_action() {
            match action {
                Action::Dial(id, address, timeout) => match self.dial(address, timeout) {
                    Ok(dial) => self.continue_dial(id, dial, peers, ring),
                    Err(error) => peers.closed(self.clock.now_us(), id, error),
                },
                Action::Write(id) => self.transfer(id, peers, ring, Stream::write),
                Action::Read(id) => self.socket_ready(id, peers, ring),
                Action::Finish(id) => {
                    if let Some(stream) = self.streams.get(&id) {
                        stream.socket.finish();
                    }
                }
                Action::LogAuthFailure(_, from, reason) => {
                    auth_log::failed(Port::Peer, from, reason);
                }
                Action::Close(id) => {
                    self.dials.remove(&id);
                    self.streams.remove(&id);
                }
            }
        }
        while let Some((from, message)) = peers.poll_admin_message() {
            if let Some(admin) = &self.setup.admin {
                admin.send(from, message);
            }
        }
    }

    fn dial(&mut self, address: Address, timeout_per_ip: Duration) -> io::Result<Dial> {
        // Addresses from admin commands and gossip have not passed the config's checks.
        if self.setup.tls.is_none() && !self.setup.allow_cleartext && !address.host.is_loopback() {
            return Err(io::Error::other(
                "a non-loopback address requires [peers.tls], or allow_cleartext = true",
            ));
        }
        Ok(Dial::new(self.setup.listen.ip(), address, timeout_per_ip))
    }

    fn continue_dial(
        &mut self,
        id: ConnectionId,
        mut dial: Dial,
        peers: &mut Peers,
        ring: &mut Ring,
    ) {
        let connected = dial.poll(self.clock.now_ms(), &mut self.resolver);
        let Some(connected) = connected.transpose() else {
            if let Some(socket) = dial.socket() {
                ring.watch(socket, id.0);
            }
            self.dials.insert(id, dial);
            return;
        };
        let opened = connected.and_then(|socket| self.open(socket, Some(dial.address()), peers));
        if opened.is_ok() {
            peers.connected(self.clock.now_us(), id);
        }
        self.add_stream(id, opened, peers, ring);
    }

    /// `dialed` is `None` for an inbound connection.
    fn open(
        &self,
        socket: PeerSocket,
        dialed: Option<&Address>,
        peers: &Peers,
    ) -> io::Result<Stream> {
        socket.fail_if_stalled(peers.send_timeout())?;
        let tls = self.setup.tls.as_ref().map(|tls| match dialed {
            Some(address) => TlsSession::connect(&tls.get(), &address.host),
            None => TlsSession::accept(tls.get().inbound()),
        });
        Ok(Stream {
            socket,
            tls: tls.transpose()?,
        })
    }

    fn add_stream(
        &mut self,
        id: ConnectionId,
        opened: io::Result<Stream>,
        peers: &mut Peers,
        ring: &mut Ring,
    ) {
        match opened {
            Ok(stream) => {
                self.streams.insert(id, stream);
                self.socket_ready(id, peers, ring);
            }
            Err(error) => peers.closed(self.clock.now_us(), id, error),
        }
    }

    /// Calls `call` on an established connection, and has the ring watch it if it would block.
    fn transfer(
        &mut self,
        id: ConnectionId,
        peers: &mut Peers,
        ring: &mut Ring,
        call: fn(&mut Stream, ConnectionId, &mut Peers, Clock) -> io::Result<()>,
    ) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        match call(stream, id, peers, self.clock) {
            Ok(()) => ring.watch(&stream.socket, id.0),
            Err(error) => peers.closed(self.clock.now_us(), id, error),
        }
    }
}

impl Stream {
    /// Writes until the output is empty or the socket would block.
    fn write(&mut self, id: ConnectionId, peers: &mut Peers, _: Clock) -> io::Result<()> {
        while let output @ [_, ..] = peers.output(id) {
            let result = match &mut self.tls {
                Some(tls) => tls.write(&mut self.socket, output),
                None => self.socket.write(output),
            };
            match result {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(count) => peers.written(id, count),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Also reads until [`Peers`] pauses the connection or the socket would block.
    fn write_and_read(
        &mut self,
        id: ConnectionId,
        peers: &mut Peers,
        clock: Clock,
    ) -> io::Result<()> {
        self.write(id, peers, clock)?;
        while let Some(buffer) = peers.read_buffer(id) {
            let result = match &mut self.tls {
                Some(tls) => tls.read(&mut self.socket, buffer),
                None => self.socket.read(buffer),
            };
            match result {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(count) => peers.received(clock.now_us(), id, count),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// Blocks until a connection arrives.
fn accept(listener: TcpListener) -> (TcpListener, TcpStream, SocketAddr) {
    loop {
        match listener.accept() {
            Ok((stream, from)) => {
                let from = SocketAddr::new(from.ip().to_canonical(), from.port());
                return (listener, stream, from);
            }
            // File descriptors have probably run out.
            Err(_) => std::thread::sleep(Duration::from_millis(PEER_REDIAL_MAX_MS)),
        }
    }
}

#[cfg(test)]
mod tests;
