//! Hangs or delays one kind of call on some of a node's files, and `status` must name the disk. Another node
//! must take over if that helps. If it does not, the verdict on the disk must do no harm.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ticketing_harness::admin::readyz;
use ticketing_harness::process::copy_dir;
use ticketing_harness::{Cluster, Result, Signal, millis, network, secs};
use ticketing_protocol::Reply;

use crate::fuse::{Call, Device, SharedDisk, locked, mount};

/// From the first hung call until another node grants a lock.
const RECOVERY_MAX: Duration = secs(15);
/// Longer than a leader takes to give way.
const OBSERVATION: Duration = secs(15);
/// The slot of the leader whose disk hangs.
const HUNG: usize = 0;
const SETTINGS: &str = "shards = 1
limits.queue_delay_ms = 60000
log.segment_bytes = 1048576
log.retired_segments_max = 2
log.scrub_interval_ms = 3600000
raft.fit_to_lead_after_ms = 0";
const SNAPSHOTS: &str = "log.snapshot_log_bytes = 262144";
const OLD_ENTRIES: &str = "log.snapshot_log_bytes = 16777216";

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
    network::enter()?;
    let mut count = 0;
    let mut case = |name: &str, nodes, settings, body: &dyn Fn(&mut Trial) -> Result<Duration>| {
        if name.contains(only) {
            let took = Trial::start(binary, nodes, settings).and_then(|mut it| body(&mut it));
            let took = took.map_err(|error| format!("{name}: {error}"))?;
            println!("{name}: recovered within {took:.1?}");
            count += 1;
        }
        Result::<()>::Ok(())
    };
    case("state file", 5, "", &state_file)?;
    case("read for a peer", 3, OLD_ENTRIES, &read_for_a_peer)?;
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
    for files in [&["state"][..], &["state", "lock"]] {
        let name = format!("broken link, {}", files.join(" and "));
        case(&name, 3, "", &|trial| broken_link(trial, files))?;
    }
    case("broken link, drain", 3, "", &drain_over_a_broken_link)?;
    for (call, dir) in [
        (Call::Unlink, "log"),
        (Call::Close, ""),
        (Call::Sync, "snapshots"),
    ] {
        let name = format!("slow everywhere, {call:?} *{dir}*");
        case(&name, 3, SNAPSHOTS, &|trial| {
            slow_everywhere(trial, call, dir)
        })?;
    }
    case("slow reads everywhere", 5, OLD_ENTRIES, &|trial| {
        let took = slow_reads(trial)?;
        trial.stop();
        let never_judges = format!("{OLD_ENTRIES}\nraft.disk_timeout_ms = 30000");
        let baseline = slow_reads(&mut Trial::start(binary, 5, &never_judges)?)?;
        println!("without verdicts on the disks, no grant for {baseline:.1?}");
        check_recovery(took, RECOVERY_MAX.max(2 * baseline))
    })?;
    for (call, file) in [(Call::Write, ".seg"), (Call::Statfs, "")] {
        let name = format!("consensus runs on, {call:?} *{file}*");
        case(&name, 3, "", &|trial| consensus_runs_on(trial, call, file))?;
    }
    case("appends everywhere", 3, "", &appends_everywhere)?;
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
    trial.hang(Call::Sync, "lock");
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

