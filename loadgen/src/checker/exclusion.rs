//! Checks, using only atomics, that each key stays within its permits, by default one.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU16, AtomicU64};

use super::Violation;

/// Checks mutual exclusion and increasing tokens on a fixed range of keys.
///
/// Unlike [`super::HistoryChecker`], it is cheap enough not to distort benchmarks, and it
/// supports key sets. It ignores leases, so every holder must release in time.
pub struct ExclusionChecker {
    keys: Vec<Key>,
    permits: u16,
}

#[derive(Default)]
struct Key {
    held: AtomicU16,
    token: AtomicU64,
}

impl ExclusionChecker {
    /// Creates a checker for the keys `0..keys`.
    #[must_use]
    pub fn new(keys: usize) -> Self {
        Self::with_permits(keys, 1)
    }

    /// Allows each key this many holders. Their tokens can arrive in any order, so they go unchecked.
    #[must_use]
    pub fn with_permits(keys: usize, permits: u16) -> Self {
        Self {
            keys: (0..keys).map(|_| Key::default()).collect(),
            permits,
        }
    }

    /// Records a grant after it arrives.
    ///
    /// # Errors
    ///
    /// Returns the first violation that the grant causes.
    pub fn granted(&self, keys: &[u32], token: Option<u64>) -> Result<(), Violation> {
        let second = token.unwrap_or(0);
        for &key in keys {
            let state = &self.keys[key as usize];
            let previous = state.token.fetch_max(second, SeqCst);
            let take = |held| (held < self.permits).then(|| held + 1);
            if state.held.fetch_update(SeqCst, SeqCst, take).is_err() {
                return Err(Violation::Overlap {
                    key,
                    first: previous,
                    second,
                });
            }
            if let Some(token) = token.filter(|&token| token <= previous && self.permits == 1) {
                return Err(Violation::TokenRegression { token, previous });
            }
        }
        Ok(())
    }

    /// Records a release before it is sent.
    pub fn releasing(&self, keys: &[u32]) {
        for &key in keys {
            // A grant that was a violation has not been counted.
            let held = &self.keys[key as usize].held;
            let _ = held.fetch_update(SeqCst, SeqCst, |held| held.checked_sub(1));
        }
    }
}
