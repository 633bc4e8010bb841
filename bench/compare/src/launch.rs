//! Starts the other systems with their default configurations.

use std::error::Error;
use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rustix::process::{Signal, geteuid};
use ticketing_loadgen::local::{Launcher, LocalService, free_addresses, with_death_signal};

use crate::systems::{Family, System};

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
/// The hot-key workload needs a connection per task; the default limit is 100.
const POSTGRES_CONNECTIONS: usize = 300;
/// PostgreSQL refuses to run as root. These IDs are used if there is no `postgres` user.
const NOBODY: (u32, u32) = (65_534, 65_534);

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

/// Starts `system` and waits until every node is ready. Only etcd and ZooKeeper use `launcher.tls`.
pub fn start(system: System, launcher: &Launcher) -> Result<LocalService, Box<dyn Error>> {
    let mut service = LocalService::new(&launcher.data_root)?;
    // Stop the servers with SIGINT, because SIGKILL would leak PostgreSQL's shared memory.
    service.drop_signal = Signal::INT;
    let addrs = free_addresses(system.nodes() as u16 * 4)?;
    let ports = |&[client, tls_client, peer, election]: &[SocketAddr; 4]| Ports {
        client,
        tls_client,
        peer,
        election,
    };
    let nodes = Vec::from_iter(addrs.as_chunks().0.iter().map(ports));
    let issue = || Certificates::issue(&launcher.binary, &service.dir().join("tls"));
    let tls = launcher.tls.then(issue).transpose()?;
    service.target.tls_ca = tls.as_ref().map(|tls| tls.ca.clone());
    for (node, ports) in nodes.iter().enumerate() {
        let node_dir = service.dir().join(format!("node-{node}"));
        fs::create_dir(&node_dir)?;
        let addr = tls.as_ref().map_or(ports.client, |_| ports.tls_client);
        service.target.addresses.push(addr.to_string());
        service.spawn(match system.family() {
            Family::Etcd => etcd(node, &nodes, &node_dir, tls.as_ref()),
            Family::Zookeeper => zookeeper(node, &nodes, &node_dir, tls.as_ref())?,
            Family::Redis => redis(system, addr, &node_dir),
            Family::Postgresql => postgres(addr, service.dir(), &node_dir)?,
            Family::Ticketing => return Err("not an external system".into()),
        })?;
    }
    let probe = Probe::of(system.family());
    for ports in &nodes {
        service.wait_for(|_| probe.succeeds(ports.client).then_some(()))?;
    }
    Ok(service)
}

impl Certificates {
    /// Has `ticketing` issue them, so that every system uses the same kind of key.
    fn issue(ticketing: &Path, dir: &Path) -> Result<Self, Box<dyn Error>> {
        let mut init = Command::new(ticketing);
        init.args(["cluster", "init", "--nodes", "3", "--tls", "--dir"]);
        let output = init.arg(dir).output()?;
        if !output.status.success() {
            let stderr = String::from_utf8_lossy(&output.stderr);
            return Err(format!("cannot issue certificates: {stderr}").into());
        }
        Ok(Self {
            ca: dir.join("ca.pem"),
            certificate: dir.join("slot-0/node.pem"),
            key: dir.join("slot-0/node.key"),
        })
    }
}

/// The index of a cluster's leader.
pub fn leader(family: Family, service: &LocalService) -> Option<usize> {
    let (request, reply): (&[u8], _) = match family {
        Family::Etcd => (
            b"GET /metrics HTTP/1.0\r\n\r\n",
            "\netcd_server_is_leader 1",
        ),
        Family::Zookeeper => (b"srvr", "Mode: leader"),
        _ => return service.leader().map(|(slot, _)| slot),
    };
    let probe = Probe { request, reply };
    let mut addrs = service.target.addresses.iter();
    addrs.position(|addr| addr.parse().is_ok_and(|addr| probe.succeeds(addr)))
}

