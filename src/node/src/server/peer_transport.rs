//! The glommio driver of [`Peers`]: one task per connection moves bytes and does TLS.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use futures_lite::future;
use ticketing_core::address::Address;
use ticketing_core::auth::shared::Shared;
use ticketing_core::channels::admin::RelayChannel;
use ticketing_core::peers::{Action, ConnectionId, Peers};
use ticketing_core::replica::Replica;
use ticketing_security::auth_log::{self, Port};
use ticketing_security::tls::PeerTls;

use super::resolver::Resolver;
use crate::limits::{HANDSHAKE_SLICE, PEER_REDIAL_MAX_MS};
use crate::runtime::{self, Clock, ThreadedListener, Throttle, spawn_local};
use crate::security::stream::ClientStream;

/// Bytes read from one peer before its task yields to the others.
const PEER_YIELD_BYTES: usize = 1 << 20;

/// The network settings of a cluster node.
#[derive(Debug)]
pub struct TransportSetup {
    pub(super) listen: SocketAddr,
    pub(super) tls: Option<Shared<PeerTls>>,
    pub(super) allow_cleartext: bool,
    /// `None` if the node has no admin server.
    pub(super) admin: Option<RelayChannel>,
}

/// The sockets of the replica's peer connections.
pub(super) struct PeerTransport(Rc<Transport>);

struct Transport {
    // Weak, because glommio leaks detached tasks when the executor ends.
    replica: Weak<RefCell<Replica>>,
    setup: TransportSetup,
    resolver: Resolver,
    /// Keeps the TLS handshakes of unauthenticated callers from delaying consensus.
    throttle: Throttle,
    clock: Clock,
    tasks: RefCell<BTreeMap<ConnectionId, Task>>,
}

/// A connection's task. It exits when this entry is removed.
#[derive(Default)]
struct Task {
    waker: Option<Waker>,
    stream: Option<Rc<ClientStream>>,
}

impl PeerTransport {
    pub(super) fn start(
        replica: Rc<RefCell<Replica>>,
        setup: TransportSetup,
        clock: Clock,
    ) -> io::Result<Self> {
        let listener = ThreadedListener::bind(setup.listen)?;
        let transport = Rc::new(Transport {
            replica: Rc::downgrade(&replica),
            setup,
            resolver: Resolver::default(),
            throttle: Throttle::new(HANDSHAKE_SLICE),
            clock,
            tasks: RefCell::default(),
        });
        spawn_local(Rc::clone(&transport).accept(listener));
        spawn_local(Rc::clone(&transport).send_admin_messages());
        Ok(Self(transport))
    }

    /// Executes the pending actions. The replica must not be borrowed.
    pub(super) fn flush(&self) {
        self.0.with_peers(|_| ());
    }
}

impl Transport {
    /// Calls `call`, then executes the pending actions. Returns `None` if the replica has stopped.
    fn with_peers<T>(self: &Rc<Self>, call: impl FnOnce(&mut Peers) -> T) -> Option<T> {
        let replica = self.replica.upgrade()?;
        let mut replica = replica.borrow_mut();
        let peers = replica.peers_mut()?;
        let result = call(peers);
        while let Some(action) = peers.poll_action() {
            self.execute(action);
        }
        while let Some((from, message)) = peers.poll_admin_message() {
            if let Some(admin) = &self.setup.admin {
                admin.send(from, message);
            }
        }
        Some(result)
    }

    fn execute(self: &Rc<Self>, action: Action) -> Option<()> {
        let tasks = &self.tasks;
        match action {
            Action::Dial(id, address, timeout) => {
                self.spawn(id, Rc::clone(self).dial(id, address, timeout))
            }
            Action::Read(id) | Action::Write(id) => {
                tasks.borrow().get(&id)?.waker.as_ref()?.wake_by_ref()
            }
            Action::Finish(id) => tasks.borrow().get(&id)?.stream.as_ref()?.finish(),
            Action::LogAuthFailure(_, from, reason) => auth_log::failed(Port::Peer, from, reason),
            Action::Close(id) => {
                let task = tasks.borrow_mut().remove(&id)?;
                task.waker?.wake();
                task.stream?.close();
            }
        }
        Some(())
    }

    async fn send_admin_messages(self: Rc<Self>) -> Option<()> {
        loop {
            let (to, message) = self.setup.admin.as_ref()?.recv().await;
            self.with_peers(|peers| peers.send_admin_message(to, &message))?;
            runtime::yield_to_reactor().await;
        }
    }

