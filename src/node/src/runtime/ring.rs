//! The consensus thread's io_uring instance (`docs/adr/0005-where-consensus-runs.md`).
//!
//! The kernel uses an operation's descriptor and buffer until it completes. So the ring owns both
//! until then, which makes its methods safe for any caller.
#![allow(unsafe_code)]

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use io_uring::types::{Fd, SubmitArgs};
use io_uring::{EnterFlags, IoUring, opcode, squeue};
use rustix::event::{EventfdFlags, eventfd};
use rustix::io::Errno;
use slab::Slab;
use ticketing_core::channels::Doorbell;
use ticketing_raftlog::limits::BLOCK_BYTES;

use super::cores;
use super::executor::retry_memlock;
use super::peer_socket::{Direction, SocketState};
use crate::limits::RING_DEPTH;

const NO_SLEEP: Option<Duration> = Some(Duration::ZERO);

/// Receives the counter of every ring's eventfd. It is never read.
static DISCARDED: AtomicU64 = AtomicU64::new(0);

/// Waits for sockets, a file write, a doorbell and a timeout, all in one system call.
pub struct Ring {
    ring: IoUring,
    /// The entries that the next wait submits.
    queued: VecDeque<squeue::Entry>,
    /// The operations that have not completed, by the `user_data` of their entry.
    operations: Slab<Operation>,
    wake_up: Arc<WakeUp>,
    waker: Waker,
    spare_buffer: Vec<u8>,
}

/// An operation that has completed.
#[derive(Debug)]
pub enum Completion {
    /// The [`super::PeerSocket`] with this token can make progress.
    Ready(u64),
    /// The number of bytes that [`Ring::write_at`] has written.
    Written(io::Result<usize>),
}

/// Where the kernel starts a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// Within [`Ring::wait`], which the file system may then block: ext4 can wait for its journal.
    Inline,
    /// On a kernel worker, which costs a wake-up.
    OnWorker,
}

enum Operation {
    WakeUp,
    Poll(Rc<SocketState>, Direction),
    Write { _file: Arc<File>, buffer: Vec<u8> },
}

/// Ends a wait from another thread.
struct WakeUp {
    eventfd: OwnedFd,
    /// Saves a system call while the thread is busy. It is set before the doorbell is checked.
    is_waiting: AtomicBool,
}

