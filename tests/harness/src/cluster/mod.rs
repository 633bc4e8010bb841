//! A cluster of server processes on loopback.

mod health;
mod replace;

use std::fs::{self, File};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::Once;

pub use replace::Replacement;
use serde_json::Value;
use tempfile::TempDir;

use crate::admin::{http_get, http_get_within};
use crate::ports::Ports;
use crate::process::{OVERRIDES_VARIABLE, binary, clean_command, stdout_of, temp_dir};
use crate::server::{SMALL_LOG, TOLERANT, key_of};
use crate::usage::is_alive;
use crate::{Memlock, Process, RawClient, Result, Signal, crashes, millis, try_wait_for};

const LOG_TAIL_LINES: usize = 40;

/// A cluster whose nodes are addressed by index (slot). All processes are killed on drop.
pub struct Cluster {
    /// The binary for nodes and commands started from now on.
    pub binary: PathBuf,
    /// Extra environment variables for nodes started from now on.
    pub env: Vec<(String, String)>,
    /// If set, receives the nodes' stdout and stderr instead of their log files.
    pub output: Option<OwnedFd>,
    /// Whether nodes get their own process group, which keeps a terminal's Ctrl-C from them.
    pub detached: bool,
    /// The contents of `cluster.json` at creation.
    pub identity: Value,
    nodes: Vec<Node>,
    /// Directories of every node ever started, including replaced ones.
    started_dirs: Vec<PathBuf>,
    /// The value of [`OVERRIDES_VARIABLE`] for commands.
    overrides: &'static str,
    replacements: u16,
    logs_printed: Once,
    dir: TempDir,
    _ports: Option<Ports>,
    /// `None` outside `make test`, where no other cluster competes for locked memory.
    memlock: Option<Memlock>,
}

struct Node {
    dir: PathBuf,
    peer: SocketAddr,
    admin: SocketAddr,
    process: Option<Process>,
}

impl Cluster {
    /// Creates three two-shard nodes on reserved ports of 127.0.0.1, without starting them. Waits
    /// for their [`Memlock`].
    pub fn create() -> Result<Self> {
        Self::create_with(&[])
    }

    /// Like [`Cluster::create`], with extra `flags` for `cluster init`.
    pub fn create_with(flags: &[&str]) -> Result<Self> {
        Self::create_by(binary(), flags)
    }

    /// Like [`Cluster::create_with`], with another binary.
    pub fn create_by(binary: &Path, flags: &[&str]) -> Result<Self> {
        let memlock = Memlock::reserve(3 * 3);
        let mut cluster = Self::on_reserved_ports(temp_dir(), binary, flags, SMALL_LOG[0])?;
        cluster.memlock = Some(memlock);
        // The default shard count grows with the number of cores.
        cluster.set_shards(2)?;
        let log = SMALL_LOG.map(|line| ("log", line));
        let lines = log
            .iter()
            .chain(&TOLERANT)
            .map(|(section, line)| format!("{section}.{line}"));
        cluster.add_settings(&Vec::from_iter(lines).join("\n"))?;
        Ok(cluster)
    }

    /// Like [`Cluster::create_by`], but in `dir` and with the server's default settings.
    pub fn with_defaults(dir: TempDir, binary: &Path, flags: &[&str]) -> Result<Self> {
        Self::on_reserved_ports(dir, binary, flags, "")
    }

    fn on_reserved_ports(
        dir: TempDir,
        binary: &Path,
        flags: &[&str],
        overrides: &'static str,
    ) -> Result<Self> {
        let ports = Ports::reserve();
        let [client, peer, admin] = [0, 3, 6].map(|offset| (ports.first + offset).to_string());
        let args = [
            "--client-port",
            &client,
            "--peer-port",
            &peer,
            "--admin-port",
            &admin,
        ];
        let mut cluster = Self::init_in(dir, binary, 3, &[&args, flags].concat(), overrides)?;
        cluster._ports = Some(ports);
        Ok(cluster)
    }

