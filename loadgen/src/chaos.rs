//! Injects a leader fault during a run (`--chaos`).

use std::io;
use std::os::fd::OwnedFd;
use std::process::Command;
use std::time::Duration;

use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde::{Deserialize, Serialize};
use ticketing_client::Client;
use tokio::time::{Instant, sleep};

use crate::clock::now_ns;

const LEADER_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A way to lose the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Fault {
    /// Send the leader SIGKILL.
    Kill,
    /// Stop the leader with SIGSTOP until the run ends.
    Freeze,
    /// Transfer leadership to the next slot.
    Transfer,
}

impl Fault {
    /// The description in reports.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Kill => "leader killed",
            Self::Freeze => "leader frozen",
            Self::Transfer => "leadership transferred",
        }
    }
}

/// Injects one fault. Dropping it lets a frozen node continue.
pub struct Chaos {
    pub(crate) fault: Fault,
    /// The nodes' processes in slot order, held as pidfds so that a reused PID is never signaled.
    nodes: Vec<OwnedFd>,
    transfer: Option<Command>,
}

impl Chaos {
    /// Prepares `fault`. A transfer requires a `transfer-leader` command that lacks only `--to`.
    ///
    /// # Errors
    ///
    /// Fails if a process does not exist.
    pub fn new(fault: Fault, pids: &[u32], transfer: Option<Command>) -> Result<Self, String> {
        let open = |pid: &u32| {
            let parsed = i32::try_from(*pid).ok().and_then(Pid::from_raw);
            let parsed =
                parsed.ok_or_else(|| format!("--pids: {pid} is not a valid process ID"))?;
            pidfd_open(parsed, PidfdFlags::empty())
                .map_err(|error| format!("--pids: cannot open process {pid}: {error}"))
        };
        let nodes = pids.iter().map(open).collect::<Result<_, _>>()?;
        Ok(Self {
            fault,
            nodes,
            transfer,
        })
    }

    /// Injects the fault into the leader at `slot`, and returns the monotonic time of the fault.
    ///
    /// # Errors
    ///
    /// Fails if the leader's process has exited or the transfer is rejected.
    pub async fn inject(&mut self, slot: usize) -> Result<u64, String> {
        let at_ns = now_ns();
        let result = match self.fault {
            Fault::Kill => self.signal(slot, Signal::KILL),
            Fault::Freeze => self.signal(slot, Signal::STOP),
            Fault::Transfer => self.transfer((slot + 1) % self.nodes.len()).await,
        };
        result.map_err(|error| format!("cannot inject the fault into slot {slot}: {error}"))?;
        Ok(at_ns)
    }

    fn signal(&self, slot: usize, signal: Signal) -> io::Result<()> {
        let process = self.nodes.get(slot);
        let process = process.ok_or_else(|| io::Error::other("its process ID is unknown"))?;
        Ok(pidfd_send_signal(process, signal)?)
    }

    async fn transfer(&mut self, to: usize) -> io::Result<()> {
        let mut command = self.transfer.take().ok_or(io::ErrorKind::Unsupported)?;
        command.arg(format!("--to={to}"));
        let output = tokio::task::spawn_blocking(move || command.output()).await??;
        match output.status.success() {
            true => Ok(()),
            false => Err(io::Error::other(
                String::from_utf8_lossy(&output.stderr).trim(),
            )),
        }
    }
}

impl Drop for Chaos {
    fn drop(&mut self) {
        if self.fault == Fault::Freeze {
            for process in &self.nodes {
                let _ = pidfd_send_signal(process, Signal::CONT);
            }
        }
    }
}

/// Waits until a client knows a leader other than `except`, and returns its slot.
///
/// # Errors
///
/// Fails after 30 seconds.
pub async fn leader(clients: &[Client], except: Option<usize>) -> Result<usize, String> {
    let deadline = Instant::now() + LEADER_TIMEOUT;
    while Instant::now() < deadline {
        let found = clients
            .iter()
            .flat_map(Client::links)
            .filter(|link| link.is_leader && link.problem.is_none())
            .filter_map(|link| link.slot.map(usize::from))
            .find(|&slot| Some(slot) != except);
        match found {
            Some(slot) => return Ok(slot),
            None => sleep(POLL_INTERVAL).await,
        }
    }
    Err(format!("no leader was elected within {LEADER_TIMEOUT:?}"))
}
