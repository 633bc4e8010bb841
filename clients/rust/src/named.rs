//! The acquires that a gateway keeps for its callers.

use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use crate::driver::State;
use crate::key::Keys;
use crate::sans_io::{CallId, Event};
use crate::{AcquireError, AcquireOptions, Client, MaxHolders, QueuePosition, TicketSet};

/// One attempt of a named acquire. Dropping it cancels the attempt.
///
/// A gateway has 100,000 of these, so it is written by hand: an `async fn` takes ten times the memory.
/// It bypasses `max_pending` and the event hook.
#[doc(hidden)]
pub struct NamedAcquire {
    client: Client,
    keys: Keys,
    pending: Option<CallId>,
    min_work: Duration,
    mode: MaxHolders,
    position: Option<QueuePosition>,
}

impl NamedAcquire {
    /// # Errors
    /// The options are invalid, the client is closed, or every server rejects it.
    pub fn start(
        client: &Client,
        keys: Keys,
        options: AcquireOptions,
    ) -> Result<Self, AcquireError> {
        let (shared, mode, mut pending) = (&client.handle.shared, options.max_holders()?, None);
        let start = |state: &mut State| state.core.acquire(shared.now(), keys.clone(), options);
        let cx = Context::from_waker(Waker::noop());
        let _ = shared.poll_call(&mut pending, &keys, &mut Some(&mut drop), start, &cx)?;
        Ok(Self {
            client: client.clone(),
            keys,
            pending,
            min_work: options.min_work,
            mode,
            position: None,
        })
    }

    /// The latest position that polling has found.
    #[must_use]
    pub fn position(&self) -> Option<QueuePosition> {
        self.position
    }
}

impl Future for NamedAcquire {
    type Output = Result<TicketSet, AcquireError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        let mut on_queued = |it| this.position = Some(it);
        let start =
            |_: &mut State| -> Result<_, AcquireError> { panic!("polled after completion") };
        let shared = &this.client.handle.shared;
        let polled = shared.poll_call(
            &mut this.pending,
            &this.keys,
            &mut Some(&mut on_queued),
            start,
            cx,
        );
        let Event::Acquired(_, grant) = ready!(polled)? else {
            unreachable!("an acquire ends with its result")
        };
        let held = this
            .client
            .accept(this.keys.clone(), grant?, this.min_work, this.mode);
        Poll::Ready(held.map(TicketSet::new))
    }
}

impl Drop for NamedAcquire {
    fn drop(&mut self) {
        self.client.handle.shared.abandon(self.pending, &self.keys);
    }
}
