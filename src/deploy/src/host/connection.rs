//! The sessions of one host, which share one ssh connection, and the host's lock. `host.sh` describes the lock.

use std::sync::Mutex;
use std::time::Duration;

use super::HostError;
use super::call::{Call, DEFAULT_TIMEOUT};
use super::frames::Reply;
use super::session::{Session, SessionError, SshProcess};
use super::ssh::{Sharing, Ssh};

/// Release 0.1.0 uses the same directory and files, so the two exclude each other.
pub(crate) const LOCK_DIR: &str = "/run/ticketing-deploy";

pub(crate) struct Connection {
    ssh: Ssh,
    lock_dir: String,
    /// The name under which this run has the lock. Once it is set, every call requires the lock.
    owner: Option<String>,
    /// The sessions that keep the connection and the lock.
    held: Vec<SshProcess>,
    /// The session of the last call, if that succeeded. The next call reuses it, which saves a login and a sudo.
    idle: Mutex<Option<Session>>,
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
        let mut connection = Self {
            ssh,
            lock_dir: lock_dir.to_owned(),
            owner: None,
            held: Vec::new(),
            idle: Mutex::new(None),
        };
        connection.hold(Sharing::Opens, &Call::new("hold_connection"), "ready")?;
        Ok(connection)
    }

    /// Takes the lock in the name of `owner`, until the connection is dropped. Waits up to `wait` for the last step of
    /// an earlier owner.
    pub fn lock(&mut self, owner: &str, wait: Duration) -> Result<LockOutcome, HostError> {
        let call = Call::new("hold_lock").arg(&self.lock_dir).arg(owner);
        let call = call.arg(wait.as_secs()).timeout(wait + DEFAULT_TIMEOUT);
        match self.hold(Sharing::Joins, &call, "owner")?.get("owner") {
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
        let (session, reply) = self.exchange(call)?;
        if reply.require_success().is_ok() {
            *self.idle.lock().expect("no call panics") = Some(session);
        }
        if reply.all("lock_lost").next().is_some() {
            let last_owner = reply.get("lock_lost");
            let last_owner = last_owner.filter(|found| Some(found) != self.owner.as_ref());
            return Err(HostError::LockLost { last_owner });
        }
        Ok(reply)
    }

    /// Sends a call to the idle session, or to a new one if there is none or it has ended, as after the operator's sleep.
    fn exchange(&self, call: &Call<'_>) -> Result<(Session, Reply), HostError> {
        let idle = self.idle.lock().expect("no call panics").take();
        if let Some(mut session) = idle {
            match session.exchange(self.request(call), "exit", call.timeout) {
                Ok(reply) => return Ok((session, reply)),
                Err(SessionError::NotStarted { .. }) => {}
                Err(error) => return Err(self.explain(error, call)),
            }
        }
        let mut session = Session::start(&self.ssh, Sharing::Joins, "steps")?;
        match session.exchange(self.request(call), "exit", call.timeout) {
            Ok(reply) => Ok((session, reply)),
            Err(error) => Err(self.explain(error, call)),
        }
    }

    /// Runs a function that stays until the connection is dropped. Returns its reply up to the frame `last`.
    fn hold(
        &mut self,
        sharing: Sharing,
        call: &Call<'_>,
        last: &'static str,
    ) -> Result<Reply, HostError> {
        let mut session = Session::start(&self.ssh, sharing, call.function)?;
        let reply = session.exchange(self.request(call), last, call.timeout);
        let reply = reply.map_err(|error| self.explain(error, call))?;
        if reply.all(last).next().is_none() {
            reply.require_success()?;
            return Err(HostError::Malformed(last));
        }
        self.held.push(session.process);
        Ok(reply)
    }

    fn request(&self, call: &Call<'_>) -> Vec<u8> {
        call.request(&self.lock_dir, self.owner.as_deref())
    }

    /// Turns the failure of a call's session into an error for the operator.
    fn explain(&self, error: SessionError, call: &Call<'_>) -> HostError {
        match error {
            SessionError::NotStarted { exit_code, output } => {
                self.ssh.startup_error(exit_code, output)
            }
            SessionError::Truncated { output } => HostError::Truncated(output),
            SessionError::Timeout => HostError::Timeout(call.timeout.as_secs()),
        }
    }
}
