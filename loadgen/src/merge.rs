//! Combines the results of concurrent loadgen processes.

use std::path::{Path, PathBuf};

use serde::Deserialize;
use ticketing_input::file;

use crate::assessment::Assessment;
use crate::checker::cross_process::{self, ProcessHistory};
use crate::history;
use crate::report::{Report, VERSION};

/// The largest JSON report that is read.
pub(crate) const REPORT_MIB_MAX: u64 = 64;

/// Limit on the total grants in all histories, which take about 60 bytes of memory each.
pub const GRANTS_MAX: usize = 50_000_000;

/// Combines the JSON reports at `paths` and cross-checks their histories. If any of the runs
/// failed, so does the result.
///
/// # Errors
///
/// Fails if a file is unreadable or the runs did not overlap in time.
pub fn merge(paths: &[PathBuf]) -> Result<Assessment, String> {
    let (reports, failures): (Vec<Report>, Vec<_>) = paths
        .iter()
        .map(|path| read(path))
        .collect::<Result<_, _>>()?;
    let mut merged = combine(&reports)?;
    let mut histories = Vec::new();
    let mut left = GRANTS_MAX;
    for (path, report) in paths.iter().zip(&reports) {
        let Some(history) = &report.history else {
            continue;
        };
        // Look for the history file next to the report first. The recorded path is wrong if the
        // files were copied from another machine.
        let sibling = path.with_file_name(history.file_name().unwrap_or_default());
        let history = if sibling.exists() { &sibling } else { history };
        let with_path = |error: std::io::Error| format!("{}: {error}", history.display());
        let (header, holdings) = history::read(history, left).map_err(with_path)?;
        left -= holdings.len();
        histories.push(ProcessHistory {
            boot_id: header.boot_id,
            prefix: header.prefix,
            holdings,
        });
    }
    merged
        .checked
        .push(match (histories.len(), merged.machines.len()) {
            (with, _) if with < reports.len() => format!(
                "NOT checked across processes: {} ran without --history, so their grants were \
                 not recorded",
                reports.len() - with
            ),
            (_, 1) => "across processes: mutual exclusion, increasing and unique tokens".to_owned(),
            (_, machines) => format!(
                "across processes on each machine: mutual exclusion, increasing tokens; across all \
             {machines} machines: unique tokens"
            ),
        });
    let found = cross_process::check(&histories);
    merged.violations += found.count();
    let examples = found
        .examples()
        .iter()
        .map(|it| format!("across processes: {it}"));
    merged.violation_examples.extend(examples);
    let mut assessment = Assessment::judge(merged);
    failures
        .into_iter()
        .flatten()
        .for_each(|it| assessment.fail(it));
    Ok(assessment)
}

/// Returns a run's measurements and the reasons why it failed.
fn read(path: &Path) -> Result<(Report, Vec<String>), String> {
    #[derive(Deserialize)]
    struct Head {
        scenario: Option<String>,
        /// Absent if the run has no measurements.
        version: Option<u32>,
        #[serde(default)]
        failures: Vec<String>,
    }

    let with_path = |reason: &str| format!("{}: {reason}", path.display());
    let malformed = |error: serde_json::Error| {
        let message = ticketing_console::redact::serde_message(&error.to_string());
        with_path(&format!("not a JSON report of loadgen: {message}"))
    };
    let unreadable = |error: std::io::Error| with_path(&error.to_string());
    let bytes = file::read_up_to(path, REPORT_MIB_MAX).map_err(unreadable)?;
    let text = file::decode(&bytes).map_err(unreadable)?;
    let Head {
        version,
        scenario,
        failures,
    } = serde_json::from_str(text).map_err(malformed)?;
    if scenario.as_deref() == Some(crate::room::SCENARIO) {
        return Err(with_path("waiting rooms cannot be merged"));
    }
    match (version, failures.first()) {
        (None, Some(reason)) => {
            return Err(with_path(&format!("the run has no results: {reason}")));
        }
        (Some(version), _) if version != VERSION => {
            let reason = format!("unsupported report version {version} (expected {VERSION})");
            return Err(with_path(&reason));
        }
        _ => {}
    }
    let report: Report = serde_json::from_str(text).map_err(malformed)?;
    if !report.timeline.is_valid() {
        return Err(with_path("invalid timeline step"));
    }
    if report.capacity.is_some() {
        return Err(with_path("capacity searches cannot be merged; use steady"));
    }
    Ok((report, failures.iter().map(|it| with_path(it)).collect()))
}

