//! Stops the gateway without failing a call.
//!
//! A draining gateway serves every request that it reads, because no proxy may repeat a POST. It
//! sends callers elsewhere by failing `/readyz`, by closing connections after their response, and
//! finally by refusing new ones, which proxies do retry.

use std::net::Shutdown;
use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use socket2::Socket;
use ticketing_client::limits::RELEASE_TIMEOUT;
use ticketing_console::args::values::{SECONDS, duration};
use tokio::time::{sleep, timeout_at};

use super::Gateway;
use super::limits::{DRAIN_LINGER, POLL_INTERVAL};

const NO_SUCH_INTERFACE: Option<NonZeroU32> = NonZeroU32::new(i32::MAX as u32);

#[derive(Clone, Copy, Debug, clap::Args)]
pub struct DrainOptions {
    /// How long to accept connections after SIGTERM, so that a load balancer can notice /readyz.
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = duration(0.0..=255.0, SECONDS))]
    drain_delay: Duration,
    /// How long a drain waits for waiters and holders, up to 255s; a number means seconds.
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = duration(0.0..=255.0, SECONDS))]
    drain_timeout: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    Serving,
    /// `/readyz` fails, and responses close their connection.
    Draining,
    /// New connections are refused too.
    Refusing,
    /// Waiting acquires are canceled too, and held visitors enter at once.
    Canceling,
}

impl Gateway {
    pub(super) async fn drain(&self, options: DrainOptions, port: &Socket, stop: impl Future) {
        self.phase.send_replace(Phase::Draining);
        tracing::info!(acquires = self.acquires.used(), "draining");
        tokio::select! {
            () = self.finish_calls(options, port) => {}
            () = self.holders.watch(&self.client) => {}
            _ = stop => self.refuse_connections(port),
        }
        if let canceled @ 1.. = self.acquires.used() {
            tracing::warn!(
                canceled,
                "the drain ended early; --drain-timeout should exceed the longest wait"
            );
        }
        self.phase.send_replace(Phase::Canceling);
        wait_until(Instant::now() + RELEASE_TIMEOUT, || {
            self.acquires.used() + self.releases.used() == 0
        })
        .await;
    }

    async fn finish_calls(&self, options: DrainOptions, port: &Socket) {
        let began = Instant::now();
        sleep(options.drain_delay).await;
        // The holders of a lone gateway need its port for their releases. So it stays open until an
        // acquire shows that callers are still sent here.
        let delay_end = Instant::now();
        wait_until(began + options.drain_timeout, || {
            (self.acquires.used() == 0 && self.holders.is_empty())
                || self.last_acquire_at.get() > delay_end
        })
        .await;
        self.refuse_connections(port);
        sleep(DRAIN_LINGER).await;
        let deadline = self.last_acquire_at.get().max(began) + options.drain_timeout;
        wait_until(deadline, || {
            self.acquires.used() == 0 && (self.holders.is_empty() || self.connections.used() == 0)
        })
        .await;
    }

    fn refuse_connections(&self, port: &Socket) {
        if self.phase.send_replace(Phase::Refusing) == Phase::Refusing {
            return;
        }
        tracing::info!("refusing new connections");
        refuse_connections(port);
    }

    pub(super) fn phase(&self) -> Phase {
        *self.phase.borrow()
    }
}

/// Closing the listener would reset the connections in its backlog, on which callers have already
/// sent a request. Bound to an absent interface, it matches no new connection but keeps those.
pub(super) fn refuse_connections(port: &Socket) {
    // On Linux, this option applies to IPv6 too.
    if let Err(error) = port.bind_device_by_index_v4(NO_SUCH_INTERFACE) {
        tracing::warn!("resetting the listen backlog, because SO_BINDTOIFINDEX failed: {error}");
        let _ = port.shutdown(Shutdown::Read);
    }
}

pub(super) async fn wait_until(deadline: Instant, condition: impl Fn() -> bool) {
    let poll = async {
        while !condition() {
            sleep(POLL_INTERVAL).await;
        }
    };
    let _ = timeout_at(deadline.into(), poll).await;
}
