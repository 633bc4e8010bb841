//! A link: an automatically reconnecting connection and its requests.

mod connect;
pub(crate) mod counters;
pub(crate) mod request;
mod session;
pub(crate) mod table;

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use ticketing_protocol::handshake::Mode;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::backoff::{Reconnect, random};
use crate::config::{Endpoint, Settings};
use crate::error::LinkError;
use crate::limits::RECONNECT_MAX;
use crate::release::{Job, Jobs, ReleaseBudget};
use request::{Body, CallResult};
use session::Session;
use table::{Effects, Table};

/// The connection state that persists across reconnects.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) endpoint: Endpoint,
    table: Mutex<Table>,
    is_up: AtomicBool,
    is_suspect: AtomicBool,
    problem: Mutex<LinkError>,
    jobs: Arc<Jobs>,
}

impl Link {
    pub(crate) fn new(
        endpoint: Endpoint,
        voters: u8,
        budget: Arc<ReleaseBudget>,
        jobs: Arc<Jobs>,
    ) -> Self {
        let mode = match endpoint.slot {
            Some(_) => Mode::Cluster,
            None => Mode::Single,
        };
        let address = Arc::clone(&endpoint.address);
        Self {
            endpoint,
            table: Mutex::new(Table::new(mode, voters, budget)),
            is_up: AtomicBool::new(false),
            is_suspect: AtomicBool::new(false),
            problem: Mutex::new(LinkError::Connecting { address }),
            jobs,
        }
    }

    pub(crate) fn is_up(&self) -> bool {
        self.is_up.load(Ordering::Acquire)
    }

    /// Whether a call has timed out and nothing has been received since it was sent.
    pub(crate) fn is_suspect(&self) -> bool {
        self.is_suspect.load(Ordering::Relaxed)
    }

    /// The last error, or `None` while connected.
    pub(crate) fn problem(&self) -> Option<LinkError> {
        (!self.is_up()).then(|| self.last_problem())
    }

    pub(crate) fn last_problem(&self) -> LinkError {
        lock(&self.problem).clone()
    }

    pub(crate) fn table(&self) -> MutexGuard<'_, Table> {
        lock(&self.table)
    }

    /// Sends a request and waits for its result. If the future is dropped, an unsent acquire is
    /// canceled, and a sent acquire is released once granted.
    pub(crate) fn call(&self, body: Body, deadline: Instant) -> Call<'_> {
        Call {
            link: self,
            state: CallState::New(Some(body), deadline),
        }
    }

    /// Queues a background release, or returns the job as `Err` if the link is down.
    pub(crate) fn release(&self, job: Job, now: Instant) -> Result<(), Job> {
        let mut table = self.table();
        table.release(job, now)?;
        let writer = table.writer.take();
        drop(table);
        if let Some(writer) = writer {
            writer.wake();
        }
        Ok(())
    }

    /// Times out all pending acquires.
    pub(crate) fn expire_acquires(&self) {
        let mut effects = Effects::default();
        self.table().expire_acquires(&mut effects);
        effects.wakers.into_iter().for_each(std::task::Waker::wake);
    }

    /// If acquires are in flight, shuts down the socket's write side and returns `true`. The client
    /// can still read grants already sent, and the server releases any that are still unsent.
    pub(crate) fn half_close_if_acquiring(&self) -> bool {
        let mut table = self.table();
        if !table.half_close_if_acquiring() {
            return false;
        }
        self.is_up.store(false, Ordering::Release);
        let writer = table.writer.take();
        drop(table);
        if let Some(writer) = writer {
            writer.wake();
        }
        true
    }

    fn on_disconnected(&self, sent_bytes_max: u64, reason: &LinkError) {
        let mut effects = Effects::default();
        *lock(&self.problem) = reason.clone();
        self.is_up.store(false, Ordering::Release);
        self.is_suspect.store(false, Ordering::Relaxed);
        let mut table = self.table();
        if matches!(reason, LinkError::Protocol { .. }) {
            table.counters.protocol_errors += 1;
        }
        table.on_disconnected(sent_bytes_max, reason, &mut effects);
        drop(table);
        if !effects.jobs.is_empty() {
            self.jobs.retry(effects.jobs.into_iter(), Instant::now());
        }
        effects.wakers.into_iter().for_each(std::task::Waker::wake);
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The future returned by [`Link::call`].
pub(crate) struct Call<'a> {
    link: &'a Link,
    state: CallState,
}

