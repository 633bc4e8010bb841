//! Checks, using only atomics, that each key has at most one holder and that its tokens increase.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};

use super::Violation;

/// Checks mutual exclusion and increasing tokens on a fixed range of keys.
///
/// Unlike [`super::HistoryChecker`], it is cheap enough not to distort benchmarks, and it
/// supports key sets. It ignores leases, so every holder must release in time.
pub struct ExclusionChecker(Vec<Key>);

#[derive(Default)]
struct Key {
    held: AtomicBool,
    token: AtomicU64,
}

impl ExclusionChecker {
    /// Creates a checker for the keys `0..keys`.
    #[must_use]
    pub fn new(keys: usize) -> Self {
        Self((0..keys).map(|_| Key::default()).collect())
    }

    /// Records a grant after it arrives.
    ///
    /// # Errors
    ///
    /// Returns the first violation that the grant causes.
    pub fn granted(&self, keys: &[u32], token: Option<u64>) -> Result<(), Violation> {
        let second = token.unwrap_or(0);
        for &key in keys {
            let state = &self.0[key as usize];
            let previous = state.token.fetch_max(second, SeqCst);
            if state.held.swap(true, SeqCst) {
                return Err(Violation::Overlap {
                    key,
                    first: previous,
                    second,
                });
            }
            if let Some(token) = token.filter(|&token| token <= previous) {
                return Err(Violation::TokenRegression { token, previous });
            }
        }
        Ok(())
    }

    /// Records a release before it is sent.
    pub fn releasing(&self, keys: &[u32]) {
        for &key in keys {
            self.0[key as usize].held.store(false, SeqCst);
        }
    }
}
