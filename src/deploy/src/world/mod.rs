//! The real [`World`]: observes the hosts, and runs the steps there and on this machine.

mod changes;
mod checks;

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::thread;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::driver::World;
use crate::error::StepError;
use crate::facts::{Facts, Machine};
use crate::goal::{Goal, Target};
use crate::host::call::{COPY_TIMEOUT, Call};
use crate::host::connection::{Connection, LOCK_DIR, LockOutcome};
use crate::host::frames::Reply;
use crate::host::ssh::Ssh;
use crate::host::{HostError, probe};
use crate::layout;
use crate::local::edits;
use crate::local::executable::Executable;
use crate::local::state_dir::StateDir;
use crate::plan::Hosts;
use crate::state::Files;
use crate::step::{Source, Step};

pub(crate) struct RealWorld<'a> {
    goal: &'a Goal,
    remotes: BTreeMap<Target, Result<Remote, HostError>>,
    operator: OperatorMachine,
    /// The nodes' binary, if a replacement has had to download it.
    downloaded: Option<Executable>,
    began: Instant,
}

/// The files of a run on the operator's machine.
pub(crate) struct OperatorMachine {
    /// In a dry run, a copy of the real one.
    pub state_dir: StateDir,
    /// The goal's binary.
    pub supplied: Option<Executable>,
    pub work_dir: TempDir,
}

/// A host that the run could log in to.
struct Remote {
    connection: Connection,
    machine: Machine,
}

impl<'a> RealWorld<'a> {
    /// Logs in to all hosts. One that fails is only recorded, because the planner decides whether the run needs it.
    pub fn connect(goal: &'a Goal, operator: OperatorMachine) -> Self {
        let began = Instant::now();
        let remotes = in_parallel(&goal.targets(), |target| {
            let socket = operator.work_dir.path().join(format!("{target:?}"));
            let config = goal.inventory.ssh_config.as_deref();
            let ssh = Ssh::new(goal.login(target), config, &socket)?;
            let connection = Connection::open(ssh, LOCK_DIR)?;
            let machine = probe::machine::collect(&connection, goal, target)?;
            Ok(Remote {
                connection,
                machine,
            })
        });
        Self {
            goal,
            remotes,
            operator,
            downloaded: None,
            began,
        }
    }

    fn remote(&self, target: Target) -> Result<&Remote, HostError> {
        self.remotes[&target].as_ref().map_err(HostError::clone)
    }

    /// Runs a function on the target's host, and adds the target's name to an error.
    fn call(&self, target: Target, call: &Call<'_>) -> Result<Reply, StepError> {
        let result = self
            .remote(target)
            .and_then(|remote| remote.connection.run(call));
        result.map_err(|error| self.error_on(target, error))
    }

    fn error_on(&self, target: Target, error: HostError) -> StepError {
        let name = self.goal.name(target);
        StepError::Host { name, error }
    }

    /// The binary that the hosts get. It also creates and checks their files, which need its formats.
    fn hosts_binary(&self) -> Option<&Executable> {
        self.downloaded.as_ref().or(self.operator.supplied.as_ref())
    }

    /// The bytes of a version, from the operator or from the first host whose copy has the trusted checksum.
    fn fetch_binary(&self, version: &str, source: &Source) -> Result<Vec<u8>, StepError> {
        let Source::Hosts { holders, sha256 } = source else {
            let supplied = self.operator.supplied.as_ref();
            return Ok(supplied.expect("the goal has a binary").bytes()?);
        };
        let path = layout::binary_path(version);
        for &holder in holders {
            let name = self.goal.name(holder);
            match self.download(holder, &path) {
                Ok(bytes) if layout::sha256(&bytes) == *sha256 => return Ok(bytes),
                Ok(_) => warn(&format!(
                    "warning: {name}: {path} does not match its checksum in the state directory, and \
                     was not used; it is damaged, or the host is compromised"
                )),
                Err(error @ HostError::LockLost { .. }) => return Err(self.error_on(holder, error)),
                Err(error) => warn(&format!("warning: {name}: cannot download {path}: {error}")),
            }
        }
        let version = version.to_owned();
        Err(StepError::NoIntactCopy { version })
    }

