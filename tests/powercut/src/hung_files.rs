//! Hangs one kind of call on some of a leader's files. Another node must take over, and `status` must
//! name the disk.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ticketing_harness::process::copy_dir;
use ticketing_harness::{Cluster, Result, Signal, millis, secs};
use ticketing_protocol::Reply;

use crate::fuse::{Call, Device, SharedDisk, locked, mount};

/// From the first hung call until another node grants a lock.
const RECOVERY_MAX: Duration = secs(15);
/// The slot of the leader whose disk hangs.
const HUNG: usize = 0;
const SETTINGS: &str = "shards = 1
limits.queue_delay_ms = 60000
log.segment_bytes = 1048576
log.retired_segments_max = 2
log.scrub_interval_ms = 3600000
raft.fit_to_lead_after_ms = 0";
const SNAPSHOTS: &str = "log.snapshot_log_bytes = 262144";

/// The calls that a steady load reaches, with the files' names and the settings that it needs.
const ROUTINE: &[(Call, &str, &str)] = &[
    (Call::Write, ".seg", ""),
    (Call::Write, ".seg", "durability = \"memory\""),
    (Call::Read, ".seg", "log.scrub_interval_ms = 500"),
    (Call::Open, ".seg", ""),
    (Call::Sync, "log", ""),
    (Call::Rename, "log", ""),
    (Call::List, "log", ""),
    (Call::Sync, "snapshots", SNAPSHOTS),
    (Call::Unlink, "snapshots", SNAPSHOTS),
    (Call::Sync, "peers", ""),
    (Call::Write, "commit-times", ""),
    (Call::Close, "", SNAPSHOTS),
    (Call::Statfs, "", ""),
];

/// Runs the cases whose names contain `only`.
pub fn run(binary: &Path, only: &str) -> Result {
    let mut count = 0;
    let mut case = |name: &str, nodes, settings, body: &dyn Fn(&mut Trial) -> Result<Duration>| {
        if name.contains(only) {
            let took = Trial::start(binary, nodes, settings).and_then(|mut it| body(&mut it));
            let took = took.map_err(|error| format!("{name}: {error}"))?;
            println!("{name}: another node granted after {took:.1?}");
            count += 1;
        }
        Result::<()>::Ok(())
    };
    case("state file", 5, "", &state_file)?;
    case(
        "read for a peer",
        3,
        "log.snapshot_log_bytes = 16777216",
        &read_for_a_peer,
    )?;
    // With this timeout, the command comes seconds before the leader would give way by itself.
    for file in ["lock", "audit"] {
        case(
            &format!("transfer-leader, {file}"),
            3,
            "raft.disk_timeout_ms = 2500",
            &|it| transfer(it, file),
        )?;
    }
    case("no majority", 3, "", &no_majority)?;
    for &(call, file, settings) in ROUTINE {
        case(
            format!("{call:?} *{file}* {settings}").trim(),
            3,
            settings,
            &|trial| {
                trial.hang(call, file);
                trial.wait_replaced(trial.load_until_hung()?)
            },
        )?;
    }
    (count > 0)
        .then_some(())
        .ok_or(format!("no case's name contains {only}"))
}

/// The leader counts returning voters only once its state file says so.
fn state_file(trial: &mut Trial) -> Result<Duration> {
    for slot in [3, 4] {
        trial.cluster.kill(slot)?;
    }
    trial.write_log(HUNG, 1)?;
    trial.hang(Call::Sync, "state");
    for slot in [3, 4] {
        trial.cluster.spawn(slot)?;
    }
    let since = trial.load_until_hung()?;
    trial.cluster.kill(2)?;
    trial.wait_replaced(since)
}

fn read_for_a_peer(trial: &mut Trial) -> Result<Duration> {
    trial.cluster.kill(2)?;
    // More than the leader caches.
    trial.write_log(HUNG, 9)?;
    trial.hang(Call::Read, ".seg");
    trial.cluster.spawn(2)?;
    let took = trial.wait_replaced(trial.load_until_hung()?)?;
    let cluster = &trial.cluster;
    cluster.wait_caught_up(2)?;
    if !cluster.log(HUNG).contains("reading the log for a peer") {
        return Err("the log does not name the operation".to_owned());
    }
    trial.write_log(cluster.leader()?, 9)?;
    let second = cluster.node_dir(HUNG).join("data/log/00000002.seg");
    cluster.wait_until("the log is recycled past the hung read", || {
        !second.exists()
    })?;
    Ok(took)
}

