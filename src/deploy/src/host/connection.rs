//! The two sessions of one host, which share one ssh connection: one holds the connection and the host's lock, and the
//! other runs the calls. `host.sh` describes the lock.

use std::sync::Mutex;
use std::time::Duration;

use super::HostError;
use super::call::{Call, DEFAULT_TIMEOUT};
use super::frames::Reply;
use super::session::{Session, SessionError};
use super::ssh::{Sharing, Ssh};

/// Release 0.1.0 uses the same directory and files, so the two exclude each other.
pub(crate) const LOCK_DIR: &str = "/run/ticketing-deploy";

/// The mutexes only let threads share a reference. One thread at a time uses a connection.
pub(crate) struct Connection {
    ssh: Ssh,
    lock_dir: String,
    /// The name under which this run has the lock. Once it is set, every call requires the lock.
    owner: Option<String>,
    holder: Mutex<Session>,
    /// The session of the last call, if that succeeded. The next call reuses it, which saves a login and a sudo.
    worker: Mutex<Option<Session>>,
}

/// The result of an attempt to take a host's lock.
#[derive(Debug, PartialEq)]
pub(crate) enum LockOutcome {
    Taken,
    HeldBy(String),
    /// A run that has lost the lock is still in its last step.
    StepInProgress,
}

impl Connection {
    /// Logs in, and so finds out whether commands can run as root.
    pub fn open(ssh: Ssh, lock_dir: &str) -> Result<Self, HostError> {
        let mut holder = Session::start(&ssh, Sharing::Opens, "lock")?;
        let call = Call::new("true");
        let reply = holder.exchange(call.request(lock_dir, None), "exit", call.timeout);
        reply
            .map_err(|error| explain(&ssh, error, &call))?
            .require_success()?;
        Ok(Self {
            ssh,
            lock_dir: lock_dir.to_owned(),
            owner: None,
            holder: Mutex::new(holder),
            worker: Mutex::new(None),
        })
    }

    /// Takes the lock in the name of `owner`, until the connection is dropped. Waits up to `wait` for the last step of
    /// an earlier owner. Call it only once.
    pub fn lock(&mut self, owner: &str, wait: Duration) -> Result<LockOutcome, HostError> {
        let call = Call::new("hold_lock").arg(&self.lock_dir).arg(owner);
        let call = call.arg(wait.as_secs()).timeout(wait + DEFAULT_TIMEOUT);
        let holder = self.holder.get_mut().expect("no call panics");
        // While the function holds the lock, it does not exit.
        let reply = holder.exchange(call.request(&self.lock_dir, None), "owner", call.timeout);
        let reply = reply.map_err(|error| explain(&self.ssh, error, &call))?;
        if reply.has("exit") {
            reply.require_success()?;
        }
        match reply.get("owner") {
            None => Ok(LockOutcome::StepInProgress),
            Some(other) if other != owner => Ok(LockOutcome::HeldBy(other)),
            Some(own) => {
                self.owner = Some(own);
                Ok(LockOutcome::Taken)
            }
        }
    }

    /// Runs a function, and fails unless it exits with code 0.
    pub fn run(&self, call: &Call<'_>) -> Result<Reply, HostError> {
        let reply = self.run_unchecked(call)?;
        reply.require_success()?;
        Ok(reply)
    }

    /// Runs a function, and returns its reply whatever its exit code.
    pub fn run_unchecked(&self, call: &Call<'_>) -> Result<Reply, HostError> {
        let mut worker = self.worker.lock().expect("no call panics");
        let (session, reply) = self.exchange(worker.take(), call)?;
        // The script serves no request after one that has failed.
        if reply.require_success().is_ok() {
            *worker = Some(session);
        }
        if reply.has("lock_lost") {
            let last_owner = reply.get("lock_lost");
            let last_owner = last_owner.filter(|found| Some(found) != self.owner.as_ref());
            return Err(HostError::LockLost { last_owner });
        }
        Ok(reply)
    }

    /// Sends a call to the `idle` session, or to a new one if there is none or it has ended, as while a laptop sleeps.
    /// Returns the session that has replied.
    fn exchange(
        &self,
        idle: Option<Session>,
        call: &Call<'_>,
    ) -> Result<(Session, Reply), HostError> {
        let request = || call.request(&self.lock_dir, self.owner.as_deref());
        if let Some(mut session) = idle {
            match session.exchange(request(), "exit", call.timeout) {
                Ok(reply) => return Ok((session, reply)),
                Err(SessionError::NotStarted { .. }) => {}
                Err(error) => return Err(explain(&self.ssh, error, call)),
            }
        }
        let mut session = Session::start(&self.ssh, Sharing::Joins, "steps")?;
        match session.exchange(request(), "exit", call.timeout) {
            Ok(reply) => Ok((session, reply)),
            Err(error) => Err(explain(&self.ssh, error, call)),
        }
    }
}

/// Turns the failure of a call's session into an error for the operator.
fn explain(ssh: &Ssh, error: SessionError, call: &Call<'_>) -> HostError {
    match error {
        SessionError::NotStarted { exit_code, output } => ssh.startup_error(exit_code, output),
        SessionError::Truncated { output } => HostError::Truncated(output),
        SessionError::Timeout => HostError::Timeout(call.timeout.as_secs()),
    }
}
