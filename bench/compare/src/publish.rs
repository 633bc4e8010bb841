//! Writes the results into the documentation. Paths are relative to the repository's root.

use ticketing_bench::Result;
use ticketing_bench::measure::WARM_UP;
use ticketing_bench::published::{PAGE, replace};

use crate::failover::Fault;
use crate::plan::{Plan, Test};
use crate::report::{Report, cell};
use crate::systems::{Load, System, Timeouts};

/// Fails unless `report` can be published once the steps of `pending` have been added to it.
pub fn check(report: &Report, pending: Option<&Plan>) -> Result<()> {
    report.check()?;
    if report.setup.is_quick || report.setup.warm_up_s != WARM_UP.as_secs() {
        return Err("a run with --quick or --warm-up cannot be published; start another".into());
    }
    let pending = pending.map(Plan::stages).unwrap_or_default().concat();
    let mut steps = Plan::complete().stages().into_iter().flatten();
    match steps.find(|it| !report.has(*it) && !pending.contains(it)) {
        Some(step) => Err(format!(
            "cannot publish without {step}; use --publish alone, or with --resume"
        )
        .into()),
        None => Ok(()),
    }
}

pub fn write(report: &Report) -> Result<()> {
    check(report, None)?;
    replace(PAGE, "stamp", &(report.stamp() + &report.conditions()))?;
    for (name, table) in report.tables() {
        replace(PAGE, name, &table)?;
    }
    replace(
        "README.md",
        "summary",
        &(summary(report) + "\n" + &report.stamp()),
    )?;
    replace("README.md", "headline", &headline(report))
}

/// The clusters' throughput and failover.
fn headline(report: &Report) -> String {
    let rate = |system| cell(report.median(system, Load::Uncontended, |it| it.pairs_per_s));
    let [own, zookeeper, etcd] = System::CLUSTERS.map(rate);
    let stalls = |fault| System::CLUSTERS.map(|it| matched_stall_ms(report, it, fault));
    let [killed, zookeeper_killed, etcd_killed] = stalls(Fault::Kill);
    let [frozen, zookeeper_frozen, etcd_frozen] = stalls(Fault::Freeze);
    format!(
        "- **Throughput.** Three nodes on one small machine sync every grant to disk, and serve 64 workers \
         **{own} locks a\n  second**. ZooKeeper serves {zookeeper}, and etcd {etcd}.\n\
         - **Failover.** When the leader is killed, grants stall for **{killed} ms**. With the same timeouts, \
         ZooKeeper stalls for\n  {zookeeper_killed} ms and etcd for {etcd_killed} ms. A frozen leader costs \
         Ticketing {frozen} ms, ZooKeeper {zookeeper_frozen} ms and etcd {etcd_frozen} ms.\n"
    )
}

/// The median stall with Ticketing's timeouts.
fn matched_stall_ms(report: &Report, system: System, fault: Fault) -> String {
    let timeouts = match system.is_ticketing() {
        true => Timeouts::Default,
        false => Timeouts::Matched,
    };
    let stalls = report.stalls_ms(system, Test::Failover(fault, timeouts));
    cell(stalls.map(|[_, p50, _]| p50))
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
            matched_stall_ms(report, server, Fault::Kill),
        ];
        table += &format!("| {} |\n", cells.join(" | "));
    }
    table
}

#[test]
fn a_complete_run_is_refused_after_any_failure_of_ticketing() {
    use crate::report::{Attempt, Outcome};

    let attempt = |step, outcome| Attempt {
        step,
        outcome,
        steal_percent: 0.0,
    };
    let (mut report, steps) = (Report::default(), Plan::complete().stages().concat());
    report.setup.warm_up_s = WARM_UP.as_secs();
    report
        .attempts
        .extend(steps.iter().map(|&it| attempt(it, Outcome::Passed)));
    check(&report, None).unwrap();
    for step in steps {
        for outcome in [Outcome::Violation, Outcome::Failed] {
            // Steal time is no excuse.
            report.attempts.insert(
                0,
                Attempt {
                    steal_percent: 50.0,
                    ..attempt(step, outcome("injected".to_owned()))
                },
            );
            assert_eq!(
                check(&report, None).is_err(),
                step.system.is_ticketing(),
                "{step}"
            );
            report.attempts.remove(0);
        }
    }
}
