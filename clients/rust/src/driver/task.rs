//! The background task, which owns the sockets and the timer.

use std::collections::HashMap;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use tokio::runtime::RuntimeFlavor;
use tokio::time::Sleep;

use super::connect::{Connected, connect, io_error};
use super::socket::Socket;
use super::{Shared, State};
use crate::error::LinkError;
use crate::events::log;
use crate::limits::WRITE_CHUNK;
use crate::sans_io::{Core, Event, Time};

/// A timer that fires this late shows that the process was stopped or the runtime blocked.
const STALL_MIN: Duration = Duration::from_millis(200);
/// After such a stall, the client reads for this long before it runs its timers.
const STALL_GRACE: Duration = Duration::from_millis(50);
/// Bytes of replies that are read at once.
const READ_BUFFER: usize = 32 << 10;
/// After a read this large, more replies may be on their way from the server's buffers. It is less
/// than the largest TLS record.
const FLOOD_BYTES: usize = 8 << 10;

/// Consecutive reads from one socket before writes get a turn.
const READS_IN_A_ROW: usize = 8;
/// How many times the task yields before a write, so that other tasks can add requests to the
/// batch, including tasks that have just yielded themselves (`docs/adr/0014-fewer-writes.md`).
const YIELDS_PER_WRITE: u8 = 2;

enum Connection {
    Closed,
    Connecting(Pin<Box<dyn Future<Output = Connected> + Send>>),
    Open(Socket),
}

impl Connection {
    /// The output buffer, if the socket has taken all earlier output.
    fn free_output(&mut self) -> Option<&mut Vec<u8>> {
        match self {
            Self::Open(socket) if socket.output.is_empty() => Some(&mut socket.output),
            _ => None,
        }
    }
}

/// The waker of one link's reads. It tells the task which link to poll, since most are idle.
struct ReadWaker {
    is_ready: AtomicBool,
    task: Waker,
}

impl Wake for ReadWaker {
    fn wake(self: Arc<Self>) {
        self.is_ready.store(true, Ordering::Release);
        self.task.wake_by_ref();
    }
}

/// Completes when the core stops.
pub(crate) struct Task {
    shared: Arc<Shared>,
    io: Io,
    timer: Pin<Box<Sleep>>,
    /// The timer is reset only for a deadline earlier than this one.
    armed: Option<Time>,
    /// When the timer should fire: at `armed`, or at once if that had passed already.
    due_at: Time,
    /// No timer runs before this time, which follows the last stall.
    grace_until: Time,
    /// By link: the address last dialed, and the failure last reported.
    reported: HashMap<usize, (Arc<str>, Option<LinkError>)>,
    yields: u8,
    /// False on a multi-threaded runtime, where `yield_now` can delay this task until its worker
    /// thread is idle.
    may_defer: bool,
    /// By link. Created by the first poll after the link.
    read_wakers: Vec<Arc<ReadWaker>>,
    wakers: Vec<Waker>,
    events: Vec<Event>,
}

struct Io {
    connections: Vec<Connection>,
    input: Box<[u8]>,
}

impl Io {
    /// Whether the core has requests for a socket that can take them.
    fn has_output(&mut self, core: &Core) -> bool {
        let mut connections = self.connections.iter_mut().enumerate();
        connections.any(|(link, connection)| {
            connection.free_output().is_some() && core.wants_transmit(link)
        })
    }
}

impl Future for Task {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let task = self.get_mut();
        // Read before running timers, so that a reply which has arrived is not treated as missing.
        task.read_ready_links(cx);
        loop {
            task.write(cx);
            let (has_output, is_alone, timeout, is_stopped) = task.step(|state, io| {
                let has_output = io.has_output(&state.core);
                state.task = (!has_output).then(|| cx.waker().clone());
                (
                    has_output,
                    state.mailboxes.len() <= 1,
                    state.next_timeout(),
                    state.core.is_stopped(),
                )
            });
            if is_stopped {
                return Poll::Ready(());
            }
            if task.read_wakers.len() < task.io.connections.len() {
                task.read_ready_links(cx);
                continue;
            }
            if task.run_timer(cx, timeout) {
                continue;
            }
            if !has_output {
                task.yields = 0;
                return Poll::Pending;
            }
            // A client with one call at a time has nothing to batch.
            if !is_alone && task.yield_before_write(cx) {
                return Poll::Pending;
            }
            task.transmit();
        }
    }
}

