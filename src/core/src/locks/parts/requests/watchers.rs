//! The schedule of the waiters that get position updates.

use std::collections::{BTreeMap, BTreeSet};

use crate::bug;
use crate::locks::limits::POSITION_INTERVAL_MS;
use crate::locks::types::Origin;

#[derive(Default)]
pub struct Watchers {
    by_due_ms: BTreeSet<(u64, Origin)>,
    due_ms: BTreeMap<Origin, u64>,
    is_suspended: bool,
}

impl Watchers {
    pub fn insert(&mut self, now_ms: u64, origin: Origin) {
        let due_ms = now_ms + POSITION_INTERVAL_MS;
        self.due_ms.insert(origin, due_ms);
        self.by_due_ms.insert((due_ms, origin));
    }

    /// Must be called when a wait ends, because the client may reuse the request ID in `origin`.
    pub fn remove(&mut self, origin: Origin) {
        if !bug::KeepsWatchers.injected()
            && let Some(due_ms) = self.due_ms.remove(&origin)
        {
            self.by_due_ms.remove(&(due_ms, origin));
        }
    }

    pub fn origins(&self) -> impl Iterator<Item = Origin> {
        self.by_due_ms.iter().map(|&(_, origin)| origin)
    }

    pub fn suspend(&mut self, is_suspended: bool) {
        self.is_suspended = is_suspended;
    }

    pub fn next_deadline_ms(&self) -> Option<u64> {
        let (due_ms, _) = self.by_due_ms.first().filter(|_| !self.is_suspended)?;
        Some(*due_ms)
    }

    pub fn pop_due(&mut self, now_ms: u64) -> Option<Origin> {
        self.next_deadline_ms().filter(|&it| it <= now_ms)?;
        let (_, origin) = self.by_due_ms.pop_first()?;
        self.due_ms.remove(&origin);
        Some(origin)
    }
}
