//! Starts each system with its default configuration.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, geteuid, kill_process};
use tempfile::TempDir;
use ticketing_bench::Result;
use ticketing_bench::machine::with_children;
use ticketing_harness::cluster::log_tail;
use ticketing_harness::process::{dying_with_parent, stdout_of, temp_dir};
use ticketing_harness::usage::is_alive;
use ticketing_harness::{Cluster, Gateway, Options, Process, Server, try_wait_for};
use ticketing_loadgen::connect::Target;

use crate::systems::System;

const READY_TIMEOUT: Duration = Duration::from_secs(60);
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const ZOOKEEPER_JAR: &str = "/usr/share/java/zookeeper.jar";
/// A logger, and the parts of Netty that TLS needs but Debian's manifest omits.
const ZOOKEEPER_EXTRA_JARS: [&str; 4] = [
    "slf4j-simple",
    "netty-codec",
    "netty-resolver",
    "netty-transport-native-unix-common",
];
const ZOOKEEPER_MAIN: &str = "org.apache.zookeeper.server.quorum.QuorumPeerMain";
/// The user and group that run PostgreSQL instead of root, which it refuses.
const NOBODY: u32 = 65_534;

/// A running system. Dropping it kills the processes and removes their data.
pub struct Service {
    pub system: System,
    pub target: Target,
    pub pids: Vec<u32>,
    nodes: Nodes,
}

enum Nodes {
    Cluster(Cluster, Option<Gateway>),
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

/// A readiness check: a request, and text that a healthy node's reply contains.
struct Probe {
    request: &'static [u8],
    reply: &'static str,
}

/// The addresses of one node.
struct Ports {
    client: SocketAddr,
    /// Used by clients instead of `client` if TLS is on. Readiness checks stay in plaintext.
    tls_client: SocketAddr,
    peer: SocketAddr,
    election: SocketAddr,
}

/// The PEM files that all nodes of a cluster use, for clients and for each other.
struct Certificates {
    ca: PathBuf,
    certificate: PathBuf,
    key: PathBuf,
}

impl Service {
    /// Starts `system` and waits until every node is ready. Only clusters support `tls`.
    pub fn start(system: System, ticketing: &Path, tls: bool) -> Result<Self> {
        // Flush the previous system's dirty pages, so that they do not slow this one down.
        rustix::fs::sync();
        match system {
            System::Ticketing | System::TicketingHttp => {
                let flags = tls.then_some("--tls");
                let mut cluster = Cluster::with_defaults(temp_dir(), ticketing, flags.as_slice())?;
                cluster.start_all()?;
                let (mut target, mut pids) = (Target::from_cluster(&cluster)?, cluster.pids());
                let config = format!("--config={}/client/client.toml", cluster.root().display());
                let spawn = || Gateway::spawn(dying_with_parent(ticketing), &[&config]);
                let gateway = (system == System::TicketingHttp).then(spawn).transpose()?;
                if let Some(gateway) = &gateway {
                    target.addresses = vec![gateway.address.to_string()];
                    pids.push(gateway.process.pid());
                }
                Ok(Self {
                    system,
                    target,
                    pids,
                    nodes: Nodes::Cluster(cluster, gateway),
                })
            }
            System::TicketingSingle | System::TicketingMemory => {
                let mut options = Options::shards(1).default_log();
                if system == System::TicketingMemory {
                    options = options.durability("memory");
                }
                let mut server = Server::new(options.launcher(vec![ticketing.into()]));
                server.try_start()?;
                Ok(Self {
                    system,
                    target: Target {
                        addresses: vec![server.address.to_string()],
                        ..Target::default()
                    },
                    pids: vec![server.pid()],
                    nodes: Nodes::Single(server),
                })
            }
            _ => Self::start_other(system, ticketing, tls),
        }
    }

