//! One `loadgen` process against a real server.

use std::process::Stdio;

use serde_json::Value;
use ticketing_harness::process::clean_command;
use ticketing_harness::{Cluster, Options, Process, Server, Signal, strict_timing, wait_until};

use crate::{LOADGEN, against, assert_stderr, interrupt, loadgen, parse, run, wait_for_progress};

#[test]
fn scenarios_run_without_violations() {
    let server = Server::start(Options::in_memory());
    let common = format!("--connect {} --connections 3 --seconds 600", server.address);
    let runs = [
        ("steady", "--rate 500 --keys 40 --hold 2 --prefix a", 400.0),
        ("hot-key", "--tasks 40 --keys 2 --hold 1 --prefix b", 100.0),
        (
            "hot-key",
            "--tasks 40 --permits 4 --hold 2 --prefix c",
            100.0,
        ),
        ("uncontended", "--tasks 20 --hold 10 --prefix d", 100.0),
    ]
    .map(|(name, args, floor)| {
        let args = format!("{name} {args} {common} --warm-up 0 --json -");
        (loadgen(&args).spawn().unwrap(), name, floor)
    });
    for (mut child, name, floor) in runs {
        wait_for_progress(&mut child, "grants/s");
        let report = interrupt(child, Signal::INT);
        assert_eq!(report["scenario"], name);
        assert_eq!(report["violations"], 0, "{report}");
        let floor = if strict_timing() { floor } else { 0.0 };
        assert!(report["pairs_per_s"].as_f64() > Some(floor), "{report}");
        assert!(report["acquire"]["p99_ms"].as_f64() > Some(0.0), "{report}");
        assert!(report["outcomes"]["granted"].as_u64() > Some(0), "{report}");
        assert!(report["measured_s"].as_f64() < Some(600.0), "{report}");
    }
}

/// Runs a scenario that has `--chaos` against a new cluster.
fn run_on_cluster(args: &str) -> Value {
    let cluster = Cluster::start().unwrap();
    let mut command = loadgen(&format!("{args} --warm-up 0 --json - --config"));
    command.arg(cluster.root().join("client/client.toml"));
    command.args(cluster.pids().iter().map(|pid| format!("--pids={pid}")));
    run(command, 0)
}

#[test]
fn waiters_survive_a_frozen_leader() {
    let report = run_on_cluster("hot-key --tasks 32 --seconds 1 --failed-at-most 0 --chaos freeze");
    assert!(report["queues"]["waiters"].as_u64() > Some(0), "{report}");
}

#[test]
#[ignore = "slow: make bounds"]
fn bounds_frozen_leader_fails_waiters_that_do_not_resume() {
    let args = "hot-key --tasks 32 --seconds 3 --lease 30 --stall-at-most 25000 --no-resume";
    let report = run_on_cluster(&format!("{args} --chaos freeze"));
    assert_ne!(report["queues"]["failed_calls"], 0, "{report}");
}

#[test]
fn survives_full_or_closed_stderr() {
    let server = Server::start(Options::in_memory());
    let (reader, full) = std::io::pipe().unwrap();
    rustix::io::ioctl_fionbio(&full, true).unwrap();
    while rustix::io::write(&full, &[0; 4_096]).is_ok() {}
    rustix::io::ioctl_fionbio(&full, false).unwrap();
    let exit_code = |mut command: std::process::Command| {
        command
            .stdout(Stdio::null())
            .stderr(full.try_clone().unwrap());
        Process::spawn(&mut command).wait().unwrap().code()
    };
    assert_eq!(
        exit_code(against(server.address, "steady --seconds 1")),
        Some(0)
    );
    drop(reader);
    assert_eq!(exit_code(loadgen("merge /no/such/a /no/such/b")), Some(1));
}

#[test]
fn sale_never_oversells() {
    let server = Server::start(Options::in_memory());
    let args = "sale --buyers 3000 --seats 100 --hold 1 --seconds 1";
    let report = run(against(server.address, args), 0);
    let count = |key: &str| report["sale"][key].as_u64().unwrap();
    assert_eq!((count("seats"), count("oversold")), (300, 0), "{report}");
    assert_eq!(report["outcomes"]["granted"], 3_000, "{report}");
    assert_eq!(count("sold") + count("taken"), 3_000, "{report}");
    assert!(count("sold") > 100, "{report}");
}

#[test]
fn buyers_who_choose_again_sell_out() {
    let (server, dir) = (
        Server::start(Options::shards(2)),
        tempfile::tempdir().unwrap(),
    );
    let args = "sale --choose-again --buyers 600 --seats 100 --hold 50 --seconds 0.2 --html page";
    let mut command = against(server.address, args);
    command.current_dir(&dir);
    let report = run(command, 0);
    let (sale, story) = (&report["sale"], report["story"].to_string());
    let count = |key: &str| sale[key].as_u64().unwrap();
    assert_eq!((count("sold"), count("oversold")), (300, 0), "{sale}");
    assert_eq!(count("abandoned") + count("turned_away"), 300, "{sale}");
    assert!(count("taken") < count("dismissed"), "{sale}");
    assert_eq!(report["outcomes"]["dismissed"], sale["dismissed"]);
    for text in [
        story,
        std::fs::read_to_string(dir.path().join("page")).unwrap(),
    ] {
        for expected in ["300 seats, which sold out", "sold, and chose again"] {
            assert!(text.contains(expected), "{text}");
        }
    }
}

