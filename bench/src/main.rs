//! `make bench SUITE=throughput`, `SUITE=libraries` and `SUITE=rooms`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum, value_parser};
use ticketing_bench::libraries::{Feature, Interface, crowds, pairs};
use ticketing_bench::machine::{Awake, Repeats, describe, with_steal};
use ticketing_bench::measure::{WARM_UP, WINDOW};
use ticketing_bench::throughput::{Load, Subject, cost_table, median_of, rate_table, round};
use ticketing_bench::{Result, published, rooms};
use ticketing_harness::Cluster;
use ticketing_harness::process::temp_dir;
use ticketing_harness::usage::raise_open_files;

/// The lowest acceptable ratio of named credentials to the plain token.
const CREDENTIALS_RATIO_MIN: f64 = 0.9;
const PUBLISHED_ROOM_SHARDS: [u16; 2] = [1, 4];

/// Benchmarks of three `sync` nodes on this machine.
#[derive(Parser)]
#[command(name = "bench", version)]
struct Cli {
    #[command(subcommand)]
    suite: Suite,
    /// The `ticketing` binary. Defaults to the one next to this binary.
    #[arg(long, global = true, value_name = "BINARY")]
    server: Option<PathBuf>,
    /// How often to measure each row.
    #[arg(long, global = true, default_value_t = 3, value_parser = value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Shards per node, instead of the server's default.
    #[arg(long, global = true)]
    shards: Option<u16>,
}

#[derive(Subcommand)]
enum Suite {
    /// Compare the throughput of locks with two minimal responders or another build.
    /// Exits with code 1 on a safety violation, an error, or a regression from the published ratios.
    Throughput(Throughput),
    /// Measure each client library, the HTTP API and the command line: the throughput of one process, and the
    /// cost of a call in small and large crowds. The libraries' drivers must be built.
    Libraries(Libraries),
    /// Measure the rate and the CPU time of a waiting room's joins, polls and pass checks.
    Rooms {
        /// Waiting visitors, and so the requests of each kind.
        #[arg(long, default_value_t = 100_000, value_parser = value_parser!(u32).range(1_000..=1_000_000))]
        visitors: u32,
        /// Connections to the gateway, each with one request at a time.
        #[arg(long, default_value_t = 32, value_parser = value_parser!(u32).range(1..=1_000))]
        connections: u32,
        /// Measure with 1 and with 4 shards, and update the benchmark page.
        #[arg(long, conflicts_with = "shards")]
        publish: bool,
    },
}

#[derive(Args)]
struct Libraries {
    /// Interfaces to measure, comma-separated. Defaults to all.
    #[arg(long, value_enum, value_delimiter = ',')]
    interfaces: Vec<Interface>,
    /// Features to send crowds through, comma-separated. Defaults to all, after the throughput.
    #[arg(long, value_enum, value_delimiter = ',')]
    features: Vec<Feature>,
    /// Measure only the throughput.
    #[arg(long, conflicts_with = "features")]
    no_crowds: bool,
    /// Calls in a large crowd, for the interfaces that need no thread or process for each. A small one has a tenth.
    #[arg(long, default_value_t = 12_000, value_parser = value_parser!(u32).range(10..=16_000))]
    calls: u32,
    /// Confine each library or gateway that carries a crowd to this share of a core. Needs root.
    #[arg(long, value_parser = value_parser!(u32).range(10..=100))]
    cpu_percent: Option<u32>,
    /// Update the benchmark page.
    #[arg(long, conflicts_with_all = ["shards", "interfaces", "features", "no_crowds", "calls", "cpu_percent"])]
    publish: bool,
}

#[derive(Args)]
struct Throughput {
    /// Compare with this `ticketing` binary instead of the responders.
    #[arg(long, value_name = "BINARY")]
    baseline: Option<PathBuf>,
    /// Compare this many named credentials with the plain client token, on the same build.
    #[arg(long, value_name = "N", conflicts_with = "baseline", value_parser = value_parser!(u16).range(1..))]
    credentials: Option<u16>,
    /// Loads to run, comma-separated.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Load::value_variants().to_vec())]
    loads: Vec<Load>,
    /// Seconds to measure each load.
    #[arg(long, default_value_t = WINDOW.as_secs(), value_parser = value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Seconds of load that each server gets before the first round.
    #[arg(long, default_value_t = WARM_UP.as_secs(), value_parser = value_parser!(u64).range(..=600))]
    warm_up: u64,
    /// Update the benchmark page.
    #[arg(long, conflicts_with_all = ["baseline", "credentials", "loads", "seconds", "warm_up", "shards", "rounds"])]
    publish: bool,
    /// Report a regression without failing.
    #[arg(long)]
    no_bounds: bool,
}