enum CallState {
    New(Option<Body>, Instant),
    Waiting(u64),
    Over,
}

impl Future for Call<'_> {
    type Output = CallResult;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<CallResult> {
        let link = self.link;
        match &mut self.state {
            CallState::New(body, deadline) => {
                let (Some(body), deadline) = (body.take(), *deadline) else {
                    return Poll::Ready(CallResult::NotSent);
                };
                let mut table = link.table();
                match table.call(body, deadline, cx.waker()) {
                    Ok(id) => {
                        let writer = table.writer.take();
                        drop(table);
                        self.state = CallState::Waiting(id);
                        if let Some(writer) = writer {
                            writer.wake();
                        }
                        Poll::Pending
                    }
                    Err(result) => {
                        self.state = CallState::Over;
                        Poll::Ready(result)
                    }
                }
            }
            CallState::Waiting(id) => {
                let polled = link.table().poll(*id, cx.waker());
                if polled.is_ready() {
                    self.state = CallState::Over;
                }
                polled
            }
            CallState::Over => Poll::Ready(CallResult::NotSent),
        }
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        let CallState::Waiting(id) = self.state else {
            return;
        };
        let now = Instant::now();
        let mut effects = Effects::default();
        let mut table = self.link.table();
        table.cancel(id, now, &mut effects);
        let writer = if table.has_queued() {
            table.writer.take()
        } else {
            None
        };
        drop(table);
        if let Some(writer) = writer {
            writer.wake();
        }
        if !effects.jobs.is_empty() {
            self.link.jobs.retry(effects.jobs.into_iter(), now);
        }
    }
}

/// Keeps one link connected until the client stops. Notifies `changed` after every connection
/// attempt, and calls `on_leader` with each leader slot that the server announces.
pub(crate) async fn run(
    link: &Link,
    settings: &Settings,
    changed: &Notify,
    on_leader: &(dyn Fn(u8) + Sync),
    mut stop: watch::Receiver<bool>,
) {
    let mut backoff = Reconnect::new();
    loop {
        let connected = tokio::select! {
            connected = connect::connect(settings, &link.endpoint) => connected,
            () = stopped(&mut stop) => return,
        };
        let pause = match connected {
            Ok(stream) => {
                let began = Instant::now();
                link.table().on_connected(began);
                link.is_up.store(true, Ordering::Release);
                tracing::debug!(address = %link.endpoint.address, slot = link.endpoint.slot, "connected");
                changed.notify_waiters();
                let mut session = Session::new(link, on_leader, stream);
                let reason = tokio::select! {
                    reason = std::future::poll_fn(|cx| session.poll(cx)) => reason,
                    () = stopped(&mut stop) => LinkError::Closed { address: Arc::clone(&link.endpoint.address) },
                };
                tracing::debug!(address = %link.endpoint.address, %reason, "disconnected");
                let was_healthy = session.has_heard() || began.elapsed() >= RECONNECT_MAX;
                session.end(&reason);
                if was_healthy {
                    backoff.reset();
                }
                backoff.pause(random())
            }
            Err(reason) => {
                let pause = if reason.is_refusal() {
                    tracing::warn!(address = %link.endpoint.address, %reason, "handshake rejected; retrying in 15 to 30 s");
                    link.table().counters.refused += 1;
                    backoff.refused_pause(random())
                } else {
                    tracing::debug!(address = %link.endpoint.address, %reason, "cannot connect");
                    backoff.pause(random())
                };
                *lock(&link.problem) = reason;
                changed.notify_waiters();
                pause
            }
        };
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = stopped(&mut stop) => return,
        }
    }
}

async fn stopped(stop: &mut watch::Receiver<bool>) {
    // Ignore the error: it means that the channel was closed, which is also a stop signal.
    let _ = stop.wait_for(|stop| *stop).await;
}

#[cfg(test)]
mod tests;
