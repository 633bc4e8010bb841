//! Throughput of one server binary relative to another, from interleaved runs of six loads.

use std::error::Error;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::cluster::RunningCluster;
use crate::report::median;
use crate::servers::{Programs, Running, System};

/// Each load's name, the system under test and the client's command line.
const LOADS: [(&str, System, &str); 6] = [
    (
        "contended",
        System::Sync,
        "bench load --pairs 80000 --warm-up-pairs 8000",
    ),
    ("uncontended", System::Sync, "loadgen uncontended"),
    ("hot key", System::Sync, "loadgen hot-key"),
    (
        "1,000 connections",
        System::Sync,
        "loadgen uncontended --tasks 1000 --connections 1000",
    ),
    (
        "3 nodes, uncontended",
        System::ClusterSync,
        "loadgen uncontended",
    ),
    ("3 nodes, hot key", System::ClusterSync, "loadgen hot-key"),
];

/// Time for a new server to preallocate its first spare segment.
const SETTLE: Duration = Duration::from_millis(500);

/// Prints a Markdown table of the median ratios and their geometric mean. The clients, `bench` and
/// `loadgen`, must be in the directory of the running binary.
///
/// # Errors
/// A server does not start, or a client fails or finds a violation.
pub fn compare(
    programs: &Programs,
    baseline: &Path,
    rounds: u32,
    data_root: &Path,
) -> Result<(), Box<dyn Error>> {
    let baseline = Programs {
        server: baseline.to_owned(),
        ..programs.clone()
    };
    println!(
        "| load | baseline pairs/s | pairs/s | ratio | lowest, highest |\n|---|--:|--:|--:|--:|"
    );
    let mut product = 1.0;
    for (name, system, client) in LOADS {
        let (mut old, mut new) = (Vec::new(), Vec::new());
        for round in 0..rounds {
            let mut order = [(&baseline, &mut old), (programs, &mut new)];
            order.rotate_left(round as usize % 2);
            for (programs, rates) in order {
                rates.push(pairs_per_s(system, programs, client, data_root)?);
            }
        }
        let ratios: Vec<f64> = new.iter().zip(&old).map(|(new, old)| new / old).collect();
        let lowest = ratios.iter().copied().fold(f64::INFINITY, f64::min);
        let highest = ratios.iter().copied().fold(0.0, f64::max);
        let [old, new, ratio] = [old, new, ratios].map(median);
        println!("| {name} | {old:.0} | {new:.0} | {ratio:.2} | {lowest:.2}, {highest:.2} |");
        product *= ratio;
    }
    println!(
        "| geometric mean | | | {:.2} | |",
        product.powf(1.0 / LOADS.len() as f64)
    );
    Ok(())
}

fn pairs_per_s(
    system: System,
    programs: &Programs,
    client: &str,
    data_root: &Path,
) -> Result<f64, Box<dyn Error>> {
    let (binary, args) = client.split_once(' ').ok_or("a client needs arguments")?;
    let mut command = Command::new(std::env::current_exe()?.with_file_name(binary));
    command.args(args.split(' '));
    if binary == "loadgen" {
        command.args(["--warm-up", "1", "--seconds", "2", "--json", "-"]);
    }
    let (cluster, single);
    if system.is_cluster() {
        cluster = RunningCluster::start(system, programs, data_root)?;
        command.args([
            "--connect",
            &cluster.addresses(),
            "--identity",
            &cluster.fingerprint()?,
        ]);
        command.env("TICKETING_CLIENT_TOKEN", cluster.token()?);
    } else {
        single = Running::start(system, programs, data_root)?;
        command.args(["--connect", &single.addr().to_string()]);
    }
    std::thread::sleep(SETTLE);
    let output = command.output()?;
    if !output.status.success() {
        return Err(format!("{client}: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    let report: serde_json::Value = serde_json::from_slice(&output.stdout)?;
    Ok(report["pairs_per_s"].as_f64().ok_or("no pairs_per_s")?)
}
