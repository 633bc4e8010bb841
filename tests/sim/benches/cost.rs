//! `make bench SUITE=cost`: the instructions and allocations per operation, counted under callgrind.
//!
//! Fails if a figure has risen from the one on the benchmark page. `--publish` rewrites that table.

use std::error::Error;
use std::hint::black_box;
use std::process::{Command, Stdio};
use std::{env, fs};

use clap::{Parser, ValueEnum};
use ticketing_sim::{Load, Lockstep, Part};

const PAGE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../docs/reference/benchmarks.md"
);
const START: &str = "<!-- generated: cost -->\n";
const END: &str = "<!-- end -->";
const HEADER: &str = "\
| load | shards | leader's shards | allocations | leader's consensus | allocations | each follower | allocations |
|---|--:|--:|--:|--:|--:|--:|--:|
";
const RISE_MAX_PERCENT: f64 = 3.0;

/// In the order of [`Part`]: its label, the function that callgrind sees, and the nodes that share it.
const PARTS: [(&str, &str, f64); 3] = [
    ("the leader's shards", "leader_shards", 1.0),
    ("the leader's consensus", "leader_replica", 1.0),
    ("each follower", "followers", 2.0),
];
/// Each part's figures, and their decimals in the table.
const UNITS: [(&str, usize); 2] = [("instructions", 0), ("allocations", 2)];

/// Counts the instructions and allocations per operation, and compares them with the published table
#[derive(Parser)]
struct Args {
    /// The loads to measure
    #[arg(value_enum, default_values_t = Load::value_variants().to_vec())]
    loads: Vec<Load>,
    /// The numbers of shards per node
    #[arg(long, value_delimiter = ',', default_value = "1,8", value_parser = clap::value_parser!(u8).range(1..=8))]
    shards: Vec<u8>,
    /// Measure every load, and rewrite the table
    #[arg(long, conflicts_with_all = ["loads", "shards"])]
    publish: bool,
    #[arg(long, hide = true)]
    under_callgrind: bool,
    /// Passed by `cargo bench`
    #[arg(long = "bench", hide = true)]
    _bench: bool,
}

fn main() -> Result<(), Box<dyn Error>> {
    let args = Args::parse();
    if args.under_callgrind {
        run(args.loads[0], args.shards[0].into());
        return Ok(());
    }
    let page = fs::read_to_string(PAGE)?;
    let (before, rest) = page.split_once(START).ok_or("the page has no cost table")?;
    let (published, after) = rest.split_once(END).ok_or("the cost table has no end")?;
    let (mut table, mut failures) = (HEADER.to_owned(), Vec::new());
    print!("{HEADER}");
    for load in args.loads.iter().filter_map(Load::to_possible_value) {
        for &shards in &args.shards {
            let name = load.get_name();
            let (now, mut row) = (measure(name, shards)?, format!("| {name} | {shards} |"));
            let then = published.lines().find_map(|it| it.strip_prefix(&row));
            for rise in rises(&now, &figures(then.unwrap_or_default())) {
                failures.push(format!("{name} --shards {shards}: {rise}"));
            }
            for (figure, &(_, decimals)) in now.iter().zip(UNITS.iter().cycle()) {
                row += &format!(" {figure:.decimals$} |");
            }
            println!("{row}");
            table += &(row + "\n");
        }
    }
    if args.publish {
        if let Ok(commit) = env::var("COMMIT") {
            table += &format!("\nCounted at commit {commit}.\n");
        }
        fs::write(PAGE, [before, START, &table, END, after].concat())?;
    } else if !failures.is_empty() {
        eprintln!("\n{}", failures.join("\n"));
        let remedy = "if that is intended, run with ARGS=--publish";
        return Err(
            format!("a cost is new or has risen by over {RISE_MAX_PERCENT}%; {remedy}").into(),
        );
    }
    Ok(())
}

fn figures(row: &str) -> Vec<f64> {
    row.split('|').flat_map(|it| it.trim().parse()).collect()
}

