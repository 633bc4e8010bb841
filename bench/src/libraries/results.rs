//! The tables of the crowds' costs.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::{Feature, Interface};
use crate::{format_number, median};

/// The cost of one crowd.
#[derive(Clone, Copy)]
pub(super) struct Cost {
    /// Per call.
    pub cpu_us: f64,
    /// The growth of the peak resident set, per call. `None` if each call has a process of its own.
    pub memory_kb: Option<f64>,
    pub seconds: f64,
    /// The calls that the server refused as overloaded.
    pub shed: u32,
}

/// One round of one feature through one interface.
pub(super) struct Trial {
    pub small: Cost,
    pub large: Cost,
}

/// The trials of all rounds.
#[derive(Default)]
pub struct Results(BTreeMap<(Feature, Interface), Vec<Trial>>);

/// Selects one figure of a cost.
type Figure = fn(&Cost) -> Option<f64>;
const CPU_US: Figure = |cost| Some(cost.cpu_us);
const MEMORY_KB: Figure = |cost| cost.memory_kb;
const SECONDS: Figure = |cost| Some(cost.seconds);

impl Results {
    pub(super) fn add(&mut self, interface: Interface, feature: Feature, trial: Trial) {
        self.0.entry((feature, interface)).or_default().push(trial);
    }

    /// The CPU time per call, the highest growth and the refusals, in Markdown.
    pub fn summary(&self) -> String {
        format!(
            "{}\nThe highest growth per call from a small crowd to a large one:\n\n\
             - CPU time: {}\n- memory: {}\n\nCalls refused as overloaded: {}.\n",
            self.table("each call; CPU us", CPU_US),
            self.highest_growth(CPU_US),
            self.highest_growth(MEMORY_KB),
            self.shed(),
        )
    }

    /// The memory per call and the duration of each crowd, in Markdown.
    pub fn details(&self) -> String {
        let memory = self.table("each call; memory in kB", MEMORY_KB);
        format!("{memory}\n{}", self.table("seconds per crowd", SECONDS))
    }

    fn table(&self, title: &str, figure: Figure) -> String {
        let features = BTreeSet::from_iter(self.0.keys().map(|cell| cell.0));
        let interfaces = BTreeSet::from_iter(self.0.keys().map(|cell| cell.1));
        let labels = Vec::from_iter(interfaces.iter().map(|interface| interface.label()));
        let alignment = "--:|".repeat(labels.len());
        let mut table = format!("| {title} | {} |\n|---|{alignment}\n", labels.join(" | "));
        for feature in features {
            table += &format!("| {} |", feature.label());
            for &interface in &interfaces {
                let trials = self.0.get(&(feature, interface));
                table += &match trials.and_then(|trials| medians(trials, figure)) {
                    Some(sizes) => format!(" {} |", sizes.map(format_number).join(" / ")),
                    None => " |".to_owned(),
                };
            }
            table += "\n";
        }
        table
    }

    fn highest_growth(&self, figure: Figure) -> String {
        let growths = self.0.iter().filter_map(|(cell, trials)| {
            let [small, large] = medians(trials, figure)?;
            Some((large / small, cell))
        });
        match growths.max_by(|a, b| a.0.total_cmp(&b.0)) {
            Some((growth, cell)) => format!("{growth:.2} times, in {}", describe(cell)),
            None => "not measured".to_owned(),
        }
    }

    fn shed(&self) -> String {
        let mut cells = Vec::new();
        for (cell, trials) in &self.0 {
            let shed = trials
                .iter()
                .map(|trial| trial.small.shed + trial.large.shed);
            let shed: u32 = shed.sum();
            if shed > 0 {
                cells.push(format!("{shed} in {}", describe(cell)));
            }
        }
        match cells.is_empty() {
            true => "none".to_owned(),
            false => cells.join("; "),
        }
    }
}

impl fmt::Display for Trial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { small, large } = self;
        write!(
            f,
            "{:.0} and {:.0} us of CPU time per call, {:.2} and {:.2} s, {} shed",
            small.cpu_us,
            large.cpu_us,
            small.seconds,
            large.seconds,
            small.shed + large.shed
        )
    }
}

/// The median of the small crowds, and that of the large ones.
fn medians(trials: &[Trial], figure: Figure) -> Option<[f64; 2]> {
    let small: Option<Vec<f64>> = trials.iter().map(|trial| figure(&trial.small)).collect();
    let large: Option<Vec<f64>> = trials.iter().map(|trial| figure(&trial.large)).collect();
    Some([median(small?), median(large?)])
}

fn describe((feature, interface): &(Feature, Interface)) -> String {
    format!("\"{}\" ({})", feature.label(), interface.label())
}

#[test]
fn the_summary_names_the_highest_growth_and_the_refusals() {
    let trial = |small_us, large_us, shed| {
        let cost = |cpu_us, shed| Cost {
            cpu_us,
            memory_kb: None,
            seconds: 1.0,
            shed,
        };
        Trial {
            small: cost(small_us, 0),
            large: cost(large_us, shed),
        }
    };
    let mut results = Results::default();
    results.add(Interface::Go, Feature::KeySet, trial(50.0, 40.0, 7));
    for large_us in [900.0, 1_000.0, 9_000.0] {
        results.add(Interface::Cli, Feature::Held, trial(500.0, large_us, 0));
    }
    let summary = results.summary();
    for expected in [
        "| takes its own 16 keys | 50 / 40 | |\n| finds its key held | | 500 / 1,000 |\n",
        "CPU time: 2.00 times, in \"finds its key held\" (command line)",
        "overloaded: 7 in \"takes its own 16 keys\" (Go).",
    ] {
        assert!(summary.contains(expected), "{summary}");
    }
}
