//! What ours must be beside the others.

use std::fmt::{self, Display, Formatter};

use serde::Serialize;
use ticketing_bench::report::median;

use crate::load::Load;
use crate::report::Run;
use crate::systems::{Family, System};

/// What is compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Figure {
    /// Our pairs a second over theirs.
    Pairs,
    /// Their servers' CPU time a pair over that of ours.
    ServerCpu,
}

/// Ours over another in one load: at least that, as the median over the rounds.
struct Bound {
    load: Load,
    figure: Figure,
    ours: System,
    other: System,
    at_least: Option<f64>,
}

const fn pairs(load: Load, ours: System, other: System, at_least: f64) -> Bound {
    let figure = Figure::Pairs;
    Bound {
        load,
        figure,
        ours,
        other,
        at_least: Some(at_least),
    }
}

const fn cpu(ours: System, other: System) -> Bound {
    let (load, figure) = (Load::Contended, Figure::ServerCpu);
    Bound {
        load,
        figure,
        ours,
        other,
        at_least: None,
    }
}

use System::{
    EtcdCluster, RedisAlways, RedisDefault, TicketingCluster, TicketingMemory, TicketingSync,
    ZookeeperCluster,
};

const BOUNDS: [Bound; 5] = [
    pairs(Load::Contended, TicketingCluster, EtcdCluster, 15.0),
    pairs(Load::Contended, TicketingCluster, ZookeeperCluster, 15.0),
    pairs(Load::Contended, TicketingSync, RedisAlways, 2.0),
    cpu(TicketingSync, RedisAlways),
    cpu(TicketingMemory, RedisDefault),
];

/// A ratio, and what it must be.
#[derive(Clone, Debug, Serialize)]
pub struct Verdict {
    /// What was compared, in words.
    pub what: String,
    /// The median over the rounds.
    pub value: f64,
    /// The lowest and the highest round.
    pub spread: (f64, f64),
    /// What it must be, if anything is asked.
    pub at_least: Option<f64>,
}

impl Verdict {
    fn new(what: String, mut values: Vec<f64>, at_least: Option<f64>) -> Option<Verdict> {
        values.sort_by(f64::total_cmp);
        let spread = (*values.first()?, *values.last()?);
        Some(Verdict {
            what,
            value: median(values),
            spread,
            at_least,
        })
    }

    /// Whether it falls short.
    pub fn is_failed(&self) -> bool {
        self.at_least.is_some_and(|least| self.value < least)
    }
}

impl Display for Verdict {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let (low, high) = self.spread;
        let bound = match self.at_least {
            None => "reported".to_owned(),
            Some(least) if self.is_failed() => format!("FAIL (at least {least})"),
            Some(least) => format!("pass (at least {least})"),
        };
        let (what, value) = (&self.what, self.value);
        write!(
            f,
            "{what:<96} {value:>7.2}  {low:>7.2} to {high:>7.2}  {bound}"
        )
    }
}

/// Every ratio that `runs` allow, those with a bound first.
pub fn judge(runs: &[Run]) -> Vec<Verdict> {
    let bounded = BOUNDS.iter().filter_map(|bound| {
        let what = match bound.figure {
            Figure::Pairs => "pairs/s",
            Figure::ServerCpu => "server CPU a pair, theirs over ours",
        };
        let (ours, other) = (bound.ours.name(), bound.other.name());
        let what = format!("{}, {what}: {ours} / {other}", bound.load.name());
        let values = ratios(runs, bound.load, bound.figure, bound.other);
        Verdict::new(what, values, bound.at_least)
    });
    let others = System::ALL
        .iter()
        .filter(|s| s.family() != Family::Ticketing);
    let reported = others.flat_map(|&other| {
        Load::ALL.iter().filter_map(move |&load| {
            let is_bound = |bound: &Bound| {
                (bound.load, bound.other, bound.figure) == (load, other, Figure::Pairs)
            };
            if BOUNDS.iter().any(is_bound) {
                return None;
            }
            let what = format!(
                "{}, pairs/s: ours beside it / {}",
                load.name(),
                other.name()
            );
            Verdict::new(what, ratios(runs, load, Figure::Pairs, other), None)
        })
    });
    bounded.chain(hot_key(runs)).chain(reported).collect()
}