    /// Creates three nodes and waits until all of them accept clients.
    pub fn start() -> Result<Self> {
        let mut cluster = Self::create()?;
        cluster.start_all()?;
        Ok(cluster)
    }

    /// Runs `cluster init` with the extra `args`, without starting any node.
    pub fn init(binary: &Path, nodes: usize, args: &[&str]) -> Result<Self> {
        Self::init_in(temp_dir(), binary, nodes, args, "")
    }

    /// Three nodes with small logs, for tests that only look at the files. Their ports are reserved, because
    /// commands such as `add-node` contact the members.
    pub fn init_files(args: &[&str]) -> Result<Self> {
        Self::on_reserved_ports(temp_dir(), binary(), args, SMALL_LOG[0])
    }

    /// Like [`Cluster::init`], with a small first segment.
    pub fn init_small(binary: &Path, nodes: usize, args: &[&str]) -> Result<Self> {
        Self::init_in(temp_dir(), binary, nodes, args, SMALL_LOG[0])
    }

    fn init_in(
        dir: TempDir,
        binary: &Path,
        nodes: usize,
        args: &[&str],
        overrides: &'static str,
    ) -> Result<Self> {
        let root = dir.path().join("cluster");
        let init = ["cluster", "init", "--nodes", &nodes.to_string(), "--dir"];
        let mut command = clean_command(binary);
        command.env(OVERRIDES_VARIABLE, overrides);
        stdout_of(command.args(init).arg(&root).args(args))?;
        let text = fs::read(root.join("cluster.json")).map_err(|_| {
            format!(
                "{} created no cluster; is it the ticketing binary?",
                binary.display()
            )
        })?;
        let identity: Value = serde_json::from_slice(&text).expect("valid JSON");
        let nodes = (0..nodes).map(|slot| Node {
            dir: root.join(format!("slot-{slot}")),
            peer: parse_address(&identity["peer_addrs"][slot]),
            admin: parse_address(&identity["admin_addrs"][slot]),
            process: None,
        });
        Ok(Self {
            binary: binary.to_owned(),
            env: Vec::new(),
            output: None,
            detached: false,
            nodes: nodes.collect(),
            identity,
            started_dirs: Vec::new(),
            overrides,
            replacements: 0,
            logs_printed: Once::new(),
            dir,
            _ports: None,
            memlock: None,
        })
    }

    /// Sets the shard count of every node, for its next start.
    pub fn set_shards(&mut self, shards: usize) -> Result {
        if let Some(memlock) = &mut self.memlock {
            memlock.grow_to(self.nodes.len() * (shards + 1));
        }
        self.add_settings(&format!("shards = {shards}"))
    }

    /// Adds top-level lines, such as `log.catch_up_bytes = 0`, to the config of every node.
    /// They replace earlier ones with the same key.
    pub fn add_settings(&mut self, lines: &str) -> Result {
        self.nodes
            .iter()
            .try_for_each(|node| prepend_config(&node.dir, lines))
    }

    /// The number of nodes (one per voter slot).
    pub fn slots(&self) -> usize {
        self.nodes.len()
    }

    /// The directory created by `cluster init`.
    pub fn root(&self) -> PathBuf {
        self.dir.path().join("cluster")
    }

    /// The directory with a node's config, tokens and data.
    pub fn node_dir(&self, slot: usize) -> PathBuf {
        self.nodes[slot].dir.clone()
    }

    pub fn client_address(&self, slot: usize) -> SocketAddr {
        parse_address(&self.identity["client_addrs"][slot])
    }

    /// All client addresses, in slot order.
    pub fn client_addresses(&self) -> Vec<String> {
        (0..self.slots())
            .map(|slot| self.client_address(slot).to_string())
            .collect()
    }

    pub fn peer(&self, slot: usize) -> SocketAddr {
        self.nodes[slot].peer
    }

