//! A stateless HTTP/JSON front end on the Rust client (`docs/guide/gateway.md`).
//!
//! It runs on one tokio thread and shares one client among all callers, so that their requests
//! reach the leader in batches. Once a grant's response is written, only the cluster knows the lock.

mod access;
mod api;
mod connection;
mod drain;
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
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
use ticketing_client::Client;
use ticketing_client::limits::{KEEPALIVE_IDLE, KEEPALIVE_INTERVAL, TCP_USER_TIMEOUT};
use tokio::net::TcpListener;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::{LocalSet, spawn_local, yield_now};
use tokio::time::{interval, sleep, timeout};

pub use self::access::{AccessFiles, GatewayAuth};
pub use self::drain::DrainOptions;
use self::drain::{Holders, Phase};
use self::idle::IdleSet;
use self::limits::{EXPIRY_WARNING_INTERVAL, OUTAGE_CHECK_INTERVAL, POLL_INTERVAL};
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
    last_acquire_at: Cell<Instant>,
    /// When a node was last seen connected.
    connected_at: Cell<Instant>,
    idle: IdleSet,
    metrics: Metrics,
    openapi: Bytes,
}

/// Counts and bounds work in progress.
struct Capacity {
    semaphore: Arc<Semaphore>,
    limit: usize,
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
            last_acquire_at: Instant::now().into(),
            connected_at: Instant::now().into(),
            idle: IdleSet::new(connections_max, metrics.evictions.clone()),
            metrics,
            openapi: api::openapi().into(),
        }
    }

    /// Calls `on_ready`, serves until SIGTERM or SIGINT, and then drains. A second signal cuts the
    /// drain short.
    ///
    /// # Errors
    /// The signal handlers cannot be installed.
    pub async fn serve(
        self,
        listener: TcpListener,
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
        tasks.spawn_local(Rc::clone(&gateway).accept(listener));
        tasks.spawn_local(Rc::clone(&gateway).watch_cluster());
        on_ready();
        tasks.run_until(stop()).await;
        tasks.run_until(gateway.drain(drain, &port, stop())).await;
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