impl Probe {
    fn of(family: Family) -> Probe {
        let (request, reply): (&[u8], _) = match family {
            Family::Etcd => (b"GET /health HTTP/1.0\r\n\r\n", r#""health":"true""#),
            Family::Zookeeper => (b"srvr", "Mode: "),
            Family::Redis | Family::Ticketing => (b"PING\r\n", "PONG"),
            // Send a protocol 3.0 StartupMessage and expect AuthenticationOk.
            Family::Postgresql => (
                b"\0\0\0\x17\0\x03\0\0user\0postgres\0\0",
                "R\0\0\0\x08\0\0\0\0",
            ),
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
    let mut command = with_death_signal("KILL", "etcd");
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
) -> Result<Command, Box<dyn Error>> {
    // The timing settings match Debian's example configuration.
    let mut config = format!(
        "tickTime=2000\ninitLimit=10\nsyncLimit=5\ndataDir={}\nclientPort={}\n\
         clientPortAddress=127.0.0.1\nadmin.enableServer=false\nmaxClientCnxns=0\n",
        node_dir.display(),
        nodes[node].client.port()
    );
    if nodes.len() > 1 {
        for (other, Ports { peer, election, .. }) in nodes.iter().enumerate() {
            config += &format!("server.{other}={peer}:{}\n", election.port());
        }
        fs::write(node_dir.join("myid"), node.to_string())?;
    }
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
    let mut command = with_death_signal("KILL", "java");
    command
        .args(["-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-cp"])
        .arg(format!("{ZOOKEEPER_JAR}{}", libraries.concat()))
        .arg(ZOOKEEPER_MAIN)
        .arg(path);
    Ok(command)
}

fn redis(system: System, addr: SocketAddr, node_dir: &Path) -> Command {
    let mut command = with_death_signal("KILL", "redis-server");
    command
        .args(["--bind", "127.0.0.1", "--port", &addr.port().to_string()])
        .arg("--dir")
        .arg(node_dir);
    if system == System::RedisAlways {
        command.args(["--appendonly", "yes", "--appendfsync", "always"]);
    }
    command
}

fn postgres(addr: SocketAddr, root: &Path, node_dir: &Path) -> Result<Command, Box<dyn Error>> {
    let user = geteuid().is_root().then(postgres_user);
    let as_user = |command: &mut Command| {
        command.current_dir(node_dir);
        if let Some((uid, gid)) = user {
            command.uid(uid).gid(gid);
        }
    };
    if let Some((uid, gid)) = user {
        for path in [root, node_dir] {
            chown(path, Some(uid), Some(gid))?;
        }
    }
    let binary = |name| postgres_binary(name).ok_or_else(|| format!("cannot find {name}"));
    let data = node_dir.join("data");
    let mut initdb = Command::new(binary("initdb")?);
    as_user(&mut initdb);
    initdb
        .args([
            "--auth=trust",
            "--username=postgres",
            "--no-locale",
            "--pgdata",
        ])
        .arg(&data);
    let output = initdb.output()?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(format!("initdb failed ({}): {stderr}", output.status).into());
    }
    // Use SIGINT, because SIGKILL would leak PostgreSQL's shared memory.
    let mut command = with_death_signal("INT", binary("postgres")?);
    as_user(&mut command);
    command
        .args(["-p", &addr.port().to_string(), "-c"])
        .arg(format!("max_connections={POSTGRES_CONNECTIONS}"))
        .args([
            "-c",
            "listen_addresses=127.0.0.1",
            "-c",
            "unix_socket_directories=",
        ])
        .arg("-D")
        .arg(&data);
    Ok(command)
}

fn postgres_user() -> (u32, u32) {
    let users = fs::read_to_string("/etc/passwd").unwrap_or_default();
    let user = users.lines().find_map(|line| {
        let mut fields = line.strip_prefix("postgres:")?.split(':').skip(1);
        Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
    });
    user.unwrap_or(NOBODY)
}

/// Searches `PATH`, then Debian's versioned directories, newest first.
fn postgres_binary(name: &str) -> Option<PathBuf> {
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten();
    let mut dirs: Vec<PathBuf> = versions.flatten().map(|v| v.path().join("bin")).collect();
    dirs.sort();
    dirs.reverse();
    let mut candidates = dirs.iter().map(|dir| dir.join(name));
    which::which(name)
        .ok()
        .or_else(|| candidates.find(|path| path.is_file()))
}

/// The Debian packages that `families` require but that are not installed.
pub fn missing_packages(families: &[Family]) -> Vec<&'static str> {
    let has = |name: &str| which::which(name).is_ok();
    let mut missing = Vec::new();
    let mut need = |installed: bool, package| {
        if !installed {
            missing.push(package);
        }
    };
    need(has("setpriv"), "util-linux");
    for family in families {
        match family {
            Family::Ticketing => {}
            Family::Etcd => need(has("etcd"), "etcd-server"),
            Family::Redis => need(has("redis-server"), "redis-server"),
            Family::Zookeeper => {
                need(Path::new(ZOOKEEPER_JAR).is_file(), "zookeeper");
                need(has("java"), "default-jre-headless");
            }
            Family::Postgresql => {
                let binaries = ["initdb", "postgres"];
                let installed = binaries.iter().all(|name| postgres_binary(name).is_some());
                need(installed, "postgresql");
            }
        }
    }
    missing
}

/// The version line of the installed server.
pub fn version(family: Family) -> Result<String, Box<dyn Error>> {
    let mut command = match family {
        Family::Ticketing => return Err("not an external system".into()),
        Family::Etcd => Command::new("etcd"),
        Family::Redis => Command::new("redis-server"),
        Family::Postgresql => {
            Command::new(postgres_binary("postgres").ok_or("cannot find postgres")?)
        }
        Family::Zookeeper => {
            let mut java = Command::new("java");
            java.args(["-cp", ZOOKEEPER_JAR]);
            java.arg("org.apache.zookeeper.version.VersionInfoMain");
            java
        }
    };
    if family != Family::Zookeeper {
        command.arg("--version");
    }
    let output = command.output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let line = text.lines().next().unwrap_or_default().trim();
    Ok(line.to_owned())
}
