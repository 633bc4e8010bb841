//! The saved results, and the tables that compare the systems.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use ticketing_bench::measure::{Measured, Wait};
use ticketing_bench::throughput::Trial;
use ticketing_bench::{Result, format_number, median, spread};
use ticketing_loadgen::chaos;

use crate::crash::{Crash, LOCKS};
use crate::failover::{Failover, Fault};
use crate::systems::{Group, Load, System};

#[derive(Default, Serialize, Deserialize)]
pub struct Report {
    pub commit: String,
    pub setup: Setup,
    /// The throughput suite's trials, by round.
    pub throughput: BTreeMap<u32, Vec<Trial>>,
    pub runs: Vec<Run>,
    pub failovers: Vec<Failover>,
    pub crashes: Vec<Crash>,
}

/// The conditions that a resumed run must share with the saved one.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Setup {
    pub machine: String,
    pub versions: Vec<String>,
    pub server_hash: u64,
    /// Root has no memlock limit, so the server uses its large io_uring rings.
    pub is_root: bool,
    pub is_quick: bool,
}

#[derive(Serialize, Deserialize)]
pub struct Run {
    pub round: u32,
    pub system: System,
    pub load: Load,
    pub measured: Measured,
}

impl Report {
    pub fn load(path: &Path) -> Result<Self> {
        let json = fs::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
        Ok(serde_json::from_slice(&json)?)
    }

    /// Replaces the file atomically.
    pub fn save(&self, path: &Path) -> Result<()> {
        let partial = path.with_extension("partial");
        fs::write(&partial, serde_json::to_vec_pretty(self)?)?;
        Ok(fs::rename(partial, path)?)
    }

    pub fn trials(&self) -> Vec<Trial> {
        self.throughput.values().flatten().cloned().collect()
    }

    pub fn runs(&self, system: System, load: Load) -> impl Iterator<Item = &Run> {
        let all = self.runs.iter();
        all.filter(move |it| (it.system, it.load) == (system, load))
    }

    pub fn failovers(&self, system: System, fault: Fault) -> impl Iterator<Item = &Failover> {
        let all = self.failovers.iter();
        all.filter(move |it| (it.system, it.fault) == (system, fault))
    }

    pub fn crash(&self, system: System) -> Option<&Crash> {
        self.crashes.iter().find(|it| it.system == system)
    }

    /// The longest of all rounds.
    pub fn longest_wait(&self, system: System, load: Load) -> Option<Wait> {
        self.runs(system, load)
            .map(|it| it.measured.longest_wait)
            .max()
    }

    pub fn median(&self, system: System, load: Load, figure: fn(&Measured) -> f64) -> Option<f64> {
        self.runs(system, load).next()?;
        Some(median(
            self.runs(system, load).map(|it| figure(&it.measured)),
        ))
    }

    /// The shortest, median and longest stall.
    pub fn stalls_ms(&self, system: System, fault: Fault) -> Option<[f64; 3]> {
        self.failovers(system, fault).next()?;
        let rounds = self.failovers(system, fault);
        Some(spread(rounds.map(|it| it.queues.longest_stall_ms)))
    }

    pub fn stamp(&self) -> String {
        let Self { commit, setup, .. } = self;
        let user = if setup.is_root { "as" } else { "not as" };
        let warning = match setup.is_quick {
            true => "**A `--quick` run: these figures are not valid.**\n",
            false => "",
        };
        format!(
            "{warning}Measured at commit {commit}, {user} root, on one machine:\n{}.\n",
            setup.machine
        )
    }

    /// The tables that compare the systems, each with the name of its section on the benchmark page.
    pub fn tables(&self) -> Vec<(&'static str, String)> {
        let mut tables = Vec::from(Group::ALL.map(|it| (it.section(), self.load_table(it))));
        tables.push(("crash", self.crash_table()));
        tables.push(("failover", self.failover_table()));
        tables
    }

