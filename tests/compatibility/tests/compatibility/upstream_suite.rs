//! Runs the published client's own integration tests, unmodified, against this server.
//!
//! The tests are compiled from Cargo's copy of the crate and linked with the libraries that this
//! workspace has already built. They expect the servers on the default ports.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;
use ticketing_harness::process::{binary, clean_command, stdout_of, temp_dir};
use ticketing_harness::{Cluster, Options, RawClient, Result, Server, millis, secs};

/// File, test name and number of acquires. Each test gets its own process, because the tests in a
/// file share a client that stops with the first test's runtime.
const SINGLE_MODE_TESTS: [(&str, &str, u64); 4] = [
    ("nc_example_simple_test", "example_simple", 1),
    ("nc_bank_test", "example_bank", 800),
    ("nc_bench_test", "steady_state_bench", 40_000),
    ("nc_bench_test", "burst_40k_tasks", 40_000),
];

const CLUSTER_TESTS: [(&str, &str); 2] = [
    ("nc_cluster_test", "cluster_acquire_release_and_fencing"),
    (
        "nc_cluster_chaos_test",
        "cluster_stays_safe_during_fresh_node_replacements",
    ),
];

const KILL_INTERVAL: Duration = secs(4);

#[test]
#[ignore = "slow: make slow-tests"]
fn upstream_tests_pass() -> Result {
    let dir = temp_dir();
    compile_tests(dir.path())?;
    let executable = |file| clean_command(dir.path().join(file));

    let server = Server::start(Options::shards(2).listen("127.0.0.1:5225"));
    let mut expected = 0;
    for (file, test, acquires) in SINGLE_MODE_TESTS {
        assert_passes(executable(file), test);
        expected += acquires;
    }
    server.wait_metric("locks_held", 0);
    assert_eq!(server.metric("replies{kind=\"acquired\"}"), expected);
    RawClient::connect(server.address).assert_usable();
    drop(server);

    let mut cluster = Cluster::init(binary(), 3, &[])?;
    cluster.add_settings("shards = 1")?;
    cluster.start_all()?;
    cluster.leader()?;
    for (file, test) in CLUSTER_TESTS {
        let mut command = executable(file);
        command
            .env("TICKETING_CLIENT_TOKEN", cluster.token("client"))
            .env("TICKETING_IDENTITY_FINGERPRINT", cluster.fingerprint_hex())
            .env("TICKETING_CHAOS_SECS", "20");
        let running = std::thread::spawn(move || assert_passes(command, test));
        let (mut slot, mut last_kill) = (0, Instant::now());
        while !running.is_finished() {
            std::thread::sleep(millis(50));
            if last_kill.elapsed() > KILL_INTERVAL {
                cluster.kill(slot)?;
                std::thread::sleep(secs(1));
                cluster.spawn(slot)?;
                (slot, last_kill) = ((slot + 1) % cluster.slots(), Instant::now());
            }
        }
        running.join().expect("the upstream test should pass");
    }
    Ok(())
}

fn assert_passes(mut command: Command, test: &str) {
    let started = Instant::now();
    let output = stdout_of(command.args(["--exact", test, "--include-ignored"]));
    let output = output.unwrap_or_else(|error| panic!("{error}"));
    assert!(output.contains("test result: ok. 1 passed"), "{output}");
    println!("{test} passed in {:.1?}", started.elapsed());
}

fn compile_tests(out_dir: &Path) -> Result {
    // After `cargo test --workspace` this builds nothing and only lists the artifacts.
    let messages = stdout_of(
        clean_command(env!("CARGO"))
            .args(["test", "--workspace", "--locked", "--test=compatibility"])
            .args(["--no-run", "--message-format=json"]),
    );
    let (mut source, mut flags) = (PathBuf::new(), BTreeSet::new());
    for message in messages?.lines().flat_map(serde_json::from_str::<Value>) {
        let (Some(name), Some(library)) = (
            message["target"]["name"].as_str(),
            message["filenames"][0].as_str(),
        ) else {
            continue;
        };
        let is_client = message["package_id"]
            .as_str()
            .is_some_and(|id| id.ends_with("#ticketing@0.4.0"));
        if is_client {
            let manifest = message["manifest_path"].as_str().expect("manifest path");
            source = Path::new(manifest).with_file_name("tests");
        }
        if is_client || ["tokio", "tracing", "tracing_subscriber"].contains(&name) {
            flags.insert(format!("--extern={name}={library}"));
        }
        let dir = Path::new(library).parent().expect("absolute path");
        flags.insert(format!("-Ldependency={}", dir.display()));
    }

    let mut files = BTreeSet::from(SINGLE_MODE_TESTS.map(|test| test.0));
    files.extend(CLUSTER_TESTS.map(|test| test.0));
    for file in files {
        let mut rustc = clean_command(std::env::var_os("RUSTC").unwrap_or("rustc".into()));
        rustc
            .args(["--test", "--edition=2024", "-Cstrip=debuginfo", "--out-dir"])
            .arg(out_dir);
        stdout_of(rustc.args(&flags).arg(source.join(format!("{file}.rs"))))?;
    }
    Ok(())
}
