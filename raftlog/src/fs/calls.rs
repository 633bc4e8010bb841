//! Lets one thread see whether another is stuck in a file system call.
//!
//! A deadline must apply to each call. A whole operation, such as zero-filling a segment, can take a
//! minute on a healthy disk.

use std::cell::RefCell;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

thread_local! {
    static ATTACHED: RefCell<Option<CallCounter>> = const { RefCell::new(None) };
}

/// The count is a multiple of this between calls. A call adds one part when it starts, and the rest when it ends.
const STEPS_PER_CALL: u64 = 4;
const IN_CALL: u64 = 1;
const IN_CLEANUP: u64 = 2;

/// Counts one thread's calls. Clones share the count.
#[derive(Clone, Debug, Default)]
pub struct CallCounter(Arc<AtomicU64>);

/// One reading of a [`CallCounter`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CallProgress {
    /// How many calls have returned.
    pub completed: u64,
    /// Whether the thread is closing, unmapping or unlinking a file.
    pub is_cleaning_up: bool,
}

impl CallCounter {
    /// Counts the current thread's calls, until that thread attaches another counter.
    pub fn attach(&self) {
        ATTACHED.set(Some(self.clone()));
    }

    #[must_use]
    pub fn progress(&self) -> CallProgress {
        let count = self.0.load(Ordering::Relaxed);
        CallProgress {
            completed: count / STEPS_PER_CALL,
            is_cleaning_up: count % STEPS_PER_CALL == IN_CLEANUP,
        }
    }

    /// The number of the call in progress, if any.
    #[must_use]
    pub fn current(&self) -> Option<u64> {
        let count = self.0.load(Ordering::Relaxed);
        (!count.is_multiple_of(STEPS_PER_CALL)).then_some(count / STEPS_PER_CALL)
    }
}

/// Counts a call that bypasses [`super::Fs`]. Calls must not nest.
pub fn counted<T>(call: impl FnOnce() -> T) -> T {
    let _call = begin();
    call()
}

/// Like [`counted`], for a close, an unmap or an unlink.
pub fn counted_cleanup<T>(call: impl FnOnce() -> T) -> T {
    drop(AddOnDrop(IN_CLEANUP));
    let _call = AddOnDrop(STEPS_PER_CALL - IN_CLEANUP);
    call()
}

/// The call ends when the result is dropped.
pub(super) fn begin() -> AddOnDrop {
    drop(AddOnDrop(IN_CALL));
    AddOnDrop(STEPS_PER_CALL - IN_CALL)
}

/// A file or mapping whose drop counts as a cleanup call. Fields are dropped in order.
#[derive(Debug)]
pub(crate) struct CountedDrop<T> {
    _before: AddOnDrop,
    value: T,
    _after: AddOnDrop,
}

impl<T> CountedDrop<T> {
    pub(super) fn new(value: T) -> Self {
        Self {
            _before: AddOnDrop(IN_CLEANUP),
            value,
            _after: AddOnDrop(STEPS_PER_CALL - IN_CLEANUP),
        }
    }
}

impl<T> Deref for CountedDrop<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

#[derive(Debug)]
pub(super) struct AddOnDrop(u64);

impl Drop for AddOnDrop {
    fn drop(&mut self) {
        // This fails only while the thread exits.
        let _ = ATTACHED.try_with(|attached| {
            if let Some(counter) = &*attached.borrow() {
                counter.0.fetch_add(self.0, Ordering::Relaxed);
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
        assert_eq!(calls.progress().completed, 4, "open, write, sync and close");
        assert_eq!(counted(|| calls.current()), Some(4));
        assert_eq!(calls.current(), None);
        assert!(!counted(|| calls.progress()).is_cleaning_up);
        assert!(counted_cleanup(|| calls.progress()).is_cleaning_up);
        assert_eq!(calls.progress().completed, 7);
    }
}
