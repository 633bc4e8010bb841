//! Closes connections that have no call in progress: after a timeout, or to admit a new one.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::net::IpAddr;
use std::rc::Rc;

use ticketing_core::auth::sources::BySource;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::limits::{IDLE_TIMEOUT, READ_TIMEOUT};

/// The idle connections. Reading a request and writing a response count as idle, because the caller
/// controls how long they take.
#[derive(Default)]
pub(super) struct IdleSet {
    anonymous: RefCell<Group>,
    authorized: RefCell<Group>,
    last_id: Cell<u64>,
}

#[derive(Default)]
struct Group {
    by_source: BySource<u64>,
    evictions: HashMap<u64, Rc<Notify>>,
}

/// Tracks whether one connection is idle.
pub(super) struct Activity<'a> {
    set: &'a IdleSet,
    ip: IpAddr,
    eviction: Rc<Notify>,
    /// While idle: the connection's group, its id there, and its deadline.
    idle: Cell<Option<(&'a RefCell<Group>, u64, Instant)>>,
}

impl IdleSet {
    /// Adds a new connection.
    pub(super) fn track(&self, ip: IpAddr) -> Activity<'_> {
        let activity = Activity {
            set: self,
            ip,
            eviction: Rc::default(),
            idle: Cell::default(),
        };
        activity.set_idle(false);
        activity
    }

    /// Evicts the longest idle connection of the heaviest source, if any is idle. Anonymous ones go
    /// first, except for `reserve` of them: every connection starts as anonymous.
    pub(super) fn evict(&self, reserve: usize) -> bool {
        let (anonymous, authorized) = (self.anonymous.borrow(), self.authorized.borrow());
        let group = match anonymous.evictions.len() > reserve || authorized.evictions.is_empty() {
            true => anonymous,
            false => authorized,
        };
        let victim = group.by_source.victim();
        victim
            .inspect(|id| group.evictions[id].notify_one())
            .is_some()
    }
}

impl Activity<'_> {
    pub(super) fn set_busy(&self) {
        if let Some((group, id, _)) = self.idle.take() {
            let mut group = group.borrow_mut();
            group.by_source.remove(self.ip, id);
            group.evictions.remove(&id);
        }
    }

    /// Restarts the timeout.
    pub(super) fn set_idle(&self, is_authorized: bool) {
        self.set_busy();
        let (group, timeout) = match is_authorized {
            true => (&self.set.authorized, IDLE_TIMEOUT),
            false => (&self.set.anonymous, *READ_TIMEOUT),
        };
        self.set.last_id.update(|id| id + 1);
        let id = self.set.last_id.get();
        self.idle.set(Some((group, id, Instant::now() + timeout)));
        let mut group = group.borrow_mut();
        group.by_source.insert(self.ip, id);
        group.evictions.insert(id, Rc::clone(&self.eviction));
    }

    /// Completes when the connection must be closed.
    pub(super) async fn ended(&self) {
        loop {
            let now = Instant::now();
            let deadline = self.idle.get().map_or(now + IDLE_TIMEOUT, |idle| idle.2);
            if deadline <= now || timeout_at(deadline, self.eviction.notified()).await.is_ok() {
                return;
            }
        }
    }
}

impl Drop for Activity<'_> {
    fn drop(&mut self) {
        self.set_busy();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_idle_connections_time_out() {
        let set = IdleSet::default();
        let activity = set.track([10, 0, 0, 1].into());
        for (is_authorized, timeout) in [(false, *READ_TIMEOUT), (true, IDLE_TIMEOUT)] {
            let began = Instant::now();
            activity.set_idle(is_authorized);
            activity.ended().await;
            assert_eq!(began.elapsed().as_secs(), timeout.as_secs());
        }
        activity.set_busy();
        assert!(!set.evict(0));
        assert!(
            tokio::time::timeout(3 * IDLE_TIMEOUT, activity.ended())
                .await
                .is_err()
        );
    }
}
