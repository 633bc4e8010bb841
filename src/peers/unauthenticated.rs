//! Limits unauthenticated connections on the peer port by evicting the oldest. A real peer
//! authenticates quickly, so a flood of idle connections cannot lock it out.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::task::{Poll, Waker};

use crate::limits::PEER_UNAUTHENTICATED_MAX;

/// Peer connections that have not authenticated yet, oldest first.
#[derive(Default)]
pub(super) struct PendingConnections(VecDeque<Rc<PendingConnection>>);

#[derive(Default)]
pub(super) struct PendingConnection {
    is_evicted: Cell<bool>,
    waker: RefCell<Option<Waker>>,
}

impl PendingConnections {
    /// Registers a connection, evicting the oldest if the limit is reached.
    pub(super) fn register(&mut self) -> Rc<PendingConnection> {
        if self.0.len() >= PEER_UNAUTHENTICATED_MAX
            && let Some(oldest) = self.0.pop_front()
        {
            oldest.evict();
        }
        let pending = Rc::new(PendingConnection::default());
        self.0.push_back(Rc::clone(&pending));
        pending
    }

    /// Unregisters a connection that has closed or authenticated.
    pub(super) fn unregister(&mut self, pending: &Rc<PendingConnection>) {
        self.0.retain(|other| !Rc::ptr_eq(other, pending));
    }
}

impl PendingConnection {
    fn evict(&self) {
        self.is_evicted.set(true);
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    /// Runs `future`, or returns `None` if the connection is evicted first.
    pub(super) async fn unless_evicted<F: Future>(&self, future: F) -> Option<F::Output> {
        let mut future = pin!(future);
        poll_fn(|cx| {
            if self.is_evicted.get() {
                return Poll::Ready(None);
            }
            self.waker.replace(Some(cx.waker().clone()));
            future.as_mut().poll(cx).map(Some)
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::task::Context;

    use super::*;

    fn is_registered(pending: &PendingConnection) -> bool {
        let mut waits = pin!(pending.unless_evicted(std::future::pending::<()>()));
        let mut cx = Context::from_waker(Waker::noop());
        waits.as_mut().poll(&mut cx).is_pending()
    }

    #[test]
    fn evicts_the_oldest_at_the_limit() {
        let mut unauthenticated = PendingConnections::default();
        let mut all: Vec<Rc<PendingConnection>> = (0..PEER_UNAUTHENTICATED_MAX)
            .map(|_| unauthenticated.register())
            .collect();
        assert!(all.iter().all(|pending| is_registered(pending)));
        all.push(unauthenticated.register());
        assert!(!is_registered(&all[0]) && all[1..].iter().all(|pending| is_registered(pending)));
        // An authenticated connection no longer counts and is never evicted.
        unauthenticated.unregister(&all[1]);
        all.push(unauthenticated.register());
        assert!(all[1..].iter().all(|pending| is_registered(pending)));
        all.push(unauthenticated.register());
        assert!(is_registered(&all[1]) && !is_registered(&all[2]) && is_registered(&all[3]));
    }
}
