//! Full or hung disks during snapshots must not crash a node or make another node's log grow
//! without bound. Every node must report a hung or hidden disk, even in an idle cluster.

use std::path::Path;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use ticketing_core::limits::DISK_TIMEOUT_MS_DEFAULT;
use ticketing_harness::admin::readyz;
use ticketing_harness::cluster::extend_config;

use ticketing_harness::{Options, Server, try_wait_for};

use super::large_snapshot::LOG_RETENTION;
use crate::disks::Disk;
use crate::locks::{acquire, fill_first_segment, hold, release_all};
use crate::nodes::Cluster;

const NODES: usize = 3;
/// Small, so that a few thousand commands span many segments.
const SEGMENT_BYTES: usize = 512 << 10;
const SNAPSHOT_LOG_BYTES: usize = 1 << 20;
/// The leader keeps this much log once it has offered a snapshot to the hung follower. The test
/// writes far less than the default.
const CATCH_UP_BYTES: usize = 2 * SNAPSHOT_LOG_BYTES;
/// With 100-byte keys, a snapshot of this many locks takes half the space reserved for one.
const LOCKS_AT_ONCE: usize = 1_500;
/// Batches of locks acquired and released per round: enough to trigger one snapshot.
const TIMES_PER_ROUND: usize = 4;
/// Rounds of writes that the follower misses: enough for the leader to compact away entries that
/// the follower still needs.
const ROUNDS_MISSED: usize = 4;

const HANG_DURATION: Duration = Duration::from_secs(8);
/// The test stops starting rounds of writes this long before the frozen disk resumes.
const THAW_MARGIN: Duration = Duration::from_secs(1);
/// The test is inconclusive unless this many rounds of writes finish while the disk hangs.
const ROUNDS_HUNG: usize = 7;
/// Upper bound on the leader's log segment count, doubled to cover entries appended while a
/// snapshot is being written.
const SEGMENTS_MAX: usize = 2 * (CATCH_UP_BYTES + SNAPSHOT_LOG_BYTES) / SEGMENT_BYTES;

// The test must write more than `SEGMENTS_MAX` segments, or a leader that never compacts would
// pass.
const _: () = assert!(ROUNDS_HUNG * SNAPSHOT_LOG_BYTES / SEGMENT_BYTES > SEGMENTS_MAX);

/// A snapshot of this many locks is too big for the disk space reserved for snapshots (one
/// segment).
const MANY_LOCKS: usize = 2 * SEGMENT_BYTES / 100;
/// How long disks stay full. Nodes save their peer state once per second, so this spans several
/// saves.
const FULL_FOR: Duration = Duration::from_secs(3);

pub fn run(binary: &Path) -> Result<(), String> {
    let mut cluster = Cluster::create(binary, NODES)?;
    let disks = Disk::for_each(&cluster)?;
    let log = format!(
        "\n[log]\nsegment_bytes = {SEGMENT_BYTES}\nsnapshot_log_bytes = {SNAPSHOT_LOG_BYTES}\n\
         catch_up_bytes = {CATCH_UP_BYTES}\n"
    );
    for slot in 0..NODES {
        extend_config(&cluster.node_dir(slot), &log)?;
    }
    cluster.start_all()?;
    let result = idle_disks_hang(&cluster, &disks)
        .and_then(|()| disk_is_mounted_over(&cluster, &disks))
        .and_then(|()| single_node_hangs(&disks[0]))
        .and_then(|()| fill_first_segment(&cluster))
        .and_then(|()| follower_hangs(&cluster, &disks))
        .and_then(|()| follower_is_full(&mut cluster, &disks))
        .and_then(|()| all_are_full(&mut cluster, &disks))
        .and_then(|()| check_all_running(&mut cluster));
    result.inspect_err(|_| cluster.print_logs())
}

