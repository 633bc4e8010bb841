//! The driver of [`Peers`]: opens and closes its connections, and moves their bytes.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender};
use ticketing_core::address::{Address, Host};
use ticketing_core::auth::shared::Shared;
use ticketing_core::channels::Doorbell;
use ticketing_core::channels::admin::RelayChannel;
use ticketing_core::fatal::Fatal;
use ticketing_core::peers::{Action, ConnectionId, Peers};
use ticketing_security::auth_log::{self, Port};
use ticketing_security::tls::PeerTls;

use super::exit::exit;
use super::resolver::Resolver;
use crate::limits::{HANDSHAKE_SLICE, PEER_ACCEPTS_PER_TURN, PEER_REDIAL_MAX_MS};
use crate::runtime::{self, Clock, Helpers, PeerSocket, Ring};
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
    accepted: Receiver<(TcpStream, SocketAddr)>,
    dialer: Helpers<(ConnectionId, io::Result<TcpStream>)>,
    resolver: Resolver,
    /// The host of each dial in progress. Closing a connection removes it, which discards the dial's result.
    dials: BTreeMap<ConnectionId, Host>,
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
    pub(super) fn start(setup: TransportSetup, doorbell: &Arc<Doorbell>, clock: Clock) -> Self {
        let listen = setup.listen;
        let listener = runtime::listen(listen).unwrap_or_else(|error| {
            let remedy = "is another process using it?";
            exit(
                Fatal::Listen,
                format_args!("cannot listen for peers on {listen}: {error}; {remedy}"),
            )
        });
        let (sender, accepted) = crossbeam_channel::bounded(PEER_ACCEPTS_PER_TURN);
        let bell = Arc::clone(doorbell);
        let accept = move || accept(&listener, &sender, &bell);
        if let Err(error) = runtime::spawn_thread("peer-accept", accept) {
            let cause = format!("cannot start the thread that accepts peers: {error}");
            exit(
                Fatal::Executor,
                format_args!("{cause}; raise TasksMax (ulimit -u)"),
            );
        }
        Self {
            setup,
            accepted,
            dialer: Helpers::new(doorbell),
            resolver: Resolver::default(),
            dials: BTreeMap::new(),
            streams: BTreeMap::new(),
            handshakes: VecDeque::new(),
            doorbell: Arc::clone(doorbell),
            clock,
        }
    }

    /// Reads and writes a connection, or queues it for [`Self::poll`] if it is unauthenticated.
    pub(super) fn socket_ready(&mut self, id: ConnectionId, peers: &mut Peers, ring: &mut Ring) {
        if !peers.is_unauthenticated(id) {
            self.transfer(id, peers, ring);
        } else if !self.handshakes.contains(&id) {
            self.handshakes.push_back(id);
            self.doorbell.ring();
        }
    }

    /// Takes new connections and one admin message, and spends one time slice on handshakes. Rings the
    /// doorbell if work may be left.
    pub(super) fn poll(&mut self, peers: &mut Peers, ring: &mut Ring) {
        while let Some((id, result)) = self.dialer.next_result() {
            if let Some(host) = self.dials.remove(&id) {
                match result.and_then(|stream| self.open(id, stream, Some(&host), peers)) {
                    Ok(()) => peers.connected(self.clock.now_us(), id),
                    Err(error) => peers.closed(self.clock.now_us(), id, error),
                }
                self.transfer(id, peers, ring);
            }
        }
        for (stream, from) in Vec::from_iter(self.accepted.try_iter().take(PEER_ACCEPTS_PER_TURN)) {
            let id = peers.accepted(self.clock.now_us(), from);
            // `accepted` has queued a write of the hello, which will also start the reads.
            if let Err(error) = self.open(id, stream, None, peers) {
                peers.closed(self.clock.now_us(), id, error);
            }
        }
        if let Some((to, message)) = self.setup.admin.as_ref().and_then(RelayChannel::try_recv) {
            peers.send_admin_message(to, &message);
            self.doorbell.ring();
        }
        let mut slice_began = None;
        while let Some(id) = self.handshakes.pop_front() {
            let began = *slice_began.get_or_insert_with(Instant::now);
            self.transfer(id, peers, ring);
            if began.elapsed() >= HANDSHAKE_SLICE {
                return self.doorbell.ring();
            }
        }
    }

    pub(super) fn start_actions(&mut self, peers: &mut Peers, ring: &mut Ring) {
        while let Some(action) = peers.poll_action() {
            match action {
                Action::Dial(id, address, timeout) => self.dial(id, address, timeout, peers),
                Action::Write(id) | Action::Read(id) => self.socket_ready(id, peers, ring),
                Action::Finish(id) => {
                    if let Some(stream) = self.streams.get(&id) {
                        stream.socket.finish();
                    }
                }
                Action::LogAuthFailure(_, from, cause) => auth_log::failed(Port::Peer, from, cause),
                Action::Close(id) => {
                    self.dials.remove(&id);
                    self.streams.remove(&id);
                    self.handshakes.retain(|&queued| queued != id);
                }
            }
        }
        while let Some((from, message)) = peers.poll_admin_message() {
            if let Some(admin) = &self.setup.admin {
                admin.send(from, message);
            }
        }
    }

    fn dial(&mut self, id: ConnectionId, address: Address, timeout: Duration, peers: &mut Peers) {
        // Addresses from admin commands and gossip have not passed the config's checks.
        if self.setup.tls.is_none() && !self.setup.allow_cleartext && !address.host.is_loopback() {
            let cause = "a non-loopback address requires [peers.tls], or allow_cleartext = true";
            return peers.closed(self.clock.now_us(), id, io::Error::other(cause));
        }
        self.dials.insert(id, address.host.clone());
        let connect = self.resolver.dial(self.setup.listen.ip(), address, timeout);
        self.dialer.start(move || (id, connect()));
    }

    /// `dialed` is `None` for an inbound connection.
    fn open(
        &mut self,
        id: ConnectionId,
        stream: TcpStream,
        dialed: Option<&Host>,
        peers: &Peers,
    ) -> io::Result<()> {
        let socket = PeerSocket::new(stream, id.0, peers.send_timeout())?;
        let tls = match (&self.setup.tls, dialed) {
            (Some(tls), Some(host)) => Some(TlsSession::connect(&tls.get(), host)?),
            (Some(tls), None) => Some(TlsSession::accept(tls.get().inbound())?),
            (None, _) => None,
        };
        self.streams.insert(id, Stream { socket, tls });
        Ok(())
    }

    fn transfer(&mut self, id: ConnectionId, peers: &mut Peers, ring: &mut Ring) {
        if let Some(stream) = self.streams.get_mut(&id)
            && let Err(error) = stream.transfer(id, peers, ring, self.clock)
        {
            peers.closed(self.clock.now_us(), id, error);
        }
    }
}

