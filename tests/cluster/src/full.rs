//! Disks that are full, or hang, while nodes need snapshots: no node ends over it, and none has another's log grow
//! without bound.

use std::path::Path;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use ticketing_harness::cluster::extend_config;

use crate::alerts::use_up_a_segment;
use crate::clients::{Clients, hold};
use crate::disks::Disk;
use crate::held::{FORGOTTEN_AFTER, acquire, give_all_back};
use crate::nodes::Cluster;

const NODES: usize = 3;
/// Small, so that a few thousand commands go through many segments.
const SEGMENT_BYTES: usize = 512 << 10;
const SNAPSHOT_LOG_BYTES: usize = 1 << 20;
/// Locks that are held at once, each for a key of some 100 bytes: the reserve has room for a snapshot of them twice.
const LOCKS_AT_ONCE: usize = 1_500;
/// So often in one round, which makes more log than a snapshot is due after.
const TIMES_PER_ROUND: usize = 4;
/// More log than a node that is heard may keep from being used again.
const ROUNDS_AWAY: usize = 4;

/// A follower's disk hangs for so long...
const HANGS: Duration = Duration::from_secs(8);
/// ...and is asked for nothing more just before its end.
const THAW_MARGIN: Duration = Duration::from_secs(1);
/// Meanwhile so many rounds at least, or it shows nothing...
const ROUNDS_HUNG: usize = 7;
/// ...and the leader's log has no more segments than that: three times what a snapshot is due after, and what comes
/// while one is written.
const SEGMENTS_AT_MOST: usize = 6 * SNAPSHOT_LOG_BYTES / SEGMENT_BYTES;

// Else a log that keeps all of it could pass.
const _: () = assert!(ROUNDS_HUNG * SNAPSHOT_LOG_BYTES / SEGMENT_BYTES > SEGMENTS_AT_MOST);

/// Locks whose snapshot is larger than the reserve, which is as large as a segment.
const MANY_LOCKS: usize = 2 * SEGMENT_BYTES / 100;
/// A full disk is looked at for so long: what peers acknowledge is kept every second.
const FULL_FOR: Duration = Duration::from_secs(3);

/// Runs it.
pub fn run(binary: &Path) -> Result<(), String> {
    let mut cluster = Cluster::create(binary, NODES)?;
    let disks = Disk::for_each(&cluster)?;
    let log = format!(
        "\n[log]\nsegment_bytes = {SEGMENT_BYTES}\nsnapshot_log_bytes = {SNAPSHOT_LOG_BYTES}\n"
    );
    for slot in 0..NODES {
        extend_config(&cluster.node_dir(slot), &log)?;
        cluster.spawn(slot)?;
    }
    for slot in 0..NODES {
        cluster.wait_listening(slot)?;
    }
    // The first one was made with the folder, in the usual size.
    let done = use_up_a_segment(&cluster)
        .and_then(|()| follower_hangs(&cluster, &disks))
        .and_then(|()| follower_is_full(&mut cluster, &disks))
        .and_then(|()| all_are_full(&mut cluster, &disks))
        .and_then(|()| all_run(&mut cluster));
    done.inspect_err(|_| cluster.print_logs())
}

/// Locks and gives back as much as a snapshot is due after.
fn round(cluster: &Cluster) -> Result<(), String> {
    (0..TIMES_PER_ROUND).try_for_each(|_| {
        let held = acquire(cluster, "round", LOCKS_AT_ONCE)?;
        give_all_back(cluster, &held)
    })
}

fn all_run(cluster: &mut Cluster) -> Result<(), String> {
    match (0..NODES).find(|&slot| !cluster.is_running(slot)) {
        Some(slot) => Err(format!("the node of slot {slot} has ended")),
        None => Ok(()),
    }
}

/// A follower that is heard and writes nothing: the leader's log stays bounded.
fn follower_hangs(cluster: &Cluster, disks: &[Disk]) -> Result<(), String> {
    let leader = cluster.leader()?;
    let follower = (leader + 1) % NODES;
    let began = Instant::now();
    let frozen = disks[follower].freeze_for(HANGS)?;
    let (mut rounds, mut most) = (0, 0);
    while began.elapsed() + THAW_MARGIN < HANGS {
        round(cluster)?;
        rounds += 1;
        most = most.max(disks[leader].segments()?);
    }
    frozen.wait()?;
    println!(
        "a follower's disk hung for {rounds} snapshots' worth of log: at most {most} segments on the leader (bound \
         {SEGMENTS_AT_MOST})"
    );
    wait_synced(cluster, follower)?;
    if rounds < ROUNDS_HUNG {
        return Err(format!("{rounds} rounds show nothing"));
    }
    match most <= SEGMENTS_AT_MOST {
        true => Ok(()),
        false => Err(format!("a hung follower keeps {most} segments in use")),
    }
}

