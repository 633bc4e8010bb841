//! Computes Ticketing's performance relative to other systems and checks the required minimums.

use std::fmt::{self, Display, Formatter};

use serde::Serialize;
use ticketing_bench::median;

use crate::report::Run;
use crate::systems::{Family, Load, System};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Metric {
    /// Ticketing's throughput divided by the other system's.
    Pairs,
    /// Server CPU time per acquire-release pair: the competing system's divided by Ticketing's.
    ServerCpu,
}

/// A performance ratio between Ticketing and another system. `floor`, if set, is the minimum for
/// its median over all rounds.
struct Bound {
    load: Load,
    metric: Metric,
    ticketing: System,
    other: System,
    floor: Option<f64>,
}

const fn pairs(load: Load, ticketing: System, other: System, floor: f64) -> Bound {
    let metric = Metric::Pairs;
    Bound {
        load,
        metric,
        ticketing,
        other,
        floor: Some(floor),
    }
}

const fn cpu(ticketing: System, other: System) -> Bound {
    let (load, metric) = (Load::Contended, Metric::ServerCpu);
    Bound {
        load,
        metric,
        ticketing,
        other,
        floor: None,
    }
}

use System::{
    EtcdCluster, RedisAlways, RedisDefault, TicketingCluster, TicketingMemory, TicketingSync,
    ZookeeperCluster,
};

const BOUNDS: [Bound; 7] = [
    pairs(Load::Production, TicketingCluster, EtcdCluster, 10.0),
    pairs(Load::Production, TicketingCluster, ZookeeperCluster, 10.0),
    pairs(Load::Contended, TicketingCluster, EtcdCluster, 15.0),
    pairs(Load::Contended, TicketingCluster, ZookeeperCluster, 15.0),
    pairs(Load::Contended, TicketingSync, RedisAlways, 2.0),
    cpu(TicketingSync, RedisAlways),
    cpu(TicketingMemory, RedisDefault),
];

/// A measured ratio and its required minimum (`floor`).
#[derive(Clone, Debug, Serialize)]
pub struct Ratio {
    pub label: String,
    /// The median over the rounds.
    pub value: f64,
    /// The lowest and highest ratio of any round.
    pub spread: (f64, f64),
    pub floor: Option<f64>,
}

impl Ratio {
    fn new(label: String, mut values: Vec<f64>, floor: Option<f64>) -> Option<Ratio> {
        values.sort_by(f64::total_cmp);
        let spread = (*values.first()?, *values.last()?);
        Some(Ratio {
            label,
            value: median(values),
            spread,
            floor,
        })
    }

    /// Whether the ratio is below its required minimum.
    pub fn is_failed(&self) -> bool {
        self.floor.is_some_and(|floor| self.value < floor)
    }
}

impl Display for Ratio {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let (low, high) = self.spread;
        let bound = match self.floor {
            None => "reported".to_owned(),
            Some(floor) if self.is_failed() => format!("FAIL (at least {floor})"),
            Some(floor) => format!("pass (at least {floor})"),
        };
        let (label, value) = (&self.label, self.value);
        write!(
            f,
            "{label:<96} {value:>7.2}  {low:>7.2} to {high:>7.2}  {bound}"
        )
    }
}

/// Computes every ratio available from `runs`, starting with those in [`BOUNDS`].
pub fn evaluate(runs: &[Run]) -> Vec<Ratio> {
    let bounded = BOUNDS.iter().filter_map(|bound| {
        let label = match bound.metric {
            Metric::Pairs => "pairs/s",
            Metric::ServerCpu => "server CPU efficiency",
        };
        let (ticketing, other) = (bound.ticketing.name(), bound.other.name());
        let label = format!("{}, {label}: {ticketing} / {other}", bound.load.name());
        let values = ratios(runs, bound.load, bound.metric, bound.other);
        Ratio::new(label, values, bound.floor)
    });
    let others = System::ALL
        .iter()
        .filter(|s| s.family() != Family::Ticketing);
    let reported = others.flat_map(|&other| {
        Load::ALL.iter().filter_map(move |&load| {
            let is_bound = |bound: &Bound| {
                (bound.load, bound.other, bound.metric) == (load, other, Metric::Pairs)
            };
            if BOUNDS.iter().any(is_bound) {
                return None;
            }
            let label = format!("{}, pairs/s: Ticketing / {}", load.name(), other.name());
            Ratio::new(label, ratios(runs, load, Metric::Pairs, other), None)
        })
    });
    bounded.chain(hot_key(runs)).chain(reported).collect()
}

