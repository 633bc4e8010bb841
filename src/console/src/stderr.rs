//! A stderr writer that never blocks or kills the process.
//!
//! `eprintln!` blocks when stderr is a full pipe and panics when it is a closed one. Here lines go
//! through `tracing-appender`'s bounded queue to a writer thread. Lines that do not fit or cannot
//! be written are dropped and counted. Call [`flush`] or [`report_fatal`] before exiting.

use std::fmt::Display;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{LazyLock, OnceLock, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{SigSet, Signal};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use tracing_appender::non_blocking::{NonBlocking, NonBlockingBuilder};

use crate::redact::scrub;

/// The maximum number of lines queued for stderr. Further lines are dropped.
pub const QUEUE_LINES_MAX: usize = 4_096;

/// How long [`flush`] and [`write_with_timeout`] wait if the output stream is blocked.
pub const WRITE_TIMEOUT: Duration = Duration::from_millis(500);

/// `None` if the writer thread could not be started.
static QUEUE: OnceLock<Option<NonBlocking>> = OnceLock::new();
static SUBMITTED: AtomicU64 = AtomicU64::new(0);
static WRITTEN: AtomicU64 = AtomicU64::new(0);
static FAILED: AtomicU64 = AtomicU64::new(0);

/// Whether stderr is connected to journald. The variable alone may have been inherited
/// (systemd.exec(5)).
static IS_JOURNAL: LazyLock<bool> = LazyLock::new(|| {
    let stream = rustix::fs::fstat(io::stderr()).map(|it| format!("{}:{}", it.st_dev, it.st_ino));
    stream.is_ok_and(|stream| std::env::var("JOURNAL_STREAM") == Ok(stream))
});

/// The syslog priority of a line. Only journald is told of it.
#[derive(Clone, Copy, Debug)]
pub enum Priority {
    Error = 3,
    Warning = 4,
    Info = 6,
    Debug = 7,
}

impl Priority {
    /// Prefixes each line as sd-daemon(3) describes, if stderr is the journal.
    fn mark(self, text: &str) -> String {
        let mark = |line| format!("<{}>{line}", self as u8);
        match *IS_JOURNAL {
            true => text.split_inclusive('\n').map(mark).collect(),
            false => text.to_owned(),
        }
    }
}

/// A handle to the queue of output for stderr. A `write` never fails: it is either queued whole or
/// dropped whole.
#[derive(Clone, Debug)]
pub struct Stderr(Option<NonBlocking>, Priority);

/// Returns a handle to the queue. The first call starts the writer thread.
#[must_use]
pub fn stderr(priority: Priority) -> Stderr {
    let start = || {
        let (queue, guard) = NonBlockingBuilder::default()
            .buffered_lines_limit(QUEUE_LINES_MAX)
            .thread_name("stderr")
            .finish(Sink);
        // Leak the guard: dropping it while the queue is full prints to stdout, which may block.
        std::mem::forget(guard);
        queue
    };
    Stderr(
        QUEUE
            .get_or_init(|| std::panic::catch_unwind(start).ok())
            .clone(),
        priority,
    )
}

/// Makes text safe for a terminal. Control characters other than the line feed, and invisible
/// characters such as bidirectional overrides, become `\uXXXX`. JSON stays valid and keeps its value.
/// It also hides the secrets that [`crate::redact::watch_path`] has found.
#[must_use]
pub fn escape(text: impl Display) -> String {
    let mut escaped = String::new();
    for c in scrub(&text.to_string()).chars() {
        let is_printable = match c.is_ascii() {
            true => c == '\n' || !c.is_control(),
            // Without the leading letter, std would also escape combining marks.
            false => format!("a{c}").escape_debug().count() == 2,
        };
        if is_printable {
            escaped.push(c);
        } else {
            for unit in c.encode_utf16(&mut [0; 2]) {
                escaped += &format!("\\u{unit:04x}");
            }
        }
    }
    escaped
}

/// Queues one line for stderr, after applying [`escape`].
pub fn report(line: impl Display) {
    let _ = stderr(Priority::Warning).write_all((escape(line) + "\n").as_bytes());
}

/// Writes a final line to stderr before the process exits. Tries to flush queued lines first, but
/// writes this line even if that times out. Takes at most twice [`WRITE_TIMEOUT`].
pub fn report_fatal(line: impl Display) {
    flush();
    write_with_timeout(io::stderr, Priority::Error.mark(&line.to_string()));
}

/// Waits up to [`WRITE_TIMEOUT`] until the lines queued so far have been written to stderr.
pub fn flush() {
    let deadline = Instant::now() + WRITE_TIMEOUT;
    let submitted = SUBMITTED.load(Ordering::Relaxed);
    while WRITTEN.load(Ordering::Relaxed) + dropped_lines() < submitted && Instant::now() < deadline
    {
        thread::sleep(Duration::from_millis(1));
    }
}

/// Writes one line to `stream`, bypassing the queue and ignoring errors. After [`WRITE_TIMEOUT`]
/// this returns and the write continues in the background.
pub fn write_with_timeout<S: AsFd + 'static>(stream: fn() -> S, line: impl Display) {
    let line = escape(line) + "\n";
    let (done, wait) = mpsc::channel();
    let bytes = line.clone().into_bytes();
    let writer = thread::Builder::new().spawn(move || done.send(write_blocking(stream(), &bytes)));
    if writer.is_ok() {
        let _ = wait.recv_timeout(WRITE_TIMEOUT);
    } else if wait_writable(stream(), Some(&Timespec::default())) {
        // The writer thread could not be spawned. Write directly, so that the line is not lost.
        let _ = write_blocking(stream(), line.as_bytes());
    }
}

/// Lines lost since startup because the queue was full or stderr returned an error.
#[must_use]
pub fn dropped_lines() -> u64 {
    let queue = QUEUE.get().and_then(Option::as_ref);
    let overflowed = queue.map_or(0, |queue| queue.error_counter().dropped_lines());
    overflowed as u64 + FAILED.load(Ordering::Relaxed)
}

impl Write for Stderr {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        SUBMITTED.fetch_add(1, Ordering::Relaxed);
        if let Some(queue) = &mut self.0 {
            let text = String::from_utf8_lossy(bytes);
            queue.write_all(self.1.mark(&scrub(&text)).as_bytes())?;
        } else {
            FAILED.fetch_add(1, Ordering::Relaxed);
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The writer thread's end of the queue.
struct Sink;

impl Write for Sink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match write_blocking(io::stderr(), bytes) {
            Ok(()) => WRITTEN.fetch_add(1, Ordering::Relaxed),
            Err(_) => FAILED.fetch_add(1, Ordering::Relaxed),
        };
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes to the descriptor directly, so that a blocked write does not hold std's stdout or stderr
/// lock.
fn write_blocking(stream: impl AsFd, mut bytes: &[u8]) -> io::Result<()> {
    // Block the signals that a write can raise: on a closed pipe, at the file size limit, and on a
    // terminal from a background job.
    SigSet::from_iter([Signal::SIGPIPE, Signal::SIGXFSZ, Signal::SIGTTOU]).thread_block()?;
    while !bytes.is_empty() {
        match rustix::io::write(&stream, bytes) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(count) => bytes = &bytes[count..],
            // Wait and retry. EAGAIN is possible if the parent process made the descriptor
            // non-blocking.
            Err(Errno::AGAIN | Errno::INTR) => _ = wait_writable(&stream, None),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

fn wait_writable(stream: impl AsFd, timeout: Option<&Timespec>) -> bool {
    poll(&mut [PollFd::new(&stream, PollFlags::OUT)], timeout) == Ok(1)
}
