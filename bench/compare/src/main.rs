//! Runs the same workloads against Ticketing and other lock services, interleaved in one run.

mod clients;
mod failover;
mod floors;
mod launch;
mod report;
mod run;
mod systems;

use std::collections::BTreeMap;
use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use clap::{Args, Parser, Subcommand};
use ticketing_bench::machine::{Awake, describe};
use ticketing_bench::measure::Workload;
use ticketing_loadgen::connect::raise_file_limit;

use launch::missing_packages;
use report::Report;
use systems::{Family, Load};

/// Client libraries whose versions are reported.
const LIBRARIES: [&str; 4] = ["etcd-client", "redis", "tokio-postgres", "zookeeper-client"];
const LOCK_FILE: &str = include_str!("../Cargo.lock");

const FAILED: u8 = 1;
const BAD_USAGE: u8 = 2;

/// Compare Ticketing with etcd, ZooKeeper, Redis and PostgreSQL. Exits with code 1 if Ticketing's
/// relative performance is below a required minimum.
#[derive(Parser)]
#[command(
    version,
    args_conflicts_with_subcommands = true,
    args_override_self = true
)]
struct Cli {
    #[command(subcommand)]
    command: Option<Sub>,
    #[command(flatten)]
    compare: Compare,
}

#[derive(Subcommand)]
enum Sub {
    /// Combine several runs into one report.
    Report {
        /// Files written by `--json`.
        #[arg(required = true)]
        files: Vec<PathBuf>,
        #[command(flatten)]
        output: Output,
    },
}

#[derive(Args)]
struct Compare {
    /// The `ticketing` binary.
    #[arg(long, default_value = "target/release/ticketing")]
    server: PathBuf,
    /// Run one short round.
    #[arg(long)]
    quick: bool,
    /// Systems to compare with, comma-separated.
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "etcd,zookeeper,redis,postgresql"
    )]
    only: Vec<Family>,
    /// Workloads to run, comma-separated. Give no value to run none.
    #[arg(
        long,
        num_args = 0..,
        value_delimiter = ',',
        default_value = "contended,uncontended,hot-key,production"
    )]
    loads: Vec<Load>,
    /// Leader faults for the failover table, comma-separated. Give no value to skip the table.
    #[arg(long, num_args = 0.., value_delimiter = ',', default_value = "kill,freeze")]
    faults: Vec<failover::Fault>,
    /// Number of rounds.
    #[arg(long, default_value_t = 3, default_value_if("quick", "true", "1"), value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Milliseconds to measure each workload.
    #[arg(long, value_parser = clap::value_parser!(u64).range(100..=60_000))]
    #[arg(default_value_t = 2_000, default_value_if("quick", "true", "1000"))]
    window_ms: u64,
    /// Milliseconds of warm-up per workload. ZooKeeper's first warm-up is longer.
    #[arg(long, value_parser = clap::value_parser!(u64).range(0..=60_000))]
    #[arg(default_value_t = 700, default_value_if("quick", "true", "500"))]
    warm_up_ms: u64,
    /// End a measurement early after this many acquire-release pairs.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    max_pairs: u64,
    /// Parent of the temporary data directories. Use a real disk.
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    data_root: PathBuf,
    /// Let idle CPU cores sleep. By default they are kept awake, to avoid wake-up latency.
    #[arg(long)]
    let_cores_sleep: bool,
    /// Number of connections or sessions that the benchmark tasks share (etcd, ZooKeeper, Redis).
    #[arg(long)]
    connections: Option<usize>,
    /// Run clients on Tokio's multi-thread runtime instead of the current-thread one.
    #[arg(long)]
    multi_thread: bool,
    #[command(flatten)]
    output: Output,
}

#[derive(Args)]
struct Output {
    /// Write the results to this JSON file.
    #[arg(long)]
    json: Option<PathBuf>,
    /// Write a bar chart to this SVG file.
    #[arg(long)]
    plot: Option<PathBuf>,
}

fn main() -> ExitCode {
    // The ZooKeeper client links a second provider, so rustls cannot choose a default by itself.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let cli = Cli::parse();
    let done = match &cli.command {
        Some(Sub::Report { files, output }) => join(files, output),
        None => compare(&cli.compare),
    };
    match done {
        Ok(code) => code,
        Err(error) => {
            eprintln!("compare: {error}");
            ExitCode::from(FAILED)
        }
    }
}

fn join(files: &[PathBuf], output: &Output) -> Result<ExitCode, Box<dyn Error>> {
    let read = |path: &PathBuf| -> Result<Report, Box<dyn Error>> {
        let text = fs::read_to_string(path);
        let report = text
            .map_err(Into::into)
            .and_then(|text| Ok(serde_json::from_str(&text)?));
        report.map_err(|error: Box<dyn Error>| format!("{}: {error}", path.display()).into())
    };
    let reports = files.iter().map(read).collect::<Result<_, _>>()?;
    write_report(&Report::joined(reports)?, output)
}

fn compare(args: &Compare) -> Result<ExitCode, Box<dyn Error>> {
    let missing = missing_packages(&args.only);
    if !missing.is_empty() {
        let missing = missing.join(" ");
        eprintln!(
            "compare: missing packages; run `apt-get install --no-install-recommends {missing}` \
             or select other systems with --only"
        );
        return Ok(ExitCode::from(BAD_USAGE));
    }
    raise_file_limit(3 * Workload::production(0).tasks)?;
    let awake = Awake::keep(!args.let_cores_sleep);
    let machine = describe(&args.data_root, &awake)?;
    let versions = versions(&args.server, &args.only)?;
    let (runs, failovers) = run::rounds(args)?;
    write_report(
        &Report::new(
            machine,
            versions,
            args.window_ms as f64 / 1e3,
            runs,
            failovers,
        ),
        &args.output,
    )
}

/// Writes the report. Returns a failure code if any performance ratio is below its required
/// minimum.
fn write_report(report: &Report, output: &Output) -> Result<ExitCode, Box<dyn Error>> {
    print!("{report}");
    if let Some(path) = &output.json {
        fs::write(path, serde_json::to_string_pretty(report)? + "\n")?;
    }
    if let Some(path) = &output.plot
        && !report.runs.is_empty()
    {
        fs::write(path, report.plot()?)?;
    }
    let failed = report
        .ratios
        .iter()
        .filter(|ratio| ratio.is_failed())
        .count();
    if failed > 0 {
        println!("compare: FAILED: {failed} performance ratios are below their required minimum");
        return Ok(ExitCode::from(FAILED));
    }
    Ok(ExitCode::SUCCESS)
}

fn versions(
    server: &Path,
    families: &[Family],
) -> Result<BTreeMap<String, String>, Box<dyn Error>> {
    let output = Command::new(server).arg("--version").output();
    let output = output.map_err(|error| format!("cannot run {}: {error}", server.display()))?;
    let own = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    let mut versions = BTreeMap::from([("Ticketing".to_owned(), own)]);
    for family in families {
        versions.insert(format!("{family:?}"), launch::version(*family)?);
    }
    for library in LIBRARIES {
        let rest = LOCK_FILE.split_once(&format!("name = \"{library}\"\nversion = \""));
        if let Some((version, _)) = rest.and_then(|(_, rest)| rest.split_once('"')) {
            versions.insert(format!("client library {library}"), version.to_owned());
        }
    }
    Ok(versions)
}
