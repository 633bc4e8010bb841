//! Starting glommio executors and scheduling tasks on them.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::sync::{Arc, Once};
use std::task::{Poll, Waker};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use futures_lite::FutureExt as _;
use glommio::timer::Timer;
use glommio::{LocalExecutor, LocalExecutorBuilder, Placement, TaskQueueHandle};
use rustix::process::{Resource, getrlimit};
use rustix::thread::{CapabilitySet, MembarrierCommand, capabilities, membarrier};

use super::{cores, fd};
use crate::limits::{MEMLOCK_LARGE_BYTES, RING_DEPTH, RING_DEPTH_LARGE};

/// Memory that each shard registers with io_uring for file I/O. Shards do no such I/O, and this
/// is the least that glommio allows.
const IO_BUFFER_BYTES: usize = 64 << 10;
/// How long startup waits for the kernel to free the locked memory of a process that has exited.
const MEMLOCK_WAIT: Duration = Duration::from_secs(2);
/// How often startup retries while it waits for the kernel to free locked memory.
const MEMLOCK_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How often a thread that waits for an executor to start or stop unparks it.
const UNPARK_INTERVAL: Duration = Duration::from_secs(1);

thread_local! {
    static CATCHING_PANIC: Cell<bool> = const { Cell::new(false) };
}

/// A glommio executor running on its own thread.
#[derive(Debug)]
pub struct Executor {
    thread: JoinHandle<()>,
    waker: Waker,
    /// Has delivered `waker`, and disconnects when the main future completes.
    running: Receiver<Waker>,
}

impl Executor {
    /// Starts a thread called `name`, pinned to `cpu` if given, and runs `main` to completion.
    /// glommio leaks the tasks that are still pending then, so close sockets before returning.
    /// A low memlock limit makes the rings shallower than `ring_depth_max` entries.
    ///
    /// # Errors
    /// The thread or its io_uring instances cannot be created, or the CPU is unavailable.
    pub fn spawn<F>(
        name: &str,
        cpu: Option<usize>,
        ring_depth_max: usize,
        main: impl FnOnce() -> F + Send + 'static,
    ) -> io::Result<Self>
    where
        F: Future<Output = ()> + 'static,
    {
        let depth = ring_depth(memlock_bytes()).min(ring_depth_max);
        let start = move || {
            // Pin first, so that the rings are allocated on this CPU's NUMA node.
            cpu.map_or(Ok(()), cores::pin)?;
            retry_memlock(|| build(depth))
        };
        let (built, build_result) = mpsc::sync_channel(1);
        let (started, running) = mpsc::sync_channel(1);
        // Spawn the thread by hand: `LocalExecutorBuilder::spawn` reports a failed start only on
        // `join`.
        let thread = thread::Builder::new().name(name.to_owned());
        let thread = thread.spawn(move || {
            let executor = match start() {
                Ok(executor) => executor,
                Err(error) => return drop(built.send(Err(error))),
            };
            let _ = built.send(Ok(()));
            executor.run(async move {
                cores::unpin_workers().await;
                let waker = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
                let _ = started.send(waker);
                main().await;
            });
        })?;
        // Send no signal yet: it could fail a system call that sets up the rings.
        build_result.recv().map_err(io::Error::other)??;
        let waker = recv_unparking(&running, &thread).ok_or_else(thread_panicked)?;
        Ok(Self {
            thread,
            waker,
            running,
        })
    }

    /// A waker that unparks the executor from any thread.
    #[must_use]
    pub fn waker(&self) -> &Waker {
        &self.waker
    }

    /// Waits for the main future to complete.
    ///
    /// # Errors
    /// The thread panicked.
    pub fn join(self) -> io::Result<()> {
        recv_unparking(&self.running, &self.thread);
        self.thread.join().map_err(|_| thread_panicked())
    }
}

/// Registers for `membarrier(2)`, which glommio calls before parking. Call this while the process
/// has one thread: later, registration blocks the first executor for tens of milliseconds.
pub fn register_membarrier() {
    // Ignore errors: `probe_membarrier` reports those that matter.
    let _ = membarrier(MembarrierCommand::RegisterPrivateExpedited);
}

/// Whether io_uring's memory is exempt from this process's memlock limit. That takes `CAP_IPC_LOCK`
/// in the initial user namespace, which root in a container usually lacks.
#[must_use]
pub fn is_memlock_exempt() -> bool {
    /// The kernel's `PROC_USER_INIT_INO`.
    const INITIAL_NAMESPACE_INODE: u64 = 0xEFFF_FFFD;
    rustix::fs::stat("/proc/self/ns/user").is_ok_and(|ns| ns.st_ino == INITIAL_NAMESPACE_INODE)
        && capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::IPC_LOCK))
}

