//! The comparison's table, ratios, plot and JSON.

use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter};

use serde::{Deserialize, Serialize};
use ticketing_bench::handoff_limit::Limit;
use ticketing_bench::measure::Measured;
use ticketing_bench::median;
use ticketing_loadgen::plot::{Axis, BarChart, PlotError, format_number};

use crate::failover::{self, Failover};
use crate::floors::{Ratio, evaluate};
use crate::systems::{Load, System};

/// Up to this fraction of out-of-order grants is reported as nearly FIFO.
const NEARLY_FIFO: f64 = 0.01;

/// One measurement of one system under one workload.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Run {
    /// The round, starting at 1.
    pub round: u32,
    /// The index in [`crate::systems::PAIRINGS`].
    pub pairing: usize,
    pub system: System,
    pub load: Load,
    #[serde(flatten)]
    pub measured: Measured,
    /// The highest throughput that disk and network latency allow. Set only for Ticketing runs that
    /// sync to disk and contend for one key.
    pub limit: Option<Limit>,
}

impl Run {
    /// Throughput as a fraction of the hardware limit.
    pub fn of_limit(&self) -> Option<f64> {
        Some(self.measured.pairs_per_s / self.limit?.pairs_per_s())
    }

    fn overtaken_share(&self) -> f64 {
        self.measured.overtaken_beyond_margin as f64 / self.measured.pairs as f64
    }
}

/// The results and the environment they were measured in.
#[derive(Serialize, Deserialize)]
pub struct Report {
    pub machine: String,
    /// Versions of the servers and client libraries.
    pub versions: BTreeMap<String, String>,
    pub window_s: f64,
    pub runs: Vec<Run>,
    pub failovers: Vec<Failover>,
    /// Recomputed from `runs` when reports are combined.
    #[serde(skip_deserializing)]
    pub ratios: Vec<Ratio>,
}

/// A table row: all runs of one system under one workload.
struct Row {
    system: System,
    load: Load,
    runs: Vec<Run>,
}

impl Report {
    pub fn new(
        machine: String,
        versions: BTreeMap<String, String>,
        window_s: f64,
        runs: Vec<Run>,
        failovers: Vec<Failover>,
    ) -> Report {
        Report {
            machine,
            versions,
            window_s,
            failovers,
            ratios: evaluate(&runs),
            runs,
        }
    }

    /// Merges reports. Fails if they differ in machine, software versions or measurement time.
    pub fn joined(reports: Vec<Report>) -> Result<Report, String> {
        let joined = reports
            .into_iter()
            .try_fold(None, |all: Option<Report>, next| {
                let Some(mut all) = all else {
                    return Ok(Some(next));
                };
                let is_same = all.machine == next.machine && all.window_s == next.window_s;
                if !is_same || all.versions != next.versions {
                    return Err("the reports differ in machine, versions or --window-ms".to_owned());
                }
                let rounds = all.runs.iter().map(|run| run.round).max().unwrap_or(0);
                all.runs.extend(next.runs.into_iter().map(|mut run| {
                    run.round += rounds;
                    run
                }));
                all.failovers.extend(next.failovers);
                Ok(Some(all))
            });
        let mut report = joined?.ok_or("no reports")?;
        report.ratios = evaluate(&report.runs);
        Ok(report)
    }

    /// Renders throughput by system and workload as SVG.
    pub fn plot(&self) -> Result<String, PlotError> {
        let rows = self.rows();
        let loads: Vec<Load> = Load::ALL
            .into_iter()
            .filter(|l| rows.iter().any(|row| row.load == *l))
            .collect();
        let systems = System::ALL
            .into_iter()
            .filter(|s| rows.iter().any(|row| row.system == *s));
        let groups = systems.map(|system| {
            let value = |&load: &Load| {
                let row = rows
                    .iter()
                    .find(|row| (row.system, row.load) == (system, load));
                row.map(|row| row.median(|m| m.pairs_per_s))
            };
            (
                system.name().replace('`', ""),
                loads.iter().map(value).collect(),
            )
        });
        let chart = BarChart {
            title: "Acquire/release throughput".to_owned(),
            axis: Axis::log("pairs/s"),
            series: loads.iter().map(|load| load.name().to_owned()).collect(),
            groups: groups.collect(),
        };
        chart.svg(PLOT_WIDTH)
    }

    fn rows(&self) -> Vec<Row> {
        let mut rows = Vec::new();
        for load in Load::ALL {
            for system in System::ALL {
                let matches = |run: &&Run| (run.load, run.system) == (load, system);
                let runs: Vec<Run> = self.runs.iter().filter(matches).cloned().collect();
                if !runs.is_empty() {
                    rows.push(Row { system, load, runs });
                }
            }
        }
        rows
    }
}

const PLOT_WIDTH: u32 = 860;