fn main() -> ExitCode {
    if let Err(error) = run(Cli::parse()) {
        eprintln!("bench: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn run(cli: Cli) -> Result<()> {
    raise_open_files();
    let awake = Awake::keep();
    let machine = describe(&awake)?;
    println!("machine: {machine}");
    let sibling = std::env::current_exe()?.with_file_name("ticketing");
    let server = cli.server.unwrap_or(sibling);
    match cli.suite {
        Suite::Throughput(options) => {
            throughput(options, &server, cli.rounds, cli.shards, &machine)
        }
        Suite::Libraries(options) => libraries(options, &server, cli.rounds, cli.shards, &machine),
        Suite::Rooms {
            visitors,
            connections,
            publish,
        } => {
            let round = |shards: Option<u16>| {
                let mut cluster = Cluster::with_defaults(temp_dir(), &server, &["--tls"])?;
                if let Some(shards) = shards {
                    cluster.set_shards(shards.into())?;
                }
                with_steal(|| {
                    rooms::round(cluster, visitors, connections).inspect_err(published::block)
                })
            };
            let mut results = match publish {
                true => Vec::from(PUBLISHED_ROOM_SHARDS.map(|it| (Some(it), Vec::new()))),
                false => vec![(cli.shards, Vec::new())],
            };
            let mut repeats = Repeats::default();
            for _ in 0..cli.rounds {
                for (shards, rounds) in &mut results {
                    rounds.push(repeats.undisturbed(|| round(*shards))?);
                }
            }
            let table = format!(
                "{}\nVisitors: {visitors}. Connections: {connections}.\n{}",
                rooms::table(&results),
                published::stamp(cli.rounds, &repeats, &machine)
            );
            println!("\n{table}");
            if publish {
                published::replace(published::PAGE, "rooms", &table)?;
            }
            Ok(())
        }
    }
}

fn libraries(
    cli: Libraries,
    server: &Path,
    rounds: u32,
    shards: Option<u16>,
    machine: &str,
) -> Result<()> {
    let mut cluster = Cluster::with_defaults(temp_dir(), server, &[])?;
    if let Some(shards) = shards {
        cluster.set_shards(shards.into())?;
    }
    cluster.start_all()?;
    let report = |section, table: &str, repeats: &Repeats| {
        let text = format!("{table}\n{}", published::stamp(rounds, repeats, machine));
        println!("\n{text}");
        match cli.publish {
            true => published::replace(published::PAGE, section, &text),
            false => Ok(()),
        }
    };
    let interfaces = or_all(&cli.interfaces);
    if cli.features.is_empty() {
        let mut repeats = Repeats::default();
        let table = pairs::measure(&cluster, interfaces, rounds, &mut repeats)?;
        report("libraries", &table, &repeats)?;
    }
    if cli.no_crowds {
        return Ok(());
    }
    let plan = crowds::Plan {
        interfaces,
        features: or_all(&cli.features),
        calls: cli.calls,
        cpu_percent: cli.cpu_percent,
        rounds,
    };
    let mut repeats = Repeats::default();
    let results = crowds::measure(&cluster, &plan, &mut repeats).inspect_err(published::block)?;
    println!("\n{}", results.details());
    report("crowds", &results.summary(), &repeats)
}

/// The values of a list option, which stands for all if it is empty.
fn or_all<T: ValueEnum>(selected: &[T]) -> &[T] {
    match selected {
        [] => T::value_variants(),
        _ => selected,
    }
}

fn throughput(
    cli: Throughput,
    server: &Path,
    rounds: u32,
    shards: Option<u16>,
    machine: &str,
) -> Result<()> {
    let baseline = cli.baseline.or(cli.credentials.map(|_| server.to_owned()));
    let window = Duration::from_secs(cli.seconds);
    let credentials = cli.credentials.unwrap_or(0);
    let mut subjects = vec![Subject::with_credentials(server, shards, credentials)?];
    match &baseline {
        Some(binary) => subjects.push(Subject::cluster(binary, shards)?),
        None => subjects.extend(Subject::responders()?),
    }
    eprintln!("warming up each server for {} s", cli.warm_up);
    for subject in &mut subjects {
        subject.measure(Load::Shallow, Duration::from_secs(cli.warm_up))?;
    }
    let (mut trials, mut repeats) = (Vec::new(), Repeats::default());
    for number in 1..=rounds {
        trials.extend(round(
            number,
            &mut subjects,
            &cli.loads,
            window,
            &mut repeats,
        )?);
    }
    let names: &[&str] = baseline
        .as_ref()
        .map_or(&Subject::RESPONDERS, |_| &["baseline"]);
    let (rates, costs) = (rate_table(&trials, names), cost_table(&trials, |it| it.own));
    println!("\n{rates}\nThe leader's CPU time:\n\n{costs}");
    if cli.publish {
        let stamp = published::stamp(rounds, &repeats, machine);
        published::replace(published::PAGE, "throughput", &format!("{rates}\n{stamp}"))?;
        return published::replace(published::PAGE, "cpu", &costs);
    }
    let mut regressions = Vec::new();
    if baseline.is_some() {
        let costs = cost_table(&trials, |it| it.references[0]);
        println!("The same for the baseline:\n\n{costs}");
    } else if shards.is_none() {
        regressions = published::regressions("throughput", &rates)?;
    }
    for &load in cli.loads.iter().filter(|_| cli.credentials.is_some()) {
        let ratio = median_of(&trials, load, |it| {
            it.own.pairs_per_s / it.references[0].pairs_per_s
        });
        if ratio < CREDENTIALS_RATIO_MIN {
            regressions.push(format!(
                "{load:?}: credentials lower the throughput to {ratio:.2}"
            ));
        }
    }
    regressions.iter().for_each(|it| eprintln!("{it}"));
    match cli.no_bounds || regressions.is_empty() {
        true => Ok(()),
        false => Err("the throughput has regressed".into()),
    }
}
