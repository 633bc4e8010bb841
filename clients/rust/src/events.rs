//! The event hook, and the threads that keep hooks and loggers from stalling the client.

use std::collections::VecDeque;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use crate::limits::EVENTS_MAX;
use crate::{Key, LinkError};

/// An input of the [`on_event`](crate::Builder::on_event) hook. Outcomes suit metric labels.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// An acquire with valid arguments has ended.
    AcquireEnded {
        /// In ascending order.
        keys: Vec<Key>,
        /// `acquired`, `canceled`, or the error's [`outcome`](crate::AcquireError::outcome).
        outcome: &'static str,
        /// The duration of the call.
        wait: Duration,
    },
    /// A ticket's release has ended, or the ticket was turned into its token.
    LockEnded {
        /// In ascending order.
        keys: Vec<Key>,
        /// `released`, `lost`, `unconfirmed` or `detached`.
        outcome: &'static str,
        /// From the end of the acquire until the start of the release.
        hold: Duration,
    },
    /// A connection is ready for requests.
    Connected {
        /// The server's `host:port`.
        address: Arc<str>,
    },
    /// A connection ended, or an attempt to connect failed differently from the previous one.
    Disconnected {
        /// The server's `host:port`.
        address: Arc<str>,
        /// [`LinkError::Closed`] if the client no longer needed the connection.
        cause: LinkError,
    },
}

#[derive(Clone)]
pub(crate) struct Hook {
    callback: Arc<dyn Fn(Event) + Send + Sync>,
    pub(crate) worker: Arc<Worker>,
}

impl Hook {
    pub(crate) fn new(callback: impl Fn(Event) + Send + Sync + 'static) -> Self {
        Self {
            callback: Arc::new(callback),
            worker: Arc::default(),
        }
    }

    pub(crate) fn emit(&self, event: Event) {
        let callback = Arc::clone(&self.callback);
        self.worker.submit(move || callback(event));
    }
}

impl fmt::Debug for Hook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("set")
    }
}

/// Writes the logs of all clients.
pub(crate) static LOGGER: LazyLock<Arc<Worker>> = LazyLock::new(Arc::default);

/// Like `tracing::event!`, but on [`LOGGER`]'s thread. It takes ownership of the fields.
macro_rules! log {
    ($level:ident, $($fields:tt)+) => {
        if tracing::event_enabled!(tracing::Level::$level) {
            let subscriber = tracing::Dispatch::default();
            $crate::events::LOGGER.submit(move || {
                let _default = tracing::dispatcher::set_default(&subscriber);
                tracing::event!(tracing::Level::$level, $($fields)+);
            });
        }
    };
}
pub(crate) use log;

/// The thread of a hook or logger exits after this long without events.
const EVENT_THREAD_IDLE: Duration = Duration::from_secs(1);

/// Runs jobs in order, on a thread that exists only while it is needed.
#[derive(Default)]
pub(crate) struct Worker {
    queue: Mutex<Queue>,
    submitted: Condvar,
    drained: Notify,
}

#[derive(Default)]
struct Queue {
    jobs: VecDeque<Box<dyn FnOnce() + Send>>,
    dropped: u64,
    has_thread: bool,
    /// Whether a job is queued or running.
    is_busy: bool,
}

impl Worker {
    pub(crate) fn submit(self: &Arc<Self>, job: impl FnOnce() + Send + 'static) {
        let mut queue = self.lock();
        if queue.jobs.len() < EVENTS_MAX {
            queue.jobs.push_back(Box::new(job));
        } else {
            queue.dropped += 1;
        }
        if !std::mem::replace(&mut queue.is_busy, true) {
            self.submitted.notify_one();
        }
        if !queue.has_thread {
            // At the thread limit the job stays queued, and the next one tries again.
            let (worker, thread) = (Arc::clone(self), std::thread::Builder::new());
            queue.has_thread = thread
                .name("ticketing-event".into())
                .spawn(move || worker.run())
                .is_ok();
        }
    }

    /// Waits until no job is left.
    pub(crate) async fn flush(&self) {
        let drained = self.drained.notified();
        if self.lock().is_busy {
            drained.await;
        }
    }

    fn run(&self) {
        // Drops are logged once per queue length, because a slow hook may never catch up.
        let mut since_report = 0;
        let mut queue = self.lock();
        while let Some(job) = queue.jobs.pop_front() {
            since_report = (since_report + 1) % EVENTS_MAX;
            let is_due = since_report == 0 || queue.jobs.is_empty();
            let dropped = if is_due {
                std::mem::take(&mut queue.dropped)
            } else {
                0
            };
            drop(queue);
            // The panic handler has printed the message already.
            let _ = catch_unwind(AssertUnwindSafe(|| {
                if dropped > 0 {
                    tracing::warn!(
                        dropped,
                        "dropped events, because the hook or logger is too slow"
                    );
                }
                job();
            }));
            queue = self.lock();
            if queue.jobs.is_empty() {
                queue.is_busy = false;
                self.drained.notify_waiters();
                let woken = self.submitted.wait_timeout(queue, EVENT_THREAD_IDLE);
                queue = woken.unwrap_or_else(PoisonError::into_inner).0;
            }
        }
        queue.has_thread = false;
    }

    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Barrier, mpsc};

    use super::*;

    #[tokio::test]
    async fn jobs_behind_a_blocked_one_are_bounded_and_keep_their_order() {
        let (worker, barrier) = (Arc::<Worker>::default(), Arc::new(Barrier::new(2)));
        let (blocked, (sender, done)) = (Arc::clone(&barrier), mpsc::channel());
        worker.submit(move || {
            blocked.wait();
            blocked.wait();
        });
        barrier.wait();
        for number in 0..EVENTS_MAX + 3 {
            let sender = sender.clone();
            worker.submit(move || sender.send(number).unwrap());
        }
        assert_eq!(worker.lock().dropped, 3);
        barrier.wait();
        worker.flush().await;
        assert!(done.try_iter().eq(0..EVENTS_MAX));
    }
}