impl Row {
    fn median(&self, metric: impl Fn(&Measured) -> f64) -> f64 {
        median(self.runs.iter().map(|run| metric(&run.measured)))
    }

    fn fifo(&self) -> String {
        if self.load == Load::Uncontended {
            return "-".to_owned();
        }
        let share = median(self.runs.iter().map(Run::overtaken_share));
        let none =
            |count: fn(&Measured) -> u64| self.runs.iter().all(|run| count(&run.measured) == 0);
        match share {
            _ if none(|measured| measured.overtaken) => "exact".to_owned(),
            _ if none(|measured| measured.overtaken_beyond_margin) => "yes".to_owned(),
            share if share <= NEARLY_FIFO => "nearly".to_owned(),
            share => format!("no ({:.0} %)", share * 100.0),
        }
    }
}

impl Display for Report {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let rounds = self.runs.iter().map(|run| run.round).max().unwrap_or(0);
        writeln!(f, "machine: {}", self.machine)?;
        for (name, version) in &self.versions {
            writeln!(f, "{name}: {version}")?;
        }
        failover::write_table(f, &self.failovers)?;
        if self.runs.is_empty() {
            return Ok(());
        }
        let window = self.window_s;
        writeln!(
            f,
            "medians of {rounds} rounds of {window} s each (production: 3x as long)\n"
        )?;
        writeln!(
            f,
            "| {:<14} | {:<28} | {:>8} | {:>8} | {:>8} | {:>13} | {:>13} | {:<10} | {:>6} |",
            "load",
            "system",
            "pairs/s",
            "p50 ms",
            "p99 ms",
            "server CPU us",
            "client CPU us",
            "FIFO",
            "errors"
        )?;
        writeln!(f, "|---|---|--:|--:|--:|--:|--:|---|--:|")?;
        for row in self.rows() {
            let errors: u64 = row.runs.iter().map(|run| run.measured.errors).sum();
            writeln!(
                f,
                "| {:<14} | {:<28} | {:>8} | {:>8.2} | {:>8.2} | {:>13.1} | {:>13.1} | {:<10} | {errors:>6} |",
                row.load.name(),
                row.system.name(),
                format_number(row.median(|m| m.pairs_per_s)),
                row.median(|m| m.p50_ms),
                row.median(|m| m.p99_ms),
                row.median(Measured::total_server_cpu_us),
                row.median(|m| m.client_cpu_us),
                row.fifo(),
            )?;
        }
        writeln!(f, "\nratios of paired runs: median, minimum and maximum")?;
        for ratio in &self.ratios {
            writeln!(f, "{ratio}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    pub fn run(round: u32, pairing: usize, system: System, load: Load, pairs_per_s: f64) -> Run {
        Run {
            round,
            pairing,
            system,
            load,
            measured: Measured {
                pairs: 1_000,
                pairs_per_s,
                server_cpu_us: vec![7.0],
                ..Measured::default()
            },
            limit: None,
        }
    }

    fn report(runs: Vec<Run>) -> Report {
        Report {
            machine: "here".to_owned(),
            versions: BTreeMap::new(),
            window_s: 1.0,
            failovers: Vec::new(),
            ratios: evaluate(&runs),
            runs,
        }
    }

    #[test]
    fn combines_serialized_reports() {
        let runs = |rate| {
            vec![
                run(1, 0, System::TicketingSync, Load::Contended, rate),
                run(1, 0, System::RedisAlways, Load::Contended, 10_000.0),
            ]
        };
        let texts = [30_000.0, 50_000.0].map(|rate| serde_json::to_string(&report(runs(rate))));
        let reports = texts.map(|text| serde_json::from_str(&text.unwrap()).unwrap());
        let joined = Report::joined(reports.into()).unwrap();
        assert_eq!(joined.runs[3].round, 2);
        assert_eq!(joined.ratios[0].value, 4.0);
        let text = joined.to_string();
        assert!(text.contains("40,000"), "{text}");
        assert!(joined.plot().unwrap().contains("Redis"));

        let mut other = report(runs(1.0));
        other.machine = "there".to_owned();
        assert!(Report::joined(vec![joined, other]).is_err());
    }

    #[test]
    fn labels_fifo_compliance() {
        let mut row = Row {
            system: System::RedisAlways,
            load: Load::HotKey,
            runs: vec![run(1, 0, System::RedisAlways, Load::HotKey, 1.0)],
        };
        for (overtaken, clearly, expected) in [
            (0, 0, "exact"),
            (9, 0, "yes"),
            (9, 5, "nearly"),
            (700, 600, "no (60 %)"),
        ] {
            row.runs[0].measured.overtaken = overtaken;
            row.runs[0].measured.overtaken_beyond_margin = clearly;
            assert_eq!(row.fifo(), expected);
        }
    }
}
