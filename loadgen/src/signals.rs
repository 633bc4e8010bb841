//! Counts SIGINT, SIGTERM and SIGHUP. The first stops the run; the second exits without results.

use std::io;
use std::time::{Duration, Instant};

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// `timeout` signals both the process and its group, and a closing terminal can also send two signals.
/// A repeat within this time is the same request.
const REPEAT_WINDOW: Duration = Duration::from_millis(250);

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
            let mut last = None;
            loop {
                let kind = tokio::select! {
                    _ = interrupt.recv() => SignalKind::interrupt(),
                    _ = terminate.recv() => SignalKind::terminate(),
                    _ = hang_up.recv() => SignalKind::hangup(),
                };
                if is_new(&mut last, kind, Instant::now()) {
                    sender.send_modify(|count| *count += 1);
                }
            }
        });
        Ok(Self(receiver))
    }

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

    #[must_use]
    pub fn received(&self) -> bool {
        *self.0.borrow() > 0
    }
}

/// Whether a signal counts. `last` is the latest one that did.
fn is_new(last: &mut Option<(SignalKind, Instant)>, kind: SignalKind, now: Instant) -> bool {
    let is_new = last.is_none_or(|(last, at)| last != kind || now - at >= REPEAT_WINDOW);
    if is_new {
        *last = Some((kind, now));
    }
    is_new
}

#[test]
fn a_prompt_repeat_counts_once() {
    let (mut last, start) = (None, Instant::now());
    let counted = [0, 1, 2].map(|halves| start + REPEAT_WINDOW / 2 * halves);
    let counted = counted.map(|at| is_new(&mut last, SignalKind::terminate(), at));
    assert_eq!(counted, [true, false, true]);
}
