//! A stateless HTTP/JSON front end on the Rust client (`docs/guide/gateway.md`).
//!
//! It runs on one tokio thread and shares one client among all callers, so that their requests
//! reach the leader in batches. Once a grant's response is written, only the cluster knows the lock.

mod access;
mod api;
mod connection;
mod idle;
pub mod limits;
mod metrics;
mod problem;
mod socket;

use std::cell::Cell;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use socket2::{Domain, Socket, TcpKeepalive, Type};
use ticketing_client::Client;
use ticketing_client::limits::{
    KEEPALIVE_IDLE, KEEPALIVE_INTERVAL, RELEASE_TIMEOUT, TCP_USER_TIMEOUT,
};
use tokio::net::TcpListener;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::{LocalSet, spawn_local, yield_now};
use tokio::time::{interval, sleep, timeout};

pub use self::access::{AccessFiles, GatewayAuth};
use self::idle::IdleSet;
use self::limits::{DRAIN_LINGER, EXPIRY_WARNING_INTERVAL, OUTAGE_CHECK_INTERVAL, POLL_INTERVAL};
use self::metrics::Metrics;

/// The state that all connections share.
pub struct Gateway {
    client: Client,
    access: watch::Sender<GatewayAuth>,
    phase: watch::Sender<Phase>,
    connections: Capacity,
    acquires: Capacity,
    releases: Capacity,
    holders: Holders,
    /// When a node was last seen connected.
    connected_at: Cell<Instant>,
    idle: IdleSet,
    metrics: Metrics,
    openapi: Bytes,
}

/// Releases are served in every phase.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Serving,
    /// New acquires are refused.
    Draining,
    /// Waiting acquires are canceled too.
    Canceling,
}

/// Counts and bounds work in progress.
struct Capacity {
    semaphore: Arc<Semaphore>,
    limit: usize,
}

/// Estimates how many callers still have to release, so that a drain can wait for them. It is off
/// when callers release at other gateways, but then they do not depend on this one.
#[derive(Default)]
struct Holders {
    count: Cell<usize>,
    last_expiry: Cell<Option<Instant>>,
}

/// Opens the listening socket. Must be called inside a tokio runtime.
///
/// # Errors
/// The address is in use or not local.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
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
    TcpListener::from_std(socket.into())
}

impl Gateway {
    /// `connections_max` bounds the authorized connections, and with them [the acquires](limits::acquires_max).
    #[must_use]
    pub fn new(client: Client, access: GatewayAuth, connections_max: usize) -> Self {
        let metrics = Metrics::new();
        Self {
            client,
            access: watch::Sender::new(access),
            phase: watch::Sender::new(Phase::Serving),
            connections: Capacity::new(limits::sockets_max(connections_max)),
            acquires: Capacity::new(limits::acquires_max(connections_max)),
            releases: Capacity::new(connections_max),
            holders: Holders::default(),
            connected_at: Instant::now().into(),
            idle: IdleSet::new(connections_max, metrics.evictions.clone()),
            metrics,
            openapi: api::openapi().into(),
        }
    }

    /// Calls `on_ready`, serves until SIGTERM or SIGINT, and then gives waiters and holders up to
    /// `drain_timeout`, or until a second signal.
    ///
    /// # Errors
    /// The signal handlers cannot be installed.
    pub async fn serve(
        self,
        listener: TcpListener,
        drain_timeout: Duration,
        on_ready: impl FnOnce(),
    ) -> io::Result<()> {
        let (mut terminate, mut interrupt) = (
            signal(SignalKind::terminate())?,
            signal(SignalKind::interrupt())?,
        );
        let mut stop =
            async || _ = futures_lite::future::or(terminate.recv(), interrupt.recv()).await;
        let (gateway, tasks) = (Rc::new(self), LocalSet::new());
        tasks.spawn_local(Rc::clone(&gateway).maintain_access(signal(SignalKind::hangup())?));
        tasks.spawn_local(Rc::clone(&gateway).accept(listener));
        tasks.spawn_local(Rc::clone(&gateway).watch_cluster());
        on_ready();
        tasks.run_until(stop()).await;
        tasks
            .run_until(gateway.drain(timeout(drain_timeout, stop())))
            .await;
        // Closing the connections starts the release of unwritten grants, which the client completes.
        drop(tasks);
        gateway.client.close().await;
        tracing::info!("stopped");
        Ok(())
    }

    async fn accept(self: Rc<Self>, mut listener: TcpListener) {
        loop {
            // axum's `accept` retries errors, with a delay if file descriptors run out.
            let (stream, from) = axum::serve::Listener::accept(&mut listener).await;
            let mut permit = self.connections.try_take();
            while permit.is_none() {
                self.idle.evict_anonymous();
                permit = timeout(POLL_INTERVAL, self.connections.take()).await.ok();
            }
            let gateway = Rc::clone(&self);
            spawn_local(async move {
                connection::serve(&gateway, stream, from).await;
                drop(permit);
            });
            if self.connections.used() == self.connections.limit {
                // Read this connection's request before newer connections can evict it.
                yield_now().await;
            }
        }
    }

    async fn maintain_access(self: Rc<Self>, mut hangup: Signal) {
        let mut ticks = interval(EXPIRY_WARNING_INTERVAL);
        loop {
            tokio::select! {
                _ = hangup.recv() => self.access.send_modify(GatewayAuth::reload),
                _ = ticks.tick() => {}
            }
            self.access.borrow().warn_of_expiry();
        }
    }

    async fn watch_cluster(self: Rc<Self>) {
        loop {
            sleep(OUTAGE_CHECK_INTERVAL).await;
            if self.client.ready(Duration::ZERO).await.is_ok() {
                self.connected_at.set(Instant::now());
            }
        }
    }

    async fn drain(&self, deadline: impl Future) {
        self.phase.send_replace(Phase::Draining);
        tracing::info!(acquires = self.acquires.used(), "draining");
        tokio::select! {
            () = wait_until(|| self.acquires.used() + self.holders.count() == 0) => {}
            _ = deadline => tracing::warn!(canceled = self.acquires.used(), "the drain timed out"),
        }
        self.phase.send_replace(Phase::Canceling);
        sleep(DRAIN_LINGER).await;
        let _ = timeout(
            RELEASE_TIMEOUT,
            wait_until(|| self.acquires.used() + self.releases.used() == 0),
        )
        .await;
    }

    fn is_draining(&self) -> bool {
        *self.phase.borrow() != Phase::Serving
    }

    fn scrape(&self) -> String {
        let metrics = &self.metrics;
        metrics.connections.set(self.connections.used() as i64);
        metrics.pending_acquires.set(self.acquires.used() as i64);
        metrics
            .server_connections
            .set(self.client.stats().links_up as i64);
        metrics.encode()
    }
}

impl Holders {
    fn add(&self, valid_until: Instant) {
        self.count.set(self.count() + 1);
        self.last_expiry.update(|it| it.max(Some(valid_until)));
    }

    fn remove(&self) {
        self.count.update(|count| count.saturating_sub(1));
    }

    fn count(&self) -> usize {
        match self.last_expiry.get() > Some(Instant::now()) {
            true => self.count.get(),
            false => 0,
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

async fn wait_until(condition: impl Fn() -> bool) {
    while !condition() {
        sleep(POLL_INTERVAL).await;
    }
}
