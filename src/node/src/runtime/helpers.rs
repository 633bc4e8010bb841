//! Runs blocking calls for the consensus thread.

use std::sync::{Arc, mpsc};

use ticketing_core::channels::Doorbell;

use super::cores;

/// Starts calls on helper threads, and collects their results in the order of completion.
///
/// The threads are unpinned, and their pool grows on demand. With a fixed pool, persisting a vote
/// could have to wait for a snapshot write. So the caller must bound its outstanding calls.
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
        let task = blocking::unblock(move || {
            cores::unpin();
            let _ = sender.send(call());
            doorbell.ring();
        });
        task.detach();
    }

    /// Takes a result without blocking.
    #[must_use]
    pub fn next_result(&self) -> Option<T> {
        self.results.try_recv().ok()
    }
}