fn transfer(trial: &mut Trial, file: &'static str) -> Result<Duration> {
    let (cluster, since) = (&trial.cluster, Instant::now());
    trial.hang(Call::Sync, file);
    if file != "audit" {
        cluster.wait_reported(HUNG, "disk_hung", &[HUNG])?;
    }
    let output = cluster.transfer(2);
    if !output.contains("slot 2 is the leader")
        || cluster
            .log(HUNG)
            .contains("transferring leadership, because")
    {
        return Err(format!("the command did not move leadership: {output}"));
    }
    trial.wait_replaced(since)
}

/// An election would need the hung node's vote, so that node must keep serving until a third is back.
fn no_majority(trial: &mut Trial) -> Result<Duration> {
    trial.hang(Call::Sync, "state");
    let cluster = &trial.cluster;
    cluster.signal(2, Signal::STOP)?;
    cluster.wait_reported(HUNG, "disk_hung", &[1])?;
    cluster.wait_until("the leader misses slot 2", || {
        cluster.log(HUNG).contains("slot 2 is unhealthy")
    })?;
    let output = cluster.transfer(1);
    if !output.contains("too few other voters") {
        return Err(format!("the transfer was not refused: {output}"));
    }
    cluster.wait_until("the leader still grants", || trial.grants(HUNG))?;
    cluster.signal(2, Signal::CONT)?;
    trial.wait_replaced(Instant::now())
}

/// A cluster whose leader has its data directory on a FUSE disk.
struct Trial {
    // Dropped first, because the cluster deletes the mount point.
    _mount: fuser::BackgroundSession,
    cluster: Cluster,
    disk: SharedDisk,
}

impl Trial {
    fn start(binary: &Path, nodes: usize, settings: &str) -> Result<Self> {
        let hosts = Vec::from_iter((1..=nodes).map(|it| format!("127.0.2.{it}"))).join(",");
        let mut cluster = Cluster::init_small(binary, nodes, &["--hosts", &hosts])?;
        cluster.add_settings(SETTINGS)?;
        if !settings.is_empty() {
            cluster.add_settings(settings)?;
        }
        let disk = Arc::new(Mutex::new(Device::new()));
        let (data, point) = (
            cluster.node_dir(HUNG).join("data"),
            cluster.root().join("disk"),
        );
        std::fs::create_dir(&point).expect("create mount point");
        let _mount = mount(&disk, &point).map_err(|error| format!("mount: {error}"))?;
        copy_dir(&data, &point.join("data"))?;
        std::fs::remove_dir_all(&data).expect("remove the original");
        std::os::unix::fs::symlink(point.join("data"), data).expect("link the copy");
        let mut this = Self {
            _mount,
            cluster,
            disk,
        };
        this.cluster.start_all()?;
        this.cluster.wait_healthy()?;
        this.cluster.wait_until("the node on FUSE leads", || {
            this.cluster.transfer(HUNG);
            this.grants(HUNG)
        })?;
        Ok(this)
    }

    fn hang(&self, call: Call, file: &'static str) {
        locked(&self.disk).hang = Some((call, file));
    }

    fn grants(&self, slot: usize) -> bool {
        self.cluster.connect(slot).is_ok_and(|mut client| {
            client.send_acquire(&fastrand::u64(..).to_string(), 0, 1);
            matches!(client.try_reply(millis(500)), Ok(Reply::Acquired { .. }))
        })
    }

    /// Appends at least `mib` MiB of entries.
    fn write_log(&self, leader: usize, mib: usize) -> Result {
        let keys = Vec::from_iter((0..256).map(|it| format!("{it:0>128}")));
        let mut client = self.cluster.connect(leader)?;
        for _ in 0..(mib << 20) / (2 * keys.concat().len()) {
            let tokens = client.hold_all(&keys, 60);
            client.release_all(&keys, &tokens);
        }
        Ok(())
    }

    fn load_until_hung(&self) -> Result<Instant> {
        let mut before = Instant::now();
        self.cluster.wait_until("a call hangs", || {
            before = Instant::now();
            self.grants(HUNG);
            locked(&self.disk).has_hung
        })?;
        Ok(before)
    }

    /// Returns how long after `since` another node granted a lock.
    fn wait_replaced(&self, since: Instant) -> Result<Duration> {
        let cluster = &self.cluster;
        cluster.wait_until("another node grants", || {
            // The leader has work to commit meanwhile.
            !self.grants(HUNG) && (1..cluster.slots()).any(|slot| self.grants(slot))
        })?;
        let took = since.elapsed();
        cluster.wait_reported(HUNG, "disk_hung", &[HUNG])?;
        (took <= RECOVERY_MAX)
            .then_some(took)
            .ok_or(format!("the recovery took {took:?}"))
    }
}

impl Drop for Trial {
    fn drop(&mut self) {
        // A process cannot exit during a FUSE call, and its open files would keep the mount busy.
        locked(&self.disk).hang = None;
        let _ = self.cluster.kill(HUNG);
    }
}
