//! Limits unauthenticated connections on the peer port by evicting the oldest. A real peer
//! authenticates quickly, so a flood of idle connections cannot lock it out.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::task::{Poll, Waker};

use crate::limits::PEER_STRANGERS;

/// Oldest first.
#[derive(Default)]
pub(super) struct Strangers(VecDeque<Rc<Stranger>>);

#[derive(Default)]
pub(super) struct Stranger {
    is_out: Cell<bool>,
    waker: RefCell<Option<Waker>>,
}

impl Strangers {
    /// Registers a connection, evicting the oldest if the limit is reached.
    pub(super) fn come(&mut self) -> Rc<Stranger> {
        if self.0.len() >= PEER_STRANGERS
            && let Some(oldest) = self.0.pop_front()
        {
            oldest.put_out();
        }
        let stranger = Rc::new(Stranger::default());
        self.0.push_back(Rc::clone(&stranger));
        stranger
    }

    /// Unregisters a connection that has closed or authenticated.
    pub(super) fn leave(&mut self, stranger: &Rc<Stranger>) {
        self.0.retain(|other| !Rc::ptr_eq(other, stranger));
    }
}

impl Stranger {
    fn put_out(&self) {
        self.is_out.set(true);
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    /// Runs `future`, or returns `None` if the connection is evicted first.
    pub(super) async fn while_in<F: Future>(&self, future: F) -> Option<F::Output> {
        let mut future = pin!(future);
        poll_fn(|cx| {
            if self.is_out.get() {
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

    fn is_in(stranger: &Stranger) -> bool {
        let mut waits = pin!(stranger.while_in(std::future::pending::<()>()));
        let mut cx = Context::from_waker(Waker::noop());
        waits.as_mut().poll(&mut cx).is_pending()
    }

    #[test]
    fn evicts_the_oldest_at_the_limit() {
        let mut strangers = Strangers::default();
        let mut all: Vec<Rc<Stranger>> = (0..PEER_STRANGERS).map(|_| strangers.come()).collect();
        assert!(all.iter().all(|stranger| is_in(stranger)));
        all.push(strangers.come());
        assert!(!is_in(&all[0]) && all[1..].iter().all(|stranger| is_in(stranger)));
        // An authenticated connection no longer counts and is never evicted.
        strangers.leave(&all[1]);
        all.push(strangers.come());
        assert!(all[1..].iter().all(|stranger| is_in(stranger)));
        all.push(strangers.come());
        assert!(is_in(&all[1]) && !is_in(&all[2]) && is_in(&all[3]));
    }
}