    async fn accept(self: Rc<Self>, listener: ThreadedListener) -> Option<()> {
        loop {
            let Ok(socket) = listener.accept().await else {
                // File descriptors have probably run out.
                runtime::sleep(Duration::from_millis(PEER_REDIAL_MAX_MS)).await;
                continue;
            };
            let Some(from) = socket.peer_addr() else {
                continue;
            };
            self.with_peers(|peers| {
                let id = peers.accepted(self.clock.now_us(), from);
                let stream =
                    socket.fail_if_stalled(peers.send_timeout()).and_then(|()| {
                        match &self.setup.tls {
                            None => Ok(ClientStream::Plain(socket)),
                            Some(tls) => ClientStream::accept(tls.get().inbound(), socket),
                        }
                    });
                let this = Rc::clone(&self);
                self.spawn(id, async move { this.run(id, stream?).await });
            })?;
        }
    }

    async fn dial(
        self: Rc<Self>,
        id: ConnectionId,
        address: Address,
        timeout: Duration,
    ) -> io::Result<()> {
        // Addresses from admin commands and gossip have not passed the config's checks.
        if self.setup.tls.is_none() && !self.setup.allow_cleartext && !address.host.is_loopback() {
            return Err(io::Error::other(
                "a non-loopback address requires [peers.tls], or allow_cleartext = true",
            ));
        }
        let socket = self
            .resolver
            .connect(self.setup.listen, &address, timeout)
            .await?;
        self.with_peers(|peers| socket.fail_if_stalled(peers.send_timeout()))
            .transpose()?;
        let stream = match &self.setup.tls {
            None => ClientStream::Plain(socket),
            Some(tls) => ClientStream::connect(&tls.get(), socket, &address.host)?,
        };
        self.with_peers(|peers| peers.connected(self.clock.now_us(), id));
        self.run(id, stream).await
    }

    /// Runs `work` until it fails or the state machine closes the connection.
    fn spawn(
        self: &Rc<Self>,
        id: ConnectionId,
        work: impl Future<Output = io::Result<()>> + 'static,
    ) {
        self.tasks.borrow_mut().insert(id, Task::default());
        let this = Rc::clone(self);
        spawn_local(async move {
            let closed = poll_fn(|cx| match this.tasks.borrow_mut().get_mut(&id) {
                None => Poll::Ready(Ok(())),
                Some(task) => {
                    task.waker.get_or_insert_with(|| cx.waker().clone());
                    Poll::Pending
                }
            });
            if let Err(error) = future::or(closed, work).await {
                this.with_peers(|peers| peers.closed(this.clock.now_us(), id, error));
            }
        });
    }

    async fn run(self: Rc<Self>, id: ConnectionId, stream: ClientStream) -> io::Result<()> {
        let stream = Rc::new(stream);
        if let Some(task) = self.tasks.borrow_mut().get_mut(&id) {
            task.stream = Some(Rc::clone(&stream));
        }
        let transfer = || {
            poll_fn(|cx| {
                self.with_peers(|peers| self.poll_io(cx, peers, id, &stream))
                    .unwrap_or_else(|| Poll::Ready(Err(io::ErrorKind::NotConnected.into())))
            })
        };
        while self.with_peers(|peers| peers.is_unauthenticated(id)) == Some(true) {
            self.throttle.run(transfer()).await?;
        }
        let mut bytes_since_yield = 0;
        loop {
            bytes_since_yield += transfer().await?;
            if bytes_since_yield >= PEER_YIELD_BYTES {
                bytes_since_yield = 0;
                runtime::yield_to_reactor().await;
            }
        }
    }

    /// Writes as much as possible, then reads once. Returns the number of bytes read.
    fn poll_io(
        &self,
        cx: &mut Context<'_>,
        peers: &mut Peers,
        id: ConnectionId,
        stream: &ClientStream,
    ) -> Poll<io::Result<usize>> {
        while let output @ [_, ..] = peers.output(id) {
            match stream.poll_write(cx, output)? {
                Poll::Pending => break,
                Poll::Ready(0) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                Poll::Ready(count) => peers.written(id, count),
            }
        }
        let Some(buffer) = peers.read_buffer(id) else {
            return Poll::Pending;
        };
        let count = ready!(stream.poll_read(cx, buffer))?;
        if count == 0 {
            return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
        }
        peers.received(self.clock.now_us(), id, count);
        Poll::Ready(Ok(count))
    }
}
