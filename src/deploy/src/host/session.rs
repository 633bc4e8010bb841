//! One `ssh` process, which runs one function of `host.sh`.

use std::collections::VecDeque;
use std::io::{self, BufRead as _, BufReader, Read, Write as _};
use std::process::{Child, ChildStdin, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender, SyncSender};
use std::thread;
use std::time::{Duration, Instant};

use super::HostError;
use super::call::Call;
use super::frames::{self, Piece, Reply};
use super::ssh::{Sharing, Ssh};

/// `LEASE_S` in `host.sh` allows for several missed heartbeats.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// An error quotes this many of the last lines of each output. The warning about a changed host key has many.
const QUOTED_LINES_MAX: usize = 2;
/// How long `ssh` may take to print its error and exit, once its output has ended.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) struct Session {
    pub process: SshProcess,
    events: Receiver<Event>,
    noise: LastLines,
    stderr: LastLines,
}

/// Dropping it ends the process, and with that the session on the host.
pub(super) struct SshProcess {
    child: Child,
    /// The heartbeats go on as long as this exists.
    _heartbeats: Sender<()>,
}

enum Event {
    Stdout(Piece),
    /// Stdout has ended, or had a damaged frame.
    StdoutEnd,
    Stderr(String),
}

/// The last lines of an output that are no part of the reply, in case an error needs them.
#[derive(Default)]
struct LastLines(VecDeque<String>);

impl Session {
    /// Starts `ssh`, and sends it `request`.
    pub fn start(
        ssh: &Ssh,
        sharing: Sharing,
        call: &Call<'_>,
        request: Vec<u8>,
    ) -> Result<Self, HostError> {
        let mut command = ssh.command(sharing, &call.remote_command());
        command.stdin(Stdio::piped());
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let spawned = command.spawn();
        let mut child = spawned.map_err(|error| HostError::NoSsh(error.to_string()))?;
        let stdin = child.stdin.take().expect("stdin is piped");
        let stdout = child.stdout.take().expect("stdout is piped");
        let stderr = child.stderr.take().expect("stderr is piped");

        let (heartbeats, is_dropped) = mpsc::channel();
        thread::spawn(move || write_request(stdin, request, &is_dropped));
        let (reply_sender, events) = mpsc::sync_channel(1024);
        let stderr_sender = reply_sender.clone();
        thread::spawn(move || forward_reply(stdout, &reply_sender));
        thread::spawn(move || forward_stderr(stderr, &stderr_sender));
        Ok(Self {
            process: SshProcess {
                child,
                _heartbeats: heartbeats,
            },
            events,
            noise: LastLines::default(),
            stderr: LastLines::default(),
        })
    }

    /// Collects the frames up to the one named `last`, or up to `exit` if the function ends before it.
    pub fn read_until(
        &mut self,
        ssh: &Ssh,
        last: &str,
        timeout: Duration,
    ) -> Result<Reply, HostError> {
        let deadline = Instant::now() + timeout;
        let mut reply = Reply::default();
        loop {
            match self.next_event(deadline) {
                Ok(Event::Stdout(Piece::Frame(frame))) => {
                    let is_last = frame.name == last || frame.name == "exit";
                    reply.0.push(frame);
                    if is_last {
                        return Ok(reply);
                    }
                }
                Ok(Event::Stdout(Piece::Noise(line))) => self.noise.push(line),
                Ok(Event::Stderr(line)) => self.stderr.push(line),
                Ok(Event::StdoutEnd) | Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) => {
                    return Err(HostError::Timeout(timeout.as_secs()));
                }
            }
        }
        let exit_code = self.await_exit();
        match reply.0.is_empty() {
            true => Err(ssh.startup_error(exit_code, self.last_output())),
            false => Err(HostError::Truncated(self.last_output())),
        }
    }

    /// Times out at the deadline even if events are waiting, so that endless noise cannot hold up a run.
    fn next_event(&self, deadline: Instant) -> Result<Event, RecvTimeoutError> {
        let left = deadline.checked_duration_since(Instant::now());
        self.events
            .recv_timeout(left.ok_or(RecvTimeoutError::Timeout)?)
    }

    /// Collects the rest of stderr, and returns the exit code of `ssh` if that exits in time.
    fn await_exit(&mut self) -> Option<i32> {
        let deadline = Instant::now() + EXIT_TIMEOUT;
        while let Ok(Event::Stderr(line)) = self.next_event(deadline) {
            self.stderr.push(line);
        }
        loop {
            match self.process.child.try_wait() {
                Ok(Some(status)) => return status.code(),
                Ok(None) if Instant::now() < deadline => thread::sleep(EXIT_POLL_INTERVAL),
                _ => return None,
            }
        }
    }

    /// The last lines of noise and of stderr, as one phrase for an error.
    fn last_output(&self) -> String {
        let lines = self.noise.0.iter().chain(&self.stderr.0);
        let phrases = Vec::from_iter(lines.map(|line| line.trim_end_matches('.')));
        match phrases.is_empty() {
            true => "the session ended without a message".to_owned(),
            false => phrases.join("; "),
        }
    }
}

impl LastLines {
    /// Drops the oldest line if there are too many, and ignores an empty one.
    fn push(&mut self, line: String) {
        if line.is_empty() {
            return;
        }
        if self.0.len() == QUOTED_LINES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(line);
    }
}

impl Drop for SshProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Writes the request, and then heartbeats until the session is dropped. The reader reports why a write has failed.
fn write_request(
    mut stdin: ChildStdin,
    request: Vec<u8>,
    is_dropped: &Receiver<()>,
) -> io::Result<()> {
    stdin.write_all(&request)?;
    drop(request);
    while is_dropped.recv_timeout(HEARTBEAT_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        stdin.write_all(b"\n")?;
    }
    Ok(())
}

/// Passes on the frames and the noise of stdout, and then its end.
fn forward_reply(stdout: impl Read, events: &SyncSender<Event>) {
    let mut stdout = BufReader::new(stdout);
    while let Ok(piece) = frames::read_piece(&mut stdout) {
        // Without a receiver, this goes on reading, because a closed pipe would end a session that is held.
        let _ = events.send(Event::Stdout(piece));
    }
    let _ = events.send(Event::StdoutEnd);
}

/// Passes on the lines of stderr. They come from `ssh`, sudo or a login script, because `host.sh` frames its own.
fn forward_stderr(stderr: impl Read, events: &SyncSender<Event>) {
    for line in BufReader::new(stderr).split(b'\n').map_while(Result::ok) {
        let line = String::from_utf8_lossy(&line).trim_end().to_owned();
        // A line is dropped if the channel is full, because `ssh` must not block on its stderr.
        let _ = events.try_send(Event::Stderr(line));
    }
}
