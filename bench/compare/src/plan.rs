//! Which measurements a run makes, and in which order.

use std::fmt;

use clap::{Args, ValueEnum, value_parser};
use serde::{Deserialize, Serialize};
use ticketing_loadgen::chaos;

use crate::failover::Fault;
use crate::launch::Spec;
use crate::systems::{Group, Load, System, Timeouts};

const ROUNDS: u32 = 3;
/// Election timeouts are random, so a stall needs more rounds than a throughput.
const FAILOVERS: u32 = 5;

#[derive(Args)]
pub struct Plan {
    /// Systems to measure, comma-separated. Ticketing is added to each one's group.
    #[arg(long, value_delimiter = ',', value_enum, default_values_t = System::ALL)]
    pub only: Vec<System>,
    /// Workloads to run, comma-separated. Give no value to run none.
    #[arg(long, num_args = 0.., value_delimiter = ',')]
    #[arg(value_enum, default_values_t = Load::value_variants().to_vec())]
    loads: Vec<Load>,
    /// Leader faults to inject, comma-separated. Give no value to inject none.
    #[arg(long, num_args = 0.., value_delimiter = ',', default_value = "kill,freeze")]
    faults: Vec<Fault>,
    /// Skip the check of whether locks survive a crash.
    #[arg(long)]
    no_crash: bool,
    /// How often to measure each load.
    #[arg(long, default_value_t = ROUNDS, default_value_if("quick", "true", "1"))]
    #[arg(value_parser = value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// How often to inject each fault.
    #[arg(long, default_value_t = FAILOVERS, default_value_if("quick", "true", "1"))]
    #[arg(value_parser = value_parser!(u32).range(1..=100))]
    failovers: u32,
}

/// One measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    pub round: u32,
    pub system: System,
    pub test: Test,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Test {
    /// Starts the servers for another step, and warms them up.
    Start,
    Load(Load),
    /// The durable writes that three threads reach, while the servers are idle.
    Disk,
    Failover(Fault, Timeouts),
    Crash,
    /// Checks that the servers have survived the time since their last measurement.
    Stop,
}

impl Plan {
    /// Every measurement that the published tables need.
    pub fn complete() -> Self {
        Self {
            only: System::ALL.to_vec(),
            loads: Load::value_variants().to_vec(),
            faults: Fault::value_variants().to_vec(),
            no_crash: false,
            rounds: ROUNDS,
            failovers: FAILOVERS,
        }
    }

    /// The steps, in stages. A stage's servers all run from its start to its end, so that they warm up
    /// only once, and their measurements can be interleaved.
    pub fn stages(&self) -> Vec<Vec<Step>> {
        let loads = |group, tls| {
            let mut tests = Vec::from_iter(self.loads.iter().copied().map(Test::Load));
            if let Some(at) = self.loads.iter().position(|&load| load == Load::HotKey) {
                tests.insert(at, Test::Disk);
            }
            let mut steps = self.steps(self.rounds, &tests);
            steps.retain(|it| it.system.group() == group && it.spec().tls == tls);
            steps
        };
        let failovers = |timeouts| {
            // Kills come last, because a restarted process is cold.
            let faults = [Fault::Freeze, Fault::Kill].into_iter();
            let faults = faults.filter(|it| self.faults.contains(it));
            Vec::from_iter(
                faults.flat_map(|it| self.steps(self.failovers, &[Test::Failover(it, timeouts)])),
            )
        };
        let crashes = self.steps((!self.no_crash).into(), &[Test::Crash]);
        let mut stages = Vec::from_iter(crashes.into_iter().map(|it| vec![it]));
        stages.extend([
            [
                loads(Group::Replicated, false),
                failovers(Timeouts::Default),
            ]
            .concat(),
            failovers(Timeouts::Matched),
            loads(Group::Replicated, true),
            loads(Group::Synced, false),
            loads(Group::Unsynced, false),
        ]);
        stages
    }

    /// Even rounds take the systems in reverse order.
    fn steps(&self, rounds: u32, tests: &[Test]) -> Vec<Step> {
        let mut systems = System::ALL.to_vec();
        systems.retain(|&system| {
            self.only
                .iter()
                .any(|&it| it == system || it.counterpart() == system)
        });
        let mut steps = Vec::new();
        for round in 1..=rounds {
            for &test in tests {
                let all = systems.iter().map(|&system| Step {
                    round,
                    system,
                    test,
                });
                steps.extend(all.filter(|it| it.applies()));
            }
            systems.reverse();
        }
        steps
    }
}

impl Step {
    /// The servers that this measurement needs.
    pub fn spec(self) -> Spec {
        Spec {
            server: self.system.server(),
            tls: self.test == Test::Load(Load::Skewed),
            snapshots_often: self.system == System::Zookeeper
                && matches!(self.test, Test::Failover(..)),
            timeouts: match self.test {
                Test::Failover(_, timeouts) => timeouts,
                _ => Timeouts::Default,
            },
        }
    }

    fn applies(self) -> bool {
        match self.test {
            Test::Load(load) => self.system.runs(load),
            Test::Disk => self.system == System::Ticketing,
            Test::Failover(_, Timeouts::Matched) if self.system.is_ticketing() => false,
            Test::Failover(..) => System::CLUSTERS.contains(&self.system),
            _ => System::SERVERS.contains(&self.system),
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (system, round) = (self.system.name(), self.round);
        match self.test {
            Test::Start => write!(f, "{system} (start and warm-up)"),
            Test::Load(load) => write!(f, "{system} ({}, round {round})", load.name()),
            Test::Failover(fault, timeouts) => {
                let (fault, timeouts) = (chaos::Fault::from(fault).name(), timeouts.name());
                write!(f, "{system} ({fault}, {timeouts} timeouts, round {round})")
            }
            Test::Disk => write!(f, "the disk alone (round {round})"),
            Test::Crash => write!(f, "{system} (crash)"),
            Test::Stop => write!(f, "{system} (stop)"),
        }
    }
}