impl Task {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self {
            io: Io {
                connections: Vec::new(),
                input: vec![0; READ_BUFFER].into(),
            },
            timer: Box::pin(shared.runtime.sleep_until(Time::ZERO)),
            armed: None,
            due_at: Time::ZERO,
            grace_until: Time::ZERO,
            reported: HashMap::new(),
            yields: 0,
            may_defer: shared.runtime.handle.runtime_flavor() == RuntimeFlavor::CurrentThread,
            read_wakers: Vec::new(),
            wakers: Vec::new(),
            events: Vec::new(),
            shared,
        }
    }

    /// Runs `input` under the lock, then acts on the core's events outside it.
    fn step<T>(&mut self, input: impl FnOnce(&mut State, &mut Io) -> T) -> T {
        let mut state = self.shared.lock();
        let result = input(&mut state, &mut self.io);
        state.deliver(&mut self.wakers, &mut self.events);
        if state.turns.next_start().is_some() {
            state.start_turns(self.shared.now(), &mut self.wakers);
        }
        drop(state);
        self.wakers.drain(..).for_each(Waker::wake);
        let mut events = std::mem::take(&mut self.events);
        events.drain(..).for_each(|event| self.on_event(event));
        self.events = events;
        result
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Connect(link, address) => {
                if self.io.connections.len() <= link {
                    self.io
                        .connections
                        .resize_with(link + 1, || Connection::Closed);
                }
                self.reported.entry(link).or_default().0 = Arc::clone(&address);
                let shared = Arc::clone(&self.shared);
                self.io.connections[link] = Connection::Connecting(Box::pin(async move {
                    connect(&shared.settings, &address).await
                }));
                if let Some(waker) = self.read_wakers.get(link) {
                    Arc::clone(waker).wake();
                }
            }
            Event::Up(link) => {
                self.report(link, None);
                self.shared.changed.notify_waiters();
            }
            Event::Down(link, reason) => {
                self.report(link, Some(reason));
                self.io.connections[link] = Connection::Closed;
                self.shared.changed.notify_waiters();
            }
            Event::Stopped => {
                self.shared.pending.close();
                self.shared.changed.notify_waiters();
            }
            Event::Released(_, Err(error)) => log!(WARN, %error, "background release failed"),
            Event::Queued(..) | Event::Acquired(..) | Event::Released(..) | Event::Room(..) => {}
        }
    }

    /// Passes a link's new state to the hook and the log, unless it repeats the last failure.
    fn report(&mut self, link: usize, failure: Option<LinkError>) {
        let (address, last) = self.reported.entry(link).or_default();
        let is_repeated = std::mem::replace(last, failure.clone()) == failure;
        let address = Arc::clone(address);
        match failure {
            None => {
                self.shared.emit(|| crate::Event::Connected {
                    address: Arc::clone(&address),
                });
                log!(DEBUG, %address, "connected");
            }
            Some(_) if is_repeated => {}
            Some(cause) => {
                self.shared.emit(|| crate::Event::Disconnected {
                    address,
                    cause: cause.clone(),
                });
                if cause.is_refusal() {
                    log!(WARN, %cause, "handshake rejected");
                } else {
                    log!(DEBUG, %cause, "disconnected");
                }
            }
        }
    }

    fn read_ready_links(&mut self, cx: &Context<'_>) {
        // A spawned task's waker never changes.
        self.read_wakers.resize_with(self.io.connections.len(), || {
            let (is_ready, task) = (true.into(), cx.waker().clone());
            Arc::new(ReadWaker { is_ready, task })
        });
        for link in 0..self.read_wakers.len() {
            let waker = &self.read_wakers[link];
            if waker.is_ready.swap(false, Ordering::Acquire) {
                let waker = Waker::from(Arc::clone(waker));
                self.read(&mut Context::from_waker(&waker), link);
            }
        }
    }

    fn read(&mut self, cx: &mut Context<'_>, link: usize) {
        for _ in 0..READS_IN_A_ROW {
            match &mut self.io.connections[link] {
                Connection::Closed => return,
                Connection::Connecting(attempt) => match attempt.as_mut().poll(cx) {
                    Poll::Pending => return,
                    Poll::Ready(Err(reason)) => self.disconnect(link, reason),
                    Poll::Ready(Ok((stream, slot))) => {
                        self.io.connections[link] = Connection::Open(Socket::new(stream));
                        let now = self.shared.now();
                        self.step(|state, _| state.core.connected(now, link, slot));
                    }
                },
                Connection::Open(socket) => match socket.poll_read(cx, &mut self.io.input) {
                    Poll::Pending => return,
                    Poll::Ready(Err(error)) => self.on_io_error(link, &error),
                    Poll::Ready(Ok(count)) => {
                        let now = self.shared.now();
                        self.step(|state, io| {
                            state.core.received(now, link, &io.input[..count]);
                            if count >= FLOOD_BYTES {
                                state.core.flooded(now, link);
                            }
                        });
                    }
                },
            }
        }
        cx.waker().wake_by_ref();
    }

    fn write(&mut self, cx: &mut Context<'_>) {
        for link in 0..self.io.connections.len() {
            if let Connection::Open(socket) = &mut self.io.connections[link]
                && !socket.output.is_empty()
                && let Poll::Ready(Err(error)) = socket.poll_write(cx)
            {
                self.on_io_error(link, &error);
            }
        }
    }

    fn transmit(&mut self) {
        let (now, mut bytes) = (self.shared.now(), 0);
        self.step(|state, io| {
            for (link, connection) in io.connections.iter_mut().enumerate() {
                if let Some(output) = connection.free_output() {
                    state.core.transmit(now, link, output);
                    bytes += output.len();
                }
            }
        });
        // After a full batch more requests are probably ready, so the next write does not yield.
        if bytes < WRITE_CHUNK {
            self.yields = 0;
        }
    }

    /// Returns whether the task has rescheduled itself to let the batch grow.
    fn yield_before_write(&mut self, cx: &mut Context<'_>) -> bool {
        if self.yields == YIELDS_PER_WRITE {
            return false;
        }
        self.yields += 1;
        if self.yields == 1 && self.may_defer {
            let _ = pin!(tokio::task::yield_now()).poll(cx);
        } else {
            cx.waker().wake_by_ref();
        }
        true
    }

    /// Returns whether the timer fired.
    fn run_timer(&mut self, cx: &mut Context<'_>, timeout: Option<Time>) -> bool {
        let Some(timeout) = timeout else { return false };
        let timeout = timeout.max(self.grace_until);
        if self.armed.is_none_or(|armed| timeout < armed) {
            self.timer
                .as_mut()
                .reset(self.shared.runtime.epoch + timeout);
            self.armed = Some(timeout);
            self.due_at = timeout.max(self.shared.now());
        }
        if self.timer.as_mut().poll(cx).is_pending() {
            return false;
        }
        let ends_grace = self.armed.take() == Some(self.grace_until);
        let now = self.shared.now();
        let delay = now.saturating_sub(self.due_at);
        if delay >= STALL_MIN {
            self.step(|state, _| state.core.stalled(now, delay));
            // After SIGCONT, tokio fires timers before it polls the sockets. One grace never follows
            // another, so that deadlines also pass on a runtime that is always late.
            if !ends_grace {
                self.grace_until = now + STALL_GRACE;
                return true;
            }
        }
        if self
            .shared
            .lock()
            .core
            .next_timeout()
            .is_some_and(|timeout| timeout <= now)
        {
            self.handle_timeout(cx, now);
        }
        true
    }

    /// Runs the core's timers, but fails no call that only waits for this task to write or read.
    fn handle_timeout(&mut self, cx: &mut Context<'_>, now: Time) {
        while self.step(|state, io| io.has_output(&state.core)) {
            self.transmit();
            self.write(cx);
        }
        for link in 0..self.read_wakers.len() {
            if let Connection::Open(socket) = &self.io.connections[link]
                && (self.read_wakers[link].is_ready.load(Ordering::Acquire) || socket.has_unread())
            {
                self.shared.lock().core.behind(now, link);
            }
        }
        self.step(|state, _| state.core.handle_timeout(now));
    }

    fn on_io_error(&mut self, link: usize, error: &std::io::Error) {
        let address = self.shared.lock().core.address(link);
        self.disconnect(link, io_error(&address, error));
    }

    fn disconnect(&mut self, link: usize, reason: LinkError) {
        let now = self.shared.now();
        self.step(|state, _| state.core.disconnected(now, link, reason));
    }
}

impl Drop for Task {
    /// Fails pending calls if the runtime shuts down.
    fn drop(&mut self) {
        let now = self.shared.now();
        self.step(|state, _| {
            state.task = None;
            state.core.stop(now);
        });
    }
}