impl Ring {
    /// Pins the calling thread to `cpu` if given, and creates its ring on that CPU's NUMA node.
    ///
    /// # Errors
    /// The kernel's error; `OutOfMemory` if the user's memlock limit is used up.
    pub fn new(cpu: Option<usize>) -> io::Result<Self> {
        cpu.map_or(Ok(()), cores::pin)?;
        let mut deferring = IoUring::builder();
        // With these flags of Linux 6.1, a completion does not interrupt the thread's other work.
        deferring.setup_single_issuer().setup_defer_taskrun();
        let ring = retry_memlock(|| match deferring.build(RING_DEPTH as u32) {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                IoUring::new(RING_DEPTH as u32)
            }
            result => result,
        })?;
        cores::unpin_ring_workers(&ring);
        let wake_up = Arc::new(WakeUp {
            eventfd: eventfd(0, EventfdFlags::CLOEXEC)?,
            is_waiting: AtomicBool::new(false),
        });
        let mut ring = Self {
            ring,
            queued: VecDeque::new(),
            operations: Slab::new(),
            waker: Arc::clone(&wake_up).into(),
            wake_up,
            spare_buffer: Vec::new(),
        };
        ring.read_eventfd();
        Ok(ring)
    }

    /// Queues a write for the next wait to submit. It uses a copy of `bytes` that is aligned for direct I/O.
    pub fn write_at(&mut self, file: &Arc<File>, bytes: &[u8], offset_bytes: u64, start: Start) {
        let mut buffer = std::mem::take(&mut self.spare_buffer);
        buffer.resize(buffer.len().max(bytes.len() + BLOCK_BYTES), 0);
        let padding = buffer.as_ptr().align_offset(BLOCK_BYTES);
        let aligned = &mut buffer[padding..][..bytes.len()];
        aligned.copy_from_slice(bytes);
        let length = u32::try_from(aligned.len()).unwrap_or(u32::MAX);
        let entry = opcode::Write::new(Fd(file.as_raw_fd()), aligned.as_ptr(), length);
        let flags = match start {
            Start::Inline => squeue::Flags::empty(),
            Start::OnWorker => squeue::Flags::ASYNC,
        };
        let entry = entry.offset(offset_bytes).build().flags(flags);
        let _file = Arc::clone(file);
        self.queue(entry, Operation::Write { _file, buffer });
    }

    /// Submits the queued operations. Then sleeps until one completes, `doorbell` rings or `timeout`
    /// passes. It can return earlier.
    ///
    /// # Errors
    /// The ring is unusable.
    pub fn wait(&mut self, doorbell: &Doorbell, timeout: Option<Duration>) -> io::Result<()> {
        let mut submission = self.ring.submission();
        while let Some(entry) = self.queued.front()
            // SAFETY: an entry refers only to `DISCARDED`, the eventfd, and what its `Operation`
            // owns. That is dropped only after the completion; `drop` leaks an unfinished write.
            && unsafe { submission.push(entry) }.is_ok()
        {
            self.queued.pop_front();
        }
        drop(submission);

        // `Relaxed` is enough, because the doorbell's `AcqRel` swaps order this store: a ring that the poll below
        // misses comes after the poll's swap, and so its waker sees the flag.
        self.wake_up.is_waiting.store(true, Ordering::Relaxed);
        let rung = doorbell.poll_rung(&mut Context::from_waker(&self.waker));
        let is_idle = rung.is_pending() && self.queued.is_empty();
        let result = self.enter(if is_idle { timeout } else { NO_SLEEP });
        self.wake_up.is_waiting.store(false, Ordering::Relaxed);
        match result {
            Err(Errno::TIME | Errno::INTR) => Ok(()),
            // The kernel is short of space. The next wait submits the entries again.
            Err(error @ (Errno::BUSY | Errno::AGAIN | Errno::NOMEM)) => {
                log_retry("submit its operations", error);
                Ok(())
            }
            result => Ok(result.map(drop)?),
        }
    }

    /// Takes a completion without blocking. Take all of them before the next wait.
    pub fn next_completion(&mut self) -> Option<Completion> {
        loop {
            let entry = self.ring.completion().next()?;
            let error = (entry.result() < 0).then(|| Errno::from_raw_os_error(-entry.result()));
            match self.operations.remove(entry.user_data() as usize) {
                Operation::WakeUp => {
                    if let Some(error) = error {
                        log_retry("wait for a wake-up", error);
                    }
                    self.read_eventfd();
                }
                // If the poll itself has failed, the caller tries the socket and polls again.
                Operation::Poll(state, direction) => {
                    if let Some(error) = error {
                        log_retry("poll a peer's socket", error);
                    }
                    state.end_poll(direction);
                    return Some(Completion::Ready(state.token));
                }
                Operation::Write { buffer, .. } => {
                    self.spare_buffer = buffer;
                    let written = match error {
                        Some(error) => Err(error.into()),
                        None => Ok(entry.result() as usize),
                    };
                    return Some(Completion::Written(written));
                }
            }
        }
    }

    /// Queues a one-shot poll. A multishot poll needs Linux 5.13, and would save no system call.
    pub(super) fn poll(&mut self, socket: &Rc<SocketState>, direction: Direction) {
        let events = match direction {
            Direction::Read => libc::POLLIN,
            Direction::Write => libc::POLLOUT,
        };
        let entry = opcode::PollAdd::new(Fd(socket.stream.as_raw_fd()), events as u32);
        self.queue(entry.build(), Operation::Poll(Rc::clone(socket), direction));
    }

    fn read_eventfd(&mut self) {
        let eventfd = Fd(self.wake_up.eventfd.as_raw_fd());
        let entry = opcode::Read::new(eventfd, DISCARDED.as_ptr().cast(), u64::BITS / 8);
        self.queue(entry.build(), Operation::WakeUp);
    }

    fn queue(&mut self, entry: squeue::Entry, operation: Operation) {
        let key = self.operations.insert(operation);
        self.queued.push_back(entry.user_data(key as u64));
    }

    fn enter(&mut self, timeout: Option<Duration>) -> Result<usize, Errno> {
        let (count, flags) = (self.ring.submission().len(), EnterFlags::GETEVENTS.bits());
        let ring = self.ring.submitter();
        let result = match timeout {
            // `submit` would not collect deferred completions.
            // SAFETY: the call has no pointer argument.
            NO_SLEEP => unsafe { ring.enter::<()>(count as u32, 0, flags, None) },
            Some(limit) => ring.submit_with_args(1, &SubmitArgs::new().timespec(&limit.into())),
            None => ring.submit_and_wait(1),
        };
        result.map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::INVAL))
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        // Closing the ring does not wait for a write, so leak its buffer: the kernel may still read it.
        let operations = self.operations.drain();
        let writes = operations.filter(|operation| matches!(operation, Operation::Write { .. }));
        writes.for_each(std::mem::forget);
    }
}

impl Wake for WakeUp {
    fn wake(self: Arc<Self>) {
        if self.is_waiting.swap(false, Ordering::Relaxed) {
            // This cannot fail or block, because the counter is far from its limit.
            let _ = rustix::io::write(&self.eventfd, &1_u64.to_ne_bytes());
        }
    }
}

/// An error that persists makes the thread spin. The log's rate limit then keeps one line a second.
fn log_retry(operation: &str, error: Errno) {
    if error != Errno::INTR {
        tracing::warn!("the consensus thread's io_uring cannot {operation}: {error}; retrying");
    }
}

#[cfg(test)]
mod tests;
