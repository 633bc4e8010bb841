//! The node's limits on client connections. At a limit, an unauthenticated connection of the
//! heaviest source is evicted.
//!
//! All shards share this state, because a caller can choose its shard through its source port.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};

use ticketing_core::auth::sources::BySource;
use ticketing_core::locks::Refusal;

use crate::limits::EVICTIONS_PENDING_MAX;

/// Clones share their counts.
#[derive(Clone, Debug)]
pub struct Capacity(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    connections_max: usize,
    unauthenticated_max: usize,
    last_id: u64,
    authenticated: usize,
    /// Evicted connections whose sockets are still open.
    evicted: usize,
    unauthenticated: BTreeMap<u64, (IpAddr, Option<Waker>)>,
    by_source: BySource<u64>,
}

/// Counts one connection until dropped.
#[derive(Debug)]
pub struct Admission {
    capacity: Capacity,
    id: u64,
    is_authenticated: bool,
}

impl Capacity {
    /// `connections` includes the unauthenticated ones.
    #[must_use]
    pub fn new(connections: u32, unauthenticated: u32) -> Self {
        Self(Arc::new(Mutex::new(State {
            connections_max: connections as usize,
            unauthenticated_max: unauthenticated as usize,
            ..State::default()
        })))
    }

    /// Whether accepting must pause until evicted connections have freed their file descriptors.
    #[must_use]
    pub fn is_backlogged(&self) -> bool {
        self.lock().evicted >= EVICTIONS_PENDING_MAX
    }

    /// Admits a new connection, unless authenticated ones fill the node. Also returns the limit that
    /// refused it or evicted another, if any.
    pub fn admit(&self, ip: IpAddr) -> (Option<Admission>, Option<Refusal>) {
        let mut state = self.lock();
        let limit = match state.unauthenticated.len() {
            _ if state.authenticated >= state.connections_max => {
                return (None, Some(Refusal::Connections));
            }
            count if count >= state.unauthenticated_max => {
                Some(Refusal::UnauthenticatedConnections)
            }
            count if count + state.authenticated >= state.connections_max => {
                Some(Refusal::Connections)
            }
            _ => None,
        };
        state.last_id += 1;
        let id = state.last_id;
        state.unauthenticated.insert(id, (ip, None));
        state.by_source.insert(ip, id);
        let victim = limit.and_then(|_| state.by_source.victim());
        state.evicted += usize::from(victim.is_some());
        let removed = victim.and_then(|victim| state.remove(victim));
        drop(state);
        if let Some((_, Some(waker))) = removed {
            waker.wake();
        }
        (
            Some(Admission {
                capacity: self.clone(),
                id,
                is_authenticated: false,
            }),
            limit,
        )
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn remove(&mut self, id: u64) -> Option<(IpAddr, Option<Waker>)> {
        let removed = self.unauthenticated.remove(&id)?;
        self.by_source.remove(removed.0, id);
        Some(removed)
    }
}

impl Admission {
    /// Completes when the connection is evicted. Use it only before [`Self::authenticate`].
    pub async fn evicted(&self) {
        poll_fn(
            |cx| match self.capacity.lock().unauthenticated.get_mut(&self.id) {
                Some((_, waker)) => {
                    waker.get_or_insert_with(|| cx.waker().clone());
                    Poll::Pending
                }
                None => Poll::Ready(()),
            },
        )
        .await;
    }

    /// Protects the connection from eviction. Returns `false` if it is too late. Call it once.
    pub fn authenticate(&mut self) -> bool {
        let mut state = self.capacity.lock();
        self.is_authenticated = state.remove(self.id).is_some();
        state.authenticated += usize::from(self.is_authenticated);
        self.is_authenticated
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        let mut state = self.capacity.lock();
        if self.is_authenticated {
            state.authenticated -= 1;
        } else if state.remove(self.id).is_none() {
            state.evicted -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicted_connections_cannot_authenticate_or_pile_up() {
        let (capacity, mut open) = (Capacity::new(9, 1), Vec::new());
        for _ in 0..=EVICTIONS_PENDING_MAX {
            assert!(!capacity.is_backlogged());
            open.extend(capacity.admit([10, 0, 0, 1].into()).0);
        }
        assert!(open.pop().unwrap().authenticate());
        assert!(capacity.is_backlogged());
        assert!(!open.pop().unwrap().authenticate());
        assert!(!capacity.is_backlogged());
    }
}
