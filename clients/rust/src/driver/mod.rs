//! Runs the sans-IO core on tokio. Callers and one background task share the core under a mutex.

mod connect;
mod socket;
pub(crate) mod task;

use std::future::poll_fn;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};

use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

use crate::config::Settings;
use crate::error::{AcquireError, NotAcquired, ReleaseError, Unconfirmed};
use crate::limits::{RELEASE_RETRY_MAX, RELEASE_TIMEOUT};
use crate::sans_io::{CallId, Core, Dismissal, Event, Grant, IdMap, Keys, QueuePosition, Time};
use crate::timing::{Hook, Outcome};
use crate::{AcquireOptions, Released};

/// The caller's callback for queue positions.
pub(crate) type OnQueued<'a> = Option<&'a mut (dyn FnMut(QueuePosition) + Send)>;

pub(crate) struct Shared {
    pub(crate) settings: Settings,
    /// The origin of the core's clock.
    pub(crate) epoch: Instant,
    /// Limits concurrent acquires.
    pub(crate) pending: Semaphore,
    /// Notified when a link goes up or down, and when the core stops.
    changed: Notify,
    state: Mutex<State>,
}

pub(crate) struct State {
    pub(crate) core: Core,
    mailboxes: IdMap<Mailbox>,
    /// Set while the background task is idle.
    task: Option<Waker>,
}

/// Holds a call's latest event until the caller's task runs.
struct Mailbox {
    keys: Keys,
    event: Option<Event>,
    waker: Option<Waker>,
    wants_position: bool,
}

impl Shared {
    pub(crate) fn new(settings: Settings, core: Core) -> Self {
        Self {
            pending: Semaphore::new(settings.max_pending),
            settings,
            epoch: Instant::now(),
            changed: Notify::new(),
            state: Mutex::new(State {
                core,
                mailboxes: IdMap::default(),
                task: None,
            }),
        }
    }

    pub(crate) fn now(&self) -> Time {
        self.epoch.elapsed()
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the state and wakes the background task to act on the change.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.lock();
        let result = change(&mut state);
        let task = state.task.take();
        drop(state);
        if let Some(task) = task {
            task.wake();
        }
        result
    }

    /// Waits for a condition on the core's links or life cycle.
    pub(crate) async fn wait_until(&self, condition: impl Fn(&Core) -> bool) {
        loop {
            let changed = self.changed.notified();
            if condition(&self.lock().core) {
                return;
            }
            changed.await;
        }
    }

    pub(crate) async fn acquire(
        &self,
        called_at: Time,
        keys: &Keys,
        options: AcquireOptions,
        on_queued: OnQueued<'_>,
    ) -> Result<Grant, AcquireError> {
        let start = |core: &mut Core| core.acquire(called_at, keys.clone(), options);
        match self.call(keys, on_queued, start).await? {
            Event::Acquired(_, result) => result,
            other => unreachable!("an acquire ended with {other:?}"),
        }
    }

    /// Clears `is_held` once the core has accepted the release, which it then completes even if this
    /// future is dropped.
    pub(crate) async fn release(
        &self,
        keys: &Keys,
        token: u64,
        dismissal: Option<&Dismissal>,
        is_held: &mut bool,
    ) -> Result<Released, ReleaseError> {
        let called_at = self.now();
        let start = |core: &mut Core| match dismissal {
            Some(dismissal) => core.release_and_dismiss(called_at, keys.clone(), token, *dismissal),
            None => core
                .release(called_at, keys.clone(), token)
                .map_err(ReleaseError::Unconfirmed),
        };
        let result = loop {
            *is_held = false;
            let error = match self.call(keys, None, start).await {
                Ok(Event::Released(_, result)) => break result,
                Ok(other) => unreachable!("a release ended with {other:?}"),
                Err(error) => error,
            };
            *is_held = error != ReleaseError::Unconfirmed(Unconfirmed::Closed);
            if error != ReleaseError::Unconfirmed(Unconfirmed::QueueFull)
                || self.now() + RELEASE_RETRY_MAX >= called_at + RELEASE_TIMEOUT
            {
                break Err(error);
            }
            tokio::time::sleep(RELEASE_RETRY_MAX).await;
        };
        self.report_timing(Outcome::of_release(&result), called_at);
        result
    }

