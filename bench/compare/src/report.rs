//! The saved results, and the tables that compare the systems.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use ticketing_bench::machine::STEAL_PERCENT_MAX;
use ticketing_bench::measure::{Measured, Wait};
use ticketing_bench::{Result, format_number, median, spread};
use ticketing_loadgen::chaos;
use ticketing_loadgen::checker::QueueSummary;

use crate::crash::LOCKS;
use crate::failover::Fault;
use crate::plan::{Step, Test};
use crate::systems::{Group, Load, System, Timeouts};

#[derive(Default, Serialize, Deserialize)]
pub struct Report {
    pub commit: String,
    pub setup: Setup,
    /// In the order in which they were made. None is ever removed.
    pub attempts: Vec<Attempt>,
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
    pub warm_up_s: u64,
}

#[derive(Serialize, Deserialize)]
pub struct Attempt {
    pub step: Step,
    pub outcome: Outcome,
    pub steal_percent: f64,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    /// A step without figures succeeded.
    Passed,
    Load(Measured),
    /// Durable writes per second, of each of three threads.
    Disk(f64),
    Failover(QueueSummary),
    /// The held locks that a second client took.
    Crash(usize),
    /// A guarantee was broken. The first line is the cause, and the servers' logs follow.
    Violation(String),
    /// Any other error, such as a dead server, in the same form.
    Failed(String),
    Interrupted,
}

impl Attempt {
    /// Why the attempt has no valid result, if it has none.
    pub fn problem(&self) -> Option<String> {
        match &self.outcome {
            Outcome::Violation(text) | Outcome::Failed(text) => {
                Some(text.lines().take(1).collect())
            }
            Outcome::Interrupted => Some("the run was interrupted".to_owned()),
            Outcome::Load(_) | Outcome::Disk(_) | Outcome::Failover(_)
                if self.steal_percent > STEAL_PERCENT_MAX =>
            {
                Some(format!("over {STEAL_PERCENT_MAX}% steal time"))
            }
            _ => None,
        }
    }

    /// Fails if Ticketing failed in this attempt, for any reason.
    pub fn check(&self) -> Result<()> {
        let has_failed = matches!(self.outcome, Outcome::Violation(_) | Outcome::Failed(_));
        match self.problem() {
            Some(cause) if has_failed && self.step.system.is_ticketing() => {
                Err(format!("{}: {cause}; cannot publish this run", self.step).into())
            }
            _ => Ok(()),
        }
    }

    fn is_violation(&self) -> bool {
        matches!(self.outcome, Outcome::Violation(_))
    }
}

impl Report {
    pub fn load(path: &Path) -> Result<Self> {
        let json = fs::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
        let invalid = |error| format!("{}: {error}; start a new run", path.display());
        Ok(serde_json::from_slice(&json).map_err(invalid)?)
    }

    /// Moves an earlier run's file to the first free name of the form `compare.1.json`.
    pub fn archive(path: &Path) -> Result<()> {
        let mut names = (1..).map(|number: u32| path.with_extension(format!("{number}.json")));
        if path.exists()
            && let Some(name) = names.find(|it| !it.exists())
        {
            fs::rename(path, &name)?;
            eprintln!("moved the previous run to {}", name.display());
        }
        Ok(())
    }

    /// Replaces the file atomically.
    pub fn save(&self, path: &Path) -> Result<()> {
        let partial = path.with_extension("partial");
        fs::write(&partial, serde_json::to_vec_pretty(self)?)?;
        Ok(fs::rename(partial, path)?)
    }

    /// Fails if Ticketing failed in any attempt, even if a repeat succeeded.
    pub fn check(&self) -> Result<()> {
        self.attempts.iter().try_for_each(Attempt::check)
    }

    pub fn has(&self, step: Step) -> bool {
        self.results(step.system, step.test)
            .any(|(round, _)| round == step.round)
    }

    pub fn failovers(&self, system: System, test: Test) -> impl Iterator<Item = &QueueSummary> {
        self.results(system, test).filter_map(|it| match it.1 {
            Outcome::Failover(summary) => Some(summary),
            _ => None,
        })
    }

    /// The longest of all rounds.
    pub fn longest_wait(&self, system: System, load: Load) -> Option<Wait> {
        self.runs(system, load).map(|it| it.1.longest_wait).max()
    }

