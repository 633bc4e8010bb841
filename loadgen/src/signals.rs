//! Counts SIGINT, SIGTERM and SIGHUP. The first stops the run; the second exits without results.

use std::io;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// The number of termination signals received.
#[derive(Clone)]
pub struct Signals(watch::Receiver<u32>);

impl Signals {
    /// Installs the handlers. Requires a Tokio runtime.
    ///
    /// # Errors
    ///
    /// Fails if a handler cannot be installed.
    pub fn listen() -> io::Result<Self> {
        let (sender, receiver) = watch::channel(0);
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        // Closing the terminal must also stop a local cluster.
        let mut hang_up = signal(SignalKind::hangup())?;
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    _ = interrupt.recv() => {}
                    _ = terminate.recv() => {}
                    _ = hang_up.recv() => {}
                }
                sender.send_modify(|count| *count += 1);
            }
        });
        Ok(Self(receiver))
    }

    /// Waits until `count` signals have arrived.
    pub async fn wait_for(&self, count: u32) {
        let mut receiver = self.0.clone();
        if receiver
            .wait_for(|received| *received >= count)
            .await
            .is_err()
        {
            // The signal task is gone because the runtime is shutting down, so never return.
            std::future::pending::<()>().await;
        }
    }

    /// Whether any signal has arrived.
    #[must_use]
    pub fn received(&self) -> bool {
        *self.0.borrow() > 0
    }
}