    /// Sends SIGKILL to every process, and then starts the nodes on the same data and ports.
    pub fn crash_and_restart(&mut self) -> Result<()> {
        let pids = with_children(&self.pids)?;
        for pid in pids.iter().filter_map(|&pid| Pid::from_raw(pid as i32)) {
            // A child may have exited by itself.
            let _ = kill_process(pid, Signal::KILL);
        }
        try_wait_for("the killed processes exit", || {
            (!pids.iter().copied().any(is_alive)).then_some(())
        })?;
        match &mut self.nodes {
            Nodes::Cluster(cluster, _) => {
                (0..cluster.slots()).try_for_each(|slot| cluster.wait_exit(slot).map(drop))?;
                cluster.start_all()?;
                self.pids = cluster.pids();
            }
            Nodes::Single(server) => {
                server.kill();
                server.try_start()?;
                self.pids = vec![server.pid()];
            }
            Nodes::Other { nodes, .. } => {
                for (node, pid) in nodes.iter_mut().zip(&mut self.pids) {
                    node.process.wait()?;
                    node.process = Process(node.command.spawn()?);
                    *pid = node.process.pid();
                }
            }
        }
        self.wait_ready()
    }

    /// The index of a cluster's leader.
    pub fn leader(&self) -> Option<usize> {
        let (request, reply): (&[u8], _) = match (&self.nodes, self.system) {
            (Nodes::Cluster(cluster, _), _) => return cluster.leader().ok(),
            (_, System::Etcd) => (
                b"GET /metrics HTTP/1.0\r\n\r\n",
                "\netcd_server_is_leader 1",
            ),
            _ => (b"srvr", "Mode: leader"),
        };
        let probe = Probe { request, reply };
        let mut addrs = self.target.addresses.iter();
        addrs.position(|addr| addr.parse().is_ok_and(|addr| probe.succeeds(addr)))
    }

    pub fn all_alive(&self) -> bool {
        self.pids.iter().copied().all(is_alive)
    }

    /// Appends the nodes' logs to an error message.
    pub fn with_logs(&self, error: impl ToString) -> String {
        let logs = match &self.nodes {
            Nodes::Cluster(cluster, gateway) => {
                cluster.log_tails() + &gateway.as_ref().map(Gateway::log).unwrap_or_default()
            }
            Nodes::Single(server) => format!("\n{}", server.stderr()),
            Nodes::Other { nodes, .. } => nodes.iter().map(|it| log_tail(it.dir.path())).collect(),
        };
        error.to_string() + &logs
    }

