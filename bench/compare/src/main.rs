//! Runs the same workloads against Ticketing and other lock services, interleaved in one run.

mod clients;
mod crash;
mod failover;
mod launch;
mod plan;
mod publish;
mod report;
mod rivals;
mod run;
mod systems;

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, value_parser};
use ticketing_bench::machine::{Awake, commit, describe};
use ticketing_bench::measure::WARM_UP;
use ticketing_bench::{Result, published};
use ticketing_harness::usage::raise_open_files;

use plan::Plan;
use report::{Report, Setup};
use systems::Group;

/// Compare Ticketing with Redis, PostgreSQL, etcd and ZooKeeper. Exits with code 1 if a measurement
/// fails or, without --publish, a ratio regresses from the published one.
#[derive(Parser)]
#[command(version, args_override_self = true)]
struct Cli {
    /// The `ticketing` binary.
    #[arg(long)]
    server: PathBuf,
    /// The directory in which `make compare` has installed the other systems.
    #[arg(long)]
    rivals: PathBuf,
    /// The file in which every attempt is saved.
    #[arg(long)]
    json: PathBuf,
    /// Update the README and the benchmark page. Refused after a violation or a dead node in Ticketing.
    #[arg(long)]
    publish: bool,
    /// Keep the saved results, and measure only the missing ones.
    #[arg(long)]
    resume: bool,
    /// Use the saved results, and measure nothing.
    #[arg(long, conflicts_with = "resume")]
    render: bool,
    /// Check the setup with one short round. The figures are not valid.
    #[arg(long)]
    quick: bool,
    /// Seconds of load that each server gets before its first measurement.
    #[arg(long, default_value_t = WARM_UP.as_secs(), default_value_if("quick", "true", "0"))]
    #[arg(value_parser = value_parser!(u64).range(..=600))]
    warm_up: u64,
    #[command(flatten)]
    plan: Plan,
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
    let report = match cli.render {
        true => Report::load(&cli.json)?,
        false => measure(cli)?,
    };
    println!("{}{}", report.stamp(), report.conditions());
    let mut regressions = Vec::new();
    for (name, table) in report.tables() {
        println!("{table}");
        // Only these tables have ratios.
        if Group::ALL.map(Group::section).contains(&name) {
            regressions.extend(published::regressions(name, &table)?);
        }
    }
    if cli.publish {
        // The new ratios replace the old ones, which may be from another machine.
        regressions.iter().for_each(|it| eprintln!("note: {it}"));
        return publish::write(&report);
    }
    report.check()?;
    match report.setup.is_quick || regressions.is_empty() {
        true => Ok(()),
        false => Err(regressions.join("\n").into()),
    }
}

fn measure(cli: &Cli) -> Result<Report> {
    raise_open_files();
    let awake = Awake::keep();
    let server =
        std::fs::read(&cli.server).map_err(|error| format!("{}: {error}", cli.server.display()))?;
    let others = cli.plan.only.iter().filter(|it| !it.is_ticketing());
    let mut versions: Vec<_> =
        Result::from_iter(others.map(|&it| rivals::version(&cli.rivals, it)))?;
    versions.sort();
    versions.dedup();
    let setup = Setup {
        machine: describe(&awake)?,
        versions,
        server_hash: BuildHasherDefault::<DefaultHasher>::new().hash_one(server),
        is_root: rustix::process::geteuid().is_root(),
        is_quick: cli.quick,
        warm_up_s: cli.warm_up,
    };
    let mut report = Report {
        commit: commit(),
        setup,
        ..Report::default()
    };
    if cli.resume {
        let saved = Report::load(&cli.json)?;
        if saved.setup != report.setup {
            return Err(format!("cannot resume {:?} with {:?}", saved.setup, report.setup).into());
        }
        report = saved;
    }
    if cli.publish {
        published::check_unblocked()?;
        publish::check(&report, Some(&cli.plan))?;
    }
    if !cli.resume {
        Report::archive(&cli.json)?;
    }
    run::stages(cli, &mut report)?;
    Ok(report)
}
