//! Runs the sans-IO core on tokio. Callers and one background task share the core under a mutex.

mod connect;
pub(crate) mod runtime;
mod socket;
pub(crate) mod task;
mod turns;

use std::future::poll_fn;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use tokio::sync::{Notify, Semaphore};

use self::runtime::Runtime;
use self::turns::{Turn, Turns};
use crate::config::Settings;
use crate::error::{AcquireError, NotAcquired, ReleaseError, Unconfirmed};
use crate::events::Hook;
use crate::limits::{RELEASE_RETRY_MAX, RELEASE_TIMEOUT};
use crate::sans_io::{CallId, Core, Dismissal, Event, Grant, IdMap, Keys, QueuePosition, Time};
use crate::ticket::Hold;
use crate::{AcquireOptions, NamedAttempt, Released};

/// The caller's callback for queue positions.
pub(crate) type OnQueued<'a> = Option<&'a mut (dyn FnMut(QueuePosition) + Send)>;

pub(crate) struct Shared {
    pub(crate) settings: Settings,
    pub(crate) runtime: Runtime,
    /// Limits concurrent acquires.
    pub(crate) pending: Semaphore,
    /// Notified when a link goes up or down, and when the core stops.
    changed: Notify,
    state: Mutex<State>,
}

pub(crate) struct State {
    pub(crate) core: Core,
    mailboxes: IdMap<Mailbox>,
    turns: Turns,
    hook: Option<Hook>,
    /// The pending releases of tickets, if there is a hook.
    holds: IdMap<(Keys, Hold)>,
    /// Set while the background task is idle.
    task: Option<Waker>,
}

/// Holds a call's final event, or else its newest position, until the caller's task runs.
struct Mailbox {
    keys: Keys,
    event: Option<Event>,
    waker: Option<Waker>,
    position: Option<(Turn, QueuePosition)>,
    wants_position: bool,
}

impl Shared {
    pub(crate) fn new(settings: Settings, core: Core, runtime: Runtime) -> Self {
        let hook = settings.on_event.clone();
        Self {
            pending: Semaphore::new(settings.max_pending),
            settings,
            runtime,
            changed: Notify::new(),
            state: Mutex::new(State {
                core,
                mailboxes: IdMap::default(),
                turns: Turns::default(),
                hook,
                holds: IdMap::default(),
                task: None,
            }),
        }
    }

    pub(crate) fn now(&self) -> Time {
        self.runtime.now()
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
        let start = |state: &mut State| state.core.acquire(called_at, keys.clone(), options);
        match self.call(keys, on_queued, start).await? {
            Event::Acquired(_, result) => result,
            other => unreachable!("an acquire ended with {other:?}"),
        }
    }

    /// Takes a ticket's `hold` once the core has accepted the release, which it then completes even if
    /// this future is dropped.
    pub(crate) async fn release(
        &self,
        keys: &Keys,
        token: u64,
        dismissal: Option<&Dismissal>,
        hold: &mut Option<Hold>,
    ) -> Result<Released, ReleaseError> {
        let called_at = self.now();
        let mut start = |state: &mut State| {
            let core = &mut state.core;
            let started = match dismissal {
                Some(dismissal) => {
                    core.release_and_dismiss(called_at, keys.clone(), token, *dismissal)
                }
                None => core
                    .release(called_at, keys.clone(), token)
                    .map_err(ReleaseError::Unconfirmed),
            };
            if let Some(hold) = hold.take_if(|_| started.is_ok() || core.is_stopped()) {
                state.track(started.as_ref().ok().copied(), keys, hold.until(called_at));
            }
            started
        };
        loop {
            let error = match self.call(keys, None, &mut start).await {
                Ok(Event::Released(_, result)) => return result,
                Ok(other) => unreachable!("a release ended with {other:?}"),
                Err(error) => error,
            };
            let retry_at = self.now() + RELEASE_RETRY_MAX;
            if error != ReleaseError::Unconfirmed(Unconfirmed::QueueFull)
                || retry_at >= called_at + RELEASE_TIMEOUT
            {
                return Err(error);
            }
            self.runtime.sleep_until(retry_at).await;
        }
    }

    pub(crate) async fn cancel_named(
        &self,
        keys: &Keys,
        attempt: NamedAttempt,
    ) -> Result<(), ReleaseError> {
        let start = |state: &mut State| state.core.cancel_named(self.now(), keys.clone(), attempt);
        match self
            .call(keys, None, start)
            .await
            .map_err(ReleaseError::Unconfirmed)?
        {
            Event::Released(_, result) => result.map(drop),
            other => unreachable!("a Cancel ended with {other:?}"),
        }
    }

    pub(crate) fn start_close(&self) {
        self.pending.close();
        self.update(|state| state.close(self.now()));
        self.changed.notify_waiters();
    }

    /// Builds the event only if there is a hook.
    pub(crate) fn emit(&self, event: impl FnOnce() -> crate::Event) {
        if let Some(hook) = &self.settings.on_event {
            hook.emit(event());
        }
    }

    /// Starts a call and waits for its final event.
    pub(crate) async fn call<E>(
        &self,
        keys: &Keys,
        mut on_queued: OnQueued<'_>,
        mut start: impl FnMut(&mut State) -> Result<CallId, E>,
    ) -> Result<Event, E> {
        let mut guard = CallGuard {
            shared: self,
            keys,
            id: None,
        };
        poll_fn(|cx| self.poll_call(&mut guard.id, keys, &mut on_queued, &mut start, cx)).await
    }