    fn load_table(&self, group: Group) -> String {
        let mut table = "| load | system | rounds | pairs/s | p50 ms | p99 ms | longest wait ms \
                         | server CPU us/pair | errors | Ticketing's ratio | range |\n\
                         |---|---|--:|--:|--:|--:|--:|--:|--:|--:|--:|\n"
            .to_owned();
        for &load in Load::value_variants() {
            for system in System::ALL.into_iter().filter(|it| it.group() == group) {
                let Some(wait) = self.longest_wait(system, load) else {
                    continue;
                };
                let rounds = self.runs(system, load).count();
                let of = |figure| cell(self.median(system, load, figure));
                let ratios = self
                    .ratios(system, load)
                    .map(|[low, ratio, high]| format!("{ratio:.2} | {low:.2} to {high:.2}"));
                let errors: u64 = self.runs(system, load).map(|it| it.measured.errors).sum();
                table += &format!(
                    "| {} | {} | {rounds} | {} | {} | {} | {wait} | {} | {errors} | {} |\n",
                    load.name(),
                    system.name(),
                    of(|it| it.pairs_per_s),
                    of(|it| it.p50_ms),
                    of(|it| it.p99_ms),
                    of(|it| it.server_cpu_us),
                    ratios.as_deref().unwrap_or("|"),
                );
            }
        }
        table
    }

    pub fn conditions(&self) -> String {
        let steal = spread(self.runs.iter().map(|it| it.measured.steal_percent))[2];
        let versions = self.setup.versions.join(", ");
        format!("Compared with {versions}. Steal time was at most {steal:.0}%.\n")
    }

    fn crash_table(&self) -> String {
        let mut table = "| system | held locks that a second client took |\n|---|--:|\n".to_owned();
        for crash in System::SERVERS.into_iter().filter_map(|it| self.crash(it)) {
            table += &format!("| {} | {} of {LOCKS} |\n", crash.system.name(), crash.taken);
        }
        table
    }

    fn failover_table(&self) -> String {
        let mut table = "| fault | system | rounds | stall p50 ms | worst ms | failed calls \
                         | waiters overtaken | safety violations |\n\
                         |---|---|--:|--:|--:|--:|--:|--:|\n"
            .to_owned();
        for &fault in Fault::value_variants() {
            for system in System::CLUSTERS {
                let Some(stalls) = self.stalls_ms(system, fault) else {
                    continue;
                };
                let [_, p50, worst] = stalls.map(format_number);
                let sum =
                    |of: fn(&Failover) -> u64| self.failovers(system, fault).map(of).sum::<u64>();
                table += &format!(
                    "| {} | {} | {} | {p50} | {worst} | {} | {} of {} | {} |\n",
                    chaos::Fault::from(fault).name(),
                    system.name(),
                    sum(|_| 1),
                    sum(|it| it.queues.failed_calls),
                    sum(|it| it.queues.overtaken),
                    sum(|it| it.queues.waiters),
                    sum(|it| it.violations),
                );
            }
        }
        table
    }

    /// The lowest, median and highest ratio of Ticketing's throughput to `other`'s in one round.
    fn ratios(&self, other: System, load: Load) -> Option<[f64; 3]> {
        let own = other.counterpart();
        let ratios = Vec::from_iter(self.runs(other, load).filter_map(|theirs| {
            let ours = self.runs(own, load).find(|it| it.round == theirs.round)?;
            Some(ours.measured.pairs_per_s / theirs.measured.pairs_per_s)
        }));
        (own != other && !ratios.is_empty()).then(|| spread(ratios))
    }
}

/// A table cell, with a dash for a missing value.
pub fn cell(value: Option<f64>) -> String {
    value.map_or("-".to_owned(), format_number)
}

#[test]
fn ratios_are_computed_within_each_round() {
    let (mut report, load) = (Report::default(), Load::Skewed);
    // Dividing the medians would give 6.
    for (round, ours, theirs) in [(1, 800.0, 100.0), (2, 600.0, 150.0), (3, 500.0, 50.0)] {
        for (system, pairs_per_s) in [(System::Ticketing, ours), (System::Etcd, theirs)] {
            let measured = Measured {
                pairs_per_s,
                ..Measured::default()
            };
            report.runs.push(Run {
                round,
                system,
                load,
                measured,
            });
        }
    }
    assert_eq!(report.ratios(System::Etcd, load), Some([4.0, 8.0, 10.0]));
}