/// Describes each figure of a row that has risen too far.
fn rises(now: &[f64], published: &[f64]) -> Vec<String> {
    if now.len() != published.len() {
        return vec!["the published table has no such row".to_owned()];
    }
    let mut rises = Vec::new();
    for (column, (&now, then)) in now.iter().zip(published).enumerate() {
        let (part, (unit, decimals)) = (PARTS[column / 2].0, UNITS[column % 2]);
        let rounding = 0.1_f64.powi(decimals as i32);
        if now > then * (1.0 + RISE_MAX_PERCENT / 100.0) + rounding {
            rises.push(format!(
                "the {unit} of {part} rose from {then} to {now:.decimals$}"
            ));
        }
    }
    rises
}

/// Runs this binary under callgrind, and returns the figures of one row.
fn measure(load: &str, shards: u8) -> Result<Vec<f64>, Box<dyn Error>> {
    let path = format!(
        "{}/callgrind-{load}-{shards}.out",
        env!("CARGO_TARGET_TMPDIR")
    );
    let output = Command::new("valgrind")
        .args(["--tool=callgrind", "--quiet", "--compress-strings=no"])
        .args(["--collect-atstart=no"])
        .args(PARTS.map(|(_, function, _)| format!("--toggle-collect=cost::{function}")))
        .arg(format!("--callgrind-out-file={path}"))
        .arg(env::current_exe()?)
        .args(["--under-callgrind", load, "--shards", &shards.to_string()])
        // Callgrind would count an instruction for each byte that `rep movsb` or `rep stosb` writes.
        .env(
            "GLIBC_TUNABLES",
            "glibc.cpu.x86_rep_movsb_threshold=0x40000000:glibc.cpu.x86_rep_stosb_threshold=0x40000000",
        )
        .stderr(Stdio::inherit())
        .output()?;
    let counts = figures(str::from_utf8(&output.stdout)?);
    let [operations, allocations @ ..] = &counts[..] else {
        return Err(format!("{load} --shards {shards} failed: {}", output.status).into());
    };
    let (profile, mut row) = (fs::read_to_string(&path)?, Vec::new());
    for ((_, function, nodes), allocations) in PARTS.into_iter().zip(allocations) {
        // Two lines after the callee come the caller's line number and the inclusive cost.
        let callee = format!("cfn=cost::{function}\n");
        let calls = profile.split(&callee).skip(1);
        let costs = calls.flat_map(|it| it.lines().nth(1)?.split(' ').nth(1)?.parse::<f64>().ok());
        let [instructions, allocations] =
            [costs.sum(), *allocations].map(|it| it / operations / nodes);
        if instructions == 0.0 {
            return Err(format!("{path} has no calls of {function}").into());
        }
        row.extend([instructions, allocations]);
    }
    Ok(row)
}

/// Prints the number of operations, and each part's allocations.
fn run(load: Load, shards: usize) {
    let (warm_up, operations) = match load {
        // One interval between two hashes of the lock state.
        Load::Version3 => (4_096, 32_768),
        // The more an operation costs, the fewer are needed. Every task completes at least one.
        Load::Resumable | Load::LargeTable | Load::RoomPolls => (4_096, 8_192),
        Load::Permits | Load::Sets | Load::HotSets => (2_048, 4_096),
        Load::HotKey => (256, 1_024),
    };
    let (mut cluster, mut allocations) = (Lockstep::new(load, shards), [0; 3]);
    cluster.run(warm_up, &mut |_, work| work());
    let tally = cluster.run(operations, &mut |part, work| {
        let counted = allocation_counter::measure(|| match part {
            Part::LeaderShards => leader_shards(work),
            Part::LeaderReplica => leader_replica(work),
            Part::Followers => followers(work),
        });
        allocations[part as usize] += counted.count_total;
    });
    load.verify(tally);
    let allocations = allocations.map(|it| it.to_string());
    println!("{}|{}", tally.operations, allocations.join("|"));
}

// The differing constants keep the compiler from merging these functions.

#[inline(never)]
fn leader_shards(work: &mut dyn FnMut()) {
    work();
    black_box(0);
}

#[inline(never)]
fn leader_replica(work: &mut dyn FnMut()) {
    work();
    black_box(1);
}

#[inline(never)]
fn followers(work: &mut dyn FnMut()) {
    work();
    black_box(2);
}
