//! Restarts neither extend a lease nor end it early.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::Value;
use ticketing_harness::admin::http_get;
use ticketing_harness::process::binary;
use ticketing_harness::{Cluster, Options, RawClient, Server, millis, secs, wait_for, wait_until};
use ticketing_protocol::Reply;

use super::{Machine, hold_new, kill_all, try_hold};

const LEASE_S: u8 = 3;
/// The pause between restarts. A lease that each restart renewed would never expire.
const UPTIME: Duration = millis(400);
/// How far a node may understate the age of a lease. A renewed lease is younger than that.
const TOLERANCE: Duration = secs(1);
const SET: [&str; 4] = ["a", "b", "c", "d"];

/// The period in which a lease began.
struct Grant {
    key: String,
    requested: Instant,
    replied: Instant,
}

impl Grant {
    fn of(acquire: impl FnOnce() -> String) -> Self {
        let requested = Instant::now();
        Self {
            key: acquire(),
            requested,
            replied: Instant::now(),
        }
    }

    /// Waits until a renewed lease could be told from the original.
    fn let_age(&self) {
        sleep((TOLERANCE * 3 / 2).saturating_sub(self.replied.elapsed()));
    }

    /// The lease's age according to a node, which must never overstate it.
    fn age(&self, admin: SocketAddr) -> Option<Duration> {
        let text = http_get(admin, &format!("/locks?key={}", self.key)).ok()?;
        let locks: Value = serde_json::from_str(&text).ok()?;
        let age = millis(locks[0]["held_ms"].as_u64()?);
        assert!(
            age <= self.requested.elapsed() + millis(5),
            "{age:?} is too old"
        );
        Some(age)
    }

    #[track_caller]
    fn assert_known(&self, admin: SocketAddr) {
        wait_until("the node knows the age of the lease", || {
            let elapsed = self.replied.elapsed();
            self.age(admin)
                .is_some_and(|age| age + TOLERANCE >= elapsed)
        });
    }
}

fn hold(server: &Server) -> Grant {
    Grant::of(|| {
        RawClient::connect(server.address).hold("key", 250);
        "key".to_owned()
    })
}

/// Abandons a key and a key set, and restarts nodes until both have expired. The closure restarts a
/// node if its first argument is set, and then tries to acquire the keys.
fn expire_despite(mut restart_and_try: impl FnMut(bool, &[&str]) -> bool) {
    let requested = Instant::now();
    let mut held = vec![&["key"][..], &SET];
    for keys in &held {
        wait_until("the keys are granted", || restart_and_try(false, keys));
    }
    wait_until("the leases expire", || {
        restart_and_try(true, &["other"]);
        sleep(UPTIME);
        held.retain(|keys| !restart_and_try(false, keys));
        assert!(
            held.len() == 2 || requested.elapsed() >= secs(LEASE_S.into()),
            "a lease expired early"
        );
        held.is_empty()
    });
}

#[test]
fn expire_on_a_crash_looping_single_node() {
    let mut server = Server::start(Options::shards(2));
    expire_despite(|restarts, keys| {
        if restarts {
            server.kill();
            server.restart();
        }
        let mut client = RawClient::connect(server.address);
        let reply = match keys {
            [key] => client.acquire(key, 0, LEASE_S),
            _ => client.acquire_set(keys, 0, LEASE_S),
        };
        matches!(reply, Reply::Acquired { .. } | Reply::SetAcquired { .. })
    });
}

#[test]
#[ignore = "slow: make slow-tests"]
fn expire_during_a_rolling_restart() {
    let (mut cluster, mut slots) = (Cluster::start().unwrap(), (0..3).cycle());
    expire_despite(|restarts, keys| {
        if restarts && let Some(slot) = slots.next() {
            cluster.kill(slot).unwrap();
            cluster.start_node(slot).unwrap();
        }
        try_hold(&cluster, keys, LEASE_S).is_some()
    });
}

