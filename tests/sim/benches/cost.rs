//! `make bench SUITE=cost`: the instructions and allocations per pair, counted under callgrind.
//!
//! Fails if a figure has risen from the one on the benchmark page. `--publish` rewrites that table.

use std::error::Error;
use std::hint::black_box;
use std::process::{Command, Stdio};
use std::{env, fs};

use ticketing_sim::{Lockstep, Part};

const PAGE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../docs/reference/benchmarks.md"
);
const START: &str = "<!-- generated: cost -->\n";
const END: &str = "<!-- end -->";
const RISE_MAX: f64 = 1.05;
/// The least rise that counts, because the table has two decimals.
const ROUNDING: f64 = 0.01;
const WARM_UP_PAIRS: u64 = 4_096;
/// One interval between two hashes of the lock state.
const PAIRS: u64 = 32_768;

/// In the order of [`Part`]: its label, the function that callgrind sees, and the nodes that share it.
const PARTS: [(&str, &str, f64); 3] = [
    ("the leader's shards", "leader_shards", 1.0),
    ("the leader's consensus", "leader_replica", 1.0),
    ("each follower", "followers", 2.0),
];

fn main() -> Result<(), Box<dyn Error>> {
    let args = Vec::from_iter(env::args().skip(1));
    if let [flag, shards] = &args[..]
        && flag == "--shards"
    {
        run(shards.parse()?);
        return Ok(());
    }
    let mut table =
        "| part | shards | instructions | allocations |\n|---|--:|--:|--:|\n".to_owned();
    for shards in [1, 8] {
        table += &measure(shards)?;
    }
    println!("{table}");
    let page = fs::read_to_string(PAGE)?;
    let (before, rest) = page.split_once(START).ok_or("the page has no cost table")?;
    let (published, after) = rest.split_once(END).ok_or("the cost table has no end")?;
    if args.iter().any(|it| it == "--publish") {
        return Ok(fs::write(
            PAGE,
            [before, START, &table, END, after].concat(),
        )?);
    }
    let (now, then) = (figures(&table), figures(published));
    let has_risen = |(now, then): (&f64, &f64)| *now > then * RISE_MAX + ROUNDING;
    if now.len() != then.len() || now.iter().zip(&then).any(has_risen) {
        eprintln!("Published:\n\n{published}");
        return Err("a cost has risen by over 5%; if that is intended, add ARGS=--publish".into());
    }
    Ok(())
}

fn figures(table: &str) -> Vec<f64> {
    table.split('|').flat_map(|it| it.trim().parse()).collect()
}

/// Runs this program under callgrind, and returns the table's rows.
fn measure(shards: usize) -> Result<String, Box<dyn Error>> {
    let path = format!("{}/callgrind-{shards}.out", env!("CARGO_TARGET_TMPDIR"));
    let output = Command::new("valgrind")
        .args(["--tool=callgrind", "--quiet", "--compress-strings=no"])
        .args(["--collect-atstart=no"])
        .args(PARTS.map(|(_, function, _)| format!("--toggle-collect=cost::{function}")))
        .arg(format!("--callgrind-out-file={path}"))
        .arg(env::current_exe()?)
        .args(["--shards", &shards.to_string()])
        // Callgrind would count an instruction for each byte that `rep movsb` or `rep stosb` writes.
        .env(
            "GLIBC_TUNABLES",
            "glibc.cpu.x86_rep_movsb_threshold=0x40000000:glibc.cpu.x86_rep_stosb_threshold=0x40000000",
        )
        .stderr(Stdio::inherit())
        .output()?;
    let counts = figures(str::from_utf8(&output.stdout)?);
    let [pairs, allocations @ ..] = &counts[..] else {
        return Err(format!("valgrind failed: {}", output.status).into());
    };
    let (profile, mut rows) = (fs::read_to_string(&path)?, String::new());
    for ((label, function, nodes), allocations) in PARTS.into_iter().zip(allocations) {
        // Two lines after the callee come the caller's line number and the inclusive cost.
        let callee = format!("cfn=cost::{function}\n");
        let calls = profile.split(&callee).skip(1);
        let costs = calls.flat_map(|it| it.lines().nth(1)?.split(' ').nth(1)?.parse::<f64>().ok());
        let [instructions, allocations] = [costs.sum(), *allocations].map(|it| it / pairs / nodes);
        if instructions == 0.0 {
            return Err(format!("{path} has no calls of {function}").into());
        }
        rows += &format!("| {label} | {shards} | {instructions:.0} | {allocations:.2} |\n");
    }
    Ok(rows)
}

/// Prints the number of pairs, and each part's allocations.
fn run(shards: usize) {
    let (mut cluster, mut allocations) = (Lockstep::new(shards), [0; 3]);
    cluster.run(WARM_UP_PAIRS, &mut |_, work| work());
    let pairs = cluster.run(PAIRS, &mut |part, work| {
        let counted = allocation_counter::measure(|| match part {
            Part::LeaderShards => leader_shards(work),
            Part::LeaderReplica => leader_replica(work),
            Part::Followers => followers(work),
        });
        allocations[part as usize] += counted.count_total;
    });
    println!("{pairs}|{}", allocations.map(|it| it.to_string()).join("|"));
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
