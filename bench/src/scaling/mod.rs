//! How throughput and latency scale with keys, waiters, connections, shards and log age.

mod axes;
mod connections;
mod driver;
pub mod extension;
mod report;

use std::path::PathBuf;
use std::time::Duration;

use ticketing_loadgen::connect::raise_file_limit;
use ticketing_loadgen::local::Launcher;

use crate::Result;
use axes::{Axis, Settings, measure_axis};

/// Options of the `scaling` suite.
#[derive(clap::Args)]
pub struct Args {
    /// Dimensions to scale, comma-separated.
    #[arg(long, value_delimiter = ',')]
    #[arg(default_value = "keys,waiters,connections,shards,log-age")]
    axis: Vec<Axis>,
    /// Seconds to measure each step.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=60))]
    seconds: u64,
    /// Measure a single value of the axis instead of all, as in `--axis keys --at 1000000`.
    #[arg(long)]
    at: Option<usize>,
    /// Write JSON and plots to this directory.
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

/// Runs the scaling benchmarks. Fails if throughput drops by more than half from one size to the
/// next without a known reason.
pub fn run(args: &Args, launcher: Launcher, machine: &str) -> Result<()> {
    raise_file_limit(0)?;
    let settings = Settings {
        launcher,
        time: Duration::from_secs(args.seconds),
        at: args.at,
    };
    let mut result = Ok(());
    for &axis in &args.axis {
        let mut report = measure_axis(axis, &settings)?;
        report.machine = Some(machine.to_owned());
        println!("\n{report}");
        if let Some(dir) = &args.out {
            report.write(dir)?;
        }
        if !report.cliffs.is_empty() {
            result =
                Err(format!("throughput dropped sharply while varying {}", axis.name()).into());
        }
    }
    result
}