    pub fn admin(&self, slot: usize) -> SocketAddr {
        self.nodes[slot].admin
    }

    /// All admin addresses, comma-separated for `--admin`.
    pub fn admins(&self) -> String {
        join_admins(&self.nodes)
    }

    /// The secret `client`, `peer`, `admin` or `read` token of node 0; empty if the file is
    /// missing.
    pub fn token(&self, kind: &str) -> String {
        let text = fs::read_to_string(self.nodes[0].dir.join(format!("{kind}.token")));
        text.unwrap_or_default().trim_end().to_owned()
    }

    pub fn fingerprint_hex(&self) -> &str {
        self.identity["identity_fingerprint"]
            .as_str()
            .expect("fingerprint field")
    }

    pub fn fingerprint(&self) -> [u8; 32] {
        hex::FromHex::from_hex(self.fingerprint_hex()).expect("valid fingerprint")
    }

    /// Opens an authenticated client connection to a node.
    pub fn connect(&self, slot: usize) -> Result<RawClient> {
        self.connect_with(slot, &self.token("client"))
    }

    /// Creates the credential `gateway`, for the nodes' next start.
    pub fn add_gateway_credential(&self, prefixes: &[&str]) -> Result {
        let dir = format!("--dir={}", self.root().display());
        let mut args = vec!["credential", "add", "gateway", &dir];
        args.extend(prefixes.iter().flat_map(|prefix| ["--prefix", prefix]));
        self.command(&args).map(drop)
    }

    /// Like [`Cluster::connect`], with the credential `gateway`.
    pub fn connect_as_gateway(&self, slot: usize) -> Result<RawClient> {
        self.connect_with(slot, &self.token("credential-gateway"))
    }

    fn connect_with(&self, slot: usize, token: &str) -> Result<RawClient> {
        let address = self.client_address(slot);
        RawClient::try_connect_to(address, token.as_bytes(), &self.fingerprint())
            .map_err(|error| format!("cannot connect to {address}: {error}"))
    }

    /// Starts every node, and waits until all of them accept clients and one leads.
    pub fn start_all(&mut self) -> Result {
        self.start_unless(|| false)
    }

    /// Like [`Cluster::start_all`], but fails as soon as `is_canceled` returns true.
    pub fn start_unless(&mut self, is_canceled: impl Fn() -> bool) -> Result {
        (0..self.slots()).try_for_each(|slot| self.spawn(slot))?;
        let mut closed = self.client_addresses();
        let started = try_wait_for("all nodes accept clients and a leader is ready", || {
            if is_canceled() {
                return Some(Err("the start was canceled".to_owned()));
            }
            if let Some(slot) = (0..self.slots()).find(|&slot| !self.is_running(slot)) {
                return Some(Err(format!("slot {slot} exited during startup")));
            }
            closed.retain(|address| TcpStream::connect(address).is_err());
            let mut statuses = (0..self.slots()).filter_map(|slot| self.status(slot));
            let is_ready = |status: Value| status["cluster"]["is_ready"] == true;
            (closed.is_empty() && statuses.any(is_ready)).then_some(Ok(()))
        });
        started.flatten().map_err(|error| error + &self.log_tails())
    }

    /// Holds the first election, which needs every node, and stops the nodes again.
    pub fn bootstrap(&mut self) -> Result {
        self.start_all()?;
        (0..self.slots()).try_for_each(|slot| self.kill(slot))
    }

    /// Starts one node and waits for its admin and peer ports, which open without a quorum.
    pub fn start_node(&mut self, slot: usize) -> Result {
        self.spawn(slot)?;
        self.wait_for_node(slot, "accepts peers", || {
            self.status(slot).is_some() && TcpStream::connect(self.peer(slot)).is_ok()
        })
    }

