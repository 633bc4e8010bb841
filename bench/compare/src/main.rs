//! Runs the same workloads against Ticketing and other lock services, interleaved in one run.

mod clients;
mod crash;
mod failover;
mod launch;
mod publish;
mod report;
mod run;
mod systems;

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, ValueEnum, value_parser};
use ticketing_bench::machine::{Awake, commit, describe};
use ticketing_bench::throughput::{Subject, rate_table};
use ticketing_bench::{Result, published};
use ticketing_harness::usage::raise_open_files;

use report::{Report, Setup};
use systems::{Load, System};

/// Compare Ticketing with Redis, PostgreSQL, etcd and ZooKeeper. Exits with code 1 if a measurement
/// fails or, without --publish, a ratio regresses from the published one.
#[derive(Parser)]
#[command(version, args_override_self = true)]
struct Cli {
    /// The `ticketing` binary.
    #[arg(long)]
    server: PathBuf,
    /// The file in which results are saved after each measurement.
    #[arg(long)]
    json: PathBuf,
    /// Also run the throughput suite, and update the README and the benchmark page.
    #[arg(long)]
    publish: bool,
    /// Keep the saved results, and measure only the missing ones.
    #[arg(long)]
    resume: bool,
    /// Use the saved results, and measure nothing.
    #[arg(long, conflicts_with = "resume")]
    render: bool,
    /// Check the setup with one round and short warm-ups. The figures are not valid.
    #[arg(long)]
    quick: bool,
    /// Systems to compare with, comma-separated.
    #[arg(long, value_delimiter = ',', value_enum, default_values_t = System::value_variants().to_vec())]
    only: Vec<System>,
    /// Workloads to run, comma-separated. Give no value to run none.
    #[arg(long, num_args = 0.., value_delimiter = ',')]
    #[arg(value_enum, default_values_t = Load::value_variants().to_vec())]
    loads: Vec<Load>,
    /// Leader faults to inject, comma-separated. Give no value to inject none.
    #[arg(long, num_args = 0.., value_delimiter = ',', default_value = "kill,freeze")]
    faults: Vec<failover::Fault>,
    /// Skip the check of whether locks survive a crash.
    #[arg(long)]
    no_crash: bool,
    /// Number of rounds.
    #[arg(long, default_value_t = 3, default_value_if("quick", "true", "1"))]
    #[arg(value_parser = value_parser!(u32).range(1..=100))]
    rounds: u32,
}

fn main() -> ExitCode {
    // The ZooKeeper client links a second provider, so rustls cannot choose a default by itself.
    let _ = rustls::crypto::ring::default_provider().install_default();
    if let Err(error) = compare(&Cli::parse()) {
        eprintln!("compare: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn compare(cli: &Cli) -> Result<()> {
    let (report, mut problems) = match cli.render {
        true => (Report::load(&cli.json)?, Vec::new()),
        false => measure(cli)?,
    };
    println!("{}{}", report.stamp(), report.conditions());
    let mut regressions = Vec::new();
    for (name, table) in report.tables() {
        println!("{table}");
        regressions.extend(published::regressions(name, &table)?);
    }
    let rates = rate_table(&report.trials(), &Subject::RESPONDERS);
    regressions.extend(published::regressions("throughput", &rates)?);
    if !report.throughput.is_empty() {
        println!("{rates}");
    }
    if cli.publish {
        publish::write(&report)?;
        // The new ratios replace the old ones, which may be from another machine.
        regressions.iter().for_each(|it| eprintln!("note: {it}"));
    } else {
        problems.extend(regressions);
    }
    match problems.is_empty() {
        true => Ok(()),
        false => Err(problems.join("\n").into()),
    }
}

/// Returns the results, and a message for each measurement that failed.
fn measure(cli: &Cli) -> Result<(Report, Vec<String>)> {
    raise_open_files();
    let awake = Awake::keep();
    let server =
        std::fs::read(&cli.server).map_err(|error| format!("{}: {error}", cli.server.display()))?;
    let mut versions: Vec<_> = Result::from_iter(cli.only.iter().copied().map(launch::version))?;
    versions.sort();
    versions.dedup();
    let setup = Setup {
        machine: describe(&awake)?,
        versions,
        server_hash: BuildHasherDefault::<DefaultHasher>::new().hash_one(server),
        is_root: rustix::process::geteuid().is_root(),
        is_quick: cli.quick,
    };
    let mut report = match cli.resume {
        true => Report::load(&cli.json)?,
        false => Report {
            commit: commit(),
            setup: setup.clone(),
            ..Report::default()
        },
    };
    if report.setup != setup {
        return Err(format!("cannot resume {:?} with {setup:?}", report.setup).into());
    }
    let problems = run::rounds(cli, &mut report)?;
    Ok((report, problems))
}
