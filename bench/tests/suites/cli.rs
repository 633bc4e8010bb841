//! Short runs of the `bench` binary against its built-in minimal lock server.

use std::path::Path;
use std::process::{Command, Output};

use ticketing_bench::measure::Measured;
use ticketing_loadgen::local::Launcher;

const BENCH: &str = env!("CARGO_BIN_EXE_bench");

fn bench(dir: &Path, args: &str, exit_code: i32) -> Output {
    let mut command = Command::new(BENCH);
    command.args(["--data-root=.", "--let-cores-sleep"]);
    command.args(args.split(' ')).current_dir(dir);
    let output = command.output().unwrap();
    assert_eq!(output.status.code(), Some(exit_code), "{output:?}");
    output
}

#[test]
fn load_measures_exact_pair_count() {
    let mut launcher = Launcher::new(BENCH);
    launcher.durability = "memory";
    let ceiling = launcher.single().unwrap();
    let (address, pid) = (&ceiling.target.addresses[0], ceiling.pids()[0]);
    let load = format!("load --connect={address} --server-pid={pid} --pairs=640");
    for extra in ["--warm-up-pairs=64", "--tasks=257 --keys=1"] {
        let output = bench(ceiling.dir(), &format!("{load} {extra}"), 0);
        let measured: Measured = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!((measured.pairs, measured.server_cpu_us.len()), (640, 1));
        assert!(measured.pairs_per_s > 0.0 && measured.p50_ms > 0.0);
        assert!(measured.p50_ms <= measured.p99_ms && measured.p99_ms <= measured.max_ms);
    }
    bench(ceiling.dir(), &format!("{load} --tasks=0"), 2);
}

#[test]
fn suite_writes_table_and_json() {
    let dir = tempfile::tempdir().unwrap();
    let args = "ceiling --rounds=2 --pairs=320 --warm-up-pairs=32 --json=out.json";
    let table = String::from_utf8(bench(dir.path(), args, 0).stdout).unwrap();
    for expected in [" cores, ", "320 pairs", "ceiling, memory", " 1.00 "] {
        assert!(table.contains(expected), "{table}");
    }
    let json = std::fs::read(dir.path().join("out.json")).unwrap();
    let json: serde_json::Value = serde_json::from_slice(&json).unwrap();
    assert_eq!(json["systems"][0]["contended"].as_array().unwrap().len(), 2);
    // The data directories must have been removed.
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[test]
fn fails_if_server_exits() {
    let dir = tempfile::tempdir().unwrap();
    let output = bench(dir.path(), "set-cost --server=/bin/false", 1);
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(stderr.contains("exited during startup"), "{stderr}");
}
