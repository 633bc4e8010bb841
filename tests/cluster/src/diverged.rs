//! A node that holds other locks than the others: it says so and stops, and nobody else minds.

use std::path::Path;

use server::locks::{HeldLock, Shape};
use server::runtime::fatal::Fatal;
use ticketing_harness::TIMEOUT;
use ticketing_raftlog::snapshot::SNAPSHOT_DIR;
use ticketing_raftlog::{DataDir, OpenOptions, SnapshotSpec, SnapshotWriter};

use crate::load::Load;
use crate::nodes::Cluster;

/// The node that has it.
pub const SLOT: usize = 2;
/// A key that it holds for nobody.
pub const KEY: &str = "granted-to-nobody";
/// For longer than anything here takes.
const LEASE_MS: u32 = 250_000;

/// Gives a follower, and then the leader, a lock that nobody else has.
pub fn run(binary: &Path) -> Result<(), String> {
    for leads in [false, true] {
        let mut cluster = Cluster::create(binary, 3)?;
        add_a_lock(&cluster, LEASE_MS)?;
        for slot in 0..3 {
            cluster.spawn(slot)?;
        }
        for slot in 0..3 {
            cluster.wait_listening(slot)?;
        }
        let leader = cluster.leader()?;
        let wanted = match leads {
            true => SLOT,
            false => (SLOT + 1) % 3,
        };
        if (leader == SLOT) != leads {
            // Refused as long as that node has not served for a while.
            cluster.wait_until("the wanted node leads", || {
                cluster.transfer(wanted);
                cluster.is_leader(wanted)
            })?;
        }
        let load = Load::start(&cluster.full_load())?;
        let done = stops(&mut cluster, &load, leads);
        done.inspect_err(|_| cluster.print_logs())?;
    }
    Ok(())
}

fn stops(cluster: &mut Cluster, load: &Load, leads: bool) -> Result<(), String> {
    // At the next index at which hashes are compared.
    let status = cluster.wait_exit(SLOT)?;
    if status.code() != Some(Fatal::Diverged.code()) {
        return Err(format!("the node that is wrong ended with {status}"));
    }
    let log = cluster.log(SLOT);
    if !log.contains("this node is wrong") {
        return Err("the node that is wrong does not say so".to_owned());
    }
    for slot in (0..3).filter(|&slot| slot != SLOT) {
        if !cluster.is_running(slot) {
            return Err(format!("slot {slot} was right and has stopped too"));
        }
    }
    load.wait_for_grant(TIMEOUT)?;
    // Its slot can be filled again, and what the others hold is what the new node holds.
    cluster.replace(SLOT)?;
    load.wait_for_grant(TIMEOUT)?;
    let whose = if leads { "the leader" } else { "a follower" };
    println!(
        "diverged: {whose} with one lock more than the others stops; {}",
        load.counts.summary()
    );
    match load.counts.violation() {
        Some(violation) => Err(violation),
        None => Ok(()),
    }
}

/// Puts a lock that nobody was granted into the snapshot that a node begins with. Its lease runs while that node leads.
pub fn add_a_lock(cluster: &Cluster, lease_ms: u32) -> Result<(), String> {
    let data = cluster.node_dir(SLOT).join("data");
    let opened = DataDir::open_member(&data, &OpenOptions::default());
    let opened = opened.map_err(|error| error.to_string())?.opened;
    let snapshot = opened.snapshot.ok_or("a new node has no snapshot")?;
    let spec = SnapshotSpec {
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
    };
    lock.encode(&mut body);
    let failed = |error: std::io::Error| error.to_string();
    let mut writer = SnapshotWriter::create(&spec).map_err(failed)?;
    writer.chunk(1, &body).map_err(failed)?;
    writer.finish().map(drop).map_err(failed)
}