    pub(crate) fn start_close(&self) {
        self.pending.close();
        self.update(|state| state.close(self.now()));
        self.changed.notify_waiters();
    }

    pub(crate) fn report_timing(&self, outcome: Outcome, called_at: Time) {
        if let Some(Hook(hook)) = &self.settings.on_timing {
            hook(outcome, self.now().saturating_sub(called_at));
        }
    }

    /// Starts a call and waits for its final event.
    async fn call<E>(
        &self,
        keys: &Keys,
        mut on_queued: OnQueued<'_>,
        start: impl Fn(&mut Core) -> Result<CallId, E>,
    ) -> Result<Event, E> {
        let mut guard = CallGuard {
            shared: self,
            keys,
            id: None,
        };
        poll_fn(|cx| {
            let wants_position = on_queued.is_some();
            let mailbox = || Mailbox {
                keys: keys.clone(),
                event: None,
                waker: Some(cx.waker().clone()),
                wants_position,
            };
            let Some(id) = guard.id else {
                return self.update(|state| {
                    let id = start(&mut state.core)?;
                    state.mailboxes.insert(id, mailbox());
                    guard.id = Some(id);
                    Poll::Pending
                });
            };
            let mut state = self.lock();
            let position = match state.take_event(id) {
                None => None,
                Some(Event::Queued(_, position)) => Some(position),
                Some(event) => {
                    guard.id = None;
                    return Poll::Ready(Ok(event));
                }
            };
            state.mailboxes.insert(id, mailbox());
            drop(state);
            if let (Some(on_queued), Some(position)) = (&mut on_queued, position) {
                on_queued(position);
            }
            Poll::Pending
        })
        .await
    }
}

impl State {
    /// Closes the core, and releases the grants that callers have not taken yet. By the time those
    /// callers run, the core may have stopped and could no longer send a release.
    fn close(&mut self, now: Time) {
        for mailbox in self.mailboxes.values_mut() {
            if let Some(Event::Acquired(_, result)) = &mut mailbox.event
                && let Ok(grant) = result
            {
                self.core
                    .release_in_background(now, mailbox.keys.clone(), grant.token);
                *result = Err(AcquireError::NotAcquired(NotAcquired::Closed));
            }
        }
        self.core.close(now);
    }

    /// Removes a call's mailbox and returns its contents.
    fn take_event(&mut self, id: CallId) -> Option<Event> {
        self.mailboxes.remove(&id)?.event
    }

    /// Moves the core's events to their mailboxes, and collects the remaining ones in `others`.
    ///
    /// This must follow `Core::received` under the same lock, so that a [`CallGuard`] always finds
    /// an accepted grant in its mailbox.
    fn deliver(&mut self, wakers: &mut Vec<Waker>, others: &mut Vec<Event>) {
        while let Some(event) = self.core.poll_event() {
            let mailbox = match &event {
                Event::Queued(id, _) => self
                    .mailboxes
                    .get_mut(id)
                    .filter(|mailbox| mailbox.wants_position),
                Event::Acquired(id, _) | Event::Released(id, _) => self.mailboxes.get_mut(id),
                _ => None,
            };
            if let Some(mailbox) = mailbox {
                mailbox.event = Some(event);
                wakers.extend(mailbox.waker.take());
            } else {
                others.push(event);
            }
        }
    }
}

/// Cleans up after a dropped future: an acquire is canceled, and a release continues.
struct CallGuard<'a> {
    shared: &'a Shared,
    keys: &'a Keys,
    id: Option<CallId>,
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        let Some(id) = self.id else { return };
        self.shared.update(|state| {
            state.core.cancel(id);
            if let Some(Event::Acquired(_, Ok(grant))) = state.take_event(id) {
                let (now, keys) = (self.shared.now(), self.keys.clone());
                state.core.release_in_background(now, keys, grant.token);
            }
        });
    }
}