    /// Starts one node without waiting.
    pub fn spawn(&mut self, slot: usize) -> Result {
        let process = self.spawn_in(&self.node_dir(slot))?;
        crashes::watch(&process, self.node_dir(slot).join("log.txt"));
        self.nodes[slot].process = Some(process);
        Ok(())
    }

    /// Starts a node from any directory, such as a copy of a member's. The caller owns the process.
    pub fn spawn_in(&mut self, dir: &Path) -> Result<Process> {
        if !self.started_dirs.iter().any(|started| started == dir) {
            self.started_dirs.push(dir.to_owned());
        }
        let output = || {
            let output = match &self.output {
                Some(output) => output.try_clone().map(File::from),
                None => File::options()
                    .create(true)
                    .append(true)
                    .open(dir.join("log.txt")),
            };
            output.map_err(|error| format!("cannot open the log in {}: {error}", dir.display()))
        };
        let mut command = clean_command(&self.binary);
        command
            .args(["serve", "--config"])
            .arg(dir.join("ticketing.toml"));
        command.envs(self.env.iter().cloned());
        if self.detached {
            command.process_group(0);
        }
        Ok(Process::spawn(command.stdout(output()?).stderr(output()?)))
    }

    /// Whether a node was started and has not exited.
    pub fn is_running(&mut self, slot: usize) -> bool {
        let process = self.nodes[slot].process.as_mut();
        process.is_some_and(|process| process.exit_status().is_none())
    }

    /// A running node's process ID.
    pub fn pid(&self, slot: usize) -> u32 {
        self.nodes[slot]
            .process
            .as_ref()
            .expect("node is running")
            .pid()
    }

    /// The process IDs in slot order. Every node must be running.
    pub fn pids(&self) -> Vec<u32> {
        (0..self.slots()).map(|slot| self.pid(slot)).collect()
    }

    /// Sends `signal` to a node without waiting for its effect.
    pub fn signal(&self, slot: usize, signal: Signal) -> Result {
        let process = self.nodes[slot].process.as_ref();
        process.ok_or_else(|| not_running(slot))?.signal(signal);
        Ok(())
    }

    /// Sends SIGKILL to a node and reaps it.
    pub fn kill(&mut self, slot: usize) -> Result {
        self.signal(slot, Signal::KILL)?;
        self.wait_exit(slot).map(drop)
    }

    pub fn wait_exit(&mut self, slot: usize) -> Result<ExitStatus> {
        let process = self.nodes[slot].process.take();
        let status = process.ok_or_else(|| not_running(slot))?.wait();
        status.map_err(|error| format!("slot {slot}: {error}"))
    }

    /// Runs `ticketing ARGS` with the admin token and returns its stdout.
    pub fn command(&self, args: &[&str]) -> Result<String> {
        stdout_of(&mut self.admin_command(args))
    }

    /// Makes the nodes accept a leadership transfer as soon as they have started, not 4 s later.
    pub fn with_early_transfers(mut self) -> Result<Self> {
        self.add_settings("raft.fit_to_lead_after_ms = 0")?;
        Ok(self)
    }

    /// Makes the nodes that start from now on notice changed files sooner.
    pub fn check_files_often(&mut self) {
        let overrides = "file_check_interval_ms = 200";
        self.env.push((OVERRIDES_VARIABLE.into(), overrides.into()));
    }

    /// Like [`Cluster::command`], but leaves running it to the caller.
    pub fn admin_command(&self, args: &[&str]) -> Command {
        let mut command = clean_command(&self.binary);
        command
            .args(args)
            .env(OVERRIDES_VARIABLE, self.overrides)
            .env("TICKETING_ADMIN_TOKEN", self.token("admin"));
        command
    }

    /// Requests a leadership transfer and returns the command's output or error message.
    pub fn transfer(&self, to: usize) -> String {
        let (to, admins) = (to.to_string(), self.admins());
        self.command(&["transfer-leader", "--to", &to, "--admin", &admins])
            .unwrap_or_else(|error| error)
    }

