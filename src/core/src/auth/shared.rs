//! Values that a config reload replaces while they are in use.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

/// A shared value that can be replaced atomically. Not for the request path, since it takes a lock.
#[derive(Debug)]
pub struct Shared<T>(Arc<RwLock<Arc<T>>>, Arc<AtomicU64>);

impl<T> Shared<T> {
    #[must_use]
    pub fn new(value: T) -> Self {
        Self(Arc::new(RwLock::new(Arc::new(value))), Arc::default())
    }

    #[must_use]
    pub fn get(&self) -> Arc<T> {
        Arc::clone(&self.0.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Replaces the value for future readers.
    pub fn set(&self, value: T) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(value);
        self.1.fetch_add(1, Ordering::Release);
    }

    /// Rises with every [`Self::set`]. Reading it takes no lock.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.1.load(Ordering::Acquire)
    }
}

impl<T> Clone for Shared<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0), Arc::clone(&self.1))
    }
}

#[cfg(test)]
mod tests {
    use super::Shared;

    #[test]
    fn readers_keep_the_old_value() {
        let shared = Shared::new(1);
        let other = shared.clone();
        let old = other.get();
        shared.set(2);
        assert_eq!((*old, *other.get()), (1, 2));
    }
}
