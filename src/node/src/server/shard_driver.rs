//! Runs a [`Shard`] on glommio: one task for its turns, one that accepts, and one per connection
//! for the handshake and reads.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use futures_lite::future::yield_now;
use hashbrown::HashMap;
use ticketing_core::auth::credentials::Login;
use ticketing_core::fatal::Fatal;
use ticketing_core::locks::Refusal;
use ticketing_core::metrics::counters::ShardCounters;
use ticketing_core::shard::{Action, ConnectionId, Event, Setup, Shard};
use ticketing_security::auth_log::{self, Port};

use super::exit::{exit, exit_with};
use crate::config::MemoryBudget;
use crate::limits::{CLIENT_PROBE_INTERVAL, HANDSHAKE_SLICE, READ_BUFFER_BYTES};
use crate::runtime::{self, Alarm, Clock, Listener, Socket, Throttle};
use crate::security::capacity::Admission;
use crate::security::handshake::{self, Failure, HandshakeConfig};
use crate::security::stream::ClientStream;

/// Bytes read from one client before its task yields, so that a flood cannot starve other clients.
const CLIENT_YIELD_BYTES: usize = 128 * 1024;
/// Likewise for the number of reads. A TLS read takes 4 KiB, however little plaintext that holds.
const CLIENT_YIELD_READS: usize = 32;

/// Backoff after a failed accept, which would otherwise spin while file descriptors are exhausted.
const ACCEPT_PAUSE: Duration = Duration::from_millis(10);

/// How often accepting checks whether evicted connections have closed.
const EVICTION_PAUSE: Duration = Duration::from_micros(100);

struct Driver {
    shard: Shard,
    clock: Clock,
    counters: Arc<ShardCounters>,
    sockets: HashMap<ConnectionId, Client>,
    /// Counts completed turns.
    turn: u64,
    credentials_version: Option<u64>,
    read_buffer: Vec<u8>,
    tcp_timeout: Duration,
    /// The time of the first read since the last turn.
    read_since_us: Option<u64>,
    /// The number of held locks at which the memory may run out. `None` once that is logged.
    locks_alarm: Option<u64>,
}

struct Client {
    /// Boxed, because `Driver::sockets` has spare capacity and never shrinks.
    stream: Box<ClientStream>,
    /// Wakes the connection's task.
    waker: Waker,
    /// The value of `Driver::turn` at the last read.
    read_in_turn: Option<u64>,
    /// Whether the last write left output behind.
    is_blocked: bool,
}

impl Client {
    fn new(stream: Box<ClientStream>, waker: Waker) -> Self {
        Self {
            stream,
            waker,
            read_in_turn: None,
            is_blocked: false,
        }
    }
}

/// Runs a shard until shutdown is complete.
pub(super) async fn run(
    setup: Setup,
    clock: Clock,
    address: SocketAddr,
    gate: HandshakeConfig,
    memory: MemoryBudget,
) {
    let (doorbell, flags) = (Arc::clone(&setup.doorbell), Arc::clone(&setup.flags));
    let counters = Arc::clone(&setup.counters);
    let tcp_timeout = Duration::from_millis(setup.limits.silence_ms.into()) + CLIENT_PROBE_INTERVAL;
    let backlog_wait = Duration::from_millis(setup.limits.backlog_wait_ms);
    // The margin allows for an uneven distribution of keys, and the capacity is a worst case.
    let locks_alarm = Some(memory.locks_capacity() * 3 / 2 / setup.to_shards.len() as u64);
    let shard = Shard::new(setup, clock.now_us());
    let driver = Driver {
        locks_alarm,
        ..Driver::new(shard, clock, counters, tcp_timeout)
    };
    let driver = Rc::new(RefCell::new(driver));
    let listen = || {
        let listener = Listener::with_buffers(address, memory.socket_buffer_bytes())
            .unwrap_or_else(|error| {
                exit(
                    Fatal::Listen,
                    format_args!(
                        "cannot listen on {address}: {error}; is another process using it?"
                    ),
                )
            });
        flags.shard_listens();
        runtime::spawn_local(accept(
            Rc::clone(&driver),
            listener,
            gate.clone(),
            backlog_wait,
        ));
    };
    let mut alarm = Alarm::default();
    loop {
        let deadline_ms = driver.borrow().shard.next_deadline_ms();
        let mut waited = false;
        poll_fn(|cx| {
            if doorbell.poll_rung(cx).is_ready()
                || alarm.poll_due(cx, &clock, deadline_ms).is_ready()
            {
                return Poll::Ready(());
            }
            waited = true;
            Poll::Pending
        })
        .await;
        if !waited {
            // Yield to I/O, because messages from other cores can keep this loop busy indefinitely.
            runtime::yield_to_reactor().await;
        }
        // Let the connections that the reactor found ready read first. They may hold a close, a
        // resume or a heartbeat that must stop this turn from sending a grant or firing a timer.
        yield_now().await;
        // Those reads rang the doorbell, but need no turn other than this one.
        doorbell.clear();
        driver.borrow_mut().apply_reload(&gate);
        if driver.borrow_mut().turn(listen).is_break() {
            return;
        }
    }
}