/// Sums counts and histograms. Throughput covers only the period in which all runs were active.
fn combine(reports: &[Report]) -> Result<Report, String> {
    let span = |report: &Report| {
        let from_ms = report.began_unix_ms as f64;
        (from_ms, from_ms + report.measured_s * 1e3)
    };
    let from_ms = reports.iter().map(|it| span(it).0).fold(f64::MIN, f64::max);
    let until_ms = reports.iter().map(|it| span(it).1).fold(f64::MAX, f64::min);
    let (Some((first, others)), true) = (reports.split_first(), from_ms < until_ms) else {
        return Err("cannot merge runs that did not overlap in time".to_owned());
    };
    let mut all = first.clone();
    for report in others {
        all.commands.extend(report.commands.iter().cloned());
        for machine in &report.machines {
            if !all.machines.iter().any(|it| it.boot_id == machine.boot_id) {
                all.machines.push(machine.clone());
            }
        }
        all.scheduling.merge(&report.scheduling);
        all.first_errors.extend_from_slice(&report.first_errors);
        all.connections += report.connections;
        all.disconnected += report.disconnected;
        all.interrupted |= report.interrupted;
        all.lost_service |= report.lost_service;
        all.acquire.merge(&report.acquire);
        all.release.merge(&report.release);
        for (outcome, count) in &report.outcomes {
            *all.outcomes.entry(outcome.clone()).or_default() += count;
        }
        // Use the smallest of the load generators' longest gaps. The service was not down as long
        // as any of them was getting grants.
        all.longest_gap_ms = all.longest_gap_ms.min(report.longest_gap_ms);
        all.disturbed_s = all.disturbed_s.max(report.disturbed_s);
        all.queues.merge(&report.queues);
        all.failover = all.failover.or_else(|| report.failover.clone());
        let sales = all.sale.into_iter().chain(report.sale.clone());
        all.sale = sales.reduce(|one, other| one.with(&other));
        if let Some(load) = &report.load {
            all.load.get_or_insert_default().merge(load);
        }
        all.violations += report.violations;
        let examples = report.violation_examples.iter();
        all.violation_examples.extend(examples.cloned());
        all.timeline.merge(report.timeline.clone());
        if all.scenario != report.scenario {
            all.scenario = format!("{} + {}", all.scenario, report.scenario);
        }
    }
    let rates = reports.iter().map(|report| {
        let overall = report.timeline.rate(span(report).0, span(report).1);
        let common = report.timeline.rate(from_ms, until_ms);
        // Estimate pairs/s for the period when all runs overlapped. The timeline has only grant
        // counts, so scale the overall pairs/s by the ratio of the grant rates.
        match (overall, common) {
            (Some(whole), Some(common)) if whole > 0.0 => report.pairs_per_s * common / whole,
            // The runs overlap by less than one timeline bucket, so use the whole run's rate.
            _ => report.pairs_per_s,
        }
    });
    all.pairs_per_s = rates.sum();
    all.began_unix_ms = from_ms as u64;
    all.measured_s = (until_ms - from_ms) / 1e3;
    all.history = None;
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::latency::Latencies;
    use crate::report::Machine;
    use crate::stats::Timeline;

    /// `rates` holds the number of grants in each second, starting at `from_s`.
    fn report(from_s: u64, rates: &[u64]) -> Report {
        let mut timeline = Timeline {
            step_ms: 1_000,
            ..Timeline::default()
        };
        let mut acquire = Latencies::default();
        for (second, granted) in (from_s..).zip(rates) {
            let mut latencies = Latencies::default();
            (0..*granted).for_each(|_| latencies.add(1_000_000));
            acquire.merge(&latencies);
            timeline.steps.insert(second, latencies);
        }
        Report {
            commands: vec!["loadgen".to_owned()],
            machines: vec![Machine::detect()],
            connections: 2,
            began_unix_ms: from_s * 1_000,
            measured_s: rates.len() as f64,
            pairs_per_s: rates.iter().sum::<u64>() as f64 / rates.len() as f64,
            acquire,
            outcomes: [("granted".to_owned(), rates.iter().sum())].into(),
            disconnected: 1,
            timeline,
            ..Report::default()
        }
    }

    #[test]
    fn fails_if_any_run_lost_the_service() {
        let mut reports = [report(100, &[10]), report(100, &[10])];
        assert!(Assessment::judge(combine(&reports).unwrap()).passed());
        reports[1].lost_service = true;
        assert!(!Assessment::judge(combine(&reports).unwrap()).passed());
    }

    #[test]
    fn sums_rates_over_common_period() {
        let merged = combine(&[report(100, &[10, 10, 40]), report(102, &[200, 900])]);
        let merged = merged.expect("runs that overlap by one second should merge");
        assert_eq!((merged.pairs_per_s, merged.measured_s), (240.0, 1.0));
        assert_eq!(
            (merged.acquire.count(), merged.outcomes["granted"]),
            (1_160, 1_160)
        );
        assert_eq!((merged.connections, merged.disconnected), (4, 2));
        assert_eq!((merged.machines.len(), merged.commands.len()), (1, 2));
        assert!(combine(&[report(100, &[10]), report(101, &[10])]).is_err());
    }
}
