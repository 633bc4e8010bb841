//! Batched reads and writes on one socket.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use ticketing_protocol::{ParsedReply, parse_reply};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::{Instant, Sleep};

use super::Link;
use super::connect::{Stream, io_error};
use super::table::Effects;
use crate::error::{Fault, LinkError};
use crate::limits::{PROGRESS_TIMEOUT, READ_BUFFER, WRITE_CHUNK};

/// Consecutive reads before writes get a turn.
const READS_IN_A_ROW: usize = 8;
/// How many times the task yields before a write, so that other tasks can add requests to the
/// batch.
const YIELDS_PER_WRITE: u8 = 2;

pub(crate) struct Session<'a> {
    link: &'a Link,
    on_leader: &'a (dyn Fn(u8) + Sync),
    stream: Stream,
    read: Box<[u8]>,
    filled: usize,
    /// When the incomplete frame in `read` last grew.
    partial_since: Option<Instant>,
    write: Vec<u8>,
    /// Bytes of `write` that the socket has taken.
    taken: usize,
    /// Bytes that the socket has taken on this connection.
    written: u64,
    /// An upper bound on the bytes that may have reached the network.
    sent_bytes_max: u64,
    blocked_since: Option<Instant>,
    needs_flush: bool,
    /// How many times the next write has been delayed by yielding, to let other tasks queue more
    /// requests.
    yields: u8,
    /// Whether to call `yield_now` before writing. False on a multi-threaded runtime, where
    /// yielding can delay this task until its worker thread is idle.
    may_yield: bool,
    timer: Pin<Box<Sleep>>,
    armed: Option<Instant>,
    effects: Effects,
    has_heard: bool,
    is_half_closed: bool,
    has_ended: bool,
}

impl<'a> Session<'a> {
    pub(crate) fn new(link: &'a Link, on_leader: &'a (dyn Fn(u8) + Sync), stream: Stream) -> Self {
        Self {
            link,
            on_leader,
            stream,
            read: vec![0; READ_BUFFER].into_boxed_slice(),
            filled: 0,
            partial_since: None,
            write: Vec::with_capacity(WRITE_CHUNK),
            taken: 0,
            written: 0,
            sent_bytes_max: 0,
            blocked_since: None,
            needs_flush: false,
            yields: 0,
            may_yield: Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread,
            timer: Box::pin(tokio::time::sleep_until(Instant::now())),
            armed: None,
            effects: Effects::default(),
            has_heard: false,
            is_half_closed: false,
            has_ended: false,
        }
    }

    pub(crate) fn has_heard(&self) -> bool {
        self.has_heard
    }

    /// Fails or requeues all of this connection's requests.
    pub(crate) fn end(&mut self, reason: &LinkError) {
        if !std::mem::replace(&mut self.has_ended, true) {
            self.link.on_disconnected(self.sent_bytes_max, reason);
        }
    }

