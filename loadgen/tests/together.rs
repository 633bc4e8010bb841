//! Clusters whose leader dies, and several processes at once: the real programs.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::AtomicBool;

use serde_json::Value;
use tempfile::TempDir;
use ticketing_harness::fake::{FakeServer, grant_all};
use ticketing_harness::process::binary;
use ticketing_harness::{Options, Server};
use ticketing_loadgen::local::LocalCluster;

fn loadgen(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_loadgen"));
    command.args(args).env_remove("TICKETING_CLIENT_TOKEN");
    command
}

fn json(output: &Output) -> Value {
    let report = serde_json::from_slice(&output.stdout);
    report.unwrap_or_else(|_| panic!("no JSON: {output:?}"))
}

/// Whether a process runs; one that nobody has asked how it ended does not.
fn runs(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let state = stat.rsplit(')').next().unwrap_or_default().trim_start();
    !state.is_empty() && !state.starts_with('Z')
}

/// The processes whose command line has that in it.
fn processes_with(text: &str) -> usize {
    let all = std::fs::read_dir("/proc").expect("it is there").flatten();
    let has_it = |path: PathBuf| {
        let line = std::fs::read(path.join("cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&line).contains(text)
    };
    all.filter(|entry| has_it(entry.path())).count()
}

#[test]
fn a_sale_goes_on_when_the_leader_dies_and_nothing_is_left_behind() {
    let folder = tempfile::tempdir().expect("a folder");
    let output = loadgen(&["sale", "--buyers", "2000", "--seconds", "4", "--hold", "5"])
        .args([
            "--wait",
            "3",
            "--lease",
            "4",
            "--chaos",
            "--gap-at-most",
            "3000",
        ])
        .args(["--json", "-", "--local-cluster"])
        .arg(binary())
        .env("TMPDIR", folder.path())
        .output()
        .expect("it runs");
    let (report, story) = (json(&output), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{story}\n{report}");
    assert_eq!(report["violations"], 0, "{report}");
    assert_eq!(report["sale"]["buyers"], 2_000, "{report}");
    assert_eq!(report["service"]["nodes"], 3);
    assert_eq!(report["service"]["durability"], "sync");
    let failover = &report["failover"];
    assert!(failover["gap_ms"].as_f64() > Some(1.0), "{report}");
    assert!(story.contains("Killing the leader now: slot"), "{story}");
    assert!(story.contains("leads now"), "{story}");
    let left = std::fs::read_dir(folder.path()).expect("it is there");
    assert_eq!(left.count(), 0, "its folder is gone");
    let name = folder.path().to_string_lossy().into_owned();
    assert_eq!(processes_with(&name), 0, "its nodes are gone");
}

#[test]
fn of_the_processes_it_is_told_of_it_kills_the_leaders_alone() {
    let cluster = LocalCluster::start(binary(), &AtomicBool::new(true)).expect("it starts");
    let pids: Vec<u32> = (0..3).filter_map(|slot| cluster.pid(slot)).collect();
    let told: Vec<String> = pids.iter().map(u32::to_string).collect();
    let addresses = cluster.addresses();
    let run = |more: &[&str]| {
        loadgen(&[
            "steady",
            "--rate",
            "200",
            "--warm-up",
            "0",
            "--seconds",
            "2",
        ])
        .args(["--connect", &addresses.client_addrs.join(",")])
        .args([
            "--identity",
            &addresses.identity_fingerprint,
            "--token-file",
        ])
        .arg(cluster.token_file())
        .args(["--wait", "3", "--lease", "5", "--json", "-"])
        .args(["--chaos", "--pids", &told.join(",")])
        .args(more)
        .output()
        .expect("it runs")
    };
    // No gap is that short, so the run fails, and says by how much.
    let output = run(&["--gap-at-most", "0"]);
    let told = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{told}");
    assert!(told.contains("--gap-at-most is 0"), "{told}");
    let report = json(&output);
    let killed = report["failover"]["slot"].as_u64().expect("a slot") as usize;
    let dead: Vec<usize> = (0..3).filter(|slot| !runs(pids[*slot])).collect();
    assert_eq!(dead, [killed], "{report}");
    // A process that is gone already is told before anything begins.
    let output = run(&["--pids", &u32::MAX.to_string()]);
    assert_eq!(output.status.code(), Some(2), "{output:?}");
}

/// Two of them at the same time, with their results and histories in that folder.
fn two(folder: &Path, address: &str, args: &[&str], prefixes: [&str; 2]) -> [PathBuf; 2] {
    let result = |name: &str| folder.join(format!("{name}.json"));
    let start = |name: &str, prefix: &str| -> Child {
        loadgen(args)
            .args(["--connect", address, "--warm-up", "0", "--seconds", "2"])
            .args(["--prefix", prefix, "--json"])
            .arg(result(name))
            .arg("--history")
            .arg(folder.join(format!("{name}.history")))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("it starts")
    };
    let children = [start("a", prefixes[0]), start("b", prefixes[1])];
    for mut child in children {
        assert!(
            child.wait().expect("it ends").success(),
            "each is right by itself"
        );
    }
    [result("a"), result("b")]
}

fn merged(results: &[PathBuf]) -> (Option<i32>, Value) {
    let output = loadgen(&["merge", "--json", "-"]).args(results).output();
    let output = output.expect("it runs");
    (output.status.code(), json(&output))
}

#[test]
fn two_processes_that_share_keys_are_checked_together() {
    let server = Server::start(Options::in_memory());
    let folder = TempDir::new().expect("a folder");
    let args = ["hot-key", "--tasks", "10"];
    let results = two(
        folder.path(),
        &server.address.to_string(),
        &args,
        ["k", "k"],
    );
    let (code, report) = merged(&results);
    assert_eq!(
        (code, &report["violations"]),
        (Some(0), &Value::from(0)),
        "{report}"
    );
    let count = |path: &PathBuf| {
        let text = std::fs::read_to_string(path).expect("it is there");
        let one: Value = serde_json::from_str(&text).expect("JSON");
        one["acquire"]["count"].as_u64().expect("a count")
    };
    let sum: u64 = results.iter().map(count).sum();
    assert_eq!(report["acquire"]["count"].as_u64(), Some(sum), "{report}");
    assert!(
        report["checked"]
            .to_string()
            .contains("between the processes: one holder")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn what_no_process_can_see_alone_is_found_together() {
    // It gives one key to both, and each holds it alone as far as it knows.
    let server = FakeServer::single(grant_all()).await;
    let folder = TempDir::new().expect("a folder");
    let address = server.address.to_string();
    let args = [
        "uncontended",
        "--tasks",
        "1",
        "--hold",
        "50",
        "--connections",
        "1",
    ];
    let (shared, apart) = tokio::task::spawn_blocking(move || {
        let shared = merged(&two(folder.path(), &address, &args, ["k", "k"]));
        (
            shared,
            merged(&two(folder.path(), &address, &args, ["k", "other"])),
        )
    })
    .await
    .expect("it ends");
    assert_eq!(shared.0, Some(1), "{}", shared.1);
    let told = shared.1["violations_told"].to_string();
    assert!(told.contains("between processes: overlap"), "{told}");
    assert_eq!(apart.0, Some(0), "{}", apart.1);
}
