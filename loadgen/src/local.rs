//! Runs servers as child processes, on loopback and in a temporary directory.

use std::ffi::OsStr;
use std::fs;
use std::io::{Error, ErrorKind, Result};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;
use ticketing_client::ConfigFile;

use crate::connect::Target;

/// The size of a local cluster.
pub const NODES: u16 = 3;
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Startup is retried because another process can take a free port before the server binds it.
const START_ATTEMPTS: usize = 3;
const LOG_TAIL_LINES: usize = 10;

/// Starts Ticketing servers.
#[derive(Clone, Debug)]
pub struct Launcher {
    /// The server binary.
    pub binary: PathBuf,
    /// The parent of the temporary directory.
    pub data_root: PathBuf,
    /// `sync` or `memory`.
    pub durability: &'static str,
    /// Whether a cluster uses TLS, for clients and between the nodes.
    pub tls: bool,
    /// Extra `serve` arguments for a single node.
    pub args: Vec<String>,
    /// Whether the kernel kills the servers when the launching thread dies. Requires `setpriv`.
    pub die_with_parent: bool,
    /// Set from another thread to abandon the start of a cluster.
    pub canceled: Arc<AtomicBool>,
}

impl Launcher {
    /// A launcher with `sync` durability that uses the system's temporary directory.
    pub fn new(binary: impl Into<PathBuf>) -> Self {
        Self {
            binary: binary.into(),
            data_root: std::env::temp_dir(),
            durability: "sync",
            tls: false,
            args: Vec::new(),
            die_with_parent: false,
            canceled: Arc::default(),
        }
    }

    /// Starts a single node and waits until it is ready.
    ///
    /// # Errors
    ///
    /// Fails if the node exits or is not ready in time.
    pub fn single(&self) -> Result<LocalService> {
        let mut service = LocalService::new(&self.data_root)?;
        self.restart(&mut service)?;
        Ok(service)
    }

    /// Restarts a single node with the same data directory, on a new port.
    ///
    /// # Errors
    ///
    /// Fails if the node does not stop cleanly or does not start.
    pub fn restart(&self, service: &mut LocalService) -> Result<()> {
        service.stop()?;
        let mut command = self.command();
        command
            .args(["serve", "--listen", "127.0.0.1:0"])
            .args(["--durability", self.durability, "--data-dir"])
            .arg(service.data_dir())
            .args(&self.args);
        service.spawn(command)?;
        let address = service.wait_for(|service| ready_address(&service.log(0)))?;
        service.target.addresses = vec![address.to_string()];
        Ok(())
    }

    /// Starts a cluster and waits until its leader accepts requests.
    ///
    /// # Errors
    ///
    /// Fails if `cluster init` fails, a node exits, or no leader is ready in time.
    pub fn cluster(&self) -> Result<LocalService> {
        self.cluster_with(Ok)
    }

    /// Like [`Self::cluster`], but passes the text of each node's config through `edit`.
    ///
    /// # Errors
    ///
    /// As [`Self::cluster`], or the error of `edit`.
    pub fn cluster_with(&self, edit: impl Fn(String) -> Result<String>) -> Result<LocalService> {
        for _ in 1..START_ATTEMPTS {
            match self.try_cluster(&edit) {
                Err(error) if error.kind() == ErrorKind::NotConnected => {}
                result => return result,
            }
        }
        self.try_cluster(&edit)
    }

    fn try_cluster(&self, edit: impl Fn(String) -> Result<String>) -> Result<LocalService> {
        let mut service = LocalService::new(&self.data_root)?;
        let root = service.dir().join("cluster");
        let addresses = free_addresses(3 * NODES)?;
        let by_purpose: Vec<_> = addresses.chunks(NODES.into()).collect();
        let port = |purpose: usize| by_purpose[purpose][0].port().to_string();
        let init = self
            .command()
            .args(["cluster", "init", "--nodes", &NODES.to_string()])
            .args(["--client-port", &port(0), "--peer-port", &port(1)])
            .args(["--admin-port", &port(2), "--dir"])
            .arg(&root)
            .args(self.tls.then_some("--tls"))
            .output()
            .map_err(|error| {
                let binary = self.binary.display();
                Error::other(format!("cannot run {binary}: {error}; try `make build`"))
            })?;
        if !init.status.success() {
            let stderr = String::from_utf8_lossy(&init.stderr);
            return Err(Error::other(format!(
                "`cluster init` failed ({}): {}",
                init.status,
                stderr.trim()
            )));
        }
        service.admin_addresses = by_purpose[2].to_vec();
        let config = ConfigFile::load(root.join("client.toml"));
        service.target = config.map_err(Error::other)?.into();
        let durability = format!("durability = \"{}\"", self.durability);
        for slot in 0..NODES {
            let config = root.join(format!("slot-{slot}/ticketing.toml"));
            let text = edit(fs::read_to_string(&config)?)?;
            fs::write(&config, text.replace("durability = \"sync\"", &durability))?;
            let mut command = self.command();
            command.args(["serve", "--config"]).arg(config);
            service.spawn(command)?;
        }
        service.wait_for(|service| match self.canceled.load(Ordering::Relaxed) {
            true => Some(Err(ErrorKind::Interrupted)),
            false => service.leader().map(Ok),
        })??;
        Ok(service)
    }

