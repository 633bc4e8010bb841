//! Wraps the test harness's cluster for fault injection. Each node gets its own IP address, so that
//! packets can be filtered per node, and is checked for stalled event loops.

use std::ops::{Deref, DerefMut};
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

pub use ticketing_harness::network::host;
pub use ticketing_harness::process::copy_dir;
use ticketing_harness::{RawClient, Signal};
use ticketing_loadgen::connect::Target;

use crate::load::Workload;

/// The subnet of [`host`].
pub const HOSTS: &str = "127.0.1.0/24";

/// If set, every node runs this many shards.
pub static SHARDS: OnceLock<u16> = OnceLock::new();

/// The number of executor stalls found in node logs. Updated when a `Cluster` is dropped.
static STALLS: AtomicUsize = AtomicUsize::new(0);

/// Fails if any node of the finished scenario logged an executor stall.
pub fn check_no_stalls() -> Result<(), String> {
    match STALLS.load(Ordering::Relaxed) {
        0 => Ok(()),
        stalls => Err(format!("the nodes logged {stalls} executor stalls")),
    }
}

pub struct Cluster(ticketing_harness::Cluster);

impl Cluster {
    /// Creates a cluster and waits until all nodes accept clients.
    pub fn start(binary: &Path, nodes: usize) -> Result<Self, String> {
        let mut cluster = Self::create(binary, nodes)?;
        cluster.start_all()?;
        Ok(cluster)
    }

    /// Like [`Cluster::start`], with TLS for clients and peers.
    pub fn start_with_tls(binary: &Path, nodes: usize) -> Result<Self, String> {
        let mut cluster = Self::init(binary, (0..nodes).map(host), &["--tls"])?;
        cluster.start_all()?;
        Ok(cluster)
    }

    /// Like [`Cluster::start`], on the addresses after those of the first cluster.
    pub fn start_second(binary: &Path, nodes: usize) -> Result<Self, String> {
        let mut cluster = Self::init(binary, (nodes..2 * nodes).map(host), &[])?;
        cluster.start_all()?;
        Ok(cluster)
    }

    /// Creates a cluster without starting it.
    pub fn create(binary: &Path, nodes: usize) -> Result<Self, String> {
        Self::init(binary, (0..nodes).map(host), &[])
    }

    fn init(
        binary: &Path,
        hosts: impl Iterator<Item = String>,
        flags: &[&str],
    ) -> Result<Self, String> {
        let hosts = Vec::from_iter(hosts);
        let (nodes, hosts) = (hosts.len(), hosts.join(","));
        let flags = [&["--hosts", &hosts], flags].concat();
        let mut cluster = ticketing_harness::Cluster::init(binary, nodes, &flags)?;
        if let Some(shards) = SHARDS.get() {
            cluster.add_settings(&format!("shards = {shards}"))?;
        }
        Ok(Self(cluster))
    }

    pub fn connect_leader(&self) -> Result<RawClient, String> {
        self.connect(self.leader()?)
    }

    /// Transfers leadership, retrying because a recently started node is rejected as the target.
    pub fn make_leader(&self, slot: usize) -> Result<(), String> {
        self.wait_until(&format!("slot {slot} is the leader"), || {
            self.transfer(slot);
            self.is_leader(slot)
        })
    }

    /// Sends SIGTERM and checks that the node exits successfully.
    pub fn shut_down(&mut self, slot: usize) -> Result<(), String> {
        self.signal(slot, Signal::TERM)?;
        match self.wait_exit(slot)? {
            status if status.success() => Ok(()),
            status => Err(format!("slot {slot} did not shut down cleanly ({status})")),
        }
    }

    /// The same workload that the crates.io client uses in its own tests.
    pub fn workload(&self) -> Workload {
        Workload {
            target: Target {
                addresses: self.client_addresses(),
                identity: Some(self.fingerprint_hex().to_owned()),
                token_file: Some(self.node_dir(0).join("client.token")),
                ..Target::default()
            },
            clients: 1,
            workers: 32,
            prefix: "load".to_owned(),
            keys: 4,
            sets: false,
            permits: 1,
            hold: Duration::from_millis(5),
            wait: Duration::from_secs(4),
            lease: Duration::from_secs(10),
        }
    }

    /// The workload of the throughput benchmarks.
    pub fn full_load(&self) -> Workload {
        Workload {
            workers: 64,
            keys: 32,
            hold: Duration::ZERO,
            ..self.workload()
        }
    }
}

impl Deref for Cluster {
    type Target = ticketing_harness::Cluster;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for (dir, log) in self.logs() {
            for line in log.lines().filter(|line| line.contains("executor stalled")) {
                println!("{}: {line}", dir.display());
                STALLS.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
}