#[test]
fn history_includes_locks_held_at_interrupt() {
    let server = Server::start(Options::in_memory());
    let dir = tempfile::tempdir().unwrap();
    // Locks are held for longer than loadgen waits after an interrupt, so their tasks are aborted.
    let args = "uncontended --tasks 4 --hold 60000 --lease 200 --seconds 600 --history history";
    let child = against(server.address, args)
        .current_dir(&dir)
        .spawn()
        .unwrap();
    wait_until("all keys are held", || server.metric("locks_held") >= 4);
    interrupt(child, Signal::TERM);
    let (_, held) = ticketing_loadgen::history::read(&dir.path().join("history"), 100).unwrap();
    assert_eq!(held.len(), 4, "{held:?}");
    assert!(held.iter().all(|it| it.until_ns > it.from_ns), "{held:?}");
}

#[test]
#[ignore = "slow: make slow-tests"]
fn checks_open_file_limit_before_connecting() {
    let server = Server::start(Options::in_memory());
    let command = against(server.address, "uncontended --connections 101 --seconds 1");
    let with_limit = |files: u64| {
        clean_command("sh")
            .args([
                "-c",
                &format!("ulimit -n {files} && exec \"$@\""),
                "sh",
                LOADGEN,
            ])
            .args(command.get_args())
            .output()
            .unwrap()
    };
    let needed = 101 + ticketing_loadgen::connect::FILES_RESERVED;
    let report = parse(&with_limit(needed), 0);
    assert_eq!(report["connections"], 101);
    assert_eq!(report["outcomes"].as_object().unwrap().len(), 1, "{report}");
    let expected = format!("need {needed} open files, but the limit is {}", needed - 1);
    assert_stderr(&with_limit(needed - 1), 1, &expected);
}

#[test]
fn help_describes_a_scenario() {
    let output = loadgen("help sale").output().unwrap();
    assert!(
        output.status.success() && String::from_utf8_lossy(&output.stdout).contains("--buyers")
    );
}

#[test]
fn takes_a_nodes_config_and_units_and_prints_json() {
    let server = Server::start(Options::shards(2));
    let mut command =
        loadgen("uncontended --tasks 2 --seconds 300ms --warm-up 0s --hold 500us --json --config");
    command.arg(server.data_dir().with_file_name("ticketing.toml"));
    assert_eq!(run(command, 0)["scenario"], "uncontended");
}

#[test]
fn rejects_invalid_arguments() {
    for (args, exit_code, expected) in [
        ("--tasks 1", 2, "--connect"),
        ("--connect 127.0.0.1:1 --tasks 0", 2, "1 to 100000"),
        ("--connect 127.0.0.1:1 --connections 20001", 2, "1 to 20000"),
        ("--connect 127.0.0.1:1 --chaos", 2, "--pids"),
        (
            "--connect 127.0.0.1:1 --chaos transfer",
            2,
            "transfer requires",
        ),
    ] {
        let output = loadgen(&format!("hot-key {args}")).output().unwrap();
        assert_stderr(&output, exit_code, expected);
    }
    for (args, expected) in [
        ("capacity", "--p99"),
        ("capacity --p99 0", "0.001ms to"),
        ("capacity --p99 5 --max-rate 99", "at least --min-rate"),
        ("capacity --p99 5 --chaos", "use steady"),
        ("steady --rate 1000001", "1 to 1000000"),
        ("steady --skew 1 --keys 10000001", "at most 10000000"),
        ("steady --json /no/such/run.json", "create the directory"),
        ("steady --html /", "is a directory"),
        ("steady --hold 1000 --lease 1", "shorter than --lease"),
        ("steady --hold 2m --lease 120000ms", "shorter than --lease"),
        ("steady --lease 600", "1s to 250s"),
        ("steady --wait -1", "0s to 255s"),
        (&format!("steady --prefix {}", "x".repeat(118)), "--prefix"),
        ("sale --half-life 0.0001", "0.001s to 86400s"),
        ("sale --chaos --chaos-at 10", "less than --seconds"),
    ] {
        let mut command = loadgen(&format!("{args} --connect 127.0.0.1:1"));
        assert_stderr(&command.output().unwrap(), 2, expected);
    }
}

#[test]
fn mixed_modes_survive_a_killed_leader() {
    let report = run_on_cluster("mixed --seconds 1 --failed-at-most 0 --chaos kill");
    assert_eq!(report["failover"]["fault"], "kill", "{report}");
}

#[test]
fn mixed_modes_include_dismissals() {
    let server = Server::start(Options::in_memory());
    let mut command = against(server.address, "mixed --hold 1 --seconds 600");
    let child = command.spawn().unwrap();
    wait_until("a waiter is dismissed", || {
        server.metric(r#"replies{kind="dismissed"}"#) > 0
    });
    let report = interrupt(child, Signal::INT);
    assert!(
        report["outcomes"]["dismissed"].as_u64() > Some(0),
        "{report}"
    );
}

#[test]
fn the_last_sale_dismisses_the_queue() {
    let server = Server::start(Options::in_memory());
    let sales = [("--prefix other", true), ("--no-dismiss", false)].map(|(flag, dismisses)| {
        let args = format!("sale --stock 20 --buyers 1500 --seconds 1 --hold 50 {flag}");
        (against(server.address, &args).spawn().unwrap(), dismisses)
    });
    for (child, dismisses) in sales {
        let report = parse(&child.wait_with_output().unwrap(), 0);
        let sale = &report["sale"];
        assert_eq!([&sale["sold"], &sale["turned_away"]], [20, 1_480], "{sale}");
        assert!(sale["sold_out_ms"].as_f64() > Some(0.0), "{sale}");
        assert_eq!(report["outcomes"]["dismissed"].is_u64(), dismisses);
        assert_eq!(report["story"].to_string().contains("dismissed"), dismisses);
        assert_eq!(report["queues"]["failed_calls"], 0);
    }
}
