//! An HTTP/JSON front end on the Rust client (`docs/guide/gateway.md`).
//!
//! The lock API runs on one tokio thread and shares one client among all callers, so that their requests
//! reach the leader in batches. Once a grant's response is written, only the cluster knows the lock.
//! [`rooms`] serves visitors on a second thread.

// `eprintln!` and `println!` can block or panic; use `ticketing_console`.
#![deny(clippy::print_stderr, clippy::print_stdout)]

mod access;
mod api;
mod connection;
mod drain;
mod holders;
mod idle;
mod ids;
pub mod limits;
mod metrics;
mod problem;
pub mod rooms;
mod socket;

use std::cell::{Cell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
use ticketing_client::limits::{KEEPALIVE_IDLE, KEEPALIVE_INTERVAL, TCP_USER_TIMEOUT};
use ticketing_client::{Client, LinkError};
use ticketing_security::renewal::{FILE_CHECK_INTERVAL, Renewal};
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::{LocalSet, spawn_blocking, spawn_local, yield_now};
use tokio::time::{interval, sleep, timeout};

pub use self::access::{AccessFiles, GatewayAuth};
pub use self::drain::DrainOptions;
use self::drain::Phase;
use self::holders::Holders;
use self::idle::IdleSet;
use self::ids::RecentIds;
use self::limits::{
    ELECTION_MAX, EXPIRY_WARNING_INTERVAL, OUTAGE_CHECK_INTERVAL, OUTAGE_MAX, POLL_INTERVAL,
};
use self::metrics::Metrics;
use self::problem::{Code, Problem};
use self::rooms::Rooms;

/// The state that all connections share.
pub struct Gateway {
    client: Client,
    access: watch::Sender<GatewayAuth>,
    phase: watch::Sender<Phase>,
    connections: Capacity,
    acquires: Capacity,
    releases: Capacity,
    ids: RefCell<RecentIds>,
    holders: Holders,
    last_acquire_at: Cell<Instant>,
    started_at: Instant,
    /// When the leader was last seen connected.
    leader_seen_at: Cell<Option<Instant>>,
    idle: IdleSet,
    metrics: Metrics,
    openapi: Bytes,
}

/// Counts and bounds work in progress.
struct Capacity {
    semaphore: Arc<Semaphore>,
    limit: usize,
}

/// Opens a non-blocking listening socket.
///
/// # Errors
/// The address is in use or not local.
pub fn listen(address: SocketAddr) -> io::Result<std::net::TcpListener> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::STREAM.nonblocking(),
        None,
    )?;
    socket.set_reuse_address(true)?;
    // Connections inherit these. Keepalives cancel the wait of a caller whose host has vanished.
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(
        &TcpKeepalive::new()
            .with_time(KEEPALIVE_IDLE)
            .with_interval(KEEPALIVE_INTERVAL),
    )?;
    socket.set_tcp_user_timeout(Some(KEEPALIVE_IDLE + TCP_USER_TIMEOUT))?;
    socket.bind(&address.into())?;
    // The kernel lowers the backlog to `net.core.somaxconn`.
    socket.listen(i32::MAX)?;
    Ok(socket.into())
}

impl Gateway {
    /// `connections_max` bounds the authorized connections, and with them [the acquires](limits::acquires_max).
    #[must_use]
    pub fn new(client: Client, access: GatewayAuth, connections_max: usize) -> Self {
        let metrics = Metrics::new();
        Self {
            ids: RecentIds::new().into(),
            client,
            access: watch::Sender::new(access),
            phase: watch::Sender::new(Phase::Serving),
            connections: Capacity::new(limits::sockets_max(connections_max)),
            acquires: Capacity::new(limits::acquires_max(connections_max)),
            releases: Capacity::new(connections_max),
            holders: Holders::default(),
            last_acquire_at: Instant::now().into(),
            started_at: Instant::now(),
            leader_seen_at: Cell::default(),
            idle: IdleSet::new(connections_max, metrics.evictions.clone()),
            metrics,
            openapi: api::openapi().into(),
        }
    }

    /// Calls `on_ready`, serves until SIGTERM or SIGINT, and then drains. A second signal cuts the
    /// drain short.
    ///
    /// # Errors
    /// The signal handlers cannot be installed, or the thread for `rooms` has failed.
    pub async fn serve(
        self,
        listener: std::net::TcpListener,
        rooms: Option<Rooms>,
        drain: DrainOptions,
        on_ready: impl FnOnce(),
    ) -> io::Result<()> {
        let (mut terminate, mut interrupt) = (
            signal(SignalKind::terminate())?,
            signal(SignalKind::interrupt())?,
        );
        let mut stop =
            async || _ = futures_lite::future::or(terminate.recv(), interrupt.recv()).await;
        let port = SockRef::from(&listener).try_clone()?;
        let (gateway, tasks) = (Rc::new(self), LocalSet::new());
        tasks.spawn_local(Rc::clone(&gateway).maintain_access(signal(SignalKind::hangup())?));
        tasks.spawn_local(Rc::clone(&gateway).accept(TcpListener::from_std(listener)?));
        tasks.spawn_local(Rc::clone(&gateway).watch_cluster());
        let rooms = rooms.map(|it| it.spawn(&gateway)).transpose()?;
        let has_rooms = rooms.is_some();
        let mut rooms = pin!(async {
            match rooms {
                Some(thread) => thread.await,
                None => Ok(()),
            }
        });
        on_ready();
        tokio::select! {
            () = tasks.run_until(stop()) => {}
            failure = &mut rooms, if has_rooms => return failure,
        }
        tasks.run_until(gateway.drain(drain, &port, stop())).await;
        // Closing the connections starts the release of unwritten grants, which the client completes.
        drop(tasks);
        gateway.client.close().await;
        rooms.await?;
        tracing::info!("stopped");
        Ok(())
    }

