//! The simulator's command line. See [`USAGE`].

use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use ticketing_sim::{Keep, Outcome, run};

/// The number of event-log lines printed for a failing seed.
const LAST_LINES: usize = 200;

const USAGE: &str = "\
Usage: sim [OPTIONS]

  --seed N      Run one seed and print its event log
  --quiet       With --seed, print only the result
  --seeds FILE  Run the seeds listed in FILE
  --count N     Run N consecutive seeds
  --from N      First seed for --count and --mutants [default: 1]
  --hashes      With --seeds or --count, print only each seed's event-log hash
  --mutants     Check that every injected bug is caught
  --only NAME   With --mutants, inject only bugs whose name contains NAME";

struct Options {
    seed: Option<u64>,
    from: u64,
    count: u64,
    file: Option<String>,
    quiet: bool,
    hashes: bool,
    mutants: bool,
    only: Option<String>,
}

fn main() -> ExitCode {
    if std::env::args().any(|arg| arg == "--help" || arg == "-h") {
        println!("{USAGE}");
        return ExitCode::SUCCESS;
    }
    // Print only the location of a panic. Its message is reported later, with the seed.
    std::panic::set_hook(Box::new(|info| {
        eprintln!(
            "{}",
            info.location().map(ToString::to_string).unwrap_or_default()
        );
    }));
    let options = match parse() {
        Ok(options) => options,
        Err(error) => {
            eprintln!("sim: {error}\n\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    if options.mutants {
        return mutants(options.only.as_deref(), options.from);
    }
    if let Some(seed) = options.seed {
        let keep = if options.quiet {
            Keep::Nothing
        } else {
            Keep::Print
        };
        let outcome = run(seed, keep, None);
        println!("{}", summary(seed, &outcome));
        if let Some(failure) = &outcome.failure {
            println!("FAILED: {}: {}", failure.checker, failure.message);
        }
        // Print the hash last, because scripts read it from the final line of output.
        println!("event-log hash {:016x}", outcome.hash);
        return if outcome.failure.is_some() {
            ExitCode::FAILURE
        } else {
            ExitCode::SUCCESS
        };
    }
    let mut seeds: Vec<u64> = Vec::new();
    if let Some(file) = &options.file {
        match std::fs::read_to_string(file) {
            Ok(text) => seeds.extend(text.lines().filter_map(|line| {
                line.split('#')
                    .next()
                    .unwrap_or_default()
                    .trim()
                    .parse::<u64>()
                    .ok()
            })),
            Err(error) => {
                eprintln!("sim: cannot read {file}: {error}");
                return ExitCode::from(2);
            }
        }
    }
    seeds.extend((0..options.count).map(|n| options.from.wrapping_add(n)));
    if options.hashes {
        for seed in seeds {
            println!("{seed} {:016x}", run(seed, Keep::Nothing, None).hash);
        }
        return ExitCode::SUCCESS;
    }
    println!(
        "running {} seeds; the range of generated seeds starts at {}",
        seeds.len(),
        options.from
    );
    run_seeds(&seeds)
}

/// Injects each bug in turn, and prints the first seed and the checker that catch it.
#[cfg(feature = "bugs")]
fn mutants(only: Option<&str>, from: u64) -> ExitCode {
    use ticketing_sim::{Mutant, run_without_bug};

    println!(
        "{:<45} {:<28} {:>6} {:>6}",
        "injected bug", "caught by", "seed", "limit"
    );
    let (mut missed, false_positives) = (0, AtomicU64::new(0));
    for &(mutant, limit) in Mutant::ALL {
        let name = format!("{mutant:?}");
        if only.is_some_and(|only| !name.contains(only)) {
            continue;
        }
        let (next, found) = (
            AtomicU64::new(from),
            std::sync::Mutex::new(None::<(u64, &str)>),
        );
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        std::thread::scope(|scope| {
            for _ in 0..threads {
                scope.spawn(|| {
                    loop {
                        let seed = next.fetch_add(1, Ordering::Relaxed);
                        let earlier = found.lock().map(|found| found.is_some_and(|f| f.0 < seed));
                        if seed > limit || earlier.unwrap_or(true) {
                            return;
                        }
                        let outcome = run(seed, Keep::Nothing, Some(mutant));
                        let Some(failure) = outcome.failure else {
                            continue;
                        };
                        // Rerun the seed without the injected bug, to confirm that the bug caused
                        // the failure.
                        if let Some(failure) = run_without_bug(seed, Keep::Nothing, mutant).failure
                        {
                            println!("seed {seed} fails without {mutant:?}: {}", failure.message);
                            false_positives.fetch_add(1, Ordering::Relaxed);
                            continue;
                        }
                        if let Ok(mut found) = found.lock()
                            && found.is_none_or(|first| seed < first.0)
                        {
                            if only.is_some() {
                                println!("seed {seed}: {}", failure.message);
                            }
                            *found = Some((seed, failure.checker));
                        }
                    }
                });
            }
        });
        let found = found.into_inner().ok().flatten();
        missed += u32::from(found.is_none());
        let (seeds, checker) = found.map_or_else(
            || ("-".to_owned(), "NOT CAUGHT"),
            |(seed, checker)| (seed.to_string(), checker),
        );
        println!("{name:<45} {checker:<28} {seeds:>6} {limit:>6}");
    }
    let false_positives = false_positives.into_inner();
    if missed > 0 || false_positives > 0 {
        println!(
            "{missed} injected bugs were not caught; {false_positives} seeds failed without an \
             injected bug"
        );
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

#[cfg(not(feature = "bugs"))]
fn mutants(_only: Option<&str>, _from: u64) -> ExitCode {
    eprintln!("sim: --mutants requires the `bugs` feature; run `make sim-mutants`");
    ExitCode::from(2)
}

/// Runs `seeds` on all cores, stopping at the first failure.
fn run_seeds(seeds: &[u64]) -> ExitCode {
    let started = Instant::now();
    let (next, done, virtual_ms) = (AtomicU64::new(0), AtomicU64::new(0), AtomicU64::new(0));
    let failed = AtomicBool::new(false);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let at = next.fetch_add(1, Ordering::Relaxed);
                    let Some(&seed) = seeds.get(at as usize) else {
                        return;
                    };
                    if failed.load(Ordering::Relaxed) {
                        return;
                    }
                    let outcome = run(seed, Keep::Nothing, None);
                    virtual_ms.fetch_add(outcome.virtual_us / 1_000, Ordering::Relaxed);
                    if outcome.failure.is_some() {
                        if !failed.swap(true, Ordering::Relaxed) {
                            report_failure(seed);
                        }
                        return;
                    }
                    let done = done.fetch_add(1, Ordering::Relaxed) + 1;
                    if done.is_multiple_of(100) {
                        println!("{done} seeds, {:.0} s", started.elapsed().as_secs_f64());
                    }
                }
            });
        }
    });
    let real_s = started.elapsed().as_secs_f64();
    let virtual_s = virtual_ms.into_inner() as f64 / 1_000.0;
    println!(
        "{} seeds passed in {real_s:.1} s ({virtual_s:.0} s of virtual time, {:.0}x real time)",
        done.into_inner(),
        virtual_s / real_s
    );
    if failed.into_inner() {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    }
}