    pub fn median(&self, system: System, load: Load, figure: fn(&Measured) -> f64) -> Option<f64> {
        self.runs(system, load).next()?;
        Some(median(self.runs(system, load).map(|it| figure(it.1))))
    }

    /// The shortest, median and longest stall.
    pub fn stalls_ms(&self, system: System, test: Test) -> Option<[f64; 3]> {
        self.failovers(system, test).next()?;
        Some(spread(
            self.failovers(system, test).map(|it| it.longest_stall_ms),
        ))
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
        tables.push(("disk", self.disk_table()));
        tables.push(("crash", self.crash_table()));
        tables.push(("failover", self.failover_table()));
        tables.push(("attempts", self.attempts_table()));
        tables
    }

    pub fn conditions(&self) -> String {
        format!("Compared with {}.\n", self.setup.versions.join(", "))
    }

    fn attempts_of(&self, system: System, test: Test) -> impl Iterator<Item = &Attempt> {
        self.attempts
            .iter()
            .filter(move |it| (it.step.system, it.step.test) == (system, test))
    }

    /// The valid results, each with its round.
    fn results(&self, system: System, test: Test) -> impl Iterator<Item = (u32, &Outcome)> {
        let valid = self
            .attempts_of(system, test)
            .filter(|it| it.problem().is_none());
        valid.map(|it| (it.step.round, &it.outcome))
    }

    fn runs(&self, system: System, load: Load) -> impl Iterator<Item = (u32, &Measured)> {
        self.results(system, Test::Load(load))
            .filter_map(|it| match it {
                (round, Outcome::Load(measured)) => Some((round, measured)),
                _ => None,
            })
    }

