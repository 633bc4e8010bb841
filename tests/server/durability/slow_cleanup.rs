//! Every close, unlink and munmap of a data file takes 3 s, and neither a client nor an election shows it.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use tempfile::TempDir;
use ticketing_harness::process::{binary, stdout_of, temp_dir};
use ticketing_harness::{
    Cluster, Options, RawClient, Result, Server, Signal, millis, repeat_until, secs,
};

/// Shorter than one delayed call, and longer than a busy machine's hiccups.
const STALL_MAX: Duration = millis(2_500);
/// Covers several rounds of delayed calls.
const OBSERVATION: Duration = secs(7);
/// Each snapshot frees more segments than are kept for reuse, so some are unlinked.
const LOG: [&str; 3] = [
    "segment_bytes = 1048576",
    "snapshot_log_bytes = 2097152",
    "retired_segments_max = 1",
];
/// Both timeouts are below the delay, but allow for a busy machine.
const DISK_TIMEOUT: &str = "disk_timeout_ms = 2000";
const ELECTION_TIMEOUT: &str = "election_timeout_ms = 1000";

/// The library built from `slow_cleanup.c`, and its files.
struct Shim(TempDir);

impl Shim {
    fn new() -> Self {
        let shim = Self(temp_dir());
        let source = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/tests/server/durability/slow_cleanup.c"
        );
        let define = format!("-DDIR_PATH=\"{}\"", shim.0.path().display());
        let mut command = Command::new("cc");
        command.args(["-shared", "-fPIC", &define, source, "-ldl", "-o"]);
        stdout_of(command.arg(shim.library())).expect("compile slow_cleanup.c");
        shim
    }

    fn library(&self) -> PathBuf {
        self.0.path().join("slow_cleanup.so")
    }

    fn start_delays(&self) {
        fs::write(self.0.path().join("slow"), "").expect("create the switch");
    }

    fn calls(&self) -> String {
        fs::read_to_string(self.0.path().join("calls")).unwrap_or_default()
    }

    /// Whether segments and snapshots have been both closed and unlinked.
    fn has_delayed_every_kind(&self) -> bool {
        let calls = self.calls();
        let has =
            |call, file| (calls.lines()).any(|line| line.contains(call) && line.contains(file));
        [".seg", ".snap"]
            .into_iter()
            .all(|file| has("close", file) && has("unlink", file))
    }

    fn assert_no_executor_was_delayed(&self) {
        let calls = self.calls();
        let is_executor = |line: &&str| line.starts_with("consensus") || line.starts_with("shard");
        assert_eq!(calls.lines().find(is_executor), None);
    }
}

/// Appends about 40 kB to the log, and pauses. Every call must succeed promptly.
fn load(client: &mut RawClient, lease_s: u8) {
    let keys = Vec::from_iter((0..100).map(|number| format!("{number:0128}")));
    let began = Instant::now();
    let tokens = client.hold_all(&keys, lease_s);
    client.release_all(&keys, &tokens);
    assert!(began.elapsed() < STALL_MAX, "took {:?}", began.elapsed());
    std::thread::sleep(millis(30).saturating_sub(began.elapsed()));
}

fn assert_healthy(log: &str) {
    for symptom in ["made no progress", "executor stalled"] {
        assert!(!log.contains(symptom), "{log}");
    }
}

#[test]
#[ignore = "slow: make slow-tests"]
fn a_cluster_keeps_its_leader_and_brings_a_follower_up_to_date() -> Result {
    let (shim, mut cluster) = (Shim::new(), Cluster::create()?);
    for line in LOG {
        cluster.add_settings(&format!("log.{line}"))?;
    }
    cluster.add_settings(&format!("raft.{DISK_TIMEOUT}\nraft.{ELECTION_TIMEOUT}"))?;
    cluster.env = vec![("LD_PRELOAD".into(), shim.library().display().to_string())];
    cluster.start_all()?;
    let leader = cluster.leader()?;
    let follower = (leader + 1) % 3;
    let term = cluster.terms()[leader];
    let mut client = cluster.connect(leader)?;
    let snapshots = |cluster: &Cluster| cluster.log(leader).matches("snapshot written").count();

    // A restart would spend minutes in recovery, which closes each file that it checks.
    cluster.signal(follower, Signal::STOP)?;
    shim.start_delays();
    // Four snapshots cover more log than a leader keeps for a follower that merely lags.
    repeat_until("the log is compacted", || {
        load(&mut client, 60);
        snapshots(&cluster) >= 4
    });
    cluster.signal(follower, Signal::CONT)?;
    let commit = |slot| cluster.status_field(slot, "commit_index");
    let (target, began) = (commit(leader), Instant::now());
    repeat_until("the follower has caught up", || {
        load(&mut client, 60);
        began.elapsed() > OBSERVATION && commit(follower) > target && shim.has_delayed_every_kind()
    });

    assert!(
        cluster
            .log(follower)
            .contains("installing the leader's snapshot")
    );
    assert_eq!(cluster.terms(), [term; 3]);
    shim.assert_no_executor_was_delayed();
    cluster.logs().for_each(|(_, log)| assert_healthy(&log));
    Ok(())
}

#[test]
#[ignore = "slow: make slow-tests"]
fn a_single_node_keeps_granting_and_stops() {
    let shim = Shim::new();
    let preload = format!("LD_PRELOAD={}", shim.library().display());
    let launcher = vec!["env".into(), preload.into(), binary().into()];
    let sections = format!("[log]\n{}\n[raft]\n{DISK_TIMEOUT}\n", LOG.join("\n"));
    let mut server = Server::start(Options::shards(2).launcher(launcher).sections(&sections));
    let mut client = RawClient::connect(server.address);
    shim.start_delays();
    let began = Instant::now();
    repeat_until("every kind of call has been delayed", || {
        // A longer lease is granted only after the lease-bound file has been written.
        load(&mut client, 10 + began.elapsed().as_secs() as u8);
        began.elapsed() > OBSERVATION && shim.has_delayed_every_kind()
    });
    assert_healthy(&server.stderr());
    drop(client);
    server.terminate();
    let (status, log) = server.wait_exit();
    assert!(status.success(), "{log}");
    shim.assert_no_executor_was_delayed();
}