/// Replays a failing seed and prints the end of its event log.
fn report_failure(seed: u64) {
    let outcome = run(seed, Keep::Last(LAST_LINES), None);
    for line in &outcome.event_log {
        println!("{line}");
    }
    println!("{}", summary(seed, &outcome));
    match &outcome.failure {
        Some(failure) => println!(
            "FAILED: seed {seed}: {}: {} (at {} ms); replay with `make sim SEED={seed}`",
            failure.checker,
            failure.message,
            failure.at_us / 1_000
        ),
        None => println!("FAILED: seed {seed} passed on replay, so the run is not deterministic"),
    }
}

fn summary(seed: u64, outcome: &Outcome) -> String {
    format!(
        "seed {seed}: {} events, hash {:016x}; {}; {}",
        outcome.events, outcome.hash, outcome.summary, outcome.coverage
    )
}

fn parse() -> Result<Options, String> {
    let mut options = Options {
        seed: None,
        from: 1,
        count: 0,
        file: None,
        quiet: false,
        hashes: false,
        mutants: false,
        only: None,
    };
    let mut args = std::env::args().skip(1);
    let number = |arg: Option<String>, name: &str| -> Result<u64, String> {
        let arg = arg.ok_or_else(|| format!("{name} needs a number"))?;
        arg.parse()
            .map_err(|error| format!("{name} {arg}: {error}"))
    };
    while let Some(arg) = args.next() {
        match arg.as_str() {
            "--seed" => options.seed = Some(number(args.next(), "--seed")?),
            "--count" => options.count = number(args.next(), "--count")?,
            "--from" => options.from = number(args.next(), "--from")?,
            "--seeds" => options.file = Some(args.next().ok_or("--seeds needs a file")?),
            "--mutants" => options.mutants = true,
            "--only" => options.only = args.next(),
            "--quiet" => options.quiet = true,
            "--hashes" => options.hashes = true,
            other => return Err(format!("unknown argument {other}")),
        }
    }
    if !options.mutants && options.seed.is_none() && options.count == 0 && options.file.is_none() {
        return Err("one of --seed, --seeds, --count or --mutants is required".to_owned());
    }
    Ok(options)
}
