//! The runtime and the clock of a client's background task.

use tokio::runtime::{Builder, EnterGuard, Handle};
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep};

use crate::ConfigError;
use crate::sans_io::Time;

pub(crate) struct Runtime {
    pub(crate) handle: Handle,
    /// The origin of the core's clock.
    pub(crate) epoch: Instant,
    /// Set if the client has its own thread, which ends when this is dropped.
    thread: Option<oneshot::Sender<()>>,
}

impl Runtime {
    /// See [`crate::Builder::own_thread`].
    pub(crate) fn new(own_thread: Option<bool>) -> Result<Self, ConfigError> {
        if own_thread.unwrap_or_else(is_clock_paused) {
            return Self::spawn().map_err(ConfigError::Thread);
        }
        let handle = Handle::try_current().map_err(|_| ConfigError::NoRuntime)?;
        Ok(Self {
            handle,
            epoch: Instant::now(),
            thread: None,
        })
    }

    pub(crate) fn now(&self) -> Time {
        let _clock = self.enter();
        self.epoch.elapsed()
    }

    pub(crate) fn sleep_until(&self, time: Time) -> Sleep {
        let _clock = self.enter();
        tokio::time::sleep_until(self.epoch + time)
    }

    /// Returns `None` if `time` comes first.
    pub(crate) async fn timeout_at<T>(
        &self,
        time: Time,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        tokio::select! {
            biased;
            output = future => Some(output),
            () = self.sleep_until(time) => None,
        }
    }

    /// Waits for other threads. A paused clock would skip that wait, so another runtime times it then.
    pub(crate) async fn real_timeout(&self, timeout: Time, future: impl Future<Output = ()>) {
        let real = is_clock_paused().then(Self::spawn).and_then(Result::ok);
        let runtime = real.as_ref().unwrap_or(self);
        runtime.timeout_at(runtime.now() + timeout, future).await;
    }

    /// Hides the caller's clock, which may be paused, from a client with its own thread.
    fn enter(&self) -> Option<EnterGuard<'_>> {
        self.thread.as_ref().map(|_| self.handle.enter())
    }

    fn spawn() -> std::io::Result<Self> {
        let (started, result) = std::sync::mpsc::channel();
        // Build the runtime on its thread: dropping it here after a failed spawn would panic.
        let run = move || match Builder::new_current_thread().enable_all().build() {
            Err(error) => drop(started.send(Err(error))),
            Ok(runtime) => runtime.block_on(async {
                let (stop, stopped) = oneshot::channel();
                let (handle, epoch, thread) = (Handle::current(), Instant::now(), Some(stop));
                let _ = started.send(Ok(Self {
                    handle,
                    epoch,
                    thread,
                }));
                let _ = stopped.await;
            }),
        };
        std::thread::Builder::new()
            .name("ticketing-io".into())
            .spawn(run)?;
        result.recv().map_err(std::io::Error::other)?
    }
}

/// Whether tokio's clock stands still during one tick of the system's.
fn is_clock_paused() -> bool {
    let (before, tick) = (Instant::now(), std::time::Instant::now());
    while tick.elapsed().is_zero() {
        std::hint::spin_loop();
    }
    before == Instant::now()
}
