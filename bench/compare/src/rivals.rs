//! The command lines and settings of the other systems' servers.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::geteuid;
use ticketing_bench::Result;
use ticketing_bench::measure::LEASE;
use ticketing_harness::process::{dying_with_parent, stdout_of};

use crate::launch::Spec;
use crate::systems::{System, Timeouts};

/// Ticketing's default, for [`Timeouts::Matched`].
const ELECTION_TIMEOUT_MS: u32 = 300;
const ZOOKEEPER_MAIN: &str = "org.apache.zookeeper.server.quorum.QuorumPeerMain";
const ZOOKEEPER_OPTIONS: [&str; 9] = [
    "-XX:+UseParallelGC",
    "-Xms1g",
    "-Xmx1g",
    // The thread pools cost more than they gain on requests as small as these.
    "-Dzookeeper.nio.numWorkerThreads=0",
    "-Dzookeeper.commitProcessor.numWorkerThreads=0",
    "-Dzookeeper.digest.enabled=false",
    // By default, a lost vote adds 200 ms to an election, and a refused connection 100 ms.
    "-Dzookeeper.fastleader.minNotificationInterval=10",
    "-Dzookeeper.leaderConnectDelayDuringRetryMs=20",
    "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
];
/// The user and group that run PostgreSQL instead of root, which it refuses.
const NOBODY: u32 = 65_534;

/// One server to start.
pub struct Rival<'a> {
    /// Where the servers are installed.
    pub prefix: &'a Path,
    /// This server's index in `nodes`.
    pub node: usize,
    pub nodes: &'a [Ports],
    pub dir: &'a Path,
    pub tls: Option<&'a Certificates>,
    pub spec: Spec,
}

/// The addresses of one node.
pub struct Ports {
    pub client: SocketAddr,
    /// Used by clients instead of `client` if TLS is on. Readiness checks stay in plaintext.
    pub tls_client: SocketAddr,
    pub peer: SocketAddr,
    pub election: SocketAddr,
}

/// The PEM files that all nodes of a cluster use, for clients and for each other.
pub struct Certificates {
    pub ca: PathBuf,
    certificate: PathBuf,
    key: PathBuf,
}

