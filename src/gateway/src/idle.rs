//! Closes connections that have no call in progress: after a timeout, or to admit a new one.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::net::IpAddr;
use std::rc::Rc;

use prometheus_client::metrics::counter::Counter;
use ticketing_core::auth::sources::BySource;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::limits::{IDLE_TIMEOUT, READ_TIMEOUT};

/// The open connections. Reading a request and writing a response count as idle, because the caller
/// controls how long they take.
///
/// A connection is anonymous until its first authorized request. It can displace only connections of
/// its own kind.
pub(super) struct IdleSet {
    anonymous: RefCell<Group>,
    authorized: RefCell<Group>,
    busy: RefCell<Group>,
    /// Includes the busy connections.
    authorized_max: usize,
    evictions: Counter,
    last_id: Cell<u64>,
}

/// Whether a connection has sent an authorized request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Trust {
    Anonymous,
    Authorized,
}

#[derive(Default)]
struct Group {
    by_source: BySource<u64>,
    members: HashMap<u64, (IpAddr, Rc<Notify>)>,
}

/// Tracks whether one connection is idle.
pub(super) struct IdleTimer<'a> {
    set: &'a IdleSet,
    ip: IpAddr,
    eviction: Rc<Notify>,
    /// The connection's group, and its id there.
    place: Cell<(&'a RefCell<Group>, u64)>,
    /// `None` while busy.
    deadline: Cell<Option<Instant>>,
}

impl IdleSet {
    pub(super) fn new(authorized_max: usize, evictions: Counter) -> Self {
        Self {
            anonymous: RefCell::default(),
            authorized: RefCell::default(),
            busy: RefCell::default(),
            authorized_max,
            evictions,
            last_id: Cell::new(0),
        }
    }

    /// Adds a new connection.
    pub(super) fn track(&self, ip: IpAddr) -> IdleTimer<'_> {
        let idle_timer = IdleTimer {
            set: self,
            ip,
            eviction: Rc::default(),
            place: Cell::new((&self.anonymous, 0)),
            deadline: Cell::default(),
        };
        idle_timer.set_idle(Trust::Anonymous);
        idle_timer
    }

    /// Frees capacity for a new connection.
    pub(super) fn evict_anonymous(&self) {
        self.evict(&mut self.anonymous.borrow_mut());
    }

    /// Evicts the longest idle connection of the heaviest source, if there is one.
    fn evict(&self, group: &mut Group) {
        if let Some(eviction) = group.by_source.victim().and_then(|id| group.remove(id)) {
            eviction.notify_one();
            self.evictions.inc();
        }
    }
}

impl Group {
    fn remove(&mut self, id: u64) -> Option<Rc<Notify>> {
        let (ip, eviction) = self.members.remove(&id)?;
        self.by_source.remove(ip, id);
        Some(eviction)
    }
}

impl<'a> IdleTimer<'a> {
    pub(super) fn set_busy(&self) {
        self.move_to(&self.set.busy);
        self.deadline.set(None);
    }

    /// Marks the connection as idle, and restarts its timeout.
    pub(super) fn set_idle(&self, trust: Trust) {
        let set = self.set;
        let (group, timeout) = match trust {
            Trust::Authorized => (&set.authorized, IDLE_TIMEOUT),
            Trust::Anonymous => (&set.anonymous, *READ_TIMEOUT),
        };
        // This connection must not be the victim.
        self.set_busy();
        let count = set.busy.borrow().members.len() + set.authorized.borrow().members.len();
        if trust == Trust::Authorized && count > set.authorized_max {
            set.evict(&mut set.authorized.borrow_mut());
        }
        self.move_to(group);
        self.deadline.set(Some(Instant::now() + timeout));
    }

    fn move_to(&self, group: &'a RefCell<Group>) {
        self.set.last_id.update(|id| id + 1);
        let id = self.set.last_id.get();
        let (old_group, old_id) = self.place.replace((group, id));
        old_group.borrow_mut().remove(old_id);
        let mut group = group.borrow_mut();
        group.by_source.insert(self.ip, id);
        group
            .members
            .insert(id, (self.ip, Rc::clone(&self.eviction)));
    }

    /// Completes when the connection must be closed.
    pub(super) async fn ended(&self) {
        loop {
            let now = Instant::now();
            let deadline = self.deadline.get().unwrap_or(now + IDLE_TIMEOUT);
            if deadline <= now || timeout_at(deadline, self.eviction.notified()).await.is_ok() {
                return;
            }
        }
    }
}

impl Drop for IdleTimer<'_> {
    fn drop(&mut self) {
        let (group, id) = self.place.get();
        group.borrow_mut().remove(id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_idle_connections_time_out() {
        let set = IdleSet::new(1, Counter::default());
        let idle_timer = set.track([10, 0, 0, 1].into());
        for (trust, timeout) in [
            (Trust::Anonymous, *READ_TIMEOUT),
            (Trust::Authorized, IDLE_TIMEOUT),
        ] {
            let began = Instant::now();
            idle_timer.set_idle(trust);
            idle_timer.ended().await;
            assert_eq!(began.elapsed().as_secs(), timeout.as_secs());
        }
        idle_timer.set_busy();
        set.track([10, 0, 0, 1].into()).set_idle(Trust::Authorized);
        assert!(
            tokio::time::timeout(3 * IDLE_TIMEOUT, idle_timer.ended())
                .await
                .is_err()
        );
    }
}
