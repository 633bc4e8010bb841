//! `--chaos` against real clusters, and `merge` of concurrent runs.

use std::net::SocketAddr;

use serde_json::Value;
use ticketing_harness::fake::{FakeServer, grant_all};
use ticketing_harness::process::binary;
use ticketing_harness::usage::is_alive;
use ticketing_harness::{Cluster, Memlock, Options, Server, Signal, secs, time_limit};
use ticketing_loadgen::connect::Target;

use crate::{against, assert_stderr, interrupt, loadgen, parse, wait_for_progress};

#[test]
#[ignore = "slow: make slow-tests"]
fn sale_survives_failover_and_cleans_up() {
    // Under the usual memlock limit, each node defaults to at most four shards.
    let _memlock = Memlock::reserve(3 * (4 + 1));
    let dir = tempfile::tempdir().unwrap();
    let output = loadgen("sale --buyers 500 --seconds 1 --hold 5 --failed-at-most 0 --chaos")
        .args(["--half-life", "0.5", "--chaos-at", "0.3"])
        .arg(format!(
            "--stall-at-most={}",
            time_limit(secs(3)).as_millis()
        ))
        .args(["--json", "-", "--local-cluster"])
        .arg(binary())
        .env("TMPDIR", dir.path())
        .output()
        .unwrap();
    let report = parse(&output, 0);
    assert_eq!(report["violations"], 0, "{report}");
    assert_eq!(report["sale"]["buyers"], 500, "{report}");
    assert_eq!(report["service"]["nodes"], 3);
    assert_eq!(report["service"]["durability"], "sync");
    assert!(
        report["failover"]["gap_ms"].as_f64() > Some(1.0),
        "{report}"
    );
    let waiting = &report["failover"]["waiting"];
    assert_stderr(
        &output,
        0,
        &format!("leader killed while {waiting} acquires"),
    );
    assert_stderr(&output, 0, "Dashboard of slot");
    assert_stderr(&output, 0, "is the new leader");

    assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 0);
    let processes = procfs::process::all_processes().unwrap();
    for args in processes.flat_map(|process| process?.cmdline()) {
        let is_node = args.concat().contains(dir.path().to_str().unwrap());
        assert!(!is_node, "a node is still running: {args:?}");
    }
}

#[test]
fn failed_start_quotes_the_nodes_log() {
    let mut cluster = Cluster::create().unwrap();
    cluster.add_settings("no_such_setting = 1").unwrap();
    let error = cluster.start_all().unwrap_err();
    assert!(error.contains("exited during startup"), "{error}");
    assert!(error.contains("no_such_setting"), "{error}");
}

#[test]
fn chaos_kills_only_the_leader() {
    let cluster = Cluster::start().unwrap();
    let (target, pids) = (Target::from_cluster(&cluster).unwrap(), cluster.pids());
    let run = |extra: &str| {
        loadgen("steady --rate 200 --warm-up 0 --seconds 1 --json - --chaos")
            .args(["--connect", &target.addresses.join(","), extra])
            .arg("--identity")
            .args(&target.identity)
            .arg("--token-file")
            .args(&target.token_file)
            .args(pids.iter().map(|pid| format!("--pids={pid}")))
            .output()
            .unwrap()
    };
    let output = run("--stall-at-most=0");
    assert_stderr(&output, 1, "--stall-at-most is 0");
    let killed = parse(&output, 1)["failover"]["slot"].as_u64().unwrap();
    let dead: Vec<_> = (0..3).filter(|&slot| !is_alive(pids[slot])).collect();
    assert_eq!(dead, [killed as usize]);

    // A fourth PID for three nodes is a usage error.
    assert_stderr(&run(&format!("--pids={}", u32::MAX)), 2, "--pids");
}

/// Runs two `loadgen` processes concurrently, checks that both succeed, and merges their reports.
pub fn merge_two(address: SocketAddr, args: &str, prefixes: [&str; 2], exit_code: i32) -> Value {
    let dir = tempfile::tempdir().unwrap();
    let mut children = [0, 1].map(|n| {
        let args = format!(
            "{args} --seconds 600 --prefix {} --history {n}",
            prefixes[n]
        );
        against(address, &args).current_dir(&dir).spawn().unwrap()
    });
    for child in &mut children {
        wait_for_progress(child, " s left");
    }
    let mut acquires = 0;
    for (n, child) in children.into_iter().enumerate() {
        let report = interrupt(child, Signal::INT);
        acquires += report["acquire"]["count"].as_u64().unwrap();
        std::fs::write(dir.path().join(format!("{n}.json")), report.to_string()).unwrap();
    }
    let mut merge = loadgen("merge 0.json 1.json --json merged.json");
    let output = merge.current_dir(&dir).output().unwrap();
    assert_eq!(output.status.code(), Some(exit_code), "{output:?}");
    let json = std::fs::read(dir.path().join("merged.json")).unwrap();
    let report: Value = serde_json::from_slice(&json).unwrap();
    assert_eq!(report["acquire"]["count"], acquires, "{report}");
    report
}

#[test]
#[ignore = "slow: make slow-tests"]
fn merge_cross_checks_shared_keys() {
    let server = Server::start(Options::in_memory());
    let report = merge_two(server.address, "hot-key --tasks 10", ["k", "k"], 0);
    assert_eq!(report["violations"], 0, "{report}");
    let checked = report["checked"].to_string();
    assert!(checked.contains("across processes: mutual exclusion"));
}

#[tokio::test(flavor = "multi_thread")]
async fn merge_detects_overlap_between_processes() {
    // Each loadgen process runs one task, so only their merged histories can show two holders at
    // once.
    let server = FakeServer::single(grant_all()).await;
    let args = "uncontended --tasks 1 --hold 50 --connections 1";
    let examples = merge_two(server.address, args, ["k", "k"], 1)["violation_examples"].to_string();
    assert!(examples.contains("across processes: overlap"), "{examples}");
    merge_two(server.address, args, ["k", "other"], 0);
}