    /// A node's `/status`, or `None` if it is down. Uses a short timeout, because the node may be
    /// frozen.
    pub fn status(&self, slot: usize) -> Option<Value> {
        self.nodes[slot].process.as_ref()?;
        let text = http_get_within(self.admin(slot), "/status", millis(500)).ok()?;
        serde_json::from_str(&text).ok()
    }

    /// A numeric field, such as `term`, from a node's own entry in its member list.
    pub fn status_field(&self, slot: usize, field: &str) -> Option<u64> {
        find_member(&self.status(slot)?, |member| member["is_self"] == true)?[field].as_u64()
    }

    /// Each node's current term, or `None` for unreachable nodes.
    pub fn terms(&self) -> Vec<Option<u64>> {
        // Retry, so that a slow reply does not look like a change of term.
        (0..self.slots())
            .map(|slot| (0..10).find_map(|_| self.status_field(slot, "term")))
            .collect()
    }

    /// Whether a node considers itself the leader.
    pub fn is_leader(&self, slot: usize) -> bool {
        let leads = |member: &Value| {
            member["role"] == "leader"
                && member["slot"] == slot
                && member["last_contact_ms"].is_null()
        };
        self.status(slot)
            .is_some_and(|status| find_member(&status, leads).is_some())
    }

    /// Whether the node in `slot`, which must be up, has a connection to slot `peer`.
    pub fn is_connected(&self, slot: usize, peer: usize) -> bool {
        let text = http_get(self.admin(slot), "/status").expect("fetch status");
        let status = serde_json::from_str(&text).expect("valid JSON");
        find_member(&status, |member| {
            member["slot"] == peer && member["is_connected"] == true
        })
        .is_some()
    }

    /// Waits for a leader and returns its slot. Fails at once if no majority is running.
    pub fn leader(&self) -> Result<usize> {
        let elected = try_wait_for("a leader is elected", || {
            let leader = (0..self.slots()).find(|&slot| self.is_leader(slot));
            let alive = (0..self.slots()).filter(|&slot| self.is_alive(slot));
            let is_hopeless = 2 * alive.count() <= self.slots();
            let error = || Err("no leader can be elected: most nodes have exited".to_owned());
            leader.map(Ok).or_else(|| is_hopeless.then(error))
        });
        elected.flatten().inspect_err(|_| self.print_logs())
    }

    /// Waits until a node accepts client connections.
    pub fn wait_listening(&self, slot: usize) -> Result {
        // A killed node's listener completes connections until the kernel has torn down its io_uring,
        // and then resets them. Only a running node replies, or closes in order.
        let probe = || {
            let stream = crate::raw::open(self.client_address(slot))?;
            stream.shutdown(std::net::Shutdown::Write)?;
            stream.peek(&mut [0])
        };
        self.wait_for_node(slot, "accepts clients", || probe().is_ok())
    }

    /// Waits until a node's commit index is close to the cluster's highest. Under load they may
    /// never be equal.
    pub fn wait_caught_up(&self, slot: usize) -> Result {
        const LAG_MAX: u64 = 2_000;
        let committed = |slot| self.status_field(slot, "commit_index");
        self.wait_for_node(slot, "has caught up", || {
            let highest = (0..self.slots()).filter_map(committed).max();
            committed(slot).is_some_and(|index| index + LAG_MAX >= highest.unwrap_or(u64::MAX))
        })
    }

    /// Calls `poll` until it returns true. If [`try_wait_for`] fails, prints the logs.
    pub fn wait_until(&self, condition: &str, mut poll: impl FnMut() -> bool) -> Result {
        try_wait_for(condition, || poll().then_some(())).inspect_err(|_| self.print_logs())
    }

