//! Unix signals: SIGTERM and SIGINT shut the node down, and SIGHUP reloads tokens and certificates.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SignalAction {
    /// Shut down gracefully.
    Stop,
    /// Reload tokens and certificates.
    Reload,
}

/// Receives signals from a dedicated thread.
#[derive(Debug)]
pub struct SignalWatcher {
    receiver: mpsc::Receiver<SignalAction>,
    is_opening: Arc<AtomicBool>,
}

impl SignalWatcher {
    /// Starts the signal thread. Until [`SignalWatcher::opened`], a stop signal exits immediately with
    /// code 0, which is safe because recovery tolerates crashes.
    ///
    /// # Errors
    /// The handlers or the thread cannot be created.
    pub fn watch() -> io::Result<Self> {
        let (sender, receiver) = mpsc::channel();
        let is_opening = Arc::new(AtomicBool::new(true));
        let watched = Arc::clone(&is_opening);
        let mut signals = Signals::new([SIGTERM, SIGINT, SIGHUP])?;
        std::thread::Builder::new()
            .name("signals".into())
            .spawn(move || {
                for signal in signals.forever() {
                    let request = match signal {
                        SIGHUP => SignalAction::Reload,
                        _ => SignalAction::Stop,
                    };
                    if request == SignalAction::Stop && watched.load(Ordering::Acquire) {
                        tracing::info!("stopped during startup");
                        ticketing_console::flush();
                        std::process::exit(0);
                    }
                    if sender.send(request).is_err() {
                        return;
                    }
                }
            })?;
        Ok(Self {
            receiver,
            is_opening,
        })
    }

    /// Marks the data directory as opened. From now on, a stop signal is returned by [`Self::wait`]
    /// instead of ending the process immediately.
    pub fn opened(&self) {
        self.is_opening.store(false, Ordering::Release);
    }

    #[must_use]
    pub fn wait(&self, limit: Duration) -> Option<SignalAction> {
        match self.receiver.recv_timeout(limit) {
            Ok(request) => Some(request),
            Err(RecvTimeoutError::Timeout) => None,
            // The signal thread has died. Shut down now, since no later signal would be delivered.
            Err(RecvTimeoutError::Disconnected) => Some(SignalAction::Stop),
        }
    }
}