/// The leader could not vote, and the followers cannot elect one of them by themselves.
fn broken_link(trial: &mut Trial, files: &[&'static str]) -> Result<Duration> {
    network::drop_packets(1, 2)?;
    network::drop_packets(2, 1)?;
    files.iter().for_each(|file| trial.hang(Call::Sync, file));
    // The leader writes its state file when a voter is absent.
    let cluster = &trial.cluster;
    cluster.signal(2, Signal::STOP)?;
    cluster.wait_reported(HUNG, "disk_hung", &[HUNG])?;
    cluster.signal(2, Signal::CONT)?;
    let took = check_recovery(trial.longest_outage(|_| Ok(()))?, OBSERVATION / 2)?;
    let output = cluster.transfer(1);
    if !output.contains("too few other voters") {
        return Err(format!("the transfer was not refused: {output}"));
    }
    Ok(took)
}

/// A steady leader does not write its state file, so nothing has shown that it could not vote.
fn drain_over_a_broken_link(trial: &mut Trial) -> Result<Duration> {
    network::drop_packets(1, 2)?;
    trial.hang(Call::Sync, "state");
    trial.longest_outage(|_| Ok(()))?;
    let admin = trial.cluster.admin(HUNG).to_string();
    match trial.cluster.command(&["drain", "--admin", &admin]) {
        Err(error) if error.contains("too few other voters") => {}
        other => return Err(format!("the drain was not refused: {other:?}")),
    }
    check_recovery(trial.longest_outage(|_| Ok(()))?, OBSERVATION / 2)
}

/// No grant waits for these calls. Every node must stay ready.
fn slow_everywhere(trial: &mut Trial, call: Call, dir: &'static str) -> Result<Duration> {
    // Only a log that shrinks deletes segments.
    trial.delay_everywhere(Call::Sync, "snapshots", Duration::MAX);
    trial.write_log(HUNG, 5)?;
    trial.delay_everywhere(call, dir, secs(3));
    let (cluster, terms) = (&trial.cluster, trial.cluster.terms());
    let (began, mut took) = (Instant::now(), Duration::ZERO);
    // A node deletes segments only when its current one fills up, which can take two observations.
    while took.is_zero() || !trial.disks.iter().all(|disk| locked(disk).has_hung) {
        if began.elapsed() > 4 * OBSERVATION {
            return Err("inconclusive: no such call was made".to_owned());
        }
        took = took.max(
            trial.longest_outage(|slot| match readyz(cluster.admin(slot)) {
                Some((200, _)) => Ok(()),
                other => Err(format!("/readyz of slot {slot} says {other:?}")),
            })?,
        );
    }
    match cluster.terms() == terms {
        true => check_recovery(took, OBSERVATION / 2),
        false => Err("leadership moved to a disk that is just as slow".to_owned()),
    }
}

/// Two nodes need old entries, and a third stops. Any leader's reads would be just as slow.
fn slow_reads(trial: &mut Trial) -> Result<Duration> {
    for slot in [3, 4] {
        trial.cluster.kill(slot)?;
    }
    trial.write_log(HUNG, 9)?;
    for disk in &trial.disks[..3] {
        let mut disk = locked(disk);
        (disk.hangs, disk.hang_max) = (vec![(Call::Read, ".seg")], secs(8));
    }
    for slot in [3, 4] {
        trial.cluster.spawn(slot)?;
    }
    let since = trial.load_until_hung()?;
    let term = trial.cluster.terms()[HUNG];
    trial.cluster.kill(2)?;
    while !(0..2).any(|slot| trial.grants(slot)) && since.elapsed() < secs(300) {
        std::thread::sleep(millis(100));
    }
    // The page cache keeps what an earlier term has read, so the time alone would hide this.
    match trial.cluster.terms()[HUNG] > term.map(|term| term + 2) {
        true => Err("leadership went round".to_owned()),
        false => Ok(since.elapsed()),
    }
}

/// A disk that gets slower and slower must not block the consensus thread, also when a segment fills up.
fn consensus_runs_on(trial: &mut Trial, call: Call, file: &'static str) -> Result<Duration> {
    let (cluster, terms) = (&trial.cluster, trial.cluster.terms());
    for (delay, length) in [(millis(50), secs(2)), (secs(3), OBSERVATION)] {
        trial.delay_everywhere(call, file, delay);
        let began = Instant::now();
        while began.elapsed() < length {
            trial.grants(HUNG);
        }
    }
    trial.delay_everywhere(call, file, Duration::ZERO);
    let since = Instant::now();
    if (0..3).any(|slot| cluster.log(slot).contains("executor stalled")) || cluster.terms() != terms
    {
        return Err("the disk blocked a consensus thread".to_owned());
    }
    cluster.wait_until("the leader grants", || trial.grants(HUNG))?;
    Ok(since.elapsed())
}

/// No node can serve, so none may stay ready.
fn appends_everywhere(trial: &mut Trial) -> Result<Duration> {
    trial.delay_everywhere(Call::Write, "", Duration::MAX);
    let cluster = &trial.cluster;
    let all_say =
        |code| (0..3).all(|slot| readyz(cluster.admin(slot)).is_some_and(|it| it.0 == code));
    cluster.wait_until("no idle node is ready", || all_say(503))?;
    trial.delay_everywhere(Call::Write, "", Duration::ZERO);
    let since = Instant::now();
    cluster.wait_until("a node grants", || {
        all_say(200) && (0..3).any(|slot| trial.grants(slot))
    })?;
    check_recovery(since.elapsed(), RECOVERY_MAX)
}

fn check_recovery(took: Duration, limit: Duration) -> Result<Duration> {
    (took <= limit)
        .then_some(took)
        .ok_or(format!("no grant for {took:?}"))
}

/// A cluster whose data directories are on FUSE disks.
struct Trial {
    // Dropped first, because the cluster deletes the mount points.
    _mounts: Vec<fuser::BackgroundSession>,
    cluster: Cluster,
    disks: Vec<SharedDisk>,
}

impl Trial {
    fn start(binary: &Path, nodes: usize, settings: &str) -> Result<Self> {
        let hosts = Vec::from_iter((0..nodes).map(network::host)).join(",");
        let mut cluster = Cluster::init_small(binary, nodes, &["--hosts", &hosts])?;
        cluster.add_settings(SETTINGS)?;
        if !settings.is_empty() {
            cluster.add_settings(settings)?;
        }
        let disks = Vec::from_iter((0..nodes).map(|_| Arc::new(Mutex::new(Device::new()))));
        let mut _mounts = Vec::new();
        for (slot, disk) in disks.iter().enumerate() {
            let data = cluster.node_dir(slot).join("data");
            let point = cluster.root().join(format!("disk-{slot}"));
            std::fs::create_dir(&point).expect("create mount point");
            _mounts.push(mount(disk, &point).map_err(|error| format!("mount: {error}"))?);
            copy_dir(&data, &point.join("data"))?;
            std::fs::remove_dir_all(&data).expect("remove the original");
            std::os::unix::fs::symlink(point.join("data"), data).expect("link the copy");
        }
        let mut this = Self {
            _mounts,
            cluster,
            disks,
        };
        this.cluster.start_all()?;
        this.cluster.wait_healthy()?;
        this.cluster.wait_until("slot 0 leads", || {
            this.cluster.transfer(HUNG);
            this.grants(HUNG)
        })?;
        Ok(this)
    }

    fn hang(&self, call: Call, file: &'static str) {
        locked(&self.disks[HUNG]).hangs.push((call, file));
    }

    /// Replaces every node's fault.
    fn delay_everywhere(&self, call: Call, file: &'static str, delay: Duration) {
        for disk in &self.disks {
            let mut disk = locked(disk);
            (disk.hangs, disk.hang_max, disk.has_hung) = (vec![(call, file)], delay, false);
        }
    }

    /// The longest time without a grant during [`OBSERVATION`]. Keeps calling `check` with each slot.
    fn longest_outage(&self, check: impl Fn(usize) -> Result) -> Result<Duration> {
        let (began, slots) = (Instant::now(), 0..self.cluster.slots());
        let (mut granted, mut longest) = (began, Duration::ZERO);
        while began.elapsed() < OBSERVATION {
            let has_granted = slots.clone().any(|slot| self.grants(slot));
            longest = longest.max(granted.elapsed());
            if has_granted {
                granted = Instant::now();
            }
            slots.clone().try_for_each(&check)?;
            std::thread::sleep(millis(200));
        }
        Ok(longest)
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
            locked(&self.disks[HUNG]).has_hung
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
        check_recovery(took, RECOVERY_MAX)
    }

    fn stop(&mut self) {
        network::heal().expect("remove the partitions");
        for (slot, disk) in self.disks.iter().enumerate() {
            // A process cannot exit during a FUSE call, and its open files would keep the mount busy.
            locked(disk).hangs.clear();
            let _ = self.cluster.kill(slot);
        }
    }
}

impl Drop for Trial {
    fn drop(&mut self) {
        self.stop();
    }
}