    /// Like [`Cluster::wait_until`], but also fails if the node has exited in an orderly way.
    fn wait_for_node(&self, slot: usize, state: &str, mut poll: impl FnMut() -> bool) -> Result {
        let result = try_wait_for(&format!("slot {slot} {state}"), || {
            match (poll(), self.is_alive(slot)) {
                (true, _) => Some(Ok(())),
                (false, true) => None,
                (false, false) => Some(Err(not_running(slot) + &log_tail(&self.node_dir(slot)))),
            }
        });
        result.inspect_err(|_| self.print_logs()).flatten()
    }

    /// Like [`Cluster::is_running`], but leaves an exited node unreaped.
    fn is_alive(&self, slot: usize) -> bool {
        let process = self.nodes[slot].process.as_ref();
        process.is_some_and(|it| is_alive(it.pid()))
    }

    /// A node's stdout and stderr, across restarts.
    pub fn log(&self, slot: usize) -> String {
        read_log(&self.nodes[slot].dir)
    }

    /// The directory and output of every node ever started.
    pub fn logs(&self) -> impl Iterator<Item = (&Path, String)> {
        self.started_dirs.iter().map(|dir| (&**dir, read_log(dir)))
    }

    /// Prints the tail of every node's output. Later calls do nothing.
    pub fn print_logs(&self) {
        self.logs_printed
            .call_once(|| println!("{}", self.log_tails()));
    }

    /// The tail of every node's output, for appending to an error message.
    pub fn log_tails(&self) -> String {
        self.started_dirs.iter().map(|dir| log_tail(dir)).collect()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.print_logs();
        }
    }
}

/// The last lines of `log.txt` in `dir`, after a line break and a heading.
pub fn log_tail(dir: &Path) -> String {
    let log = read_log(dir);
    let lines: Vec<&str> = log.lines().collect();
    let tail = lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n");
    format!("\n--- tail of {}/log.txt\n{tail}", dir.display())
}

/// Applies `(old, new)` text replacements to the config in `dir`. Fails if `old` is missing.
pub fn edit_config(dir: &Path, changes: &[(&str, &str)]) -> Result {
    rewrite_config(dir, |mut text| {
        for (old, new) in changes {
            if !text.contains(old) {
                return Err(format!("the config in {} lacks `{old}`", dir.display()));
            }
            text = text.replace(old, new);
        }
        Ok(text)
    })
}

/// Appends TOML sections to the config in `dir`.
pub fn extend_config(dir: &Path, sections: &str) -> Result {
    rewrite_config(dir, |text| Ok(text + sections))
}

fn prepend_config(dir: &Path, lines: &str) -> Result {
    rewrite_config(dir, |text| Ok(prepend_settings(lines, &text)))
}

fn prepend_settings(lines: &str, text: &str) -> String {
    let is_kept = |old: &&str| lines.lines().all(|new| key_of(new) != key_of(old));
    let all = lines.lines().chain(text.lines().filter(is_kept));
    all.flat_map(|line| [line, "\n"]).collect()
}

fn rewrite_config(dir: &Path, rewrite: impl FnOnce(String) -> Result<String>) -> Result {
    let path = dir.join("ticketing.toml");
    let describe = |error| format!("{}: {error}", path.display());
    let text = fs::read_to_string(&path).map_err(describe)?;
    fs::write(&path, rewrite(text)?).map_err(describe)
}

fn find_member(status: &Value, matches: impl Fn(&Value) -> bool) -> Option<&Value> {
    status["members"]
        .as_array()?
        .iter()
        .find(|member| matches(member))
}

fn join_admins<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> String {
    let addresses = nodes.into_iter().map(|node| node.admin.to_string());
    addresses.collect::<Vec<_>>().join(",")
}

fn parse_address(value: &Value) -> SocketAddr {
    serde_json::from_value(value.clone()).expect("valid address")
}

fn read_log(dir: &Path) -> String {
    fs::read_to_string(dir.join("log.txt")).unwrap_or_default()
}

fn not_running(slot: usize) -> String {
    format!("slot {slot} is not running")
}
