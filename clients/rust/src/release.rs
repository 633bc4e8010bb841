//! The limit on pending releases, and their retry queue.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use crate::backoff::retry_pause;
use crate::key::Keys;
use crate::limits::{RELEASE_RETRY_MAX, RELEASES_MAX};

/// Counts pending releases against [`RELEASES_MAX`].
#[derive(Debug, Default)]
pub(crate) struct ReleaseBudget {
    used: AtomicUsize,
    dropped: AtomicU64,
}

impl ReleaseBudget {
    pub(crate) fn used(&self) -> usize {
        self.used.load(Ordering::Acquire)
    }

    /// The number of releases given up because too many were pending or they timed out.
    pub(crate) fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    pub(crate) fn count_dropped(&self) {
        self.dropped.fetch_add(1, Ordering::Relaxed);
    }
}

/// Capacity for one pending release.
#[derive(Debug)]
pub(crate) struct Permit(Arc<ReleaseBudget>);

impl Permit {
    /// Takes a permit. If too many releases are pending, counts this release as dropped and returns
    /// `None`.
    pub(crate) fn take(budget: &Arc<ReleaseBudget>) -> Option<Self> {
        if budget.used.fetch_add(1, Ordering::AcqRel) < RELEASES_MAX {
            return Some(Self(Arc::clone(budget)));
        }
        budget.used.fetch_sub(1, Ordering::AcqRel);
        budget.count_dropped();
        tracing::warn!(
            bound = RELEASES_MAX,
            "too many pending releases; the lock may stay held until its lease expires"
        );
        None
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.used.fetch_sub(1, Ordering::AcqRel);
    }
}

/// A pending release.
#[derive(Debug)]
pub(crate) struct Job {
    pub(crate) keys: Keys,
    pub(crate) token: u64,
    /// The deadline for retries.
    pub(crate) retry_until: Instant,
    /// Tries that failed.
    pub(crate) tries: u32,
    pub(crate) permit: Option<Permit>,
}

impl Job {
    pub(crate) fn new(keys: Keys, token: u64, retry_until: Instant, permit: Permit) -> Self {
        Self {
            keys,
            token,
            retry_until,
            tries: 0,
            permit: Some(permit),
        }
    }

    pub(crate) fn clone_without_permit(&self) -> Self {
        Self {
            keys: self.keys.clone(),
            permit: None,
            ..*self
        }
    }
}

/// Releases waiting for a retry.
#[derive(Debug, Default)]
pub(crate) struct Jobs {
    waiting: Mutex<VecDeque<(Instant, Job)>>,
    changed: Notify,
}

impl Jobs {
    /// Schedules each job after its backoff.
    pub(crate) fn retry(&self, jobs: impl Iterator<Item = Job>, now: Instant) {
        let mut waiting = self.lock();
        for mut job in jobs {
            let at = now + retry_pause(job.tries, RELEASE_RETRY_MAX);
            job.tries += 1;
            waiting.push_back((at, job));
        }
        drop(waiting);
        self.changed.notify_one();
    }

    /// Removes the due jobs. Also returns when the next one is due.
    pub(crate) fn take_due(&self, now: Instant) -> (Vec<Job>, Option<Instant>) {
        let mut waiting = self.lock();
        let mut due = Vec::new();
        let mut next: Option<Instant> = None;
        for _ in 0..waiting.len() {
            let Some((at, job)) = waiting.pop_front() else {
                break;
            };
            if at <= now {
                due.push(job);
            } else {
                next = Some(next.map_or(at, |next| next.min(at)));
                waiting.push_back((at, job));
            }
        }
        (due, next)
    }

    /// Waits for a new job, or until `next`.
    pub(crate) async fn changed(&self, next: Option<Instant>) {
        let at = next.unwrap_or_else(|| Instant::now() + Duration::from_secs(3600));
        let _ = tokio::time::timeout_at(at, self.changed.notified()).await;
    }

    pub(crate) fn wake(&self) {
        self.changed.notify_one();
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<(Instant, Job)>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