/// The memlock limit that applies to this process's io_uring instances, if any.
#[must_use]
pub fn memlock_bytes() -> Option<u64> {
    getrlimit(Resource::Memlock)
        .current
        .filter(|_| !is_memlock_exempt())
}

/// Whether a panic on this thread will be caught and turned into an error. If so, the panic hook
/// must not exit the process.
#[must_use]
pub fn is_catching_panic() -> bool {
    CATCHING_PANIC.get()
}

/// Runs `call` and converts a panic into an error, because glommio panics on some OS failures.
fn catch_panic<T>(call: impl FnOnce() -> T) -> io::Result<T> {
    CATCHING_PANIC.set(true);
    let result = catch_unwind(AssertUnwindSafe(call));
    CATCHING_PANIC.set(false);
    result.map_err(|payload| {
        let formatted = payload.downcast_ref::<String>().map(String::as_str);
        let message = formatted.or(payload.downcast_ref::<&str>().copied());
        io::Error::other(format!("glommio: {}", message.unwrap_or("unknown error")))
    })
}

/// Queues `task` on the current executor. It runs to completion even if the handle is dropped.
///
/// # Panics
/// Outside an executor.
pub fn spawn_local<T: 'static>(
    task: impl Future<Output = T> + 'static,
) -> glommio::task::JoinHandle<T> {
    // `glommio::spawn_local` would poll the task now, while the caller may hold a `RefCell` borrow.
    match glommio::spawn_local_into(task, TaskQueueHandle::default()) {
        Ok(task) => task.detach(),
        Err(_) => unreachable!("the default task queue always exists"),
    }
}

/// Yields until the reactor has polled for I/O, or until something else wakes this task.
///
/// Every loop that can stay busy must call this. glommio polls for I/O only when no task is
/// runnable or its 100 ms preemption timer fires, so a plain yield would starve the sockets.
pub async fn yield_to_reactor() {
    // A timer that is due at its first poll completes without running the reactor. So find about
    // the shortest delay that outlasts that poll. It has passed by the time the reactor runs.
    let mut delay = Duration::from_nanos(64);
    let mut timer = Timer::new(delay);
    let mut yielded = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut yielded, true) {
            return Poll::Ready(());
        }
        while timer.poll(cx).is_ready() {
            delay *= 2;
            timer.reset(delay);
        }
        Poll::Pending
    })
    .await;
}

/// Waits for a message from an executor's thread. Returns `None` once the channel is disconnected.
///
/// glommio can park with runnable tasks (`docs/adr/0015-glommio.md`), even before it has polled the first one. No
/// waker exists then, so this interrupts the sleep with SIGURG, which has no other use in this process.
fn recv_unparking<T>(receiver: &Receiver<T>, thread: &JoinHandle<()>) -> Option<T> {
    static HANDLER: Once = Once::new();
    loop {
        match receiver.recv_timeout(UNPARK_INTERVAL) {
            Err(RecvTimeoutError::Timeout) => {
                // Without a handler, the kernel discards the signal.
                HANDLER
                    .call_once(|| drop(signal_hook::flag::register(libc::SIGURG, Arc::default())));
                fd::signal_thread(thread, libc::SIGURG);
            }
            result => return result.ok(),
        }
    }
}

fn thread_panicked() -> io::Error {
    io::Error::other("an executor's thread panicked")
}

fn build(ring_depth: usize) -> io::Result<LocalExecutor> {
    let built = catch_panic(|| {
        // Keep the default preemption interval. With a short interval, glommio can go to sleep
        // while tasks are still runnable.
        LocalExecutorBuilder::new(Placement::Unbound)
            .ring_depth(ring_depth)
            .io_memory(IO_BUFFER_BYTES)
            .make()
    });
    Ok(built??)
}

pub(super) fn ring_depth(memlock_bytes: Option<u64>) -> usize {
    match memlock_bytes {
        Some(..MEMLOCK_LARGE_BYTES) => RING_DEPTH,
        _ => RING_DEPTH_LARGE,
    }
}

/// Retries `attempt` while it fails for lack of locked memory. The kernel frees a dead process's
/// rings in the background, so they may still count against the limit after a restart.
pub(super) fn retry_memlock<T>(attempt: impl Fn() -> io::Result<T>) -> io::Result<T> {
    let deadline = Instant::now() + MEMLOCK_WAIT;
    loop {
        match attempt() {
            Err(error)
                if error.kind() == io::ErrorKind::OutOfMemory && Instant::now() < deadline =>
            {
                thread::sleep(MEMLOCK_RETRY_INTERVAL);
            }
            result => return result,
        }
    }
}
