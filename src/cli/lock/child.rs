//! The command that runs while the key is held.

use std::ffi::OsString;
use std::future::Future;
use std::io::{self, IsTerminal};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions};
use tokio::process;

/// The environment variable that carries the fencing token.
const TOKEN_VARIABLE: &str = "TICKETING_TOKEN";
/// How often to check whether the command has exited after SIGTERM.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Exit {
    Exited(u8),
    BySignal(u8),
}

impl From<ExitStatus> for Exit {
    fn from(status: ExitStatus) -> Self {
        // The casts are lossless: exit codes have 8 bits, and signal numbers are at most 64.
        match (status.code(), status.signal()) {
            (Some(code), _) => Self::Exited(code as u8),
            (None, signal) => Self::BySignal(signal.unwrap_or(0) as u8),
        }
    }
}

/// The running command.
pub(super) struct Child {
    process: process::Child,
    pid: Pid,
    /// Whether the command runs in its own process group, so that signals also reach its children.
    /// Not used when stdin is a terminal, because only the foreground group may read from it.
    has_group: bool,
}

impl Child {
    /// Spawns the command with the fencing token added to its environment.
    pub(super) fn start(command: &[OsString], token: u64) -> io::Result<Self> {
        let has_group = !io::stdin().is_terminal();
        let mut starting = process::Command::new(&command[0]);
        starting
            .args(&command[1..])
            .env(TOKEN_VARIABLE, token.to_string());
        if has_group {
            starting.process_group(0);
        }
        let process = starting.spawn()?;
        let pid = process.id().and_then(|pid| Pid::from_raw(pid as i32));
        let Some(pid) = pid else {
            return Err(io::Error::other("the spawned command has no process ID"));
        };
        Ok(Self {
            process,
            pid,
            has_group,
        })
    }

    pub(super) async fn wait(&mut self) -> io::Result<Exit> {
        self.process.wait().await.map(Exit::from)
    }

    /// Forwards a signal, unless the terminal has already delivered it to the command.
    pub(super) fn forward_signal(&self, number: u8) {
        let Some(signal) = Signal::from_named_raw(number.into()) else {
            return;
        };
        if self.has_group || !matches!(signal, Signal::INT | Signal::QUIT) {
            self.send(signal);
        }
    }

    /// Sends SIGTERM, waits until the command exits or `until` resolves, then sends SIGKILL to the
    /// remaining processes.
    pub(super) async fn stop(&mut self, until: impl Future<Output = ()>) -> io::Result<Exit> {
        self.send(Signal::TERM);
        let ended = async {
            while !self.has_ended() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            () = ended => {}
            () = until => {}
        }
        // Kill before reaping: afterwards the process and group IDs could be reused.
        self.send(Signal::KILL);
        self.wait().await
    }

    /// Whether the command has exited. Does not reap it.
    fn has_ended(&self) -> bool {
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        matches!(
            rustix::process::waitid(WaitId::Pid(self.pid), options),
            Ok(Some(_)) | Err(_)
        )
    }

    /// Ignores errors, because the command may already have exited.
    fn send(&self, signal: Signal) {
        let _ = if self.has_group {
            rustix::process::kill_process_group(self.pid, signal)
        } else {
            rustix::process::kill_process(self.pid, signal)
        };
    }
}