    /// A `transfer-leader` command for `cluster`, without the `--to` argument.
    ///
    /// # Errors
    ///
    /// Fails if the admin token cannot be read.
    pub fn transfer_command(&self, cluster: &LocalService) -> Result<Command> {
        let token = fs::read_to_string(cluster.dir().join("cluster/slot-0/admin.token"))?;
        let admins = Vec::from_iter(cluster.admin_addresses.iter().map(ToString::to_string));
        let mut command = self.command();
        command.args(["transfer-leader", "--admin", &admins.join(",")]);
        command.env("TICKETING_ADMIN_TOKEN", token.trim_end());
        Ok(command)
    }

    fn command(&self) -> Command {
        let mut command = match self.die_with_parent {
            true => with_death_signal("KILL", &self.binary),
            false => Command::new(&self.binary),
        };
        // Unset inherited token variables, which would override the generated token files.
        for kind in ["CLIENT", "PEER", "ADMIN"] {
            command.env_remove(format!("TICKETING_{kind}_TOKEN"));
        }
        command
    }
}

/// The processes of a lock service. Dropping it stops them and removes their directory.
pub struct LocalService {
    /// How clients connect.
    pub target: Target,
    /// The signal sent on drop. SIGKILL follows if a process does not exit.
    pub drop_signal: Signal,
    admin_addresses: Vec<SocketAddr>,
    nodes: Vec<Child>,
    dir: TempDir,
}

impl LocalService {
    /// Creates a service with no processes yet.
    ///
    /// # Errors
    ///
    /// Fails if no directory can be created under `data_root`.
    pub fn new(data_root: &Path) -> Result<Self> {
        Ok(Self {
            target: Target::default(),
            drop_signal: Signal::KILL,
            admin_addresses: Vec::new(),
            nodes: Vec::new(),
            dir: TempDir::with_prefix_in("ticketing-", data_root)?,
        })
    }

    /// Starts the next node, capturing its output.
    ///
    /// # Errors
    ///
    /// Fails if the command cannot be run.
    pub fn spawn(&mut self, mut command: Command) -> Result<()> {
        let log = fs::File::create(self.log_path(self.nodes.len()))?;
        command.stdout(log.try_clone()?).stderr(log);
        // Use a separate process group, so that Ctrl-C does not stop the nodes while requests are
        // still in flight.
        let child = command.stdin(Stdio::null()).process_group(0).spawn();
        let binary = command.get_program().display();
        let child = child.map_err(|error| Error::other(format!("cannot run {binary}: {error}")))?;
        self.nodes.push(child);
        Ok(())
    }

    /// Polls `probe` during startup until it returns a value.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::NotConnected`] if a node exits or the wait times out.
    pub fn wait_for<T>(&mut self, probe: impl Fn(&Self) -> Option<T>) -> Result<T> {
        let deadline = Instant::now() + READY_TIMEOUT;
        let problem = loop {
            if let Some(value) = probe(self) {
                return Ok(value);
            }
            if let Some(status) = self.nodes.iter_mut().find_map(|it| it.try_wait().ok()?) {
                break format!("a server exited during startup ({status})");
            }
            if Instant::now() > deadline {
                break format!("the service was not ready within {READY_TIMEOUT:?}");
            }
            sleep(POLL_INTERVAL);
        };
        Err(Error::new(ErrorKind::NotConnected, self.with_logs(problem)))
    }

    /// Shuts all nodes down gracefully.
    ///
    /// # Errors
    ///
    /// Fails if a node exits with an error or has to be killed.
    pub fn stop(&mut self) -> Result<()> {
        self.terminate(Signal::TERM);
        for slot in 0..self.nodes.len() {
            let status = self.nodes[slot].wait()?;
            if !status.success() {
                let problem = format!("node {slot} did not shut down cleanly ({status})");
                return Err(Error::other(self.with_logs(problem)));
            }
        }
        self.nodes.clear();
        Ok(())
    }

    /// The temporary directory.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The data directory of a single node.
    pub fn data_dir(&self) -> PathBuf {
        self.dir().join("data")
    }

    /// The process IDs, in slot order.
    pub fn pids(&self) -> Vec<u32> {
        self.nodes.iter().map(Child::id).collect()
    }

    /// The URL of a cluster node's dashboard.
    pub fn dashboard(&self, slot: usize) -> String {
        format!("http://{}/", self.admin_addresses[slot])
    }

