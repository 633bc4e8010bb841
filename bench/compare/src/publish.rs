//! Writes the results into the documentation. Paths are relative to the repository's root.

use ticketing_bench::published::{PAGE, replace};
use ticketing_bench::throughput::{Subject, cost_table, rate_table};
use ticketing_bench::{Result, format_number};

use crate::failover::Fault;
use crate::report::Report;
use crate::systems::{Load, System};

pub fn write(report: &Report) -> Result<()> {
    let (trials, stamp) = (report.trials(), report.stamp());
    if trials.is_empty() {
        return Err("there are no throughput results to publish; use --publish --resume".into());
    }
    let rounds = format!("\nRounds: {}.\n", report.throughput.len());
    replace(PAGE, "stamp", &(report.stamp() + &report.conditions()))?;
    replace(
        PAGE,
        "throughput",
        &(rate_table(&trials, &Subject::RESPONDERS) + &rounds),
    )?;
    replace(PAGE, "cpu", &cost_table(&trials, |it| it.own))?;
    for (name, table) in report.tables() {
        replace(PAGE, name, &table)?;
    }
    replace("README.md", "summary", &(summary(report) + "\n" + &stamp))
}

fn summary(report: &Report) -> String {
    let names = System::SERVERS.map(System::name).join(" | ");
    let mut table = format!(
        "| | {names} |\n|---|{}\n",
        "--:|".repeat(System::SERVERS.len())
    );
    let mut row = |label: &str, value: &dyn Fn(System) -> Option<String>| {
        let cells = System::SERVERS.map(|it| value(it).unwrap_or("-".to_owned()));
        table += &format!("| {label} | {} |\n", cells.join(" | "));
    };
    // Each cell shows a server with the client that does best in it, such as Redis's better retry.
    let variants = |server| {
        System::ALL
            .into_iter()
            .filter(move |it| it.server() == server)
    };
    for (label, load) in [
        ("pairs/s, one task", Load::Lone),
        ("pairs/s, 64 tasks with a key each", Load::Uncontended),
        ("pairs/s, 256 waiters on one key", Load::HotKey),
        ("the same with a 2 ms hold", Load::HeldKey),
    ] {
        row(label, &|server| {
            let rate = |system| report.median(system, load, |it| it.pairs_per_s);
            let best = variants(server).filter_map(rate).reduce(f64::max);
            best.map(format_number)
        });
    }
    row("longest wait with that hold, ms", &|server| {
        let waits = variants(server).filter_map(|it| report.longest_wait(it, Load::HeldKey));
        Some(waits.min()?.to_string())
    });
    row("a lock survives `kill -9` of all servers", &|server| {
        Some(report.crash(server)?.survives().to_owned())
    });
    row("stall when the leader is killed, ms", &|server| {
        Some(format_number(report.stalls_ms(server, Fault::Kill)?[1]))
    });
    table
}