/// Rates Ticketing's runs on one contended key: throughput relative to the hardware limit, and the
/// fraction of grants made in FIFO order.
fn hot_key(runs: &[Run]) -> Vec<Ratio> {
    let ticketing = |run: &&Run| run.load == Load::HotKey && run.system == TicketingSync;
    let ticketing: Vec<&Run> = runs.iter().filter(ticketing).collect();
    let of_limit = ticketing.iter().filter_map(|run| run.of_limit()).collect();
    let in_order = |run: &&Run| 1.0 - run.measured.overtaken as f64 / run.measured.pairs as f64;
    let in_order = ticketing.iter().map(in_order).collect();
    let name = TicketingSync.name();
    let label = |label| format!("hot key, {label}: {name}");
    let verdicts = [
        Ratio::new(label("fraction of the handoff limit"), of_limit, None),
        // Use the worst round instead of the median: a single reordering is a failure.
        Ratio::new(label("fraction granted in FIFO order"), in_order, Some(1.0)).map(
            |mut verdict| {
                verdict.value = verdict.spread.0;
                verdict
            },
        ),
    ];
    verdicts.into_iter().flatten().collect()
}

/// Ticketing's advantage over `other` in each round, as a ratio; above 1 means Ticketing won.
fn ratios(runs: &[Run], load: Load, metric: Metric, other: System) -> Vec<f64> {
    let competitor = runs
        .iter()
        .filter(|run| (run.load, run.system) == (load, other));
    let ratio = competitor.filter_map(|competitor| {
        let ticketing = runs.iter().find(|run| {
            run.system.family() == Family::Ticketing
                && (run.round, run.pairing, run.load)
                    == (competitor.round, competitor.pairing, load)
        })?;
        let (ticketing, competitor) = (&ticketing.measured, &competitor.measured);
        Some(match metric {
            Metric::Pairs => ticketing.pairs_per_s / competitor.pairs_per_s,
            Metric::ServerCpu => competitor.total_server_cpu_us() / ticketing.total_server_cpu_us(),
        })
    });
    ratio.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::tests::run;

    #[test]
    fn uses_median_of_paired_ratios() {
        let mut runs = Vec::new();
        // The per-round ratios are 4, 2 and 5, so expect 4. Dividing the medians would give 3.
        for (round, ticketing, competitor) in
            [(1, 400.0, 100.0), (2, 300.0, 150.0), (3, 250.0, 50.0)]
        {
            runs.push(run(round, 0, TicketingSync, Load::Contended, ticketing));
            runs.push(run(round, 0, RedisAlways, Load::Contended, competitor));
            // This run is part of a comparison with a different competitor, so it must not affect
            // the ratio.
            runs.push(run(round, 4, TicketingSync, Load::Contended, 1.0));
        }
        let verdicts = evaluate(&runs);
        let first = &verdicts[0];
        assert_eq!((first.value, first.spread), (4.0, (2.0, 5.0)));
        assert!(!first.is_failed(), "{first}");
        assert!(first.to_string().ends_with("pass (at least 2)"), "{first}");
        runs[0].measured.pairs_per_s = 190.0;
        runs[4].measured.pairs_per_s = 290.0;
        runs[1].measured.pairs_per_s = 100.0;
        assert!(evaluate(&runs)[0].is_failed());
        assert!(evaluate(&runs)[0].to_string().contains("FAIL"));
    }

    #[test]
    fn fails_on_single_reordering() {
        let mut runs: Vec<Run> = (1..=3)
            .map(|round| run(round, 0, TicketingSync, Load::HotKey, 1_000.0))
            .collect();
        let failed = |runs: &[Run]| evaluate(runs).iter().filter(|v| v.is_failed()).count();
        assert_eq!(failed(&runs), 0);
        runs[1].measured.overtaken = 1;
        assert_eq!(failed(&runs), 1);
    }
}