async fn accept(
    driver: Rc<RefCell<Driver>>,
    listener: Listener,
    gate: HandshakeConfig,
    backlog_wait: Duration,
) {
    let (gate, throttle) = (Rc::new(gate), Rc::new(Throttle::new(HANDSHAKE_SLICE)));
    loop {
        while gate.capacity.is_backlogged() {
            runtime::sleep(EVICTION_PAUSE).await;
        }
        // Accepts alternate with the handshakes in progress, so that those finish quickly.
        // Otherwise a burst would have them all advance together, and all time out.
        match throttle.run(listener.accept()).await {
            Ok(socket) if socket.age().is_ok_and(|age| age > backlog_wait) => {
                let counters = &driver.borrow().counters;
                counters.accepted.add(1);
                counters.refusals(Refusal::ListenBacklog).add(1);
                socket.close();
            }
            Ok(socket) => {
                let admitted = driver.borrow_mut().admit(&socket, &gate);
                if let Some(admitted) = admitted {
                    let stream = open_stream(socket, &gate, driver.borrow().tcp_timeout);
                    let (driver, throttle) = (Rc::clone(&driver), Rc::clone(&throttle));
                    runtime::spawn_local(connection(
                        driver,
                        Box::new(stream),
                        admitted,
                        Rc::clone(&gate),
                        throttle,
                    ));
                } else {
                    socket.close();
                }
            }
            Err(error) => {
                driver.borrow().counters.accept_errors.add(1);
                tracing::warn!("cannot accept a connection: {error}");
                runtime::sleep(ACCEPT_PAUSE).await;
            }
        }
        yield_now().await;
    }
}

fn open_stream(socket: Socket, gate: &HandshakeConfig, tcp_timeout: Duration) -> ClientStream {
    if let Err(error) = socket.fail_if_unreachable(tcp_timeout) {
        tracing::warn!("cannot set a client connection's TCP timeout: {error}");
    }
    match &gate.tls {
        None => ClientStream::Plain(socket),
        Some(tls) => ClientStream::accept(&tls.get(), socket).unwrap_or_else(|error| {
            exit(
                Fatal::Panic,
                format_args!("cannot create a TLS session: {error}"),
            )
        }),
    }
}

/// Large values stay behind pointers, because the task keeps room for them until it ends.
async fn connection(
    driver: Rc<RefCell<Driver>>,
    stream: Box<ClientStream>,
    (address, mut admission): (SocketAddr, Admission),
    gate: Rc<HandshakeConfig>,
    throttle: Rc<Throttle>,
) {
    let outcome = handshake::accept(&stream, &gate, &throttle, &mut admission).await;
    // A reload during the handshake has not seen this connection.
    let outcome = outcome.and_then(|mut login| {
        login
            .renew(&gate.credentials.get())
            .then_some(login)
            .ok_or(Failure::Refused)
    });
    let waker = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
    let Some(id) = driver
        .borrow_mut()
        .end_handshake(outcome, stream, waker, address)
    else {
        return;
    };
    let read = || {
        poll_fn(|cx| {
            let mut driver = driver.borrow_mut();
            driver.apply_reload(&gate);
            driver.poll_connection(id, cx)
        })
    };
    while read().await.is_continue() {
        runtime::yield_to_reactor().await;
    }
}