impl Stream {
    /// Writes and then reads, each until the socket would block or [`Peers`] offers no buffer.
    fn transfer(
        &mut self,
        id: ConnectionId,
        peers: &mut Peers,
        ring: &mut Ring,
        clock: Clock,
    ) -> io::Result<()> {
        let socket = &mut self.socket.on(ring);
        while let output @ [_, ..] = peers.output(id) {
            let result = match &mut self.tls {
                Some(tls) => tls.write(socket, output),
                None => socket.write(output),
            };
            match result {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(count) => peers.written(id, count),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        while let Some(buffer) = peers.read_buffer(id) {
            let result = match &mut self.tls {
                Some(tls) => tls.read(socket, buffer),
                None => socket.read(buffer),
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

/// Runs on its own thread. A poll in the ring would keep the port open after the process has died, and
/// the peers detect that death by a refused connection.
fn accept(listener: &TcpListener, sender: &Sender<(TcpStream, SocketAddr)>, doorbell: &Doorbell) {
    for accepted in listener.incoming() {
        match accepted.map(|stream| (stream.peer_addr(), stream)) {
            Ok((Ok(mut from), stream)) => {
                from.set_ip(from.ip().to_canonical());
                if sender.send((stream, from)).is_err() {
                    return;
                }
                doorbell.ring();
            }
            // The caller has already reset the connection.
            Ok((Err(_), _)) => {}
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
            // File descriptors have probably run out.
            Err(error) => {
                tracing::warn!("cannot accept a peer connection: {error}");
                std::thread::sleep(Duration::from_millis(PEER_REDIAL_MAX_MS));
            }
        }
    }
}

#[cfg(test)]
mod tests;