fn idle_disks_hang(cluster: &Cluster, disks: &[Disk]) -> Result<(), String> {
    for (role, offset) in [("follower", 1), ("leader", 0)] {
        cluster.wait_healthy()?;
        let slot = (cluster.leader()? + offset) % NODES;
        let frozen = disks[slot].freeze_for(HANG_DURATION)?;
        if role == "leader" {
            // The write that makes it step down comes only after the report.
            cluster.wait_reported(slot, "disk_hung", &[slot])?;
            let _ = hold(&mut cluster.connect(slot)?, "unwritten", 1);
        }
        let reported = cluster.wait_reported(slot, "disk_hung", &[0, 1, 2]);
        frozen.wait()?;
        reported?;
        println!("every node reported the hung disk of an idle {role}");
    }
    cluster.wait_healthy()
}

fn disk_is_mounted_over(cluster: &Cluster, disks: &[Disk]) -> Result<(), String> {
    let slot = cluster.leader()?;
    disks[slot].while_hidden(|| {
        cluster.wait_reported(slot, "data_dir_moved", &[0, 1, 2])?;
        round(cluster)
    })?;
    println!("every node reported a data directory that was mounted over");
    cluster.wait_healthy()
}

fn single_node_hangs(disk: &Disk) -> Result<(), String> {
    // The harness would otherwise tolerate a disk that hangs for this long.
    let timeout = format!("[raft]\ndisk_timeout_ms = {DISK_TIMEOUT_MS_DEFAULT}\n");
    let options = Options::shards(1).sections(&timeout);
    let server = Server::start(options.data_dir(disk.path("single")));
    let wait_for = |code, text: &str| {
        try_wait_for(&format!("/readyz of a single node says {text}"), || {
            readyz(server.admin).filter(|it| it.0 == code && it.1.contains(text))
        })
    };
    let frozen = disk.freeze_for(2 * HANG_DURATION)?;
    let reported = wait_for(200, "disk_hung").and_then(|_| wait_for(503, "disk_hung"));
    frozen.wait()?;
    reported?;
    wait_for(200, "serving")?;
    println!("an idle single node reported its hung disk");
    Ok(())
}

/// Writes enough log entries to trigger a snapshot.
fn round(cluster: &Cluster) -> Result<(), String> {
    (0..TIMES_PER_ROUND).try_for_each(|_| {
        let held = acquire(cluster, "round", LOCKS_AT_ONCE)?;
        release_all(cluster, &held)
    })
}

fn check_all_running(cluster: &mut Cluster) -> Result<(), String> {
    match (0..NODES).find(|&slot| !cluster.is_running(slot)) {
        Some(slot) => Err(format!("slot {slot} exited")),
        None => Ok(()),
    }
}

/// A follower that stays connected but cannot write must not block the leader's compaction.
fn follower_hangs(cluster: &Cluster, disks: &[Disk]) -> Result<(), String> {
    let leader = cluster.leader()?;
    let follower = (leader + 1) % NODES;
    let began = Instant::now();
    let frozen = disks[follower].freeze_for(HANG_DURATION)?;
    let (mut rounds, mut peak) = (0, 0);
    while began.elapsed() + THAW_MARGIN < HANG_DURATION {
        round(cluster)?;
        rounds += 1;
        peak = peak.max(disks[leader].segments()?);
    }
    frozen.wait()?;
    if !cluster.log(follower).contains("unhealthy: lagging") {
        return Err("the leader did not notify the follower of its lag".to_owned());
    }
    println!(
        "follower disk hung for {rounds} snapshot intervals: the leader kept at most {peak} \
         segments (limit {SEGMENTS_MAX})"
    );
    wait_synced(cluster, follower)?;
    if rounds < ROUNDS_HUNG {
        return Err(format!(
            "inconclusive: only {rounds} rounds completed during the hang"
        ));
    }
    match peak <= SEGMENTS_MAX {
        true => Ok(()),
        false => Err(format!(
            "the leader kept too many log segments ({peak}) for a follower with a hung disk"
        )),
    }
}

