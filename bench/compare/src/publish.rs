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
    replace("README.md", "summary", &summary(report))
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

/// One row for each system whose locks survive the loss of a machine.
fn summary(report: &Report) -> String {
    let mut table = "| three nodes | locks/s: 1 worker | 64 workers, 64 keys | 257 workers, 1 key \
                     | grants pause: leader killed | leader frozen |\n|---|--:|--:|--:|--:|--:|\n"
        .to_owned();
    for system in System::CLUSTERS {
        let name = system.name().split(',').next().unwrap_or_default();
        let [lone, uncontended, hot] = [Load::Lone, Load::Uncontended, Load::HotKey]
            .map(|load| cell(report.median(system, load, |it| it.pairs_per_s)));
        let [killed, frozen] =
            [Fault::Kill, Fault::Freeze].map(|fault| matched_stall_ms(report, system, fault));
        table +=
            &format!("| {name} | {lone} | {uncontended} | {hot} | {killed} ms | {frozen} ms |\n");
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
