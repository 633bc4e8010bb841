//! Finds and stops all descendants of this process.
//!
//! A process can leave its group and its session, but it cannot leave the subtree of a child
//! subreaper (see prctl(2)). Unlike cgroups and PID namespaces, that needs no privileges.

use std::time::Duration;

use procfs::process::{Process, all_processes};
use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitOptions, WaitStatus, getpid, kill_process, kill_process_group,
    set_child_subreaper, wait,
};
use rustix::time::{ClockId, clock_gettime};

use super::BY_SIGNAL;
use crate::Failure;

/// How long `ticketing lock` waits at least for processes to exit after SIGKILL.
const LOCK_KILL_TIMEOUT: Duration = Duration::from_secs(5);

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The deadlines of a lease, on the clock of [`now_ms`].
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct Lease {
    /// The earliest time at which the lease can expire.
    pub(super) expires_ms: u64,
    /// How long before that the command gets SIGTERM.
    pub(super) margin_ms: u64,
}

impl Lease {
    /// When the guard sends SIGTERM.
    pub(super) fn terminate_ms(self) -> u64 {
        self.expires_ms.saturating_sub(self.margin_ms)
    }

    /// When the wrapper stops waiting for the guard, which should have sent SIGKILL by then.
    pub(super) fn takeover_ms(self) -> u64 {
        self.expires_ms.saturating_sub(self.margin_ms / 3)
    }
}

/// Milliseconds since boot, including time suspended. All processes share this clock.
pub(super) fn now_ms() -> u64 {
    let now = clock_gettime(ClockId::Boottime);
    (now.tv_sec * 1_000 + now.tv_nsec / 1_000_000).cast_unsigned()
}

/// The exit code that a shell would report.
pub(super) fn exit_code(status: WaitStatus) -> u8 {
    // The casts are lossless: exit codes have 8 bits, and signal numbers are at most 64.
    match status.terminating_signal() {
        Some(signal) => BY_SIGNAL + signal as u8,
        None => status.exit_status().unwrap_or(0) as u8,
    }
}

pub(super) struct Descendants {
    /// Processes from before `exec`, such as the `tee` in `ticketing lock ... > >(tee log)`. They
    /// are not part of the command.
    inherited: Vec<Pid>,
    /// The wrapper's process group. It is never killed as a whole, because /proc may hide members.
    shared_group: Option<Pid>,
}

impl Descendants {
    /// Makes this process the parent of its orphaned descendants.
    pub(super) fn adopt() -> Result<Self, Failure> {
        let own = Process::myself().and_then(|own| own.stat()).ok();
        let Some(own) = own.filter(|own| own.pid == getpid().as_raw_pid()) else {
            return Err(Failure::failed(
                "cannot track the command's processes; mount /proc for this PID namespace",
            ));
        };
        set_child_subreaper(Some(getpid())).map_err(|error| {
            Failure::failed(format!(
                "cannot track the command's processes: {error}; allow prctl(PR_SET_CHILD_SUBREAPER)"
            ))
        })?;
        let mut descendants = Self {
            inherited: Vec::new(),
            shared_group: Pid::from_raw(own.pgrp),
        };
        if descendants.any_left() {
            descendants.inherited = descendants.list();
        }
        Ok(descendants)
    }

    /// Reaps exited children, and returns the status of `child` if it is among them.
    pub(super) fn reap(&self, child: Pid) -> Option<WaitStatus> {
        std::iter::from_fn(|| wait(WaitOptions::NOHANG).ok()?)
            .find_map(|(pid, status)| (pid == child).then_some(status))
    }

    /// Sends SIGTERM, then SIGKILL after half the lease's margin, and waits until all descendants
    /// have exited. Gives up only after the lease has expired.
    pub(super) fn stop(&self, lease: Lease) -> Result<(), Failure> {
        let began_ms = now_ms();
        let kill_ms = began_ms.min(lease.terminate_ms()) + lease.margin_ms / 2;
        let give_up_ms = lease
            .expires_ms
            .max(began_ms + LOCK_KILL_TIMEOUT.as_millis() as u64);
        if began_ms < kill_ms && self.any_left() {
            // A stopped process cannot handle SIGTERM until it continues.
            for pid in self.list() {
                // The process may have exited already.
                let _ = kill_process(pid, Signal::TERM).and(kill_process(pid, Signal::CONT));
            }
        }
        while self.any_left() {
            let now_ms = now_ms();
            // Repeat SIGKILL, because a process may fork after it was listed.
            if now_ms >= kill_ms {
                self.kill();
            }
            if now_ms >= give_up_ms {
                let pids: Vec<_> = self.list().into_iter().map(Pid::as_raw_pid).collect();
                return Err(Failure::failed(format!(
                    "the lease has expired, but processes {pids:?} cannot be killed; they may \
                     belong to another user or be blocked in the kernel"
                )));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    fn any_left(&self) -> bool {
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some(_)) => {}
                Err(Errno::CHILD) => return false,
                _ => return self.inherited.is_empty() || !self.list().is_empty(),
            }
        }
    }

    /// Ignores errors, because `stop` reports any process that survives.
    fn kill(&self) {
        let (descendants, others) = self.scan();
        for &Listed { pid, group, .. } in &descendants {
            // A process that keeps forking and exiting outruns any list, but not a signal to its group.
            if let Some(group) = group.filter(|_| {
                group != self.shared_group && others.iter().all(|other| other.group != group)
            }) {
                let _ = kill_process_group(group, Signal::KILL);
            }
            let _ = kill_process(pid, Signal::KILL);
        }
    }

    fn list(&self) -> Vec<Pid> {
        self.scan().0.iter().map(|process| process.pid).collect()
    }

    /// Returns the descendants and all other processes. Parents come first, so that a shell is
    /// killed before it can start its next command.
    fn scan(&self) -> (Vec<Listed>, Vec<Listed>) {
        let stats = all_processes()
            .into_iter()
            .flatten()
            .flat_map(|process| process?.stat());
        // A process that is being reaped reports -1 as its group.
        let id = |raw: i32| Pid::from_raw(raw.max(0));
        let mut others: Vec<Listed> = stats
            .filter_map(|stat| {
                Some(Listed {
                    pid: id(stat.pid)?,
                    parent: id(stat.ppid),
                    group: id(stat.pgrp),
                })
            })
            .collect();
        let (mut found, mut next, mut parent) = (Vec::new(), 0, Some(getpid()));
        while parent.is_some() {
            found.extend(others.extract_if(.., |other| {
                other.parent == parent && !self.inherited.contains(&other.pid)
            }));
            parent = found.get(next).map(|process| process.pid);
            next += 1;
        }
        (found, others)
    }
}

struct Listed {
    pid: Pid,
    parent: Option<Pid>,
    group: Option<Pid>,
}
