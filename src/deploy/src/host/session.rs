//! One `ssh` process, which runs `host.sh` and passes requests to it.

use std::collections::VecDeque;
use std::io::{self, BufRead as _, BufReader, Read, Write as _};
use std::process::{Child, ChildStdin, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender, SyncSender};
use std::thread;
use std::time::{Duration, Instant};

use super::HostError;
use super::frames::{self, Piece, Reply};
use super::ssh::{Sharing, Ssh};

const SCRIPT: &str = include_str!("host.sh");
/// `LEASE_S` in `host.sh` allows for several missed heartbeats.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// An error quotes this many of the last lines of each output. The warning about a changed host key has many.
const QUOTED_LINES_MAX: usize = 2;
/// How long `ssh` may take to print its error and exit, once its output has ended.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Dropping it ends the process, and with that the session on the host.
pub(super) struct Session {
    ssh: Child,
    /// The bytes for its stdin. While there are none, it gets heartbeats.
    input: Sender<Vec<u8>>,
    events: Receiver<Event>,
    noise: LastLines,
    stderr: LastLines,
}

/// Why a request has no complete reply. Each `output` has the last lines of noise and of stderr.
pub(super) enum SessionError {
    /// The session ended before the script had begun with the request.
    NotStarted {
        exit_code: Option<i32>,
        output: String,
    },
    Truncated {
        output: String,
    },
    Timeout,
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
    /// Starts `ssh`, and sends it the script. `label` ends the command line, which `ps` and sudo's log show.
    pub fn start(ssh: &Ssh, sharing: Sharing, label: &str) -> Result<Self, HostError> {
        let mut command = ssh.command(sharing, &remote_command(label));
        command.stdin(Stdio::piped());
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let spawned = command.spawn();
        let mut child = spawned.map_err(|error| HostError::NoSsh(error.to_string()))?;
        let stdin = child.stdin.take().expect("stdin is piped");
        let stdout = child.stdout.take().expect("stdout is piped");
        let stderr = child.stderr.take().expect("stderr is piped");

        let (input, requests) = mpsc::channel();
        thread::spawn(move || write_input(stdin, &requests));
        let (reply_sender, events) = mpsc::sync_channel(1024);
        let stderr_sender = reply_sender.clone();
        thread::spawn(move || forward_reply(stdout, &reply_sender));
        thread::spawn(move || forward_stderr(stderr, &stderr_sender));
        Ok(Self {
            ssh: child,
            input,
            events,
            noise: LastLines::default(),
            stderr: LastLines::default(),
        })
    }

    /// Sends a request, and collects the frames of its reply up to the one named `last`, or up to `exit` if the
    /// function ends before it.
    pub fn exchange(
        &mut self,
        request: Vec<u8>,
        last: &str,
        timeout: Duration,
    ) -> Result<Reply, SessionError> {
        // If the writer has ended, so has the output, which says why.
        let _ = self.input.send(request);
        let deadline = Instant::now() + timeout;
        let mut reply = Reply::default();
        loop {
            match self.next_event(deadline) {
                Ok(Event::Stdout(Piece::Frame(frame))) => {
                    // The output of the login cannot explain an error after this.
                    self.noise = LastLines::default();
                    self.stderr = LastLines::default();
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
                    return Err(SessionError::Timeout);
                }
            }
        }
        let exit_code = self.await_exit();
        let output = self.last_output();
        match reply.0.is_empty() {
            true => Err(SessionError::NotStarted { exit_code, output }),
            false => Err(SessionError::Truncated { output }),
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
            match self.ssh.try_wait() {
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

impl Drop for Session {
    fn drop(&mut self) {
        let _ = self.ssh.kill();
        let _ = self.ssh.wait();
    }
}

/// The command for the host's login shell, which starts Bash with the script on stdin.
///
/// It has only single quotes, no backslash and no `!`, so that sh, csh and fish agree on it. `-p` keeps Bash from
/// taking options and functions from the environment. The comparison fails if a login script has read from stdin.
fn remote_command(label: &str) -> String {
    let read = format!("read -r -N {} script", SCRIPT.len());
    let run = r##"[[ $script == "# shellcheck"* ]] && eval "$script""##;
    format!("bash --norc -p -c '{read} && {run}' ticketing-deploy {label}")
}

/// Writes the script, and then each request or else a heartbeat, until the session is dropped.
fn write_input(mut stdin: ChildStdin, requests: &Receiver<Vec<u8>>) -> io::Result<()> {
    stdin.write_all(SCRIPT.as_bytes())?;
    loop {
        match requests.recv_timeout(HEARTBEAT_INTERVAL) {
            Ok(request) => stdin.write_all(&request)?,
            Err(RecvTimeoutError::Timeout) => stdin.write_all(&[0])?,
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
        }
    }
}

/// Passes on the frames and the noise of stdout, and then its end.
fn forward_reply(stdout: impl Read, events: &SyncSender<Event>) {
    let mut stdout = BufReader::new(stdout);
    while let Ok(piece) = frames::read_piece(&mut stdout) {
        if events.send(Event::Stdout(piece)).is_err() {
            return;
        }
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
