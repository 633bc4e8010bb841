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
use ticketing_loadgen::local::{LocalService, free_addresses, with_death_signal};

use crate::systems::{Family, System};

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const ZOOKEEPER_JAR: &str = "/usr/share/java/zookeeper.jar";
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

/// Starts `system` under `data_root` and waits until every node is ready.
pub fn start(system: System, data_root: &Path) -> Result<LocalService, Box<dyn Error>> {
    let mut service = LocalService::new(data_root)?;
    // Stop the servers with SIGINT, because SIGKILL would leak PostgreSQL's shared memory.
    service.drop_signal = Signal::INT;
    // Client addresses come first, then peer addresses, then election addresses.
    let addrs = free_addresses(system.nodes() as u16 * 3)?;
    let clients = &addrs[..system.nodes()];
    for (node, &addr) in clients.iter().enumerate() {
        let node_dir = service.dir().join(format!("node-{node}"));
        fs::create_dir(&node_dir)?;
        service.target.addresses.push(addr.to_string());
        service.spawn(match system.family() {
            Family::Etcd => etcd(node, &addrs, &node_dir),
            Family::Zookeeper => zookeeper(node, &addrs, &node_dir)?,
            Family::Redis => redis(system, addr, &node_dir),
            Family::Postgresql => postgres(addr, service.dir(), &node_dir)?,
            Family::Ticketing => return Err("not an external system".into()),
        })?;
    }
    let probe = Probe::of(system.family());
    for &addr in clients {
        service.wait_for(|_| probe.succeeds(addr).then_some(()))?;
    }
    Ok(service)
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

fn etcd(node: usize, addrs: &[SocketAddr], node_dir: &Path) -> Command {
    let nodes = addrs.len() / 3;
    let peer = |node: usize| format!("http://{}", addrs[nodes + node]);
    let client = format!("http://{}", addrs[node]);
    let members = (0..nodes).map(|node| format!("node-{node}={}", peer(node)));
    let mut command = with_death_signal("KILL", "etcd");
    command
        .args(["--name", &format!("node-{node}"), "--log-level", "error"])
        .args(["--listen-client-urls", &client])
        .args(["--advertise-client-urls", &client])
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
    addrs: &[SocketAddr],
    node_dir: &Path,
) -> Result<Command, Box<dyn Error>> {
    let nodes = addrs.len() / 3;
    // The timing settings match Debian's example configuration.
    let mut config = format!(
        "tickTime=2000\ninitLimit=10\nsyncLimit=5\ndataDir={}\nclientPort={}\n\
         clientPortAddress=127.0.0.1\nadmin.enableServer=false\nmaxClientCnxns=0\n",
        node_dir.display(),
        addrs[node].port()
    );
    if nodes > 1 {
        for other in 0..nodes {
            let [peer, election] = [nodes, 2 * nodes].map(|from| addrs[from + other].port());
            config += &format!("server.{other}=127.0.0.1:{peer}:{election}\n");
        }
        fs::write(node_dir.join("myid"), node.to_string())?;
    }
    let path = node_dir.join("zoo.cfg");
    fs::write(&path, config)?;
    fs::write(
        node_dir.join("log4j.properties"),
        "log4j.rootLogger=WARN, CONSOLE\n\
         log4j.appender.CONSOLE=org.apache.log4j.ConsoleAppender\n\
         log4j.appender.CONSOLE.layout=org.apache.log4j.PatternLayout\n\
         log4j.appender.CONSOLE.layout.ConversionPattern=%d{ISO8601} %-5p %m%n\n",
    )?;
    let mut command = with_death_signal("KILL", "java");
    command
        .arg("-cp")
        .arg(format!("{}:{ZOOKEEPER_JAR}", node_dir.display()))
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