impl Driver {
    fn new(
        shard: Shard,
        clock: Clock,
        counters: Arc<ShardCounters>,
        tcp_timeout: Duration,
    ) -> Self {
        Self {
            shard,
            clock,
            counters,
            sockets: HashMap::new(),
            turn: 0,
            credentials_version: None,
            read_buffer: vec![0; READ_BUFFER_BYTES],
            tcp_timeout,
            read_since_us: None,
            locks_alarm: None,
        }
    }

    /// Returns `Break` once shutdown is complete.
    fn turn(&mut self, listen: impl Fn()) -> ControlFlow<()> {
        if let Some(since_us) = self.read_since_us.take() {
            self.counters
                .parse_us
                .record(self.clock.now_us() - since_us);
        }
        while let Some(message) = self.shard.next_message() {
            self.handle(Event::Message(message));
            if let Some(table) = self.shard.take_old_table() {
                runtime::spawn_blocking(|| drop(table));
            }
            // A leader keeps to its members' memory, but the state may predate this process.
            if self
                .locks_alarm
                .take_if(|it| self.shard.table().stats().held > *it)
                .is_some()
            {
                tracing::error!(
                    "the log holds more locks than this node has the memory for, so it could be \
                     killed; give it as much memory as the node that granted them"
                );
            }
        }
        let tick_us = self.clock.now_us();
        self.shard.tick(tick_us);
        let mut wrote = false;
        while let Some(action) = self.shard.poll_action() {
            match action {
                Action::Listen => listen(),
                Action::Write(id) => {
                    self.write(id);
                    wrote = true;
                }
                Action::ResumeReading(id) => {
                    if let Some(Client { waker, .. }) = self.sockets.get(&id) {
                        waker.wake_by_ref();
                    }
                }
                Action::Close(id) => self.close(id),
                Action::Stopped => return ControlFlow::Break(()),
            }
        }
        self.turn += 1;
        if wrote {
            self.counters.reply_us.record(self.clock.now_us() - tick_us);
        }
        ControlFlow::Continue(())
    }

    /// Precedes every read, so that no request is checked against replaced credentials.
    fn apply_reload(&mut self, gate: &HandshakeConfig) {
        let version = gate.credentials.version();
        if self.credentials_version.replace(version) != Some(version) {
            self.shard.set_credentials(gate.credentials.get());
        }
    }

    /// Decides whether a new socket may start its handshake.
    fn admit(
        &mut self,
        socket: &Socket,
        gate: &HandshakeConfig,
    ) -> Option<(SocketAddr, Admission)> {
        if !self.shard.admit_connection() {
            return None;
        }
        let address = socket.peer_addr();
        self.counters
            .handshakes_dropped
            .add(address.is_none().into());
        let (admission, limit) = address.map_or((None, None), |it| gate.capacity.admit(it.ip()));
        if let Some(limit) = limit {
            self.counters.refusals(limit).add(1);
        }
        if admission.is_none() {
            self.shard.handshake_failed();
        }
        address.zip(admission)
    }