    fn download(&self, target: Target, path: &str) -> Result<Vec<u8>, HostError> {
        let call = Call::new("download").arg(path).timeout(COPY_TIMEOUT);
        let reply = self.remote(target)?.connection.run(&call)?;
        reply.into_bytes("contents")
    }

    /// Adds the response of the target's process to its facts.
    fn query(&self, target: Target, facts: &Facts) -> Result<Facts, HostError> {
        let mut queried = facts.clone();
        if let Some(process) = &mut queried.process {
            let connection = &self.remote(target)?.connection;
            process.response = probe::query::query(connection, target, facts);
        }
        Ok(queried)
    }
}

impl World for RealWorld<'_> {
    /// Goes through the hosts in order, so that one of two simultaneous runs gets all locks.
    fn lock(&mut self) -> Result<(), StepError> {
        let owner = self.goal.lock_owner();
        for (&target, remote) in &mut self.remotes {
            let Ok(Remote { connection, .. }) = remote else {
                continue;
            };
            let name = self.goal.name(target);
            match connection.lock(&owner, self.goal.majority_timeout) {
                Ok(LockOutcome::Taken) => {}
                Ok(LockOutcome::HeldBy(owner)) => return Err(StepError::Locked { name, owner }),
                Ok(LockOutcome::StepInProgress) => return Err(StepError::StepInProgress { name }),
                Err(error) => *remote = Err(error),
            }
        }
        Ok(())
    }

    /// Every call checks the lock, so this makes one that does nothing else on each host that has granted it.
    fn verify_lock(&mut self) -> Result<(), StepError> {
        let mut locked = self.goal.targets();
        locked.retain(|target| self.remotes[target].is_ok());
        for (_, result) in in_parallel(&locked, |target| self.call(target, &Call::new("true"))) {
            result?;
        }
        Ok(())
    }

    /// Queries the processes in a round of their own, so that a slow probe makes no response stale.
    fn observe(&mut self, targets: &[Target]) -> Hosts {
        let probed = in_parallel(targets, |target| {
            let remote = self.remote(target)?;
            probe::service::collect(&remote.connection, self.goal, target, &remote.machine)
        });
        in_parallel(targets, |target| match &probed[&target] {
            Ok(facts) => self.query(target, facts),
            Err(error) => Err(error.clone()),
        })
    }

    fn read_state(&mut self) -> Result<Files, StepError> {
        Ok(self.operator.state_dir.read()?)
    }

    fn run(&mut self, step: &Step) -> Result<(), StepError> {
        let inventory = &self.goal.inventory;
        match step {
            Step::Edit(edit) => {
                let state_dir = &self.operator.state_dir;
                Ok(edits::apply(
                    edit,
                    state_dir,
                    inventory,
                    self.hosts_binary(),
                )?)
            }
            Step::Check { target, check } => self.check(*target, check),
            Step::Change { target, change } => self.change(*target, change),
            Step::SaveInventory => {
                let replacement = self
                    .goal
                    .replacement()
                    .expect("only a replacement saves it");
                Ok(edits::save_inventory(inventory, &replacement.before.text)?)
            }
        }
    }

    fn now(&self) -> Duration {
        self.began.elapsed()
    }

    fn sleep(&mut self, duration: Duration) {
        thread::sleep(duration);
    }

    fn print(&mut self, line: &str) {
        print(line);
    }

    fn warn(&mut self, line: &str) {
        warn(line);
    }
}

/// A closed stdout is no reason to stop halfway.
fn print(line: &str) {
    let _ = writeln!(io::stdout(), "{}", ticketing_console::escape(line));
}

fn warn(line: &str) {
    ticketing_console::report(line);
    ticketing_console::flush();
}

/// Runs `task` for each target on a thread of its own, and returns the results.
fn in_parallel<T: Send>(
    targets: &[Target],
    task: impl Fn(Target) -> T + Sync,
) -> BTreeMap<Target, T> {
    let task = &task;
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for &target in targets {
            threads.push((target, scope.spawn(move || task(target))));
        }
        let mut results = BTreeMap::new();
        for (target, thread) in threads {
            results.insert(target, thread.join().expect("a task panicked"));
        }
        results
    })
}