    fn attempts_table(&self) -> String {
        let (mut kept, mut repeats) = (0, BTreeMap::<_, usize>::new());
        for attempt in &self.attempts {
            match attempt.problem() {
                Some(cause) => {
                    *repeats
                        .entry((cause, attempt.step.system.name()))
                        .or_default() += 1
                }
                None => kept += usize::from(!matches!(attempt.outcome, Outcome::Passed)),
            }
        }
        let mut table = format!(
            "Measurements in the tables: {kept}. Repeated attempts: {}.\n",
            repeats.values().sum::<usize>(),
        );
        if !repeats.is_empty() {
            table += "\n| cause | system | repeats |\n|---|---|--:|\n";
        }
        for ((cause, system), count) in repeats {
            table += &format!("| {cause} | {system} | {count} |\n");
        }
        table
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
                    .map(|it| it.map(format_number))
                    .map(|[low, ratio, high]| format!("{ratio} | {low} to {high}"));
                let errors: u64 = self.runs(system, load).map(|it| it.1.errors).sum();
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

    /// The loads that make one commit at a time, against the durable writes of the same rounds.
    fn disk_table(&self) -> String {
        let mut table =
            "| load | commits/pair | the disk's limit, pairs/s | Ticketing's share | range |\n\
                         |---|--:|--:|--:|--:|\n"
                .to_owned();
        for (load, commits) in [(Load::Lone, 2.0), (Load::HotKey, 1.0)] {
            let (mut limits, mut shares) = (Vec::new(), Vec::new());
            for (round, measured) in self.runs(System::Ticketing, load) {
                let mut results = self.results(System::Ticketing, Test::Disk);
                if let Some((_, Outcome::Disk(writes))) = results.find(|result| result.0 == round) {
                    limits.push(writes / commits);
                    shares.push(measured.pairs_per_s * commits / writes);
                }
            }
            if !limits.is_empty() {
                let (name, limit) = (load.name(), format_number(median(limits)));
                let [low, share, high] = spread(shares).map(format_number);
                table += &format!("| {name} | {commits} | {limit} | {share} | {low} to {high} |\n");
            }
        }
        table
    }

    fn crash_table(&self) -> String {
        let mut table = "| system | held locks that a second client took |\n|---|--:|\n".to_owned();
        for system in System::SERVERS {
            if let Some((_, Outcome::Crash(taken))) = self.results(system, Test::Crash).next() {
                table += &format!("| {} | {taken} of {LOCKS} |\n", system.name());
            }
        }
        table
    }

    fn failover_table(&self) -> String {
        let mut table =
            "| fault | system | timeouts | rounds | stall p50 ms | range | failed calls \
                         | waiters overtaken | violations |\n\
                         |---|---|---|--:|--:|--:|--:|--:|--:|\n"
                .to_owned();
        for &fault in Fault::value_variants() {
            for timeouts in [Timeouts::Default, Timeouts::Matched] {
                let row = |system| self.failover_row(system, fault, timeouts);
                table.extend(System::CLUSTERS.into_iter().filter_map(row));
            }
        }
        table
    }

    fn failover_row(&self, system: System, fault: Fault, timeouts: Timeouts) -> Option<String> {
        let test = Test::Failover(fault, timeouts);
        let [low, p50, high] = self.stalls_ms(system, test)?.map(format_number);
        let sum = |of: fn(&QueueSummary) -> u64| self.failovers(system, test).map(of).sum::<u64>();
        let violations = self
            .attempts_of(system, test)
            .filter(|it| it.is_violation());
        Some(format!(
            "| {} | {} | {} | {} | {p50} | {low} to {high} | {} | {} of {} | {} |\n",
            chaos::Fault::from(fault).name(),
            system.name(),
            timeouts.name(),
            sum(|_| 1),
            sum(|it| it.failed_calls),
            sum(|it| it.overtaken),
            sum(|it| it.waiters),
            violations.count(),
        ))
    }

    /// The lowest, median and highest ratio of Ticketing's throughput to `other`'s in one round.
    fn ratios(&self, other: System, load: Load) -> Option<[f64; 3]> {
        let own = other.counterpart();
        let ratios = Vec::from_iter(self.runs(other, load).filter_map(|(round, theirs)| {
            let (_, ours) = self.runs(own, load).find(|it| it.0 == round)?;
            Some(ours.pairs_per_s / theirs.pairs_per_s)
        }));
        (own != other && !ratios.is_empty()).then(|| spread(ratios))
    }
}

/// A table cell, with a dash for a missing value.
pub fn cell(value: Option<f64>) -> String {
    value.map_or("-".to_owned(), format_number)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOAD: Test = Test::Load(Load::Skewed);

    fn attempt(round: u32, system: System, test: Test, outcome: Outcome) -> Attempt {
        Attempt {
            step: Step {
                round,
                system,
                test,
            },
            outcome,
            steal_percent: 0.0,
        }
    }

    fn rate(pairs_per_s: f64) -> Outcome {
        Outcome::Load(Measured {
            pairs_per_s,
            ..Measured::default()
        })
    }

    #[test]
    fn ratios_are_computed_within_each_round() {
        let mut report = Report::default();
        // Dividing the medians would give 6.
        for (round, ours, theirs) in [(1, 800.0, 100.0), (2, 600.0, 150.0), (3, 500.0, 50.0)] {
            report.attempts.extend([
                attempt(round, System::Ticketing, LOAD, rate(ours)),
                attempt(round, System::Etcd, LOAD, rate(theirs)),
            ]);
        }
        assert_eq!(
            report.ratios(System::Etcd, Load::Skewed),
            Some([4.0, 8.0, 10.0])
        );
    }

    #[test]
    fn repeated_attempts_are_reported_but_not_averaged() {
        let (etcd, kill) = (System::Etcd, Test::Failover(Fault::Kill, Timeouts::Default));
        let attempts = vec![
            Attempt {
                steal_percent: 11.0,
                ..attempt(1, etcd, LOAD, rate(10.0))
            },
            attempt(1, etcd, LOAD, Outcome::Interrupted),
            attempt(1, etcd, LOAD, rate(100.0)),
            attempt(
                1,
                etcd,
                kill,
                Outcome::Violation("overlap\nlogs".to_owned()),
            ),
            attempt(1, etcd, kill, Outcome::Failover(QueueSummary::default())),
        ];
        let report = Report {
            attempts,
            ..Report::default()
        };
        report.check().unwrap();
        assert_eq!(
            report.median(etcd, Load::Skewed, |it| it.pairs_per_s),
            Some(100.0)
        );
        assert!(report.failover_table().ends_with("| 0 of 0 | 1 |\n"));
        let table = report.attempts_table();
        assert!(
            table.contains("tables: 2. Repeated attempts: 3."),
            "{table}"
        );
        for cause in ["steal time", "interrupted", "overlap"] {
            assert!(table.contains(&format!("{cause} | etcd | 1 |")), "{table}");
        }
    }
}
