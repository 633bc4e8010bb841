//! Lets one thread see whether another is stuck in a file system call.
//!
//! A deadline must apply to each call. A whole operation, such as zero-filling a segment, can take a
//! minute on a healthy disk.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

thread_local! {
    static ATTACHED: RefCell<Option<CallCounter>> = const { RefCell::new(None) };
}

/// Counts the starts and the ends of one thread's calls, so it is odd during a call. Clones share the count.
#[derive(Clone, Debug, Default)]
pub struct CallCounter(Arc<AtomicU64>);

impl CallCounter {
    /// Counts the current thread's calls, until that thread attaches another counter.
    pub fn attach(&self) {
        ATTACHED.set(Some(self.clone()));
    }

    /// How many calls have returned.
    #[must_use]
    pub fn completed(&self) -> u64 {
        self.0.load(Ordering::Relaxed) / 2
    }

    /// The number of the call in progress, if any.
    #[must_use]
    pub fn current(&self) -> Option<u64> {
        let count = self.0.load(Ordering::Relaxed);
        (count % 2 == 1).then_some(count / 2)
    }
}

/// Counts a call that bypasses [`super::Fs`]. Calls must not nest.
pub fn counted<T>(call: impl FnOnce() -> T) -> T {
    let _call = begin();
    call()
}

/// The call ends when the result is dropped.
pub(super) fn begin() -> CountOnDrop {
    drop(CountOnDrop);
    CountOnDrop
}

#[derive(Debug)]
pub(super) struct CountOnDrop;

impl Drop for CountOnDrop {
    fn drop(&mut self) {
        // This fails only while the thread exits.
        let _ = ATTACHED.try_with(|attached| {
            if let Some(counter) = &*attached.borrow() {
                counter.0.fetch_add(1, Ordering::Relaxed);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::Fs;

    #[test]
    fn counts_each_call_of_an_operation() {
        let (dir, calls) = (tempfile::tempdir().unwrap(), CallCounter::default());
        calls.attach();
        Fs::os().write_synced(&dir.path().join("a"), b"a").unwrap();
        assert_eq!(calls.completed(), 4, "open, write, sync and close");
        assert_eq!(counted(|| calls.current()), Some(4));
        assert_eq!(calls.current(), None);
    }
}