    fn end_handshake(
        &mut self,
        outcome: Result<Login, Failure>,
        stream: Box<ClientStream>,
        waker: Waker,
        address: SocketAddr,
    ) -> Option<ConnectionId> {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
        let failure = match outcome {
            Ok(login) => {
                let id = self
                    .shard
                    .connect(self.clock.now_us(), Some(address.to_string()), login);
                self.sockets.insert(id, Client::new(stream, waker));
                return Some(id);
            }
            Err(failure) => failure,
        };
        match failure {
            Failure::Refused => self.counters.handshakes_refused.add(1),
            Failure::CredentialFull(_) => self
                .counters
                .refusals(Refusal::CredentialConnections)
                .add(1),
            Failure::Evicted | Failure::Io(_) => self.counters.handshakes_dropped.add(1),
        }
        match failure {
            // TCP health checks connect and hang up.
            Failure::Io(error)
                if matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe) => {}
            failure => auth_log::failed(Port::Client, address, failure),
        }
        self.shard.handshake_failed();
        stream.close();
        None
    }

    /// Continues a blocked write, then reads. Returns `Break` once the connection is closed, or
    /// `Continue` when the task must yield.
    fn poll_connection(&mut self, id: ConnectionId, cx: &mut Context<'_>) -> Poll<ControlFlow<()>> {
        if !self.shard.output(id).is_empty() {
            self.write(id);
        }
        let (mut reads, mut bytes_read) = (0, 0);
        while reads < CLIENT_YIELD_READS && bytes_read < CLIENT_YIELD_BYTES {
            let Some(client) = self.sockets.get_mut(&id) else {
                return Poll::Ready(ControlFlow::Break(()));
            };
            if !self.shard.may_read(id) {
                if client.is_blocked && client.stream.has_hung_up() {
                    // The output will never drain, so reading would never resume.
                    self.close(id);
                    continue;
                }
                return Poll::Pending;
            }
            match ready!(client.stream.poll_read(cx, &mut self.read_buffer)) {
                Ok(0) => self.close(id),
                Err(error) => {
                    count_timeout(&self.counters, &error);
                    self.close(id);
                }
                Ok(read) => {
                    client.read_in_turn = Some(self.turn);
                    (reads, bytes_read) = (reads + 1, bytes_read + read);
                    let buffer = std::mem::take(&mut self.read_buffer);
                    let now_us = self.handle(Event::Bytes(id, &buffer[..read]));
                    self.read_since_us.get_or_insert(now_us);
                    self.read_buffer = buffer;
                }
            }
        }
        Poll::Ready(ControlFlow::Continue(()))
    }

    /// Writes as much as the socket accepts. The connection's task is woken when it accepts more.
    fn write(&mut self, id: ConnectionId) {
        let Some(client) = self.sockets.get_mut(&id) else {
            return;
        };
        // A grant written after a close would block its key for the whole lease. Normally the close
        // has been read by now. But a paused connection is not read, a blocked write continues
        // before the read, and glommio finds a close that follows data only at its next poll.
        let is_paused = self.shard.is_paused(id);
        let may_hide_close =
            is_paused || client.is_blocked || client.read_in_turn == Some(self.turn);
        if may_hide_close && self.shard.has_unwritten_grant(id) && client.stream.has_hung_up() {
            // If possible, let the task read up to the close, because releases may precede it.
            client.is_blocked = true;
            if is_paused {
                self.close(id);
            }
            return;
        }
        let Client { stream, waker, .. } = &*client;
        let (output, mut cx) = (self.shard.output(id), Context::from_waker(waker));
        let (mut written, mut failed) = (0, false);
        while written < output.len() && !failed {
            match stream.poll_write(&mut cx, &output[written..]) {
                Poll::Ready(Ok(0)) => failed = true,
                Poll::Ready(Err(error)) => {
                    count_timeout(&self.counters, &error);
                    failed = true;
                }
                Poll::Ready(Ok(bytes)) => written += bytes,
                Poll::Pending => break,
            }
        }
        client.is_blocked = written < output.len();
        // Report the bytes even after a failure: the client may have received the grants in them.
        self.handle(Event::Written(id, written));
        if failed {
            self.close(id);
        }
    }

    fn close(&mut self, id: ConnectionId) {
        if let Some(Client { stream, waker, .. }) = self.sockets.remove(&id) {
            self.handle(Event::Closed(id));
            // A closed socket no longer counts toward the limit on connections.
            if !self.shard.is_shutting_down() {
                stream.socket().discard_unsent();
            }
            stream.close();
            waker.wake();
        }
    }

    /// Passes an event to the shard with a fresh clock reading, and returns that reading.
    fn handle(&mut self, event: Event<'_>) -> u64 {
        let now_us = self.clock.now_us();
        if let Err(error) = self.shard.handle(now_us, event) {
            exit_with(error);
        }
        now_us
    }
}

fn count_timeout(counters: &ShardCounters, error: &io::Error) {
    if error.kind() == io::ErrorKind::TimedOut {
        counters.silent.add(1);
    }
}

#[cfg(test)]
mod tests;