    /// Reads and writes the socket until it would block. Returns `Ready` once the connection ends.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<LinkError> {
        match self.advance(cx) {
            Ok(()) => Poll::Pending,
            Err(reason) => Poll::Ready(reason),
        }
    }

    fn advance(&mut self, cx: &mut Context<'_>) -> Result<(), LinkError> {
        self.read_all(cx)?;
        self.write_all(cx)?;
        self.half_close(cx)?;
        self.poll_timers(cx)
    }

    /// Shuts down the write side once the client is closing and everything is written.
    fn half_close(&mut self, cx: &mut Context<'_>) -> Result<(), LinkError> {
        let has_written = self.taken == self.write.len() && !self.needs_flush;
        if self.is_half_closed || !has_written || !self.link.table().should_half_close() {
            return Ok(());
        }
        match Pin::new(&mut self.stream).poll_shutdown(cx) {
            Poll::Pending => Ok(()),
            Poll::Ready(Ok(())) => {
                self.is_half_closed = true;
                Ok(())
            }
            Poll::Ready(Err(error)) => Err(io_error(&self.link.endpoint, &error)),
        }
    }

    fn read_all(&mut self, cx: &mut Context<'_>) -> Result<(), LinkError> {
        for _ in 0..READS_IN_A_ROW {
            let mut buffer = ReadBuf::new(&mut self.read[self.filled..]);
            match Pin::new(&mut self.stream).poll_read(cx, &mut buffer) {
                Poll::Pending => return Ok(()),
                Poll::Ready(Err(error)) => return Err(io_error(&self.link.endpoint, &error)),
                Poll::Ready(Ok(())) => {}
            }
            let count = buffer.filled().len();
            if count == 0 {
                return Err(LinkError::ClosedByServer {
                    address: Arc::clone(&self.link.endpoint.address),
                });
            }
            self.filled += count;
            self.take_replies()?;
        }
        cx.waker().wake_by_ref();
        Ok(())
    }

    /// Matches all fully received replies to their requests, locking the request table only once.
    fn take_replies(&mut self) -> Result<(), LinkError> {
        let now = Instant::now();
        let mut at = 0;
        let mut fault = None;
        let mut table = self.link.table();
        table.heard(now);
        table.counters.reads += 1;
        loop {
            match parse_reply(&self.read[at..self.filled]) {
                ParsedReply::Frame { reply, consumed } => {
                    at += consumed;
                    if let Err(found) = table.on_reply(reply, now, &mut self.effects) {
                        fault = Some(found);
                        break;
                    }
                }
                ParsedReply::Incomplete { .. } => break,
                ParsedReply::Malformed(found) => {
                    fault = Some(Fault::Frame(found));
                    break;
                }
            }
        }
        drop(table);
        self.has_heard |= at > 0;
        self.link.is_suspect.store(false, Ordering::Relaxed);
        self.read.copy_within(at..self.filled, 0);
        self.filled -= at;
        self.partial_since = (self.filled > 0).then_some(now);
        self.run_effects(now);
        match fault {
            None => Ok(()),
            Some(fault) => Err(LinkError::Protocol {
                address: Arc::clone(&self.link.endpoint.address),
                fault,
            }),
        }
    }

    fn run_effects(&mut self, now: Instant) {
        if let Some(slot) = self.effects.leader.take() {
            (self.on_leader)(slot);
        }
        if !self.effects.jobs.is_empty() {
            self.link.jobs.retry(self.effects.jobs.drain(..), now);
        }
        for waker in self.effects.wakers.drain(..) {
            waker.wake();
        }
    }

    fn write_all(&mut self, cx: &mut Context<'_>) -> Result<(), LinkError> {
        loop {
            if self.taken == self.write.len() && !self.fill(cx) {
                return Ok(());
            }
            if !self.write_some(cx)? {
                return Ok(());
            }
        }
    }

    /// Encodes queued requests into the write buffer. Returns `false` if there are none, or if this
    /// task should first yield to let more requests accumulate.
    fn fill(&mut self, cx: &mut Context<'_>) -> bool {
        if self.needs_flush {
            return true;
        }
        let mut table = self.link.table();
        if !table.has_queued() {
            park(&mut table.writer, cx);
            self.yields = 0;
            return false;
        }
        // Yield twice, so that other tasks can add their requests to this write, including tasks
        // that have just yielded themselves (`docs/adr/0014-fewer-writes.md`).
        if self.yields < YIELDS_PER_WRITE {
            self.yields += 1;
            drop(table);
            if self.yields == 1 && self.may_yield {
                let _ = std::pin::pin!(tokio::task::yield_now()).poll(cx);
            } else {
                cx.waker().wake_by_ref();
            }
            return false;
        }
        self.write.clear();
        self.taken = 0;
        table.counters.writes += 1;
        table.encode(Instant::now(), self.written, &mut self.write);
        true
    }

    /// Returns `false` if the socket is full.
    fn write_some(&mut self, cx: &mut Context<'_>) -> Result<bool, LinkError> {
        while self.taken < self.write.len() {
            let rest = &self.write[self.taken..];
            self.sent_bytes_max = self.written + rest.len() as u64;
            match Pin::new(&mut self.stream).poll_write(cx, rest) {
                Poll::Ready(Ok(count)) if count > 0 => {
                    self.taken += count;
                    self.written += count as u64;
                    self.blocked_since = None;
                    self.needs_flush = !self.stream.is_plain();
                    if self.stream.is_plain() {
                        self.sent_bytes_max = self.written;
                    }
                }
                other => {
                    if self.stream.is_plain() {
                        self.sent_bytes_max = self.written;
                    }
                    return self.write_failed(cx, other);
                }
            }
        }
        if self.needs_flush {
            match Pin::new(&mut self.stream).poll_flush(cx) {
                Poll::Ready(Ok(())) => self.needs_flush = false,
                other => return self.write_failed(cx, other.map_ok(|()| 1)),
            }
        }
        self.blocked_since = None;
        // The task normally yields before a write to collect more requests. If this write was full,
        // more are probably queued, so keep the counter as it is to skip those yields.
        if self.write.len() < WRITE_CHUNK {
            self.yields = 0;
        }
        Ok(true)
    }

    fn write_failed(
        &mut self,
        cx: &mut Context<'_>,
        outcome: Poll<std::io::Result<usize>>,
    ) -> Result<bool, LinkError> {
        match outcome {
            Poll::Pending => {
                self.blocked_since.get_or_insert_with(Instant::now);
                // While the socket is full, also wake this task when a request is queued: its
                // deadline may be earlier than the current timer.
                park(&mut self.link.table().writer, cx);
                Ok(false)
            }
            Poll::Ready(Err(error)) => Err(io_error(&self.link.endpoint, &error)),
            Poll::Ready(Ok(_)) => Err(io_error(
                &self.link.endpoint,
                &std::io::ErrorKind::WriteZero.into(),
            )),
        }
    }

    /// Checks the connection's timeouts. They share one timer, which is reset only when a new
    /// deadline is earlier than the one it is set for.
    fn poll_timers(&mut self, cx: &mut Context<'_>) -> Result<(), LinkError> {
        loop {
            let stalls_at = [self.partial_since, self.blocked_since]
                .into_iter()
                .flatten()
                .map(|since| since + PROGRESS_TIMEOUT)
                .min();
            let sweep_at = self.link.table().sweep_at();
            let Some(next) = [stalls_at, sweep_at].into_iter().flatten().min() else {
                return Ok(());
            };
            if self.armed.is_none_or(|armed| next < armed) {
                self.timer.as_mut().reset(next);
                self.armed = Some(next);
            }
            if self.timer.as_mut().poll(cx).is_pending() {
                return Ok(());
            }
            self.armed = None;
            let now = Instant::now();
            if stalls_at.is_some_and(|at| at <= now) {
                return Err(LinkError::Stalled {
                    address: Arc::clone(&self.link.endpoint.address),
                });
            }
            self.sweep(now)?;
        }
    }

    fn sweep(&mut self, now: Instant) -> Result<(), LinkError> {
        let swept = self.link.table().sweep(now, &mut self.effects);
        // Mark the connection as suspect before waking callers, so that they retry elsewhere.
        if let Ok(true) = swept {
            self.link.is_suspect.store(true, Ordering::Relaxed);
        }
        self.run_effects(now);
        match swept {
            Ok(_) => Ok(()),
            Err(_) => Err(LinkError::Silent {
                address: Arc::clone(&self.link.endpoint.address),
            }),
        }
    }
}

/// Registers this task to be woken by the next request.
fn park(writer: &mut Option<std::task::Waker>, cx: &Context<'_>) {
    match writer {
        Some(known) if known.will_wake(cx.waker()) => {}
        other => *other = Some(cx.waker().clone()),
    }
}

impl Drop for Session<'_> {
    /// Fails pending requests if the runtime shuts down.
    fn drop(&mut self) {
        self.end(&LinkError::Closed {
            address: Arc::clone(&self.link.endpoint.address),
        });
    }
}
