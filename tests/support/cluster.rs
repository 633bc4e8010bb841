//! Nodes of a cluster on this machine, as many of them as a test needs.

use std::fs::{self, File, OpenOptions};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};

use serde_json::Value;
use tempfile::TempDir;

use super::server::{BINARY, KillOnDrop, http_get, run};
use super::wait_until;

/// A cluster of three. Dropped, its nodes are killed and reaped.
pub struct Cluster {
    dir: TempDir,
    ports: u16,
    nodes: [Option<Child>; 3],
    /// For `RUST_LOG`.
    pub log: &'static str,
    /// Replaces the log files as the nodes' stdout and stderr.
    pub output: Option<OwnedFd>,
}

impl Cluster {
    /// Makes one whose nodes listen from that port on for clients, 10 further for each other, 20 further for
    /// operators. No two tests may name the same.
    pub fn make(ports: u16) -> Self {
        let dir =
            TempDir::with_prefix_in("cluster-", env!("CARGO_TARGET_TMPDIR")).expect("a folder");
        let at = dir.path().join("cluster");
        let port = |more: u16| (ports + more).to_string();
        let made = run(&[
            "cluster",
            "init",
            "--nodes",
            "3",
            "--dir",
            at.to_str().expect("text"),
            "--client-port",
            &port(0),
            "--peer-port",
            &port(10),
            "--admin-port",
            &port(20),
        ]);
        assert!(made.status.success(), "{made:?}");
        Self {
            dir,
            ports,
            nodes: [None, None, None],
            log: "info",
            output: None,
        }
    }

    /// A slot's folder.
    pub fn folder(&self, slot: usize) -> PathBuf {
        self.dir.path().join(format!("cluster/slot-{slot}"))
    }

    /// Adds to a slot's configuration.
    pub fn configure(&self, slot: usize, more: &str) {
        let path = self.folder(slot).join("ticketing.toml");
        let text = fs::read_to_string(&path).expect("its configuration");
        fs::write(path, text + more).expect("written");
    }

    /// Where its node listens for clients.
    pub fn client(&self, slot: u16) -> SocketAddr {
        ([127, 0, 0, 1], self.ports + slot).into()
    }

    /// Where it listens for other nodes.
    pub fn peer(&self, slot: u16) -> SocketAddr {
        ([127, 0, 0, 1], self.ports + 10 + slot).into()
    }

    /// Where it listens for operators.
    pub fn admin(&self, slot: u16) -> SocketAddr {
        ([127, 0, 0, 1], self.ports + 20 + slot).into()
    }

    /// Starts a slot's node, and waits until others can talk to it.
    pub fn start(&mut self, slot: u16) {
        let folder = self.folder(slot.into());
        let log = match &self.output {
            Some(output) => output.try_clone().expect("a descriptor"),
            None => log_file(&folder).into(),
        };
        let child = Command::new(BINARY)
            .args(["serve", "--config"])
            .arg(folder.join("ticketing.toml"))
            .env("RUST_LOG", self.log)
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a log"))
            .stderr(log)
            .spawn();
        self.nodes[usize::from(slot)] = Some(child.expect("it starts"));
        wait_until("the node answers", || {
            http_get(self.admin(slot), "/status").is_ok()
                && std::net::TcpStream::connect(self.peer(slot)).is_ok()
        });
    }

    /// Kills it like `kill -9`.
    pub fn kill(&mut self, slot: u16) {
        if let Some(mut child) = self.nodes[usize::from(slot)].take() {
            child.kill().expect("it ran until now");
            child.wait().expect("it is reaped");
        }
    }

    /// Waits for a slot's node to exit.
    pub fn wait_exit(&mut self, slot: u16) -> ExitStatus {
        KillOnDrop(self.nodes[usize::from(slot)].take().expect("it runs")).wait()
    }

    /// Its process id.
    pub fn pid(&self, slot: u16) -> u32 {
        let child = self.nodes[usize::from(slot)].as_ref();
        child.expect("it runs").id()
    }

    /// All that its processes have said.
    pub fn said(&self, slot: usize) -> String {
        fs::read_to_string(self.folder(slot).join("log.txt")).expect("a log")
    }

    /// A file beside a slot's configuration.
    pub fn read(&self, slot: usize, name: &str) -> String {
        let text = fs::read_to_string(self.folder(slot).join(name)).expect(name);
        text.trim_end().to_owned()
    }

    /// What there is to know of the cluster.
    pub fn identity(&self) -> Value {
        let text = fs::read_to_string(self.dir.path().join("cluster/cluster.json"));
        serde_json::from_str(&text.expect("the identity")).expect("JSON")
    }

    /// Whether a node is connected with that of slot `of`.
    pub fn is_connected(&self, slot: u16, of: u64) -> bool {
        let status = http_get(self.admin(slot), "/status").expect("its status");
        let status: Value = serde_json::from_str(&status).expect("JSON");
        let members = status["members"].as_array().expect("members");
        let member = |member: &Value| member["slot"] == of && member["is_connected"] == true;
        members.iter().any(member)
    }
}

fn log_file(folder: &std::path::Path) -> File {
    let mut options = OpenOptions::new();
    let log = options
        .create(true)
        .append(true)
        .open(folder.join("log.txt"));
    log.expect("a log")
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for child in self.nodes.iter_mut().flatten() {
            // One that has ended already is no news.
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            for slot in 0..3 {
                let log = fs::read_to_string(self.folder(slot).join("log.txt")).unwrap_or_default();
                let end = log.len().saturating_sub(3_000);
                eprintln!("slot {slot} said:\n{}", log.get(end..).unwrap_or(&log));
            }
        }
    }
}
