//! Writes the results into the documentation. Paths are relative to the repository's root.

use ticketing_bench::Result;
use ticketing_bench::published::{PAGE, replace};
use ticketing_bench::sizing;
use ticketing_bench::throughput::Load::Pipelined;
use ticketing_bench::throughput::{Subject, cost_table, median_of, rate_table};

use crate::failover::Fault;
use crate::report::{Report, cell};
use crate::systems::{Load, System};

const GUIDE: &str = "docs/guide/sizing.md";

pub fn write(report: &Report) -> Result<()> {
    let (trials, stamp) = (report.trials(), report.stamp());
    if trials.is_empty() {
        return Err("there are no throughput results to publish; use --publish --resume".into());
    }
    let rounds = format!("\nRounds: {}.\n", report.throughput.len());
    replace(PAGE, "stamp", &stamp)?;
    replace(
        PAGE,
        "throughput",
        &(rate_table(&trials, &Subject::RESPONDERS) + &rounds),
    )?;
    replace(PAGE, "cpu", &cost_table(&trials, |it| it.own))?;
    replace(PAGE, "comparison", &report.comparison_table())?;
    replace(PAGE, "failover", &report.failover_table())?;
    replace(
        GUIDE,
        "costs",
        &(sizing::cost_table(&trials) + "\n" + &stamp),
    )?;
    replace(GUIDE, "projection", &sizing::projection_table(&trials))?;
    replace("README.md", "summary", &(summary(report) + "\n" + &stamp))
}

fn summary(report: &Report) -> String {
    let names = System::CLUSTERS.map(System::name).join(" | ");
    let mut table = format!("| 3 nodes, default settings | {names} |\n|---|--:|--:|--:|\n");
    let mut row = |label: &str, value: &dyn Fn(System) -> Option<f64>| {
        let cells = System::CLUSTERS.map(value).map(cell).join(" | ");
        table += &format!("| {label} | {cells} |\n");
    };
    let pipelined = median_of(&report.trials(), Pipelined, |it| it.own.pairs_per_s);
    let skewed = |system, figure| report.median(system, Load::Skewed, figure);
    let stall = |system, fault| Some(report.stalls_ms(system, fault)?[1]);
    row(
        "pairs/s, pipelined: a raw client, no TLS, 4,096 uncontended keys",
        &|system| (system == System::Ticketing).then_some(pipelined),
    );
    row(
        "pairs/s, skewed keys: TLS, 1,000 clients, no hold time",
        &|system| skewed(system, |it| it.pairs_per_s),
    );
    row("its p50 latency, ms", &|system| {
        skewed(system, |it| it.p50_ms)
    });
    row(
        "its p99 latency (waiting for the hottest key), ms",
        &|system| skewed(system, |it| it.p99_ms),
    );
    row(
        "stall of a key with 256 waiters when the leader is killed, ms",
        &|system| stall(system, Fault::Kill),
    );
    row("the same when the leader freezes, ms", &|system| {
        stall(system, Fault::Freeze)
    });
    table
}
