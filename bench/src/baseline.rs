//! Throughput of one server binary relative to another, from interleaved runs of six workloads.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use ticketing_loadgen::local::Launcher;

use crate::measure::Workload;
use crate::throughput::{System, run_published};
use crate::{Result, median, spread};

const SINGLE: System = System::Single("sync");
const CLUSTER: System = System::Cluster("sync");
/// Each workload's name, server setup and `loadgen` arguments. A workload without arguments runs
/// with the crates.io client instead of `loadgen`.
const WORKLOADS: [(&str, System, Option<&str>); 6] = [
    ("contended", SINGLE, None),
    ("uncontended", SINGLE, Some("uncontended")),
    ("hot key", SINGLE, Some("hot-key")),
    (
        "1,000 connections",
        SINGLE,
        Some("uncontended --tasks 1000 --connections 1000"),
    ),
    ("3 nodes, uncontended", CLUSTER, Some("uncontended")),
    ("3 nodes, hot key", CLUSTER, Some("hot-key")),
];
/// How long to wait after starting a server, so that it can finish preallocating log files.
const SETTLE: Duration = Duration::from_millis(500);

/// Prints a Markdown table of the median ratios and their geometric mean. Each server is loaded
/// by the `loadgen` in its own directory, because an older server may lack a protocol extension.
pub fn run(launcher: &Launcher, baseline: &Path, rounds: usize) -> Result<()> {
    let baseline = Launcher {
        binary: baseline.to_owned(),
        ..launcher.clone()
    };
    println!("| workload | baseline pairs/s | pairs/s | ratio | min, max |\n|---|--:|--:|--:|--:|");
    let mut product = 1.0;
    for (name, system, args) in WORKLOADS {
        let (mut old, mut new) = (Vec::new(), Vec::new());
        for round in 0..rounds {
            let mut order = [(&baseline, &mut old), (launcher, &mut new)];
            order.rotate_left(round % 2);
            for (launcher, rates) in order {
                rates.push(pairs_per_s(system, launcher, args)?);
            }
        }
        let [min, ratio, max] = spread(new.iter().zip(&old).map(|(new, old)| new / old));
        let [old, new] = [old, new].map(median);
        println!("| {name} | {old:.0} | {new:.0} | {ratio:.2} | {min:.2}, {max:.2} |");
        product *= ratio;
    }
    let mean = product.powf(1.0 / WORKLOADS.len() as f64);
    println!("| geometric mean | | | {mean:.2} | |");
    Ok(())
}

fn pairs_per_s(system: System, launcher: &Launcher, args: Option<&str>) -> Result<f64> {
    let service = system.start(launcher)?;
    let target = &service.target;
    std::thread::sleep(SETTLE);
    let Some(args) = args else {
        return Ok(run_published(target, Workload::contended(1), 8_000, 80_000, &[])?.pairs_per_s);
    };
    let mut command = Command::new(launcher.binary.with_file_name("loadgen"));
    command
        .args(args.split(' '))
        .args(["--warm-up", "1", "--seconds", "2", "--json", "-"])
        .args(["--connect", &target.addresses.join(",")])
        .env_remove("TICKETING_CLIENT_TOKEN");
    if let (Some(id), Some(file)) = (&target.identity, &target.token_file) {
        command.args(["--identity", id, "--token-file"]).arg(file);
    }
    let output = command.output()?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(format!("`loadgen {args}` failed: {stderr}").into());
    }
    let report: serde_json::Value = serde_json::from_slice(&output.stdout)?;
    Ok(report["pairs_per_s"]
        .as_f64()
        .ok_or("loadgen reported no throughput")?)
}
