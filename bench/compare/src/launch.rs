//! Starts, checks and restarts the servers of each system.

use std::cell::{Cell, RefCell};
use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use ticketing_bench::Result;
use ticketing_bench::machine::{cpu_time, with_children};
use ticketing_harness::cluster::log_tail;
use ticketing_harness::process::{dying_with_parent, temp_dir};
use ticketing_harness::usage::is_alive;
use ticketing_harness::{Cluster, Gateway, Options, Process, Server, try_wait_for};
use ticketing_loadgen::connect::Target;

use crate::rivals::{Certificates, Ports, Rival};
use crate::systems::{System, Timeouts};

const READY_TIMEOUT: Duration = Duration::from_secs(60);
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Servers have settled when they use under a tenth of a core for this long.
const SETTLE_INTERVAL: Duration = Duration::from_millis(200);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Servers with their settings. Measurements with the same spec can share a [`Service`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Spec {
    pub server: System,
    /// Only for clusters.
    pub tls: bool,
    pub timeouts: Timeouts,
    /// Only for ZooKeeper. It shortens elections, but costs a tenth of the throughput.
    pub snapshots_often: bool,
}

/// A running system. Dropping it kills the processes and removes their data.
pub struct Service {
    pub spec: Spec,
    pub target: Target,
    /// In a cell, because the runner checks the nodes while a measurement restarts them.
    nodes: RefCell<Nodes>,
    gateway: Option<Gateway>,
    /// The node that a measurement has killed.
    expected_exit: Cell<Option<usize>>,
}

enum Nodes {
    Cluster(Cluster),
    Single(Server),
    Other {
        nodes: Vec<Node>,
        _ports: Vec<ticketing_harness::Ports>,
        _certificates: TempDir,
    },
}

/// A server of another system.
struct Node {
    process: Process,
    command: Command,
    plaintext: SocketAddr,
    dir: TempDir,
}

/// A request to a rival's node, and a test of the reply so far.
pub struct Probe {
    address: SocketAddr,
    request: &'static [u8],
    accepts: fn(&str) -> bool,
}

impl Service {
    /// Starts the servers from the `ticketing` binary or the `rivals` directory, and waits until all are ready.
    pub fn start(spec: Spec, ticketing: &Path, rivals: &Path) -> Result<Self> {
        let mut gateway = None;
        let (target, nodes) = match spec.server {
            System::Ticketing => {
                let flags = spec.tls.then_some("--tls");
                let mut cluster = Cluster::with_defaults(temp_dir(), ticketing, flags.as_slice())?;
                cluster.start_all()?;
                let config = format!("--config={}/client/client.toml", cluster.root().display());
                gateway = Some(Gateway::spawn(dying_with_parent(ticketing), &[&config])?);
                (Target::from_cluster(&cluster)?, Nodes::Cluster(cluster))
            }
            System::TicketingSingle | System::TicketingMemory => {
                let mut options = Options::shards(1).default_log();
                if spec.server == System::TicketingMemory {
                    options = options.durability("memory");
                }
                let mut server = Server::new(options.launcher(vec![ticketing.into()]));
                server.try_start()?;
                let target = Target {
                    addresses: vec![server.address.to_string()],
                    ..Target::default()
                };
                (target, Nodes::Single(server))
            }
            _ => Self::start_rival(spec, ticketing, rivals)?,
        };
        let service = Self {
            spec,
            target,
            nodes: nodes.into(),
            gateway,
            expected_exit: Cell::default(),
        };
        service
            .wait_ready()
            .map_err(|it| format!("{it}{}", service.logs()))?;
        Ok(service)
    }

    /// The nodes' processes, in the order of the target's addresses.
    pub fn pids(&self) -> Vec<u32> {
        match &*self.nodes.borrow() {
            Nodes::Cluster(cluster) => cluster.pids(),
            Nodes::Single(server) => vec![server.pid()],
            Nodes::Other { nodes, .. } => nodes.iter().map(|it| it.process.pid()).collect(),
        }
    }

    /// The nodes' processes, and then the gateway's.
    pub fn all_pids(&self) -> Vec<u32> {
        let gateway = self.gateway.as_ref().map(|it| it.process.pid());
        self.pids().into_iter().chain(gateway).collect()
    }

    /// Ticketing's gateway, or the one that is built into etcd's leader.
    pub fn http_address(&self) -> Result<String> {
        match &self.gateway {
            Some(gateway) => Ok(gateway.address.to_string()),
            None => Ok(self.target.addresses[self.leader()?].clone()),
        }
    }

    /// Waits until a cluster has exactly one leader, and returns its index.
    pub fn leader(&self) -> Result<usize> {
        if let Nodes::Cluster(cluster) = &*self.nodes.borrow() {
            return Ok(cluster.leader()?);
        }
        // A leader that was frozen still claims the role for a while.
        let find = || {
            let mut claims = self
                .leader_probes()
                .enumerate()
                .filter(|it| it.1.succeeds());
            claims
                .next()
                .filter(|_| claims.next().is_none())
                .map(|it| it.0)
        };
        Ok(try_wait_for("a leader is elected", find)?)
    }

    /// For each of a rival's nodes, a probe that succeeds if it is the leader.
    pub fn leader_probes(&self) -> impl Iterator<Item = Probe> {
        match self.spec.server {
            System::Etcd => self.probes(b"POST /v3/maintenance/status HTTP/1.0\r\n\r\n", |reply| {
                let field = |name| reply.split('"').skip_while(|&it| it != name).nth(2);
                field("leader").is_some() && field("leader") == field("member_id")
            }),
            _ => self.probes(b"srvr", |it| it.contains("Mode: leader")),
        }
    }

    /// Fails if a process has exited unexpectedly.
    pub fn check_alive(&self) -> Result<()> {
        let mut pids = self.all_pids().into_iter().enumerate();
        match pids.any(|(node, pid)| self.expected_exit.get() != Some(node) && !is_alive(pid)) {
            true => Err("a server exited".into()),
            false => Ok(()),
        }
    }

    /// Exempts `node` from [`Self::check_alive`] until it is restarted.
    pub fn expect_exit(&self, node: usize) -> Result<()> {
        self.check_alive()?;
        self.expected_exit.set(Some(node));
        Ok(())
    }

    /// Sends SIGKILL to these nodes, starts them on the same data and ports, and waits until all nodes are ready.
    pub fn kill_and_restart(&self, indexes: &[usize]) -> Result<()> {
        self.check_alive()?;
        let pids = with_children(&Vec::from_iter(indexes.iter().map(|&it| self.pids()[it])))?;
        for pid in pids.iter().filter_map(|&pid| Pid::from_raw(pid as i32)) {
            // A child may have exited by itself.
            let _ = kill_process(pid, Signal::KILL);
        }
        try_wait_for("the killed processes exit", || {
            (!pids.iter().copied().any(is_alive)).then_some(())
        })?;
        for &index in indexes {
            match &mut *self.nodes.borrow_mut() {
                Nodes::Cluster(cluster) => {
                    cluster.wait_exit(index)?;
                    cluster.spawn(index)?;
                }
                Nodes::Single(server) => {
                    server.kill();
                    server.try_start()?;
                }
                Nodes::Other { nodes, .. } => {
                    nodes[index].process.wait()?;
                    nodes[index].process = Process(nodes[index].command.spawn()?);
                }
            }
        }
        self.expected_exit.set(None);
        self.wait_ready()
    }

    /// Waits for background work and dirty pages, so that they do not slow the next measurement.
    pub async fn settle(&self) {
        let used = || self.pids().into_iter().flat_map(cpu_time).sum::<Duration>();
        let start = Instant::now();
        while start.elapsed() < SETTLE_TIMEOUT {
            let before = used();
            tokio::time::sleep(SETTLE_INTERVAL).await;
            if used() < before + SETTLE_INTERVAL / 10 {
                break;
            }
        }
        rustix::fs::sync();
    }

    /// The end of each process's log, each after a line break.
    pub fn logs(&self) -> String {
        let logs = match &*self.nodes.borrow() {
            Nodes::Cluster(cluster) => cluster.log_tails(),
            Nodes::Single(server) => format!("\n{}", server.stderr()),
            Nodes::Other { nodes, .. } => nodes.iter().map(|it| log_tail(it.dir.path())).collect(),
        };
        logs + &self.gateway.as_ref().map(Gateway::log).unwrap_or_default()
    }

    fn start_rival(spec: Spec, ticketing: &Path, prefix: &Path) -> Result<(Target, Nodes)> {
        let count = if spec.server.is_cluster() { 3 } else { 1 };
        let reserved = Vec::from_iter((0..count).map(|_| ticketing_harness::Ports::reserve()));
        let ports = Vec::from_iter(reserved.iter().map(|block| {
            let address = |offset| SocketAddr::from(([127, 0, 0, 1], block.first + offset));
            let [client, tls_client, peer, election] = [0_u16, 1, 2, 3].map(address);
            Ports {
                client,
                tls_client,
                peer,
                election,
            }
        }));
        let certificates = temp_dir();
        let issue = || Certificates::issue(ticketing, &certificates.path().join("tls"));
        let tls = spec.tls.then(issue).transpose()?;
        let mut nodes = Vec::new();
        for (node, own) in ports.iter().enumerate() {
            let dir = temp_dir();
            let rival = Rival {
                prefix,
                node,
                nodes: &ports,
                dir: dir.path(),
                tls: tls.as_ref(),
                spec,
            };
            let mut command = rival.command()?;
            let log = fs::File::create(dir.path().join("log.txt"))?;
            command.stdout(log.try_clone()?).stderr(log);
            nodes.push(Node {
                process: Process(command.spawn()?),
                command,
                plaintext: own.client,
                dir,
            });
        }
        let address = |it: &Ports| {
            tls.as_ref()
                .map_or(it.client, |_| it.tls_client)
                .to_string()
        };
        let target = Target {
            addresses: ports.iter().map(address).collect(),
            tls_ca: tls.map(|tls| tls.ca),
            ..Target::default()
        };
        let nodes = Nodes::Other {
            nodes,
            _ports: reserved,
            _certificates: certificates,
        };
        Ok((target, nodes))
    }

    /// Waits until every node is healthy.
    pub fn wait_ready(&self) -> Result<()> {
        if let Nodes::Cluster(cluster) = &*self.nodes.borrow() {
            return Ok(cluster.wait_healthy()?);
        }
        let probes = match self.spec.server {
            System::Etcd => self.probes(b"GET /health HTTP/1.0\r\n\r\n", |it| {
                it.contains(r#""health":"true""#)
            }),
            System::Zookeeper => self.probes(b"srvr", |it| it.contains("Mode: ")),
            // A startup message: its length, protocol 3.0 and the user.
            System::Postgres => self.probes(b"\0\0\0\x17\0\x03\0\0user\0postgres\0\0", |it| {
                it.contains("server_version")
            }),
            _ => self.probes(b"PING\r\n", |it| it.contains("PONG")),
        };
        let (start, probes) = (Instant::now(), Vec::from_iter(probes));
        let has_leader = || !self.spec.server.is_cluster() || self.leader().is_ok();
        while !(has_leader() && probes.iter().all(Probe::succeeds)) {
            self.check_alive()?;
            if start.elapsed() > READY_TIMEOUT {
                return Err(format!("a node was not ready after {READY_TIMEOUT:?}").into());
            }
            std::thread::sleep(PROBE_INTERVAL);
        }
        Ok(())
    }

    fn probes(
        &self,
        request: &'static [u8],
        accepts: fn(&str) -> bool,
    ) -> impl Iterator<Item = Probe> {
        let addresses = match &*self.nodes.borrow() {
            Nodes::Other { nodes, .. } => nodes.iter().map(|it| it.plaintext).collect(),
            _ => Vec::new(),
        };
        addresses.into_iter().map(move |address| Probe {
            address,
            request,
            accepts,
        })
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        // After SIGKILL, PostgreSQL would leave its shared memory behind.
        if let (System::Postgres, Nodes::Other { nodes, .. }) =
            (self.spec.server, self.nodes.get_mut())
            && nodes[0].process.exit_status().is_none()
        {
            nodes[0].process.signal(Signal::QUIT);
            let _ = nodes[0].process.wait();
        }
    }
}

impl Probe {
    /// Blocks until the node replies, or times out.
    pub fn succeeds(&self) -> bool {
        let exchange = || {
            let mut stream = TcpStream::connect_timeout(&self.address, PROBE_TIMEOUT)?;
            stream.set_read_timeout(Some(PROBE_TIMEOUT))?;
            stream.write_all(self.request)?;
            let mut reply = Vec::new();
            let mut part = [0; 65_536];
            while !(self.accepts)(&String::from_utf8_lossy(&reply)) {
                match stream.read(&mut part)? {
                    0 => return Ok(false),
                    length => reply.extend_from_slice(&part[..length]),
                }
            }
            Ok::<_, std::io::Error>(true)
        };
        exchange().unwrap_or(false)
    }
}