    /// The slot and `/status` document of the cluster's leader, if one is serving.
    pub fn leader(&self) -> Option<(usize, Value)> {
        let mut addresses = self.admin_addresses.iter().enumerate();
        addresses.find_map(|(slot, address)| {
            let request = ureq::get(format!("http://{address}/status")).config();
            let request = request.proxy(None).timeout_global(Some(STATUS_TIMEOUT));
            let body = request.build().call().ok()?.body_mut().read_to_vec().ok()?;
            let status: Value = serde_json::from_slice(&body).ok()?;
            (status["cluster"]["is_ready"] == true).then_some((slot, status))
        })
    }

    /// Appends the tail of each node's log to an error message.
    pub fn with_logs(&self, error: impl ToString) -> String {
        let mut message = error.to_string();
        for slot in 0..self.nodes.len() {
            let log = self.log(slot);
            let lines: Vec<_> = log.lines().collect();
            let tail = lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n");
            message += &format!("\n--- log of node {slot}\n{tail}");
        }
        message
    }

    fn log(&self, slot: usize) -> String {
        fs::read_to_string(self.log_path(slot)).unwrap_or_default()
    }

    fn log_path(&self, slot: usize) -> PathBuf {
        self.dir().join(format!("node-{slot}.log"))
    }

    fn terminate(&mut self, signal: Signal) {
        let is_running = |node: &mut Child| matches!(node.try_wait(), Ok(None));
        for node in &mut self.nodes {
            // Signal only running children: a reaped child's PID may already belong to another
            // process.
            if is_running(node) {
                let _ = kill_process(Pid::from_child(node), signal);
            }
        }
        let deadline = Instant::now() + STOP_TIMEOUT;
        for node in &mut self.nodes {
            while is_running(node) && Instant::now() < deadline {
                sleep(POLL_INTERVAL);
            }
            let _ = node.kill();
            let _ = node.wait();
        }
    }
}

impl Drop for LocalService {
    fn drop(&mut self) {
        self.terminate(self.drop_signal);
    }
}

/// A command whose process receives `signal` (such as `"KILL"`) when the spawning thread dies.
pub fn with_death_signal(signal: &str, binary: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", signal, "--"]).arg(binary);
    command
}

/// Finds `count` consecutive free loopback ports below the ephemeral range.
///
/// # Errors
///
/// Fails if 100 random ranges are all in use.
pub fn free_addresses(count: u16) -> Result<Vec<SocketAddr>> {
    let probe = |port| {
        TcpListener::bind(("127.0.0.1", port))
            .ok()?
            .local_addr()
            .ok()
    };
    (0..100)
        .map(|_| fastrand::u16(10_000..32_000 - count))
        .find_map(|first| (first..first + count).map(probe).collect())
        .ok_or_else(|| Error::other("no free ports on 127.0.0.1"))
}

fn ready_address(log: &str) -> Option<SocketAddr> {
    let (_, rest) = log.split_once(" ready: listening on ")?;
    rest.split_once(char::is_whitespace)?.0.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_complete_ready_lines() {
        let parse = |rest| ready_address(&format!("ticketing ready: listening on {rest}"));
        let address = "127.0.0.1:4711".parse().ok();
        assert_eq!(parse("127.0.0.1:4711 (single, sync)\n"), address);
        assert_eq!(parse("127.0.0.1:4711\n"), address);
        assert_eq!(parse("127.0.0.1:47"), None);
        assert_eq!(parse("nothing\n"), None);
        assert_eq!(ready_address("starting"), None);
    }

    #[test]
    fn startup_error_includes_stderr() {
        // `/bin/sh serve` stands in for a failing server: it exits with an error that names
        // "serve".
        let error = Launcher::new("/bin/sh").single().err().unwrap().to_string();
        let (_, log) = error.split_once("log of node 0").unwrap();
        assert!(log.contains("serve"), "{error}");
    }

    #[test]
    fn free_addresses_are_distinct() {
        let addresses = std::collections::BTreeSet::from_iter(free_addresses(9).unwrap());
        assert_eq!(addresses.len(), 9);
    }

    fn sleeper() -> LocalService {
        let mut service = LocalService::new(&std::env::temp_dir()).unwrap();
        let mut command = with_death_signal("KILL", "sh");
        command.args(["-c", "echo started; exec sleep 60"]);
        service.spawn(command).unwrap();
        service.wait_for(|it| it.log(0).find("started")).unwrap();
        service
    }

    #[test]
    fn child_dies_with_parent() {
        let mut service = std::thread::spawn(sleeper).join().unwrap();
        assert_eq!(service.nodes[0].wait().unwrap().code(), None);
    }

    #[test]
    fn drop_kills_and_reaps_children() {
        let pid = sleeper().pids()[0];
        assert!(procfs::process::Process::new(pid as i32).is_err());
    }
}
