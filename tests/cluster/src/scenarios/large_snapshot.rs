//! Transfers multi-chunk snapshots and checks that the receivers hold every lock, even after they
//! become leader.

use std::path::Path;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use ticketing_harness::cluster::extend_config;

use ticketing_raftlog::limits::SNAPSHOT_CHUNK_BYTES;

use crate::locks::{acquire, check_held, release_all};
use crate::nodes::Cluster;

/// The scenario must finish before the 250-second leases expire.
const DURATION_MAX: Duration = Duration::from_secs(240);

/// Log entries between snapshots. Kept low so that a node that was down cannot catch up from the
/// log and must install a snapshot.
const SNAPSHOT_LOG_ENTRIES: usize = 10_000;
/// Log entries between state-hash comparisons.
const HASH_INTERVAL: usize = 65_536;
const CHUNKS_MIN: u64 = 4;

/// The leader retains entries for a disconnected follower this long before compacting them.
pub const LOG_RETENTION: Duration = Duration::from_secs(1);

pub fn run(binary: &Path, count: usize) -> Result<(), String> {
    let mut cluster = Cluster::create(binary, 3)?;
    for slot in 0..cluster.slots() {
        let log = format!("\n[log]\nsnapshot_log_entries = {SNAPSHOT_LOG_ENTRIES}\n");
        extend_config(&cluster.node_dir(slot), &log)?;
    }
    cluster.start_all()?;
    let result = transfer_snapshots(&mut cluster, count);
    result.inspect_err(|_| cluster.print_logs())
}

fn transfer_snapshots(cluster: &mut Cluster, count: usize) -> Result<(), String> {
    let began = Instant::now();
    let leader = cluster.leader()?;
    let (lagging, replaced) = ((leader + 1) % 3, (leader + 2) % 3);
    let mut held = acquire(cluster, "early", count / 2)?;
    // Kill a follower so that it misses half of the grants and needs a snapshot. Later, kill it
    // again while it installs that snapshot.
    cluster.kill(lagging)?;
    std::thread::sleep(LOG_RETENTION);
    held.extend(acquire(cluster, "late", count - count / 2)?);
    cluster.spawn(lagging)?;
    cluster.wait_until("the follower starts installing a snapshot", || {
        installed(cluster, lagging).next().is_some()
    })?;
    cluster.kill(lagging)?;
    cluster.spawn(lagging)?;
    wait_converged(cluster, held.len())?;
    let mut chunks = self::chunks(cluster, lagging)?;
    // Replace a node. Its replacement has an empty log, so it too must install a snapshot.
    cluster.replace(replaced)?;
    wait_converged(cluster, held.len())?;
    chunks = chunks.min(self::chunks(cluster, replaced)?);
    // Add another node and keep it down until the entries that make it a voter are compacted. It
    // must then learn of its promotion from a snapshot.
    let replacement = cluster.add_node(replaced)?;
    cluster.promote_and_kill(replacement)?;
    std::thread::sleep(LOG_RETENTION);
    held.extend(acquire(cluster, "meanwhile", 3 * SNAPSHOT_LOG_ENTRIES)?);
    cluster.spawn(replaced)?;
    wait_converged(cluster, held.len())?;
    chunks = chunks.min(self::chunks(cluster, replaced)?);
    cluster.wait_listening(replaced)?;
    // Append enough entries to make the nodes compare their lock state hashes. A node whose state
    // differs would exit.
    let more = acquire(cluster, "compared", HASH_INTERVAL)?;
    held.extend(more);
    wait_converged(cluster, held.len())?;
    for slot in 0..cluster.slots() {
        if !cluster.is_running(slot) {
            return Err(format!("slot {slot} exited"));
        }
    }
    // Transfer leadership to each node that received a snapshot, and check that no lock is lost.
    for survivor in [lagging, replaced] {
        let before = cluster.leader()?;
        if before != survivor {
            cluster.make_leader(survivor)?;
        }
        check_held(cluster, &held)?;
    }
    cluster.signal(replaced, Signal::KILL)?;
    cluster.wait_exit(replaced)?;
    check_held(cluster, &held)?;
    release_all(cluster, &held)?;
    if began.elapsed() > DURATION_MAX {
        return Err(format!(
            "inconclusive: the scenario took {:?}, so leases may have expired",
            began.elapsed()
        ));
    }
    println!(
        "large-snapshot: all {} locks survived snapshots of at least {chunks} chunks and leader \
         changes ({:.0} s)",
        held.len(),
        began.elapsed().as_secs_f64()
    );
    Ok(())
}

/// The chunk count of the smallest snapshot that a node received.
fn chunks(cluster: &Cluster, slot: usize) -> Result<u64, String> {
    let bytes = installed(cluster, slot)
        .min()
        .ok_or("the node received no snapshot")?;
    let chunks = bytes.div_ceil(SNAPSHOT_CHUNK_BYTES.into());
    match chunks {
        CHUNKS_MIN.. => Ok(chunks),
        _ => Err(format!("inconclusive: the snapshot had only {bytes} bytes")),
    }
}

/// The sizes of the snapshots that a node logged as received.
fn installed(cluster: &Cluster, slot: usize) -> impl Iterator<Item = u64> + use<> {
    let log = cluster.log(slot);
    let sizes: Vec<u64> = log
        .lines()
        .filter(|line| line.contains("installing the leader's snapshot"))
        .filter_map(|line| {
            line.split("bytes=")
                .nth(1)?
                .split_whitespace()
                .next()?
                .parse()
                .ok()
        })
        .collect();
    sizes.into_iter()
}

/// Waits until all nodes have the same applied index and hold `count` locks.
fn wait_converged(cluster: &Cluster, count: usize) -> Result<(), String> {
    let mut states = Vec::new();
    let agreed = cluster.wait_until(&format!("all nodes hold {count} locks"), || {
        states = (0..cluster.slots())
            .map(|slot| {
                let held = cluster.status(slot)?["locks_held"].as_u64()?;
                Some((cluster.status_field(slot, "applied_index")?, held))
            })
            .collect();
        let holds =
            |state: &Option<(u64, u64)>| state.is_some_and(|(_, held)| held == count as u64);
        states
            .iter()
            .all(|state| *state == states[0] && holds(state))
    });
    agreed.map_err(|error| format!("{error}; applied index and lock count per node: {states:?}"))
}
