//! Runs commands as root on one host, through the operator's own `ssh`, and holds the host's lock.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use super::local::{self, Failure, Output};
use crate::inventory::Login;
use crate::{Result, bail};

/// The limit for a command that copies no large file and waits for no service.
pub(super) const TIMEOUT_S: u32 = 30;
/// A host releases the lock this long after the operator's last heartbeat, or at once if the connection closes.
const LEASE_S: u32 = 30;
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
const LOCK_DIR: &str = "/run/ticketing-deploy";
const OPTIONS: &str = "-T -oBatchMode=yes -oConnectTimeout=10 -oServerAliveInterval=5 \
                       -oServerAliveCountMax=3 -oCompression=yes -oControlPersist=no \
                       -oRemoteCommand=none -oLogLevel=ERROR";

pub(super) struct Connection {
    login: Login,
    ssh_config: Option<PathBuf>,
    /// The control socket, through which all commands share one connection.
    socket: PathBuf,
    /// Precedes each command once the lock is taken.
    guard: String,
}

impl Connection {
    pub fn open(login: &Login, ssh_config: Option<&Path>, socket: PathBuf) -> Result<Self> {
        let connection = Self {
            login: login.clone(),
            ssh_config: ssh_config.map(Path::to_owned),
            socket,
            guard: String::new(),
        };
        match connection.hold("yes", "owner=", TIMEOUT_S) {
            Ok(_) => Ok(connection),
            Err(error) => bail!(
                "cannot run commands as root over ssh: {}",
                explain(&error, login)
            ),
        }
    }

    /// Takes the host's lock, and returns the ID of the run that has it afterwards. That is empty
    /// if a run that has lost the lock is still in its last step after `wait_s` seconds.
    ///
    /// The lock is a lease with a fencing token. Its holder is a process that ends with the
    /// heartbeats. Each command checks that its run still has the lock, and keeps the owner from
    /// changing until it is done. So a run that was killed or suspended can have no effect after the
    /// next one has begun to observe.
    pub fn lock(&mut self, run_id: &str, wait_s: u32) -> Result<String> {
        let id = quote(run_id);
        // Two targets can share a host. The short wait lets the last holder notice that its run is over.
        let take = format!(
            "mkdir -p -m 700 {LOCK_DIR}; cd {LOCK_DIR}; touch owner; exec 8>> lease 9>> step; \
             if [ \"$(< owner)\" != {id} ] && flock -w 2 8; then : > owner; \
             ! flock -w {wait_s} 9 || echo {id} > owner; fi; \
             exec 9>&-; owner=$(< owner); [ \"$owner\" = {id} ] || exec 8>&-"
        );
        let owner = self.hold("no", &take, wait_s.saturating_add(TIMEOUT_S))?;
        self.guard = format!(
            "if ! {{ exec 9>> {LOCK_DIR}/step && flock -s 9 && [ \"$(< {LOCK_DIR}/owner)\" = {id} ]; }} \
             || flock -sn {LOCK_DIR}/lease true; \
             then echo 'this run has lost the lock on the host' >&2; exit 1; fi; "
        );
        Ok(owner)
    }

    /// Runs a one-line Bash script, which stops at its first failure. Secrets belong in `input`.
    pub fn run(&self, script: &str, input: &[u8], timeout_s: u32) -> Result<Output, Failure> {
        let mut command = Command::new("timeout");
        command.args(["--foreground", &timeout_s.to_string(), "ssh"]);
        self.add_args(&mut command, "no", &(self.guard.clone() + script));
        let mut result = local::run(&mut command, input);
        if let Err(failure) = &mut result
            && failure.code == Some(124)
        {
            failure.message = format!("no reply within {timeout_s} s");
        }
        result
    }

    /// Runs `script`, returns its variable `owner`, and keeps its shell alive as long as this process.
    fn hold(&self, is_master: &str, script: &str, timeout_s: u32) -> Result<String> {
        // A login script may print lines of its own.
        const READY: &str = "ticketing-deploy: ";
        let hold = format!("; echo \"{READY}$owner\"; while read -rt {LEASE_S}; do :; done");
        let (mut ssh, log) = (Command::new("ssh"), self.socket.with_extension(is_master));
        self.add_args(&mut ssh, is_master, &(script.to_owned() + &hold));
        ssh.stderr(File::create(&log).map_err(local::at(&log))?);
        let child = ssh.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child =
            child.map_err(|error| format!("cannot run ssh: {error}; install OpenSSH"))?;
        let (mut stdin, stdout) = child.stdin.take().zip(child.stdout.take()).expect("piped");
        thread::spawn(move || {
            while stdin.write_all(b"\n").is_ok() {
                thread::sleep(HEARTBEAT_INTERVAL);
            }
        });
        let (sender, reply) = mpsc::channel();
        thread::spawn(move || {
            let mut lines = BufReader::new(stdout).lines().map_while(Result::ok);
            sender.send(lines.find_map(|line| Some(line.split_once(READY)?.1.to_owned())))
        });
        match reply.recv_timeout(Duration::from_secs(timeout_s.into())) {
            Ok(Some(owner)) => return Ok(owner),
            Ok(None) => {}
            Err(_) => drop(child.kill()),
        }
        let _ = child.wait();
        // The warning about a changed host key has many lines.
        let stderr = local::read_text(&log)?;
        match &Vec::from_iter(stderr.lines())[..] {
            [] => bail!("no reply within {timeout_s} s"),
            lines => Err(lines[lines.len().saturating_sub(2)..].join("; ")),
        }
    }

    fn add_args(&self, ssh: &mut Command, is_master: &str, script: &str) {
        let Login { host, port, user } = &self.login;
        let sudo = if user == "root" { "" } else { "sudo -n " };
        let script = format!("set -eo pipefail; umask 022; export LC_ALL=C; {script}");
        if let Some(config) = &self.ssh_config {
            ssh.arg("-F").arg(config);
        }
        let args = format!("{OPTIONS} -oControlMaster={is_master} -p {port} -l {user} -S");
        ssh.args(args.split(' ')).arg(&self.socket);
        ssh.args([host, &format!("{sudo}bash -c {}", quote(&script))]);
    }
}

/// Adds the remedy to the usual errors of a new host.
pub(crate) fn explain(error: &str, Login { host, port, user }: &Login) -> String {
    let remedy = match error {
        _ if error.contains("Host key verification") => "check and accept the host's key with ssh",
        _ if error.contains("Permission denied (") => "install your key with ssh-copy-id",
        _ => return error.to_owned(),
    };
    let error = error.trim_end_matches(['.', '\r']);
    format!("{error}; {remedy} -p {port} {user}@{host}")
}

/// Makes `text` one word of a shell command.
pub(super) fn quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}
