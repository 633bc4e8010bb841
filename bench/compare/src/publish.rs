//! Writes the results into the documentation. Paths are relative to the repository's root.

use ticketing_bench::published::{PAGE, replace};
use ticketing_bench::throughput::{self, Subject, cost_table, rate_table};
use ticketing_bench::{Result, format_number, median};

use crate::failover::Fault;
use crate::report::{Report, cell};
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
    replace("README.md", "summary", &(summary(report) + "\n" + &stamp))?;
    let headline =
        headline(report).ok_or("the README needs all results; use --publish --resume")?;
    replace("README.md", "headline", &headline)
}

/// The cluster's throughput and failover, or `None` if a measurement is missing.
fn headline(report: &Report) -> Option<String> {
    let trials = report.trials().into_iter();
    let pipelined = trials.filter(|it| it.load == throughput::Load::Pipelined);
    let rate = |system| report.median(system, Load::Uncontended, |it| it.pairs_per_s);
    let stall_ms = |system, fault| Some(report.stalls_ms(system, fault)?[1]);
    let [own, zookeeper, etcd] = System::CLUSTERS.map(|it| rate(it).map(format_number));
    let [killed, zookeeper_killed, etcd_killed] =
        System::CLUSTERS.map(|it| stall_ms(it, Fault::Kill).map(format_number));
    let failovers = report
        .failovers
        .iter()
        .filter(|it| it.system.is_ticketing());
    let disturbed: u64 = failovers
        .map(|it| it.queues.failed_calls + it.queues.overtaken)
        .sum();
    Some(format!(
        "- **Throughput.** Three nodes on one small machine sync every grant to disk, and serve 64 workers \
         **{} locks a\n  second**. ZooKeeper serves {}, and etcd {}. With 4,096 requests in flight, Ticketing \
         serves **{}**.\n\
         - **Failover.** When the leader is killed, grants stall for **{} ms**, against {} ms in ZooKeeper and {} ms \
         in\n  etcd. When it freezes, they stall for {} ms.{}\n",
        own?,
        zookeeper?,
        etcd?,
        format_number(median(pipelined.map(|it| it.own.pairs_per_s))),
        killed?,
        zookeeper_killed?,
        etcd_killed?,
        format_number(stall_ms(System::Ticketing, Fault::Freeze)?),
        if disturbed == 0 {
            " Waiters keep their turn, and see no error."
        } else {
            ""
        },
    ))
}

/// One row for each server, by group.
fn summary(report: &Report) -> String {
    let mut table = "| a lock survives | system | 1 worker, locks/s | 64 workers, locks/s \
                     | hot key, locks/s | its longest wait, ms | hot key held 2 ms, locks/s \
                     | its longest wait, ms | leader killed, stall in ms |\n\
                     |---|---|--:|--:|--:|--:|--:|--:|--:|\n"
        .to_owned();
    for server in System::SERVERS {
        // Each cell shows a server with the client that does best in it, such as Redis's better retry.
        let variants = || System::ALL.into_iter().filter(|it| it.server() == server);
        let rate = |load| {
            let rates = variants().filter_map(|it| report.median(it, load, |it| it.pairs_per_s));
            cell(rates.reduce(f64::max))
        };
        let wait = |load| {
            let waits = variants().filter_map(|it| report.longest_wait(it, load));
            waits.min().map_or(cell(None), |it| it.to_string())
        };
        let [group, name] = match server.is_ticketing() {
            true => [server.group().survives(), server.name()].map(|it| format!("**{it}**")),
            false => [String::new(), server.name().to_owned()],
        };
        let cells = [
            group,
            name,
            rate(Load::Lone),
            rate(Load::Uncontended),
            rate(Load::HotKey),
            wait(Load::HotKey),
            rate(Load::HeldKey),
            wait(Load::HeldKey),
            cell(report.stalls_ms(server, Fault::Kill).map(|[_, p50, _]| p50)),
        ];
        table += &format!("| {} |\n", cells.join(" | "));
    }
    table
}
