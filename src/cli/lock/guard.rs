//! The process between `ticketing lock` and its command.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use procfs::process::Process;
use rustix::process::{
    DumpableBehavior, Pid, Signal, kill_process, kill_process_group, set_dumpable_behavior,
    set_parent_process_death_signal, setpgid,
};

use super::descendants::{Descendants, Lease, exit_code, now_ms};
use super::signals::Signals;
use super::{CANNOT_RUN, NOT_FOUND, lease_ends};
use crate::Failure;

/// The environment variable that carries the fencing token.
const TOKEN_VARIABLE: &str = "TICKETING_TOKEN";

/// Used internally by `ticketing lock`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The process that holds the lock.
    wrapper_pid: u32,
    #[command(flatten)]
    pub(super) lease: Lease,
    /// The command and its arguments.
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl Args {
    pub(super) fn new(lease: Lease, command: Vec<OsString>) -> Self {
        Self {
            wrapper_pid: std::process::id(),
            lease,
            command,
        }
    }

    /// Starts the guard as a child of this process.
    pub(super) fn spawn(&self, token: u64) -> Result<Pid, Failure> {
        let numbers = [
            self.wrapper_pid.into(),
            self.lease.expires_ms,
            self.lease.margin_ms,
        ];
        // This path works even if the binary was replaced while the wrapper waited for the lock.
        Command::new("/proc/self/exe")
            .arg0("ticketing")
            .arg("lock-guard")
            .args(numbers.map(|number| number.to_string()))
            .arg("--")
            .args(&self.command)
            .env(TOKEN_VARIABLE, token.to_string())
            .spawn()
            .map(|child| Pid::from_child(&child))
            .map_err(|error| Failure::failed(format!("cannot start the guard process: {error}")))
    }

    fn check_may_run(&self) -> Result<(), Failure> {
        if std::os::unix::process::parent_id() != self.wrapper_pid {
            return Err(Failure::failed(
                "the command was stopped because `ticketing lock` was killed; the key stays held \
                 until its lease expires",
            ));
        }
        if now_ms() >= self.lease.terminate_ms() {
            return Err(lease_ends());
        }
        Ok(())
    }
}

/// Runs the command, and returns its exit code once all its descendants have exited too.
pub(crate) fn run(args: &Args) -> Result<u8, Failure> {
    // If /proc is mounted with `hidepid`, the wrapper can see only dumpable processes.
    set_dumpable_behavior(DumpableBehavior::Dumpable).map_err(Failure::failed)?;
    let descendants = Descendants::adopt()?;
    let mut signals = Signals::new().map_err(Failure::failed)?;
    set_parent_process_death_signal(Some(Signal::CHILD)).map_err(Failure::failed)?;
    args.check_may_run()?;
    let pid = start(&args.command)?;
    let result = loop {
        if let Some(status) = descendants.reap(pid) {
            break Ok(exit_code(status));
        }
        if let Err(failure) = args.check_may_run() {
            break Err(failure);
        }
        for signal in signals.wait(args.lease.terminate_ms()) {
            let _ = kill_process_group(pid, signal).or_else(|_| kill_process(pid, signal));
        }
    };
    descendants.stop(args.lease)?;
    result
}

fn start(words: &[OsString]) -> Result<Pid, Failure> {
    let own = Process::myself()
        .and_then(|own| own.stat())
        .map_err(Failure::failed)?;
    // Leave the wrapper's process group, so that Ctrl-Z or `kill -9 %1` cannot hit both processes.
    setpgid(None, None).map_err(Failure::failed)?;
    // On a terminal, the command must be in the wrapper's group to read input. Otherwise it gets a
    // new group, so that forwarded signals reach its children too.
    let group = if own.tty_nr == 0 { 0 } else { own.pgrp };
    let spawned = Command::new(&words[0])
        .args(&words[1..])
        .process_group(group)
        .spawn();
    spawned
        .map(|child| Pid::from_child(&child))
        .map_err(|error| {
            let code = match error.kind() {
                io::ErrorKind::NotFound => NOT_FOUND,
                _ => CANNOT_RUN,
            };
            Failure::with_code(code, format!("{}: {error}", words[0].display()))
        })
}