    /// Starts a call unless it is `pending`, which it is until its final event.
    fn poll_call<E>(
        &self,
        pending: &mut Option<CallId>,
        keys: &Keys,
        on_queued: &mut OnQueued<'_>,
        start: impl FnOnce(&mut State) -> Result<CallId, E>,
        cx: &Context<'_>,
    ) -> Poll<Result<Event, E>> {
        let Some(id) = *pending else {
            return self.update(|state| {
                let id = start(state)?;
                let mailbox = Mailbox {
                    keys: keys.clone(),
                    event: None,
                    waker: Some(cx.waker().clone()),
                    position: None,
                    wants_position: on_queued.is_some(),
                };
                state.mailboxes.insert(id, mailbox);
                *pending = Some(id);
                Poll::Pending
            });
        };
        let mut state = self.lock();
        let mailbox = &mut state.mailboxes[&id];
        if mailbox.event.is_some() {
            *pending = None;
            return Poll::Ready(Ok(state.take_event(id).expect("the call has ended")));
        }
        mailbox.waker = Some(cx.waker().clone());
        if let Some(on_queued) = on_queued {
            self.deliver_position(state, id, on_queued);
        }
        Poll::Pending
    }

    /// Runs the callback outside the lock, if the call has a position and its turn has come.
    fn deliver_position(
        &self,
        mut state: MutexGuard<'_, State>,
        id: CallId,
        on_queued: &mut dyn FnMut(QueuePosition),
    ) {
        let Some((turn, position)) = state.mailboxes[&id].position else {
            return;
        };
        let started_at = self.now();
        if state.turns.claim(started_at, turn, id) {
            state.mailboxes[&id].position = None;
            drop(state);
            on_queued(position);
            let now = self.now();
            self.lock().turns.charge(started_at, now);
        } else {
            drop(state);
            // The background task must set its timer for the next turn.
            self.update(|_| ());
        }
    }

    /// Cleans up after a dropped future: an acquire is canceled, and a release continues.
    fn abandon(&self, pending: Option<CallId>, keys: &Keys) {
        let Some(id) = pending else { return };
        self.update(|state| {
            state.core.cancel(id);
            if let Some(Event::Acquired(_, Ok(grant))) = state.take_event(id) {
                state
                    .core
                    .release_in_background(self.now(), keys.clone(), grant.token);
            }
        });
    }
}

impl State {
    /// Reports a ticket's end to the hook once its release has ended, or now if none could start.
    pub(crate) fn track(&mut self, release: Option<CallId>, keys: &Keys, hold: Hold) {
        match (&self.hook, release) {
            (None, _) => {}
            (Some(hook), None) => hook.emit(hold.event(keys, hold.outcome(None))),
            (Some(_), Some(id)) => drop(self.holds.insert(id, (keys.clone(), hold))),
        }
    }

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

    fn next_timeout(&self) -> Option<Time> {
        let timeouts = [self.core.next_timeout(), self.turns.next_start()];
        timeouts.into_iter().flatten().min()
    }

    /// Removes a call's mailbox and returns its contents.
    fn take_event(&mut self, id: CallId) -> Option<Event> {
        let mailbox = self.mailboxes.swap_remove(&id)?;
        if let Some((turn, _)) = mailbox.position {
            self.turns.withdraw(turn);
        }
        mailbox.event
    }

    fn offer_position(&mut self, id: CallId, position: QueuePosition) {
        if let Some(mailbox) = self.mailboxes.get_mut(&id)
            && mailbox.wants_position
        {
            let earlier = mailbox.position.map(|(turn, _)| turn);
            let turn = self.turns.request(id, position.ahead, earlier);
            mailbox.position = Some((turn, position));
        }
    }

    /// Collects the wakers of the waiters whose turn it is to receive a position.
    fn start_turns(&mut self, now: Time, wakers: &mut Vec<Waker>) {
        while let Some(id) = self.turns.start(now) {
            wakers.extend(self.mailboxes[&id].waker.take());
        }
    }

    /// Moves the core's events to their mailboxes, and collects the remaining ones in `others`.
    ///
    /// This must follow `Core::received` under the same lock, so that a [`CallGuard`] always finds
    /// an accepted grant in its mailbox.
    fn deliver(&mut self, wakers: &mut Vec<Waker>, others: &mut Vec<Event>) {
        while let Some(event) = self.core.poll_event() {
            if let (Some(hook), Event::Released(id, result)) = (&self.hook, &event)
                && let Some((keys, hold)) = self.holds.swap_remove(id)
            {
                hook.emit(hold.event(&keys, hold.outcome(result.as_ref().ok())));
            }
            match event {
                Event::Queued(id, position) => self.offer_position(id, position),
                Event::Acquired(id, _) | Event::Released(id, _) | Event::Room(id, _)
                    if self.mailboxes.contains_key(&id) =>
                {
                    let mailbox = &mut self.mailboxes[&id];
                    mailbox.event = Some(event);
                    wakers.extend(mailbox.waker.take());
                }
                _ => others.push(event),
            }
        }
    }
}

struct CallGuard<'a> {
    shared: &'a Shared,
    keys: &'a Keys,
    id: Option<CallId>,
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        self.shared.abandon(self.id, self.keys);
    }
}