/// How a follower is away while the others go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Away {
    /// Standing still: what its sockets hold, several megabytes, comes in at once when it goes on.
    Stopped,
    /// Dead: all that it gets when it is back is a snapshot.
    Killed,
}

/// A follower that comes back on a full disk: it makes room with a snapshot, of its own or the leader's, for which there
/// is the reserve; or says that there is not enough, and stays behind until there is.
fn follower_is_full(cluster: &mut Cluster, disks: &[Disk]) -> Result<(), String> {
    for (away, locks) in [
        (Away::Stopped, 0),
        (Away::Killed, 0),
        (Away::Killed, MANY_LOCKS),
    ] {
        let follower = (cluster.leader()? + 1) % NODES;
        // It may have given it up before, and holds it again with the next segment.
        while !disks[follower].has_reserve() {
            round(cluster)?;
        }
        match away {
            Away::Stopped => cluster.signal(follower, Signal::STOP)?,
            Away::Killed => cluster.kill(follower)?,
        }
        std::thread::sleep(FORGOTTEN_AFTER);
        let held = acquire(cluster, "held", locks)?;
        for _ in 0..ROUNDS_AWAY {
            round(cluster)?;
        }
        disks[follower].fill()?;
        match away {
            Away::Stopped => cluster.signal(follower, Signal::CONT)?,
            Away::Killed => cluster.spawn(follower)?,
        }
        if locks > 0 {
            cluster.wait_until("the follower has no room", || {
                let log = cluster.log(follower);
                log.contains("no room for the leader's snapshot")
            })?;
            std::thread::sleep(FULL_FOR);
            all_run(cluster)?;
            disks[follower].make_room()?;
            wait_synced(cluster, follower)?;
        } else {
            wait_synced(cluster, follower)?;
            disks[follower].make_room()?;
        }
        all_run(cluster)?;
        give_all_back(cluster, &held)?;
        println!(
            "a follower was {away:?}, and has caught up on a full disk with {locks} locks held{}",
            if locks > 0 {
                ", once there was room"
            } else {
                ""
            }
        );
    }
    Ok(())
}

/// Waits until a node has on its disk what is committed by now: what it has handed out may be far ahead of that.
fn wait_synced(cluster: &Cluster, slot: usize) -> Result<(), String> {
    let committed = (0..NODES).filter_map(|slot| cluster.status_field(slot, "commit_index"));
    let committed = committed.max().ok_or("no node says what is committed")?;
    cluster.wait_until(&format!("slot {slot} has all of it on its disk"), || {
        let synced = cluster.status_field(slot, "synced_index");
        synced.is_some_and(|synced| synced >= committed)
    })
}

/// Nobody has room: releases go on, a node that comes back is let in, and all of them are there when there is room.
fn all_are_full(cluster: &mut Cluster, disks: &[Disk]) -> Result<(), String> {
    const PARTS: usize = 30;
    let held = acquire(cluster, "kept", 10 * PARTS)?;
    for disk in disks {
        disk.fill()?;
    }
    for part in held.chunks(held.len() / PARTS) {
        give_all_back(cluster, part)?;
        std::thread::sleep(FULL_FOR / PARTS as u32);
    }
    all_run(cluster)?;
    let follower = (cluster.leader()? + 1) % NODES;
    disks[follower].make_room()?;
    cluster.kill(follower)?;
    cluster.spawn(follower)?;
    wait_synced(cluster, follower)?;
    for slot in (0..NODES).filter(|&slot| slot != follower) {
        disks[slot].make_room()?;
    }
    cluster.wait_until("acquires are served again", || {
        let client = Clients::of(cluster).and_then(|clients| clients.connect());
        client.is_ok_and(|mut client| hold(&mut client, "first", 1).is_ok())
    })?;
    println!(
        "all disks were full for {FULL_FOR:?}: no node ended, and one that came back was let in"
    );
    Ok(())
}
