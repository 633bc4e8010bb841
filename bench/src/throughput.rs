//! Measures throughput with the crates.io client, and compares it with two upper bounds: a minimal
//! lock server, and the limit set by disk and network latency.

use std::num::NonZeroU64;
use std::path::PathBuf;

use serde::Serialize;
use ticketing_loadgen::connect::Target;
use ticketing_loadgen::local::{Launcher, LocalService};

use crate::handoff_limit::Limit;
use crate::measure::{Length, Measured, Workload};
use crate::published_client::PublishedClient;
use crate::{Result, median, spread};

/// Options of the `single`, `cluster` and `ceiling` suites.
#[derive(clap::Args)]
pub struct Args {
    /// Number of rounds. Each round measures every system once.
    #[arg(long, default_value = "3")]
    rounds: NonZeroU64,
    /// Acquire/release pairs per contended run.
    #[arg(long, default_value = "40000")]
    pairs: NonZeroU64,
    /// Acquire/release pairs to run as a warm-up before each contended run.
    #[arg(long, default_value_t = 4_000)]
    warm_up_pairs: u64,
    /// Acquire-release pairs measured per hot-key run. Another 10% run first as a warm-up.
    #[arg(long, default_value = "10000")]
    hot_pairs: NonZeroU64,
    /// Write every run to this JSON file.
    #[arg(long)]
    json: Option<PathBuf>,
}