/// How near ours comes to the machine's limit, and how many were served in their turn.
fn hot_key(runs: &[Run]) -> Vec<Verdict> {
    let ours = |run: &&Run| run.load == Load::HotKey && run.system == TicketingSync;
    let ours: Vec<&Run> = runs.iter().filter(ours).collect();
    let of_limit = ours.iter().filter_map(|run| run.of_limit()).collect();
    let in_turn = |run: &&Run| 1.0 - run.measured.overtaken as f64 / run.measured.pairs as f64;
    let in_turn = ours.iter().map(in_turn).collect();
    let name = TicketingSync.name();
    let what = |what| format!("one hot key, {what}: {name}");
    let verdicts = [
        Verdict::new(
            what("pairs/s over 1 / (append + round trip)"),
            of_limit,
            None,
        ),
        // The lowest run counts here, not the median: one out of turn is one too many.
        Verdict::new(what("share served in turn"), in_turn, Some(1.0)).map(|mut verdict| {
            verdict.value = verdict.spread.0;
            verdict
        }),
    ];
    verdicts.into_iter().flatten().collect()
}

/// In each round, ours over `other` beside which it ran.
fn ratios(runs: &[Run], load: Load, figure: Figure, other: System) -> Vec<f64> {
    let theirs = runs
        .iter()
        .filter(|run| (run.load, run.system) == (load, other));
    let ratio = theirs.filter_map(|theirs| {
        let ours = runs.iter().find(|run| {
            run.system.family() == Family::Ticketing
                && (run.round, run.duel, run.load) == (theirs.round, theirs.duel, load)
        })?;
        let (ours, theirs) = (&ours.measured, &theirs.measured);
        Some(match figure {
            Figure::Pairs => ours.pairs_per_s / theirs.pairs_per_s,
            Figure::ServerCpu => theirs.server_cpu_us_per_pair / ours.server_cpu_us_per_pair,
        })
    });
    ratio.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::tests::run;

    #[test]
    fn ratios_are_those_of_neighbours_and_their_median_counts() {
        let mut runs = Vec::new();
        // Ours over Redis: 4, 2 and 5, while the ratio of the medians would be 3.
        for (round, ours, theirs) in [(1, 400.0, 100.0), (2, 300.0, 150.0), (3, 250.0, 50.0)] {
            runs.push(run(round, 0, TicketingSync, Load::Contended, ours));
            runs.push(run(round, 0, RedisAlways, Load::Contended, theirs));
            // Beside another one: no part of it.
            runs.push(run(round, 4, TicketingSync, Load::Contended, 1.0));
        }
        let verdicts = judge(&runs);
        let first = &verdicts[0];
        assert_eq!((first.value, first.spread), (4.0, (2.0, 5.0)));
        assert!(!first.is_failed(), "{first}");
        assert!(first.to_string().ends_with("pass (at least 2)"), "{first}");
        runs[0].measured.pairs_per_s = 190.0;
        runs[4].measured.pairs_per_s = 290.0;
        runs[1].measured.pairs_per_s = 100.0;
        assert!(judge(&runs)[0].is_failed());
        assert!(judge(&runs)[0].to_string().contains("FAIL"));
    }

    #[test]
    fn one_out_of_turn_is_told() {
        let mut runs: Vec<Run> = (1..=3)
            .map(|round| run(round, 0, TicketingSync, Load::HotKey, 1_000.0))
            .collect();
        let failed = |runs: &[Run]| judge(runs).iter().filter(|v| v.is_failed()).count();
        assert_eq!(failed(&runs), 0);
        runs[1].measured.overtaken = 1;
        assert_eq!(failed(&runs), 1);
    }
}
