//! A node whose lock table differs from the majority's must exit without affecting the others.

use std::path::Path;

use ticketing_core::fatal::Fatal;
use ticketing_core::locks::{HeldLock, Shape};
use ticketing_harness::TIMEOUT;
use ticketing_raftlog::fs::Fs;
use ticketing_raftlog::snapshot::SNAPSHOT_DIR;
use ticketing_raftlog::{DataDir, OpenOptions, SnapshotSpec, SnapshotWriter};

use crate::load::Load;
use crate::nodes::Cluster;

/// The node that diverges.
pub const SLOT: usize = 2;
/// The key that only the diverged node considers held.
pub const KEY: &str = "injected-lock";
/// The injected lock's lease, which is longer than the scenario.
const LEASE_MS: u32 = 250_000;

/// Runs with the diverged node as a follower, then as the leader.
pub fn run(binary: &Path) -> Result<(), String> {
    for as_leader in [false, true] {
        let mut cluster = Cluster::create(binary, 3)?;
        inject_lock(&cluster, LEASE_MS)?;
        cluster.start_all()?;
        let leader = cluster.leader()?;
        let target = match as_leader {
            true => SLOT,
            false => (SLOT + 1) % 3,
        };
        if (leader == SLOT) != as_leader {
            cluster.make_leader(target)?;
        }
        let load = Load::start(&cluster.full_load())?;
        let result = expect_exit(&mut cluster, &load, as_leader);
        result.inspect_err(|_| cluster.print_logs())?;
    }
    Ok(())
}

fn expect_exit(cluster: &mut Cluster, load: &Load, as_leader: bool) -> Result<(), String> {
    // The node exits at the next state-hash comparison.
    let status = cluster.wait_exit(SLOT)?;
    if status.code() != Some(Fatal::Diverged.code()) {
        return Err(format!("unexpected exit of the diverged node ({status})"));
    }
    let log = cluster.log(SLOT);
    if !log.contains("lock state diverged") {
        return Err("the diverged node did not log the reason for its exit".to_owned());
    }
    for slot in (0..3).filter(|&slot| slot != SLOT) {
        if !cluster.is_running(slot) {
            return Err(format!("healthy slot {slot} exited too"));
        }
    }
    load.wait_for_grant(TIMEOUT)?;
    // A replacement node must be able to join.
    cluster.replace(SLOT)?;
    load.wait_for_grant(TIMEOUT)?;
    let role = if as_leader {
        "the leader"
    } else {
        "a follower"
    };
    println!(
        "divergence: {role} was given an extra lock and exited as expected; {}",
        load.summary()
    );
    load.check()
}

/// Makes one node diverge by adding an extra lock to its initial snapshot. No other node knows the
/// lock, so it can expire only while that node is the leader.
pub fn inject_lock(cluster: &Cluster, lease_ms: u32) -> Result<(), String> {
    let data = cluster.node_dir(SLOT).join("data");
    let opened = DataDir::open_member(&data, &OpenOptions::default());
    let opened = opened.map_err(|error| error.to_string())?.opened;
    let snapshot = opened
        .snapshot
        .ok_or("a newly created node should have an initial snapshot")?;
    let spec = SnapshotSpec {
        token_offset: snapshot.token_offset(),
        removed: Vec::new(),
        fs: Fs::os(),
        dir: data.join(SNAPSHOT_DIR),
        cluster_id: opened.identity.cluster_id,
        meta: snapshot.meta(),
        config: snapshot.config(),
    };
    let mut body = Vec::new();
    let lock = HeldLock {
        key: KEY.as_bytes(),
        shape: Shape::Lock,
        token: 1,
        lease_ms,
        left_ms: lease_ms,
        attempt: None,
        max_holders: Default::default(),
        credential: 0,
    };
    lock.encode(&mut body);
    let failed = |error: std::io::Error| error.to_string();
    let mut writer = SnapshotWriter::create(&spec).map_err(failed)?;
    writer.chunk(1, &body).map_err(failed)?;
    writer.finish().map(drop).map_err(failed)
}
