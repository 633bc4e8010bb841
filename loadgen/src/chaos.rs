//! Kills the leader during a run (`--chaos`).

use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use ticketing_client::Client;
use tokio::time::{Instant, sleep};

use crate::clock::{millis, now_ns};
use crate::progress::Progress;
use crate::stats::Stats;

const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a new leader before giving up on printing the recovery message. The
/// failover measurement is not affected.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The nodes' processes in slot order, held as pidfds so that a reused PID is never killed.
pub struct NodeProcesses(Vec<(u32, OwnedFd)>);

/// A record of killing the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Killed {
    /// The leader's position in the list of server addresses.
    pub slot: usize,
    /// Monotonic time of the kill.
    pub at_ns: u64,
}

impl NodeProcesses {
    /// Opens a pidfd for each process.
    ///
    /// # Errors
    ///
    /// Fails if a process does not exist.
    pub fn open(pids: &[u32]) -> Result<Self, String> {
        let open_one = |pid: &u32| {
            let parsed = i32::try_from(*pid).ok().and_then(Pid::from_raw);
            let parsed =
                parsed.ok_or_else(|| format!("--pids: {pid} is not a valid process ID"))?;
            match pidfd_open(parsed, PidfdFlags::empty()) {
                Ok(process) => Ok((*pid, process)),
                Err(error) => Err(format!("--pids: cannot open process {pid}: {error}")),
            }
        };
        pids.iter()
            .map(open_one)
            .collect::<Result<_, _>>()
            .map(Self)
    }

    /// Sends SIGKILL to the leader.
    ///
    /// # Errors
    ///
    /// Fails if no leader is known or its process has exited.
    pub async fn kill_leader(
        &self,
        clients: &[Client],
        stats: &Stats,
        progress: &Progress,
    ) -> Result<Killed, String> {
        let deadline = Instant::now() + LEADER_TIMEOUT;
        let slot = loop {
            match leader(clients) {
                Some(slot) => break slot,
                None if Instant::now() > deadline => {
                    return Err(format!(
                        "--chaos: found no leader to kill within {LEADER_TIMEOUT:?}"
                    ));
                }
                None => sleep(POLL_INTERVAL).await,
            }
        };
        let (pid, process) = self
            .0
            .get(slot)
            .ok_or("cannot kill the leader: no process ID is known for that node")?;
        progress.print(&format!("Killing the leader: slot {slot}, pid {pid}."));
        let at_ns = now_ns();
        stats.killed(at_ns);
        pidfd_send_signal(process, Signal::KILL)
            .map_err(|error| format!("cannot kill the leader (pid {pid}): {error}"))?;
        Ok(Killed { slot, at_ns })
    }
}

impl Killed {
    /// Prints a message once a new leader grants locks.
    pub async fn announce_recovery(&self, clients: &[Client], stats: &Stats, progress: &Progress) {
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        let mut next = None;
        while Instant::now() < deadline {
            if next.is_none() {
                let leader = leader(clients).filter(|slot| *slot != self.slot);
                next = leader.map(|slot| (slot, now_ns()));
            }
            // Count only a grant received after the new leader became known. Earlier grants may
            // have come from the old leader.
            if let (Some((slot, since_ns)), Some(gaps)) = (next, stats.gaps_since_kill())
                && gaps.last_ns > since_ns
            {
                let gap_ms = millis(gaps.longest_ns.1);
                progress.print(&format!(
                    "Slot {slot} is the new leader. Grants paused for {gap_ms:.0} ms."
                ));
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
        progress.print(&format!(
            "No new leader granted a lock within {RECOVERY_TIMEOUT:?}."
        ));
    }
}

/// The leader's slot, according to the first client that knows it.
#[must_use]
pub fn leader(clients: &[Client]) -> Option<usize> {
    clients.iter().find_map(|client| {
        let mut links = client.links().into_iter();
        let leading = links.find(|link| link.is_leader && link.problem.is_none());
        leading?.slot.map(usize::from)
    })
}