    fn start_other(system: System, ticketing: &Path, tls: bool) -> Result<Self> {
        let count = if system.is_cluster() { 3 } else { 1 };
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
        let tls = tls.then(issue).transpose()?;
        let mut nodes = Vec::new();
        for (node, own) in ports.iter().enumerate() {
            let dir = match system {
                // `NOBODY` may have no access to the build directory. Advisory locks use no disk.
                System::Postgres => TempDir::with_prefix_in("ticketing-compare-", "/tmp")?,
                _ => temp_dir(),
            };
            let mut command = match system.server() {
                System::Etcd => etcd(node, &ports, &dir.path().join("data"), tls.as_ref()),
                System::Zookeeper => zookeeper(node, &ports, dir.path(), tls.as_ref())?,
                System::Postgres => postgres(own.client, dir.path())?,
                server => redis(own.client, dir.path(), server == System::RedisFsync),
            };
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
        let service = Self {
            system,
            target: Target {
                addresses: ports.iter().map(address).collect(),
                tls_ca: tls.map(|tls| tls.ca),
                ..Target::default()
            },
            pids: nodes.iter().map(|node| node.process.pid()).collect(),
            nodes: Nodes::Other {
                nodes,
                _ports: reserved,
                _certificates: certificates,
            },
        };
        service.wait_ready().map_err(|it| service.with_logs(it))?;
        Ok(service)
    }

    fn wait_ready(&self) -> Result<()> {
        // The harness has waited for Ticketing's nodes.
        let Nodes::Other { nodes, .. } = &self.nodes else {
            return Ok(());
        };
        let (probe, start) = (Probe::of(self.system.server()), Instant::now());
        while !nodes.iter().all(|it| probe.succeeds(it.plaintext)) {
            if !self.all_alive() || start.elapsed() > READY_TIMEOUT {
                return Err("a node did not start".into());
            }
            std::thread::sleep(PROBE_INTERVAL);
        }
        Ok(())
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        // After SIGKILL, PostgreSQL would leave its shared memory behind.
        if let (System::Postgres, Nodes::Other { nodes, .. }) = (self.system, &mut self.nodes)
            && nodes[0].process.exit_status().is_none()
        {
            nodes[0].process.signal(Signal::QUIT);
            let _ = nodes[0].process.wait();
        }
    }
}

impl Certificates {
    /// Has `ticketing` issue them, so that every system uses the same kind of key.
    fn issue(ticketing: &Path, dir: &Path) -> Result<Self> {
        let mut init = Command::new(ticketing);
        init.args(["cluster", "init", "--nodes", "3", "--tls", "--dir"]);
        stdout_of(init.arg(dir))?;
        Ok(Self {
            ca: dir.join("ca.pem"),
            certificate: dir.join("slot-0/node.pem"),
            key: dir.join("slot-0/node.key"),
        })
    }
}

impl Probe {
    fn of(system: System) -> Probe {
        let (request, reply): (&[u8], _) = match system {
            System::Etcd => (b"GET /health HTTP/1.0\r\n\r\n", r#""health":"true""#),
            System::Zookeeper => (b"srvr", "Mode: "),
            // A startup message: its length, protocol 3.0 and the user.
            System::Postgres => (b"\0\0\0\x17\0\x03\0\0user\0postgres\0\0", "server_version"),
            _ => (b"PING\r\n", "PONG"),
        };
        Probe { request, reply }
    }

    fn succeeds(&self, addr: SocketAddr) -> bool {
        let exchange = || {
            let mut stream = TcpStream::connect_timeout(&addr, PROBE_TIMEOUT)?;
            stream.set_read_timeout(Some(PROBE_TIMEOUT))?;
            stream.write_all(self.request)?;
            let mut reply = Vec::new();
            let mut part = [0; 65_536];
            while !String::from_utf8_lossy(&reply).contains(self.reply) {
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

fn etcd(node: usize, nodes: &[Ports], node_dir: &Path, tls: Option<&Certificates>) -> Command {
    let scheme = tls.map_or("http", |_| "https");
    let peer = |node: usize| format!("{scheme}://{}", nodes[node].peer);
    let members = (0..nodes.len()).map(|node| format!("node-{node}={}", peer(node)));
    let mut clients = format!("http://{}", nodes[node].client);
    let mut command = dying_with_parent("etcd");
    if let Some(tls) = tls {
        clients += &format!(",https://{}", nodes[node].tls_client);
        for (option, path) in [
            ("--cert-file", &tls.certificate),
            ("--key-file", &tls.key),
            ("--peer-cert-file", &tls.certificate),
            ("--peer-key-file", &tls.key),
            ("--peer-trusted-ca-file", &tls.ca),
        ] {
            command.arg(option).arg(path);
        }
    }
    command
        .args(["--name", &format!("node-{node}"), "--log-level", "error"])
        .args(["--listen-client-urls", &clients])
        .args(["--advertise-client-urls", &clients])
        .args(["--listen-peer-urls", &peer(node)])
        .args(["--initial-advertise-peer-urls", &peer(node)])
        .args([
            "--initial-cluster",
            &members.collect::<Vec<_>>().join(","),
            "--data-dir",
        ])
        .arg(node_dir);
    command
}

fn zookeeper(
    node: usize,
    nodes: &[Ports],
    node_dir: &Path,
    tls: Option<&Certificates>,
) -> Result<Command> {
    // The timing settings match Debian's example configuration.
    let mut config = format!(
        "tickTime=2000\ninitLimit=10\nsyncLimit=5\ndataDir={}\nclientPort={}\n\
         clientPortAddress=127.0.0.1\nadmin.enableServer=false\nmaxClientCnxns=0\n",
        node_dir.display(),
        nodes[node].client.port()
    );
    for (other, Ports { peer, election, .. }) in nodes.iter().enumerate() {
        config += &format!("server.{other}={peer}:{}\n", election.port());
    }
    fs::write(node_dir.join("myid"), node.to_string())?;
    if let Some(tls) = tls {
        let key_store = node_dir.join("key-store.pem");
        fs::write(
            &key_store,
            [fs::read(&tls.key)?, fs::read(&tls.certificate)?].concat(),
        )?;
        config += &format!(
            "secureClientPort={}\nsecureClientPortAddress=127.0.0.1\nssl.clientAuth=none\n\
             serverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory\n\
             sslQuorum=true\n",
            nodes[node].tls_client.port()
        );
        for prefix in ["ssl", "ssl.quorum"] {
            config += &format!(
                "{prefix}.keyStore.location={}\n{prefix}.trustStore.location={}\n",
                key_store.display(),
                tls.ca.display()
            );
        }
    }
    let path = node_dir.join("zoo.cfg");
    fs::write(&path, config)?;
    let libraries = ZOOKEEPER_EXTRA_JARS.map(|name| format!(":/usr/share/java/{name}.jar"));
    let mut command = dying_with_parent("java");
    command
        .args(["-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-cp"])
        .arg(format!("{ZOOKEEPER_JAR}{}", libraries.concat()))
        .arg(ZOOKEEPER_MAIN)
        .arg(path);
    Ok(command)
}

fn redis(addr: SocketAddr, node_dir: &Path, fsync: bool) -> Command {
    let mut command = dying_with_parent("redis-server");
    command
        .args(["--bind", "127.0.0.1", "--port", &addr.port().to_string()])
        .arg("--dir")
        .arg(node_dir);
    if fsync {
        command.args(["--appendonly", "yes", "--appendfsync", "always"]);
    }
    command
}

/// Creates a database, and returns the command that serves it.
fn postgres(addr: SocketAddr, node_dir: &Path) -> Result<Command> {
    let mut user = Vec::new();
    if geteuid().is_root() {
        std::os::unix::fs::chown(node_dir, Some(NOBODY), Some(NOBODY))?;
        user.extend(["--reuid", "--regid"].map(|it| format!("{it}={NOBODY}")));
        user.push("--clear-groups".to_owned());
    }
    let command = |program| {
        let mut command = Command::new("setpriv");
        command.args(&user).args(["--pdeathsig", "QUIT", "--"]);
        command.arg(postgres_program(program)).args(["-D", "data"]);
        command.current_dir(node_dir).env("LC_ALL", "C");
        command
    };
    stdout_of(command("initdb").args(["--username=postgres", "--auth=trust"]))?;
    let mut server = command("postgres");
    server.args(["-h", "127.0.0.1", "-p", &addr.port().to_string()]);
    // Each of a hot key's waiters needs a connection, and the default allows 100.
    server.args(["--max_connections=300", "--unix_socket_directories="]);
    Ok(server)
}

/// Debian keeps these programs out of `PATH`, in a directory for each major version.
fn postgres_program(name: &str) -> PathBuf {
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten();
    let paths = versions
        .flatten()
        .map(|it| it.path().join("bin").join(name));
    paths.filter(|it| it.exists()).max().unwrap_or(name.into())
}

/// The name and version of an installed server. The error names the Debian packages to install.
pub fn version(system: System) -> Result<String> {
    const ZOOKEEPER_VERSION: &str = "org.apache.zookeeper.version.VersionInfoMain";
    let (server, program, args, packages): (_, PathBuf, &[&str], _) = match system.server() {
        System::Etcd => ("etcd", "etcd".into(), &["--version"], "etcd-server"),
        System::Zookeeper => (
            "ZooKeeper",
            "java".into(),
            &["-cp", ZOOKEEPER_JAR, ZOOKEEPER_VERSION],
            "zookeeper default-jre-headless",
        ),
        System::Postgres => (
            "PostgreSQL",
            postgres_program("postgres"),
            &["--version"],
            "postgresql",
        ),
        _ => (
            "Redis",
            "redis-server".into(),
            &["--version"],
            "redis-server",
        ),
    };
    let text = stdout_of(Command::new(program).args(args))
        .map_err(|error| format!("{error}; run `apt-get install {packages}`, or use --only"))?;
    let mut numbers = text.split(|it: char| !it.is_ascii_digit() && it != '.');
    let number = numbers
        .find(|it| it.contains('.'))
        .unwrap_or("(unknown version)");
    Ok(format!("{server} {number}"))
}