#[test]
fn outlast_a_restart_of_all_nodes() {
    let mut cluster = Cluster::start().unwrap();
    let grant = Grant::of(|| hold_new(&cluster, 250).0);
    kill_all(&mut cluster);
    grant.let_age();
    cluster.start_all().unwrap();
    wait_until("a leader knows the age of the lease", || {
        let (leader, elapsed) = (cluster.leader().unwrap(), grant.replied.elapsed());
        grant
            .age(cluster.admin(leader))
            .is_some_and(|age| age + TOLERANCE >= elapsed)
    });
}

#[test]
fn outlast_a_restart_from_a_snapshot() {
    let log = "[log]\nsegment_bytes = 65536\nsnapshot_log_entries = 16\n";
    let mut server = Server::start(Options::shards(2).sections(log));
    let grant = hold(&server);
    let keys: Vec<String> = (0..20).map(|number| number.to_string()).collect();
    RawClient::connect(server.address).hold_all(&keys, 250);
    wait_until("a snapshot is written", || server.metric("snapshots") > 0);
    server.kill();
    grant.let_age();
    server.restart();
    grant.assert_known(server.admin);
}

#[test]
#[ignore = "slow: make slow-tests"]
fn reach_a_rebooted_follower_that_installs_a_snapshot() {
    let machine = Machine::new();
    let mut cluster = Cluster::create_by(&machine.binary(), &[]).unwrap();
    cluster
        .add_settings("log.snapshot_log_entries = 16\nraft.fit_to_lead_after_ms = 0")
        .unwrap();
    cluster.start_all().unwrap();
    hold_new(&cluster, 250);
    let follower = (cluster.leader().unwrap() + 1) % 3;
    cluster.kill(follower).unwrap();
    let grant = Grant::of(|| hold_new(&cluster, 250).0);
    grant.let_age();
    (0..40).for_each(|_| drop(hold_new(&cluster, 250)));
    sleep(TOLERANCE * 3 / 2);
    machine.reboot();
    cluster.start_node(follower).unwrap();
    wait_until("the follower leads and knows the age of the lease", || {
        let elapsed = grant.replied.elapsed();
        if !cluster.is_leader(follower) {
            cluster.transfer(follower);
        }
        grant
            .age(cluster.admin(follower))
            .is_some_and(|age| age + TOLERANCE >= elapsed)
    });
}

#[test]
fn ignore_the_wall_clock_and_start_over_after_a_reboot() {
    let machine = Machine::new();
    let mut server = Server::start(machine.options());
    let grant = hold(&server);
    server.kill();
    grant.let_age();
    machine.set_year(Some(2090));
    server.restart();
    grant.assert_known(server.admin);
    server.kill();
    machine.reboot();
    let rebooted = Instant::now();
    server.restart();
    let age = wait_for("the lock is listed", || grant.age(server.admin));
    assert!(
        age <= rebooted.elapsed() + millis(5),
        "an earlier boot's clock was used"
    );
}

#[test]
fn ignore_a_time_namespace() {
    let mut unshare = vec!["unshare", "--time", "--boottime=100", "--monotonic=100"];
    // In a user namespace, root could not reach a binary in another user's home directory.
    if !rustix::process::geteuid().is_root() {
        unshare.push("--map-root-user");
    }
    let probe = Command::new(unshare[0])
        .args(&unshare[1..])
        .arg("true")
        .output();
    if !probe.is_ok_and(|output| output.status.success()) {
        return ticketing_harness::skip("this system does not allow time namespaces");
    }
    let mut server = Server::start(Options::shards(2));
    let grant = hold(&server);
    server.kill();
    grant.let_age();
    let mut launcher = Vec::from_iter(unshare.into_iter().map(OsString::from));
    launcher.push(binary().into());
    let shifted = Server::start(
        Options::shards(2)
            .data_dir(server.data_dir())
            .launcher(launcher),
    );
    // On older kernels, `exec` does not enter the namespace, and the server cannot read its offset.
    if !shifted.stderr().contains("timens_offsets") {
        grant.assert_known(shifted.admin);
    }
}
