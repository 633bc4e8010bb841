//! The simulator's command line.

use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use clap::Parser;
use ticketing_sim::{Coverage, Focus, Keep, MUTANTS, Mutant, run};

/// The number of seeds within which the checkers must catch an injected bug.
const MUTANT_SEEDS_MAX: u64 = 1_000;

/// Runs simulated clusters and checks their invariants.
#[derive(Parser)]
#[command(arg_required_else_help = true)]
struct Options {
    /// Run one seed and print its events and the servers' logs
    #[arg(long)]
    seed: Option<u64>,
    /// Run this many consecutive seeds
    #[arg(long, default_value_t = 0)]
    count: u64,
    /// The first seed for --count and --mutants
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// Concentrate the workload and faults on one area
    #[arg(long, default_value = "any")]
    focus: Focus,
    /// Print only each seed's event-log hash
    #[arg(long)]
    hashes: bool,
    /// Check that every injected bug is caught
    #[arg(long)]
    mutants: bool,
    /// Inject only the bugs whose name contains this text
    #[arg(long, default_value = "")]
    only: String,
}

fn main() -> ExitCode {
    let options = Options::parse();
    let result = match options.seed {
        Some(seed) => replay(seed, options.focus),
        None if options.mutants => mutants(&options),
        None => run_seeds(&options),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("sim: {error}");
            ExitCode::FAILURE
        }
    }
}

fn replay(seed: u64, focus: Focus) -> Result<(), String> {
    let logger = tracing_subscriber::fmt().without_time().with_ansi(false);
    logger.with_target(false).init();
    let outcome = run(seed, focus, Keep::Print);
    print_coverage(&outcome.coverage);
    println!("event-log hash {:016x}", outcome.hash);
    outcome
        .failure
        .map_or(Ok(()), |failure| Err(failure.to_string()))
}

fn run_seeds(options: &Options) -> Result<(), String> {
    let seeds: Vec<u64> = (0..options.count)
        .map(|n| options.from.wrapping_add(n))
        .collect();
    let (started, mut coverage, mut failed) = (Instant::now(), Coverage::new(), 0);
    in_parallel(
        &seeds,
        |seed| run(seed, options.focus, Keep::Nothing),
        |seed, outcome| {
            if options.hashes {
                println!("{seed} {:016x}", outcome.hash);
            }
            if let Some(failure) = outcome.failure {
                println!("seed {seed}: {failure}");
                failed += 1;
            }
            for (situation, count) in outcome.coverage {
                *coverage.entry(situation).or_default() += count;
            }
        },
    );
    if !options.hashes {
        print_coverage(&coverage);
        let (passed, seconds) = (seeds.len() - failed, started.elapsed().as_secs());
        println!(
            "{passed} seeds passed in {seconds} s (FROM={})",
            options.from
        );
    }
    match failed {
        0 => Ok(()),
        _ => Err(format!(
            "{failed} seeds failed; replay one with `make sim SEED=n`"
        )),
    }
}

/// Injects each bug, and prints the first seed and the checker that catch it.
fn mutants(options: &Options) -> Result<(), String> {
    if !cfg!(feature = "bugs") {
        return Err("--mutants requires the `bugs` feature; run `make sim-mutants`".to_owned());
    }
    let selected = Vec::from_iter(MUTANTS.iter().filter(|it| it.name.contains(&options.only)));
    let mut problems = Vec::new();
    in_parallel(
        &selected,
        |mutant| catch(mutant, options.from),
        |_, result| match result {
            Ok(line) => println!("{line}"),
            Err(problem) => problems.push(problem),
        },
    );
    match problems.is_empty() {
        true => Ok(()),
        false => Err(problems.join("\n")),
    }
}

/// Describes the first seed that fails with the bug, and passes without it.
fn catch(mutant: &Mutant, first_seed: u64) -> Result<String, String> {
    let (name, focus) = (mutant.name, mutant.focus);
    let failure_of = |seed| Some((seed, run(seed, focus, Keep::Nothing).failure?));
    let search = || {
        (mutant.inject)();
        (first_seed..)
            .take(MUTANT_SEEDS_MAX as usize)
            .find_map(failure_of)
    };
    // An injected bug stays on its thread.
    match std::thread::scope(|scope| scope.spawn(search).join()).expect("`run` catches panics") {
        None => Err(format!("{name} was not caught")),
        Some((seed, _)) if failure_of(seed).is_some() => Err(format!(
            "seed {seed} with focus {focus:?} fails without {name}"
        )),
        Some((seed, failure)) => Ok(format!("{name:<29} seed {seed:<4} {failure}")),
    }
}

/// Runs `jobs` on all cores, and passes the outcomes to `report` in order.
fn in_parallel<J: Copy + Sync, O: Send>(
    jobs: &[J],
    run: impl Fn(J) -> O + Sync,
    mut report: impl FnMut(J, O),
) {
    let (next, run) = (&AtomicUsize::new(0), &run);
    std::thread::scope(|scope| {
        let (sender, receiver) = std::sync::mpsc::channel();
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            let sender = sender.clone();
            scope.spawn(move || {
                while let position = next.fetch_add(1, Ordering::Relaxed)
                    && let Some(&job) = jobs.get(position)
                    && sender.send((position, run(job))).is_ok()
                {}
            });
        }
        drop(sender);
        let (mut finished, mut reported) = (std::collections::BTreeMap::new(), 0);
        for (position, outcome) in receiver {
            finished.insert(position, outcome);
            while let Some(outcome) = finished.remove(&reported) {
                report(jobs[reported], outcome);
                reported += 1;
            }
        }
    });
}

fn print_coverage(coverage: &Coverage) {
    for (situation, count) in coverage {
        println!("{count:>10} {situation}");
    }
}
