//! Runs blocking calls for the consensus thread.

use std::sync::{Arc, mpsc};
use std::{io, thread};

use ticketing_core::channels::Doorbell;

use super::cores;

/// Starts `call` on an unpinned thread. The pool grows on demand, so that persisting a vote never waits
/// for a snapshot write. The caller must therefore bound its outstanding calls.
pub fn spawn_blocking(call: impl FnOnce() + Send + 'static) {
    let task = blocking::unblock(|| {
        cores::unpin();
        call();
    });
    task.detach();
}

/// Starts an unpinned thread for a `call` that never returns, and so must not take one from the pool.
///
/// # Errors
/// The limit on threads or on memory has been reached.
pub fn spawn_thread(name: &str, call: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let thread = thread::Builder::new().name(name.to_owned()).spawn(|| {
        cores::unpin();
        call();
    });
    thread.map(drop)
}

/// Collects the results of calls on helper threads, in the order of completion.
#[derive(Debug)]
pub struct Helpers<T> {
    sender: mpsc::Sender<T>,
    results: mpsc::Receiver<T>,
    doorbell: Arc<Doorbell>,
}

impl<T: Send + 'static> Helpers<T> {
    /// Each result will ring `doorbell`.
    #[must_use]
    pub fn new(doorbell: &Arc<Doorbell>) -> Self {
        let (sender, results) = mpsc::channel();
        Self {
            sender,
            results,
            doorbell: Arc::clone(doorbell),
        }
    }

    /// Starts `call`. If `self` is dropped, the call still runs, and its result is dropped.
    pub fn start(&self, call: impl FnOnce() -> T + Send + 'static) {
        let (sender, doorbell) = (self.sender.clone(), Arc::clone(&self.doorbell));
        spawn_blocking(move || {
            let _ = sender.send(call());
            doorbell.ring();
        });
    }

    /// Takes a result without blocking.
    #[must_use]
    pub fn next_result(&self) -> Option<T> {
        self.results.try_recv().ok()
    }
}