impl Certificates {
    /// Issues certificates with the `ticketing` binary, so that every system uses the same kind of key.
    pub fn issue(ticketing: &Path, dir: &Path) -> Result<Self> {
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

impl Rival<'_> {
    /// Prepares the directory, and returns the command that serves it.
    pub fn command(&self) -> Result<Command> {
        match self.spec.server {
            System::Etcd => Ok(self.etcd()),
            System::Zookeeper => self.zookeeper(),
            System::Postgres => self.postgres(),
            server => Ok(self.redis(server == System::RedisFsync)),
        }
    }

    fn etcd(&self) -> Command {
        let Self {
            node, nodes, tls, ..
        } = *self;
        let scheme = tls.map_or("http", |_| "https");
        let peer = |node: usize| format!("{scheme}://{}", nodes[node].peer);
        let members = (0..nodes.len()).map(|node| format!("node-{node}={}", peer(node)));
        let mut clients = format!("http://{}", nodes[node].client);
        let mut command = dying_with_parent(self.prefix.join("bin/etcd"));
        // The heap is small, so by default the garbage collector would run often.
        command.env("GOGC", "800");
        // Otherwise each node's scheduler assumes that it has the whole machine.
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        command.env("GOMAXPROCS", cores.div_ceil(nodes.len()).to_string());
        if self.spec.timeouts == Timeouts::Matched {
            command.arg(format!("--election-timeout={ELECTION_TIMEOUT_MS}"));
            command.arg(format!("--heartbeat-interval={}", ELECTION_TIMEOUT_MS / 10));
        }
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
            .arg(self.dir.join("data"));
        command
    }

    fn zookeeper(&self) -> Result<Command> {
        let Self {
            node, nodes, tls, ..
        } = *self;
        // Followers abandon a silent leader after `sync_limit` ticks. The defaults are those of `zoo_sample.cfg`.
        let (tick_ms, sync_limit) = match self.spec.timeouts {
            Timeouts::Default => (2_000, 5),
            Timeouts::Matched => (ELECTION_TIMEOUT_MS / 3, 3),
        };
        let mut config = format!(
            "tickTime={tick_ms}\nsyncLimit={sync_limit}\ninitLimit={}\nmaxSessionTimeout={}\ndataDir={}\n\
             clientPort={}\nclientPortAddress=127.0.0.1\nadmin.enableServer=false\nmaxClientCnxns=0\n",
            20_000 / tick_ms,
            LEASE.as_millis(),
            self.dir.display(),
            nodes[node].client.port()
        );
        if self.spec.snapshots_often {
            config += "snapCount=2000\npreAllocSize=1024\n";
        }
        for (other, Ports { peer, election, .. }) in nodes.iter().enumerate() {
            config += &format!("server.{other}={peer}:{}\n", election.port());
        }
        fs::write(self.dir.join("myid"), node.to_string())?;
        if let Some(tls) = tls {
            let key_store = self.dir.join("key-store.pem");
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
        let path = self.dir.join("zoo.cfg");
        fs::write(&path, config)?;
        let mut command = java(self.prefix);
        command
            .args(ZOOKEEPER_OPTIONS)
            .arg(ZOOKEEPER_MAIN)
            .arg(path);
        Ok(command)
    }

    fn redis(&self, fsync: bool) -> Command {
        let addr = self.nodes[0].client;
        let mut command = dying_with_parent(self.prefix.join("bin/redis-server"));
        command
            .args(["--bind", "127.0.0.1", "--port", &addr.port().to_string()])
            .arg("--dir")
            .arg(self.dir);
        if fsync {
            command.args(["--appendonly", "yes", "--appendfsync", "always"]);
        }
        command
    }

    fn postgres(&self) -> Result<Command> {
        let addr = self.nodes[0].client;
        let mut user = Vec::new();
        if geteuid().is_root() {
            std::os::unix::fs::chown(self.dir, Some(NOBODY), Some(NOBODY))?;
            user.extend(["--reuid", "--regid"].map(|it| format!("{it}={NOBODY}")));
            // The build directory may be in root's home, which that user could not otherwise enter.
            user.extend(
                ["--inh-caps", "--ambient-caps"].map(|it| format!("{it}=+dac_read_search")),
            );
            user.extend(["--clear-groups", "--securebits=+no_setuid_fixup"].map(String::from));
        }
        let command = |program| {
            let mut command = Command::new("setpriv");
            command.args(&user).args(["--pdeathsig", "QUIT", "--"]);
            command
                .arg(self.prefix.join("bin").join(program))
                .args(["-D", "data"]);
            command.current_dir(self.dir).env("LC_ALL", "C");
            command
        };
        stdout_of(command("initdb").args(["--username=postgres", "--auth=trust"]))?;
        let mut server = command("postgres");
        server.args(["-h", "127.0.0.1", "-p", &addr.port().to_string()]);
        // Each of a hot key's waiters needs a connection, and the default allows 100.
        server.args(["--max_connections=300", "--unix_socket_directories="]);
        Ok(server)
    }
}

/// The name and version of a server that is installed in `prefix`.
pub fn version(prefix: &Path, system: System) -> Result<String> {
    let number = |command: &mut Command| -> Result<String> {
        let text = stdout_of(command.arg("--version")).map_err(|error| {
            format!(
                "{error}; remove {}, and run `make compare` again",
                prefix.display()
            )
        })?;
        let mut numbers = text.split(|it: char| !it.is_ascii_digit() && it != '.');
        let number = numbers.find(|it| it.contains('.'));
        Ok(number.unwrap_or("(unknown version)").to_owned())
    };
    let of = |program| number(&mut Command::new(prefix.join("bin").join(program)));
    Ok(match system.server() {
        System::Etcd => format!("etcd {}", of("etcd")?),
        System::Zookeeper => {
            let own = number(java(prefix).arg("org.apache.zookeeper.version.VersionInfoMain"))?;
            format!("ZooKeeper {own} on Java {}", of("java")?)
        }
        System::Postgres => format!("PostgreSQL {}", of("postgres")?),
        _ => format!("Redis {}", of("redis-server")?),
    })
}

fn java(prefix: &Path) -> Command {
    let mut command = dying_with_parent(prefix.join("bin/java"));
    command.arg("-cp").arg(prefix.join("zookeeper/*"));
    command
}
