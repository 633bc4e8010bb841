//! The server's interface to the kernel and to glommio.
//!
//! - The shards use glommio's executors, timers and sockets. This module has most of the workarounds for its
//!   pitfalls (`docs/adr/0015-glommio.md`). The watchdog and the shard's driver, in `server`, have the others.
//! - The consensus thread uses a [`Ring`], its [`PeerSocket`]s and [`Helpers`].

mod cores;
mod executor;
mod fd;
mod helpers;
mod kernel;
pub mod logging;
mod net;
mod peer_socket;
mod ring;
mod throttle;

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures_lite::future;
use glommio::timer::Timer;

pub use cores::{allowed_cpus, confine_helpers, thread_cpus};
pub use executor::{
    Executor, is_catching_panic, is_memlock_exempt, memlock_bytes, register_membarrier,
    spawn_local, yield_to_reactor,
};
pub use glommio::timer::sleep;
pub use helpers::{Helpers, spawn_blocking, spawn_thread};
pub use kernel::{probe_io_uring, probe_membarrier};
pub use net::{Listener, Socket, connect, listen};
pub use peer_socket::PeerSocket;
pub use ring::{Completion, Ring, Start};
pub use throttle::Throttle;

/// The process clock: monotonic time since a start shared by all executors.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    start: Instant,
}

impl Clock {
    #[must_use]
    pub fn start() -> Self {
        Self {
            start: Instant::now(),
        }
    }

    /// Milliseconds since the start. Unaffected by wall-clock jumps.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// As [`Clock::now_ms`], in microseconds.
    #[must_use]
    pub fn now_us(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// How long until `deadline_ms`; zero when it has passed.
    #[must_use]
    pub fn until(&self, deadline_ms: u64) -> Duration {
        Duration::from_millis(deadline_ms).saturating_sub(self.start.elapsed())
    }
}

/// Wall-clock time in Unix milliseconds. It can jump, so never measure a duration with it.
#[must_use]
pub fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| {
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    })
}

/// A pollable timer whose deadline can change.
#[derive(Debug, Default)]
pub struct Alarm {
    timer: Option<Timer>,
}

impl Alarm {
    /// Returns `Ready` once `deadline_ms` has passed, and `Pending` if there is no deadline.
    pub fn poll_due(
        &mut self,
        cx: &mut Context<'_>,
        clock: &Clock,
        deadline_ms: Option<u64>,
    ) -> Poll<()> {
        deadline_ms.map_or(Poll::Pending, |it| self.poll_after(cx, clock.until(it)))
    }

    fn poll_after(&mut self, cx: &mut Context<'_>, delay: Duration) -> Poll<()> {
        // Poll each timer only once: glommio-ng registers it again at every poll.
        let timer = self.timer.insert(Timer::new(delay));
        Pin::new(timer).poll(cx).map(drop)
    }
}

/// Runs `work` for at most `limit`.
///
/// # Errors
/// `TimedOut` if the limit is reached; `work` is then dropped.
pub async fn timeout<T>(limit: Duration, work: impl Future<Output = T>) -> io::Result<T> {
    let expired = async {
        let (began, mut alarm) = (Instant::now(), Alarm::default());
        future::poll_fn(|cx| alarm.poll_after(cx, limit.saturating_sub(began.elapsed()))).await;
        Err(io::ErrorKind::TimedOut.into())
    };
    future::or(async { Ok(work.await) }, expired).await
}

#[cfg(test)]
mod tests;