    async fn accept(self: Rc<Self>, listener: TcpListener) {
        let serve = |stream, from| {
            let gateway = Rc::clone(&self);
            async move { connection::serve(&gateway, stream, from).await }
        };
        accept(listener, &self.connections, &self.idle, serve).await;
    }

    async fn maintain_access(self: Rc<Self>, mut hangup: Signal) {
        let (mut ticks, mut renewal) = (interval(EXPIRY_WARNING_INTERVAL), Renewal::default());
        loop {
            tokio::select! {
                _ = hangup.recv() => self.access.send_modify(GatewayAuth::reload),
                _ = ticks.tick() => {}
                () = sleep(*FILE_CHECK_INTERVAL) => {
                    renewal = self.renew_certificate(renewal).await;
                    continue;
                }
            }
            self.access.borrow().warn_of_expiry();
        }
    }

    async fn renew_certificate(&self, mut renewal: Renewal) -> Renewal {
        let Some(tls) = self.access.borrow().tls.clone() else {
            return renewal;
        };
        // A slow file system must not stop the calls.
        let poll = spawn_blocking(move || (renewal.poll("gateway", &tls), renewal));
        let (new, renewal) = poll.await.unwrap_or_default();
        if new.is_some() {
            self.access.send_modify(|it| it.tls = new);
        }
        renewal
    }

    async fn watch_cluster(self: Rc<Self>) {
        let mut was_reached = true;
        loop {
            if self.client.leader_problem().is_none() {
                self.leader_seen_at.set(Some(Instant::now()));
            }
            let outage = self.outage(*ELECTION_MAX);
            match (
                std::mem::replace(&mut was_reached, outage.is_none()),
                outage,
            ) {
                (true, Some(error)) => tracing::warn!("cannot reach a leader: {error}"),
                (false, None) => tracing::info!("reached the leader"),
                _ => {}
            }
            sleep(OUTAGE_CHECK_INTERVAL).await;
        }
    }

    /// Why no leader is reachable, if that has lasted longer than `limit`.
    fn outage(&self, limit: Duration) -> Option<LinkError> {
        let since = self.leader_seen_at.get().unwrap_or(self.started_at);
        (since.elapsed() > limit).then(|| self.client.leader_problem())?
    }

    /// Fails in a long outage, so that the caller does not spend its whole wait on this gateway.
    fn check_outage(&self) -> Result<(), Problem> {
        let limit = *OUTAGE_MAX;
        // The client reports a refusal at once, as `misconfigured`.
        match self.outage(limit).filter(|it| !it.is_refusal()) {
            Some(error) => Err(Code::Unavailable.because(format_args!(
                "this gateway has reached no leader for over {limit:?}: {error}"
            ))),
            None => Ok(()),
        }
    }

    /// The error is a summary, and details for authorized callers.
    fn readiness(&self) -> Result<(), (&'static str, String)> {
        if self.phase() != Phase::Serving {
            return Err(("draining", "this gateway is shutting down".to_owned()));
        }
        let expiry = self.access.borrow().tls.as_ref().map(|tls| tls.expiry());
        if let Some(expiry) = expiry.filter(|it| it.has_passed()) {
            return Err((
                "the certificate has expired",
                format!("replace {}", expiry.file),
            ));
        }
        // An election must not make a load balancer drop all gateways at once.
        let is_connected = self.client.links().iter().any(|it| it.problem.is_none());
        let may_be_electing = is_connected && self.leader_seen_at.get().is_some();
        let problem = match may_be_electing {
            true => self.outage(*ELECTION_MAX),
            false => self.client.leader_problem(),
        };
        problem.map_or(Ok(()), |error| {
            Err(("no leader is reachable", error.to_string()))
        })
    }

    fn scrape(&self) -> String {
        let metrics = &self.metrics;
        metrics.ready.set(self.readiness().is_ok().into());
        metrics.connections.set(self.connections.used() as i64);
        metrics.pending_acquires.set(self.acquires.used() as i64);
        metrics
            .server_connections
            .set(self.client.stats().links_up as i64);
        metrics.encode()
    }
}

/// Runs `serve` in a task for each connection, within the limit of `connections`.
async fn accept<F: Future<Output = ()> + 'static>(
    listener: TcpListener,
    connections: &Capacity,
    idle: &IdleSet,
    serve: impl Fn(TcpStream, SocketAddr) -> F,
) {
    loop {
        let (stream, from) = next_connection(&listener).await;
        let mut permit = connections.try_take();
        while permit.is_none() {
            idle.evict_anonymous();
            permit = timeout(POLL_INTERVAL, connections.take()).await.ok();
        }
        // Boxed, because the task would reserve its space twice.
        let connection = Box::pin(serve(stream, from));
        spawn_local(async move {
            connection.await;
            drop(permit);
        });
        if connections.used() == connections.limit {
            // Read this connection's request before newer connections can evict it.
            yield_now().await;
        }
    }
}

/// Retries after an error, which is usually a lack of file descriptors.
async fn next_connection(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    const ACCEPT_PAUSE: Duration = Duration::from_secs(1);
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
            Err(error) => {
                tracing::warn!("cannot accept a connection: {error}");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

impl Capacity {
    fn new(limit: usize) -> Self {
        Self {
            semaphore: Semaphore::new(limit).into(),
            limit,
        }
    }

    fn try_take(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.semaphore).try_acquire_owned().ok()
    }

    async fn take(&self) -> OwnedSemaphorePermit {
        let permit = Arc::clone(&self.semaphore).acquire_owned().await;
        permit.expect("the semaphore is never closed")
    }

    fn used(&self) -> usize {
        self.limit - self.semaphore.available_permits()
    }
}