/// How the follower misses entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outage {
    /// The follower is paused with SIGSTOP. When resumed, it gets megabytes of entries at once.
    Stopped,
    /// The follower is killed with SIGKILL, and needs a snapshot to catch up after it restarts.
    Killed,
}

/// A follower rejoins with a full disk. It must catch up unaided if the leader's snapshot fits in
/// the space reserved for snapshots. Otherwise it must log the problem and catch up once space is
/// freed.
fn follower_is_full(cluster: &mut Cluster, disks: &[Disk]) -> Result<(), String> {
    for (outage, locks) in [
        (Outage::Stopped, 0),
        (Outage::Killed, 0),
        (Outage::Killed, MANY_LOCKS),
    ] {
        let follower = (cluster.leader()? + 1) % NODES;
        // The previous test case may have deleted the file that reserves space for snapshots. Write
        // until a new log segment is allocated, which also recreates that file.
        while !disks[follower].has_reserve() {
            round(cluster)?;
        }
        match outage {
            Outage::Stopped => cluster.signal(follower, Signal::STOP)?,
            Outage::Killed => cluster.kill(follower)?,
        }
        std::thread::sleep(LOG_RETENTION);
        let held = acquire(cluster, "held", locks)?;
        for _ in 0..ROUNDS_MISSED {
            round(cluster)?;
        }
        disks[follower].fill()?;
        match outage {
            Outage::Stopped => cluster.signal(follower, Signal::CONT)?,
            Outage::Killed => cluster.spawn(follower)?,
        }
        if locks > 0 {
            cluster.wait_until("the follower reports a full disk", || {
                let log = cluster.log(follower);
                log.contains("cannot store the leader's snapshot")
            })?;
            std::thread::sleep(FULL_FOR);
            check_all_running(cluster)?;
            disks[follower].free_space()?;
            wait_synced(cluster, follower)?;
        } else {
            wait_synced(cluster, follower)?;
            disks[follower].free_space()?;
        }
        check_all_running(cluster)?;
        release_all(cluster, &held)?;
        println!(
            "follower ({outage:?}) caught up from a full disk with {locks} locks held{}",
            if locks > 0 {
                ", after space was freed"
            } else {
                ""
            }
        );
    }
    Ok(())
}

/// Waits until a node has synced all entries committed so far. Applying them is not enough.
fn wait_synced(cluster: &Cluster, slot: usize) -> Result<(), String> {
    let committed = (0..NODES).filter_map(|slot| cluster.status_field(slot, "commit_index"));
    let committed = committed.max().ok_or("no node reports a commit index")?;
    cluster.wait_until(
        &format!("slot {slot} has synced the committed entries"),
        || {
            let synced = cluster.status_field(slot, "synced_index");
            synced.is_some_and(|synced| synced >= committed)
        },
    )
}

/// With every disk full, releases must still work and a restarted node must be able to rejoin.
fn all_are_full(cluster: &mut Cluster, disks: &[Disk]) -> Result<(), String> {
    const PARTS: usize = 30;
    let held = acquire(cluster, "kept", 10 * PARTS)?;
    for disk in disks {
        disk.fill()?;
    }
    for part in held.chunks(held.len() / PARTS) {
        release_all(cluster, part)?;
        std::thread::sleep(FULL_FOR / PARTS as u32);
    }
    check_all_running(cluster)?;
    let follower = (cluster.leader()? + 1) % NODES;
    disks[follower].free_space()?;
    cluster.kill(follower)?;
    cluster.spawn(follower)?;
    wait_synced(cluster, follower)?;
    for slot in (0..NODES).filter(|&slot| slot != follower) {
        disks[slot].free_space()?;
    }
    cluster.wait_until("acquires are served again", || {
        let client = cluster.connect_leader();
        client.is_ok_and(|mut client| hold(&mut client, "first", 1).is_ok())
    })?;
    println!("all disks were full for {FULL_FOR:?}: no node exited, and a restarted node rejoined");
    Ok(())
}
