//! The harness cluster, set up for scenarios: one IP address per node, so that packets between
//! nodes can be filtered, and a check for executor stalls.

use std::fs;
use std::ops::{Deref, DerefMut};
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::load::Shape;

/// If set, every node runs this many shards and a dedicated consensus executor.
pub static SHARDS: OnceLock<u16> = OnceLock::new();

/// Executor stalls in the logs of all clusters dropped so far.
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

    /// Creates a cluster without starting it.
    pub fn create(binary: &Path, nodes: usize) -> Result<Self, String> {
        let hosts = (0..nodes).map(host).collect::<Vec<_>>().join(",");
        let mut cluster = ticketing_harness::Cluster::init(binary, nodes, &["--hosts", &hosts])?;
        if let Some(shards) = SHARDS.get() {
            cluster.add_settings(&format!("shards = {shards}\nconsensus_core = \"own\""))?;
        }
        Ok(Self(cluster))
    }

    /// The workload of the published client's own tests.
    pub fn shape(&self) -> Shape {
        Shape {
            addresses: self.client_addresses(),
            fingerprint: self.fingerprint(),
            token: self.token("client"),
            workers: 32,
            keys: 4,
            stay: false,
            sets: false,
            hold: Duration::from_millis(5),
            authority: None,
        }
    }

    /// The workload of the throughput benchmarks.
    pub fn full_load(&self) -> Shape {
        Shape {
            workers: 64,
            keys: 32,
            hold: Duration::ZERO,
            ..self.shape()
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

/// Copies a folder with all that is in it.
pub fn copy_folder(from: &Path, to: &Path) -> Result<(), String> {
    let failed = |error: std::io::Error| format!("{}: {error}", from.display());
    fs::create_dir(to).map_err(failed)?;
    for entry in fs::read_dir(from).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let target = to.join(entry.file_name());
        if entry.file_type().map_err(failed)?.is_dir() {
            copy_folder(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target).map_err(failed)?;
        }
    }
    Ok(())
}

/// The IP address of a slot's node.
pub fn host(slot: usize) -> String {
    format!("127.0.1.{}", slot + 1)
}