/// A system under test, with its durability: `sync` or `memory`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum System {
    /// The minimal server in [`crate::ceiling`], which gives an upper bound on throughput.
    Ceiling(&'static str),
    /// One Ticketing node.
    Single(&'static str),
    /// Three Ticketing nodes.
    Cluster(&'static str),
}

impl System {
    /// Starts the system under test. The minimal server (`Ceiling`) is this binary's `serve`
    /// subcommand.
    pub fn start(self, launcher: &Launcher) -> std::io::Result<LocalService> {
        let (Self::Ceiling(durability) | Self::Single(durability) | Self::Cluster(durability)) =
            self;
        let mut launcher = launcher.clone();
        launcher.durability = durability;
        match self {
            Self::Ceiling(_) => {
                (launcher.binary, launcher.args) = (std::env::current_exe()?, Vec::new());
                launcher.single()
            }
            Self::Single(_) => launcher.single(),
            Self::Cluster(_) => launcher.cluster(),
        }
    }

    fn name(self) -> String {
        match self {
            Self::Ceiling(durability) => format!("ceiling, {durability}"),
            Self::Single(durability) => format!("1 node, {durability}"),
            Self::Cluster(durability) => format!("3 nodes, {durability}"),
        }
    }
}

/// One system's results, indexed by round.
#[derive(Serialize)]
struct Runs {
    system: System,
    contended: Vec<Measured>,
    hot_key: Vec<(Measured, Limit)>,
}

/// Benchmarks `systems` and a minimal in-memory server in turns, and prints the medians.
pub fn run(args: &Args, systems: &[System], launcher: &Launcher, machine: &str) -> Result<()> {
    let systems = [System::Ceiling("memory")].iter().chain(systems);
    let mut all: Vec<_> = systems
        .map(|&system| Runs {
            system,
            contended: Vec::new(),
            hot_key: Vec::new(),
        })
        .collect();
    for round in 1..=args.rounds.get() {
        let measure = |system: System, workload: Workload, warm_up, pairs| -> Result<Measured> {
            let label = format!(
                "round {round}, {:>2} keys, {}",
                workload.keys,
                system.name()
            );
            let mut service = system.start(launcher)?;
            let mut pids = service.pids();
            pids.swap(0, service.leader().map_or(0, |(slot, _)| slot));
            let measured = run_published(&service.target, workload, warm_up, pairs, &pids)
                .map_err(|error| service.with_logs(format!("{label}: {error}")))?;
            // The minimal server (`Ceiling`) cannot stop gracefully. It is killed on
            // drop.
            if !matches!(system, System::Ceiling(_)) {
                service.stop()?;
            }
            eprintln!("{label:<34} {measured}");
            Ok(measured)
        };
        for runs in &mut all {
            let workload = Workload::contended(round);
            let measured = measure(runs.system, workload, args.warm_up_pairs, args.pairs.get())?;
            runs.contended.push(measured);
        }
        for runs in &mut all {
            if let System::Single(durability) = runs.system {
                let pairs = args.hot_pairs.get();
                let run = || measure(runs.system, Workload::hot_key(), pairs / 10, pairs);
                let result = Limit::around(&launcher.data_root, durability == "sync", run)?;
                runs.hot_key.push(result);
            }
        }
    }
    println!(
        "published client, {} pairs per run, medians of {} rounds\n{}",
        args.pairs,
        args.rounds,
        tables(&all)
    );
    if let Some(path) = &args.json {
        let json =
            serde_json::json!({ "machine": machine, "server_args": launcher.args, "systems": all });
        std::fs::write(path, format!("{json:#}\n"))?;
    }
    Ok(())
}

/// Measures `pairs` acquire-release pairs after `warm_up` unmeasured ones. Uses a new instance of
/// the crates.io client on a new runtime.
pub fn run_published(
    target: &Target,
    workload: Workload,
    warm_up: u64,
    pairs: u64,
    server_pids: &[u32],
) -> Result<Measured> {
    tokio::runtime::Runtime::new()?.block_on(async {
        let client = PublishedClient::connect(target).await?;
        let run = |pairs| workload.run(vec![client.clone()], Length::Pairs(pairs), server_pids);
        if warm_up > 0 {
            run(warm_up).await?;
        }
        let measured = run(pairs).await?;
        client.0.close().await;
        Ok(measured)
    })
}

fn tables(all: &[Runs]) -> String {
    let ratio = |runs: &Runs, reference: &Runs| {
        let rounds = runs.contended.iter().zip(&reference.contended);
        median(rounds.map(|(run, reference)| run.pairs_per_s / reference.pairs_per_s))
    };
    let mut text = "contended        pairs/s     min     max  of ceiling  p50 ms  p99 ms  \
                    leader CPU us  client CPU us\n"
        .to_owned();
    for runs in all {
        let column = |field: fn(&Measured) -> f64| median(runs.contended.iter().map(field));
        let [min, rate, max] = spread(runs.contended.iter().map(|run| run.pairs_per_s));
        text += &format!(
            "{:<16}{rate:>8.0}{min:>8.0}{max:>8.0}{:>12.2}{:>8.2}{:>8.2}{:>15.1}{:>15.1}\n",
            runs.system.name(),
            ratio(runs, &all[0]),
            column(|run| run.p50_ms),
            column(|run| run.p99_ms),
            column(|run| run.server_cpu_us[0]),
            column(|run| run.client_cpu_us)
        );
    }
    let find = |system| all.iter().find(|runs| runs.system == system);
    if let Some((node, ceiling)) = find(System::Single("sync")).zip(find(System::Ceiling("sync"))) {
        text += &format!("1 node / ceiling, both sync: {:.2}\n", ratio(node, ceiling));
        text += "\nhot key          pairs/s   limit  of limit  append us  round trip us  p99 ms\n";
    }
    for runs in all.iter().filter(|runs| !runs.hot_key.is_empty()) {
        let column = |field: fn(&(Measured, Limit)) -> f64| median(runs.hot_key.iter().map(field));
        text += &format!(
            "{:<16}{:>8.0}{:>8.0}{:>10.2}{:>11.1}{:>15.1}{:>8.1}\n",
            runs.system.name(),
            column(|(run, _)| run.pairs_per_s),
            column(|(_, limit)| limit.pairs_per_s()),
            column(|(run, limit)| run.pairs_per_s / limit.pairs_per_s()),
            column(|(_, limit)| limit.append_us),
            column(|(_, limit)| limit.round_trip_us),
            column(|(run, _)| run.p99_ms)
        );
    }
    text
}

#[test]
fn tables_show_medians_of_per_round_ratios() {
    let run = |pairs_per_s| Measured {
        pairs_per_s,
        server_cpu_us: vec![7.0],
        ..Measured::default()
    };
    let limit = |append_us| Limit {
        append_us,
        round_trip_us: 20.0,
    };
    let runs = |system, rates: [f64; 3], hot_key| Runs {
        system,
        contended: rates.map(run).into(),
        hot_key,
    };
    let hot_key = [(2_500.0, 180.0), (1_000.0, 80.0), (4_000.0, 180.0)];
    let hot_key = hot_key.map(|(rate, append_us)| (run(rate), limit(append_us)));
    let text = tables(&[
        runs(System::Ceiling("memory"), [100.0, 50.0, 60.0], Vec::new()),
        runs(System::Ceiling("sync"), [160.0, 40.0, 54.0], Vec::new()),
        runs(System::Single("sync"), [80.0, 30.0, 54.0], hot_key.into()),
    ]);
    let text = Vec::from_iter(text.split_whitespace()).join(" ");
    // 0.80 is the median of the per-round ratios. Dividing the medians (54 / 60) would give 0.90.
    assert!(text.contains("1 node, sync 54 30 80 0.80"), "{text}");
    assert!(text.contains("both sync: 0.75"), "{text}");
    assert!(text.contains("sync 2500 5000 0.50 180.0 20.0"), "{text}");
}
