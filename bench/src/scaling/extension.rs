//! The cost of the resume extension. Each client speaks both protocols in interleaved runs.

use std::time::Duration;

use ticketing_loadgen::local::Launcher;

use super::connections::Wire;
use super::driver::{Driver, Shape};
use crate::measure::{LEASE, Length, Workload};
use crate::throughput::System::{self, Cluster, Single};
use crate::{Result, median, spread};

const RATIO_MIN: f64 = 0.85;
const HELD_LOCKS: usize = 1_000_000;
const RSS_MAX_MIB: u64 = 300;
const WARM_UP: Duration = Duration::from_secs(1);
const WINDOW: Duration = Duration::from_secs(2);

/// Prints Markdown tables of throughput and memory use. Fails if either misses its bound.
pub fn run(launcher: &Launcher, rounds: usize) -> Result<()> {
    let mut missed = Vec::new();
    println!("| workload | version 3 pairs/s | extension | ratio | min, max |");
    println!("|---|--:|--:|--:|--:|");
    let (single, cluster) = (Single("sync"), Cluster("sync"));
    for (name, load) in [
        ("contended", Some((single, Workload::contended(1)))),
        ("uncontended", Some((single, Workload::uncontended()))),
        ("hot key", Some((single, Workload::hot_key()))),
        (
            "3 nodes, contended",
            Some((cluster, Workload::contended(1))),
        ),
        ("3 nodes, hot key", Some((cluster, Workload::hot_key()))),
        ("raw client, 10,000 keys", None),
    ] {
        let (mut plain, mut extended) = (Vec::new(), Vec::new());
        for round in 0..rounds {
            let mut order = [(Wire::V3, &mut plain), (Wire::Extended, &mut extended)];
            order.rotate_left(round % 2);
            for (wire, rates) in order {
                rates.push(match load {
                    Some((system, workload)) => run_library(launcher, system, workload, wire)?,
                    None => run_raw(launcher, 10_000, wire)?.per_s,
                });
            }
        }
        let [min, ratio, max] = spread(extended.iter().zip(&plain).map(|(new, old)| new / old));
        let [plain, extended] = [plain, extended].map(median);
        println!("| {name} | {plain:.0} | {extended:.0} | {ratio:.2} | {min:.2}, {max:.2} |");
        if ratio < RATIO_MIN {
            missed.push(format!("the ratio is below {RATIO_MIN} ({name})"));
        }
    }
    println!("\n| {HELD_LOCKS} held locks | RSS MiB | anonymous | peak RSS |\n|---|--:|--:|--:|");
    for wire in [Wire::V3, Wire::Extended] {
        let status = run_raw(launcher, HELD_LOCKS, wire)?.status;
        let mib = |kib: Option<u64>| kib.map(|it| it.div_ceil(1_024)).ok_or("no RSS in /proc");
        let (rss, anonymous, peak) = (mib(status.vmrss)?, mib(status.rssanon)?, mib(status.vmhwm)?);
        println!("| {wire:?} | {rss} | {anonymous} | {peak} |");
        if rss > RSS_MAX_MIB {
            missed.push(format!("the RSS exceeds {RSS_MAX_MIB} MiB ({wire:?})"));
        }
    }
    match missed.is_empty() {
        true => Ok(()),
        false => Err(missed.join("; ").into()),
    }
}

/// Measures pairs per second with `ticketing-client`.
fn run_library(launcher: &Launcher, system: System, workload: Workload, wire: Wire) -> Result<f64> {
    let service = system.start(launcher)?;
    let builder = match wire {
        Wire::V3 => service.target.builder()?.plain_v3(),
        Wire::Extended => service.target.builder()?,
    };
    let length = Length::Timed {
        warm_up: WARM_UP,
        window: WINDOW,
        pairs_max: u64::MAX,
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let client = builder.connect()?;
        client.ready(LEASE).await?;
        Ok(workload.run(vec![client], length, &[]).await?.pairs_per_s)
    })
}

struct Run {
    per_s: f64,
    /// The server process, while it holds every key.
    status: procfs::process::Status,
}

/// Runs the scaling workload, in which the server is the bottleneck and every acquire is queued.
fn run_raw(launcher: &Launcher, keys: usize, wire: Wire) -> Result<Run> {
    let server = Single("sync").start(launcher)?;
    let shape = Shape {
        keys,
        requesters: 256,
        connections: 2,
    };
    let run = || -> Result<Run> {
        let mut driver = Driver::start(server.target.addresses[0].parse()?, shape, wire, 1)?;
        driver.run(WARM_UP)?;
        let sample = driver.run(WINDOW)?;
        driver.settle()?;
        Ok(Run {
            per_s: sample.handoffs as f64 / sample.elapsed.as_secs_f64(),
            status: procfs::process::Process::new(server.pids()[0].try_into()?)?.status()?,
        })
    };
    run().map_err(|error| server.with_logs(error).into())
}
