//! The search for the highest fixed rate that meets a p99 target.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::saturation::{Bottleneck, IDLE_LAG_MS, Load};
use crate::scheduling::REMEDY;

/// The rate of the first step, if the range of rates allows it.
const FIRST_RATE: u64 = 1_000;
/// A rate is ruled out only after this many misses, because one miss can be noise.
const ATTEMPTS: usize = 2;
/// The search ends when a rate that was ruled out is within this percentage of one that passed.
const PRECISION_PERCENT: u64 = 5;

/// The headings of [`Step::cells`].
pub const COLUMNS: [&str; 11] = [
    "offered/s",
    "goodput/s",
    "p50 ms",
    "p99 ms",
    "overloaded",
    "failed",
    "unsent",
    "lag p99 ms",
    "own CPU",
    "CPU wait",
    "result",
];

/// Returns the rate to try after `tried`, which holds each step's rate and whether it passed, or
/// `None` if the search is over. It doubles or halves until it has a rate on each side of the
/// capacity, and then bisects.
fn next_rate(rates: &RangeInclusive<u64>, tried: &[(u64, bool)]) -> Option<u64> {
    let (&min, &max) = (rates.start(), rates.end());
    let misses = |rate| tried.iter().filter(|it| **it == (rate, false)).count();
    if let Some(&(rate, false)) = tried.last()
        && misses(rate) < ATTEMPTS
    {
        return Some(rate);
    }
    let passed = tried.iter().filter(|it| it.1).map(|it| it.0).max();
    let all = tried.iter().map(|it| it.0);
    match (passed, all.filter(|&rate| misses(rate) >= ATTEMPTS).min()) {
        (None, None) => Some(FIRST_RATE.clamp(min, max)),
        (None, Some(high)) => (high > min).then(|| (high / 2).max(min)),
        (Some(low), None) => (low < max).then(|| (low * 2).min(max)),
        (Some(low), Some(high)) => {
            (high - low > (low * PRECISION_PERCENT / 100).max(1)).then(|| low.midpoint(high))
        }
    }
}

/// The state and result of a search.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Capacity {
    /// The target for the p99 acquire latency.
    pub target_p99_ms: f64,
    /// The rates that the search may try.
    pub rates: RangeInclusive<u64>,
    /// The goodput at the highest rate that passed, or 0 if the service missed the lowest rate. `None` if unknown.
    /// It is only a lower bound, unless the search was `limited_by` the service.
    pub pairs_per_s: Option<f64>,
    /// The side that ended the search. `None` if it did not finish, or if the highest rate passed.
    pub limited_by: Option<Bottleneck>,
    /// The completed steps, in the order in which they ran.
    pub steps: Vec<Step>,
}

/// One run at a fixed rate.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Step {
    /// Whether the step met the target without being saturated.
    pub passed: bool,
    /// The side that made the step miss, if it did.
    pub slower_side: Bottleneck,
    /// The p99 by [`Load::percentile_ms`].
    pub p99_ms: Option<f64>,
    #[serde(flatten)]
    pub load: Load,
}

impl Capacity {
    /// Starts a search.
    #[must_use]
    pub fn new(target_p99_ms: f64, rates: RangeInclusive<u64>) -> Self {
        Self {
            target_p99_ms,
            rates,
            pairs_per_s: None,
            limited_by: None,
            steps: Vec::new(),
        }
    }

    /// The rate of the next step, or `None` if the search is over.
    #[must_use]
    pub fn next_rate(&self) -> Option<u64> {
        let tried = self.steps.iter().map(|it| (it.rate(), it.passed));
        next_rate(&self.rates, &Vec::from_iter(tried))
    }

    /// Judges and records a completed step.
    pub fn add(&mut self, load: Load) -> &Step {
        let p99_ms = load.percentile_ms(99.0);
        self.steps.push(Step {
            passed: !load.saturated && p99_ms.is_some_and(|ms| ms <= self.target_p99_ms),
            slower_side: load.slower_side(self.target_p99_ms),
            p99_ms,
            load,
        });
        // The goodput exceeds the rate if the step caught up on a backlog from its warm-up.
        let sustained = |step: &Step| step.load.goodput_per_s.min(step.rate() as f64);
        self.limited_by = self.limit();
        let none_passed = (self.limited_by == Some(Bottleneck::Service)).then_some(0.0);
        self.pairs_per_s = self.best().map(sustained).or(none_passed);
        &self.steps[self.steps.len() - 1]
    }

    /// Blames the service only if loadgen kept up in every attempt at the lowest rate that was ruled out, and in
    /// most other misses. On a busy machine, a few steps can seem undisturbed by chance.
    fn limit(&self) -> Option<Bottleneck> {
        let ruled_out = self.by_rate().into_iter().find(|step| !step.passed);
        let deciding_rate = ruled_out.filter(|_| self.next_rate().is_none())?.rate();
        let misses = self.steps.iter().filter(|step| !step.passed).count();
        let is_loadgen = self.own_misses().any(|step| step.rate() == deciding_rate)
            || 2 * self.own_misses().count() >= misses;
        Some(match is_loadgen {
            true => Bottleneck::Loadgen,
            false => Bottleneck::Service,
        })
    }

    /// The steps that missed while loadgen did not keep up.
    fn own_misses(&self) -> impl Iterator<Item = &Step> {
        let misses = self.steps.iter().filter(|step| !step.passed);
        misses.filter(|step| step.slower_side == Bottleneck::Loadgen)
    }

    /// The step with the highest rate that passed.
    #[must_use]
    pub fn best(&self) -> Option<&Step> {
        let passed = self.steps.iter().filter(|it| it.passed);
        passed.max_by_key(|it| it.rate())
    }

    /// The last step at each rate, from the lowest rate to the highest.
    #[must_use]
    pub fn by_rate(&self) -> Vec<&Step> {
        let mut steps = Vec::from_iter(self.steps.iter().rev());
        steps.sort_by_key(|it| it.rate());
        steps.dedup_by_key(|it| it.rate());
        steps
    }

    /// The result in one line.
    #[must_use]
    pub fn summary(&self) -> String {
        let target = format!("a p99 of at most {} ms", self.target_p99_ms);
        let found = self.best().and(self.pairs_per_s);
        let found = found.map(|pairs_per_s| format!("{pairs_per_s:.0} pairs/s with {target}"));
        let reason = match (self.limited_by, &found) {
            (Some(Bottleneck::Service), Some(found)) => return format!("Capacity: {found}."),
            (Some(Bottleneck::Service), None) => {
                return format!(
                    "Capacity: none. Even the lowest rate, {}/s, missed {target}; the limit was the service.",
                    self.rates.start()
                );
            }
            (Some(Bottleneck::Loadgen), _) => "The limit was loadgen",
            (None, _) if self.next_rate().is_none() => "The search reached --max-rate",
            (None, _) => "The search did not finish",
        };
        match found {
            Some(found) => format!("Capacity: at least {found}. {reason}."),
            None => format!("Capacity: unknown. {reason}."),
        }
    }

    /// The cause and the remedy, if loadgen ended the search before it found the service's limit.
    #[must_use]
    pub fn why_inconclusive(&self) -> Option<String> {
        self.limited_by
            .filter(|&side| side == Bottleneck::Loadgen)?;
        let step = self.own_misses().min_by_key(|step| step.rate())?;
        let remedy = match self.target_p99_ms < IDLE_LAG_MS {
            true => &format!("Its timers are too coarse for a --p99 below {IDLE_LAG_MS}ms."),
            false => REMEDY,
        };
        Some(format!(
            "the service's limit is unknown, because loadgen did not keep up. At {}/s, its own p99 lag was \
             {:.1} ms; {}. {remedy}",
            step.rate(),
            step.load.lag_ms(),
            step.load.scheduling
        ))
    }
}

impl Step {
    fn rate(&self) -> u64 {
        self.load.offered_per_s
    }

    /// Whether the step passed, and if not, why and because of which side.
    #[must_use]
    pub fn result(&self) -> String {
        match (self.passed, self.load.saturated) {
            (true, _) => "passed".to_owned(),
            (false, true) => format!("saturated ({})", self.slower_side),
            (false, false) => format!("too slow ({})", self.slower_side),
        }
    }

    /// The step as a table row under [`COLUMNS`].
    #[must_use]
    pub fn cells(&self) -> [String; COLUMNS.len()] {
        let load = &self.load;
        let latency = |ms: Option<f64>| format!("{:.1}", ms.unwrap_or(f64::INFINITY));
        [
            load.offered_per_s.to_string(),
            format!("{:.0}", load.goodput_per_s),
            latency(load.percentile_ms(50.0)),
            latency(self.p99_ms),
            load.overloaded.to_string(),
            (load.held + load.failed).to_string(),
            (load.unsent + load.overdue).to_string(),
            format!("{:.1}", load.lag_ms()),
            format!("{:.0}%", load.scheduling.cpu_share * 100.0),
            format!("{:.0}%", load.scheduling.cpu_wait_share * 100.0),
            self.result(),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RATES: RangeInclusive<u64> = 1..=1_000_000;

    /// Searches a service with this capacity, at which step number `noisy` misses regardless.
    /// Returns the highest rate that passed, and the number of steps.
    fn search(capacity: u64, noisy: Option<usize>) -> (u64, usize) {
        let mut tried = Vec::new();
        while let Some(rate) = next_rate(&RATES, &tried) {
            assert!(RATES.contains(&rate) && tried.len() < 32, "{tried:?}");
            tried.push((rate, rate <= capacity && noisy != Some(tried.len())));
        }
        let passed = tried.iter().filter(|it| it.1).map(|it| it.0);
        (passed.max().unwrap_or(0), tried.len())
    }

    #[test]
    fn finds_any_capacity_despite_one_noisy_step() {
        for capacity in [0, 1, 7, 999, 1_000, 1_001, 83_000, 999_999, 1_000_000] {
            let (found, steps) = search(capacity, None);
            let precision = found * PRECISION_PERCENT / 100;
            assert!((found..=found + precision).contains(&capacity), "{found}");
            for noisy in 0..steps {
                assert_eq!(search(capacity, Some(noisy)).0, found, "{noisy}");
            }
        }
    }

    /// Runs at most `steps` steps from 500/s to 2,000/s. Above `capacity`, an acquire takes 900 ms. `lag_ms` maps
    /// a step's number and rate to loadgen's part of that.
    fn run(capacity: u64, steps: usize, lag_ms: impl Fn(usize, u64) -> u64) -> Capacity {
        let mut search = Capacity::new(20.0, 500..=2_000);
        while let Some(rate) = search.next_rate().filter(|_| search.steps.len() < steps) {
            let mut load = Load {
                offered_per_s: rate,
                goodput_per_s: rate as f64,
                ..Load::default()
            };
            load.acquire
                .add(if rate > capacity { 900_000_000 } else { 1_000 });
            load.response.merge(&load.acquire);
            load.send_lag
                .add(lag_ms(search.steps.len(), rate) * 1_000_000);
            search.add(load);
        }
        search
    }

    #[test]
    fn summary_claims_only_what_was_measured() {
        for (capacity, lag_ms, steps, pairs_per_s, parts) in [
            (
                1_500,
                2,
                99,
                Some(1_500.0),
                ["Capacity: 1500 pairs/s", "20 ms."],
            ),
            (
                1_500,
                75,
                99,
                Some(1_500.0),
                ["at least 1500", "limit was loadgen"],
            ),
            (
                2_000,
                75,
                99,
                Some(2_000.0),
                ["at least 2000", "--max-rate"],
            ),
            (
                499,
                2,
                99,
                Some(0.0),
                ["lowest rate, 500/s", "was the service"],
            ),
            (
                499,
                75,
                99,
                None,
                ["Capacity: unknown", "limit was loadgen"],
            ),
            (1_500, 75, 2, Some(1_000.0), ["at least 1000", "not finish"]),
            (499, 2, 3, None, ["unknown", "not finish"]),
        ] {
            let search = run(capacity, steps, |_, _| lag_ms);
            let summary = search.summary();
            assert!(parts.iter().all(|part| summary.contains(part)), "{summary}");
            assert_eq!(search.pairs_per_s, pairs_per_s, "{summary}");
            let has_remedy = search.why_inconclusive().map(|why| why.ends_with(REMEDY));
            assert_eq!(
                has_remedy,
                summary.contains("loadgen").then_some(true),
                "{summary}"
            );
        }
    }

    #[test]
    fn service_is_not_blamed_if_loadgen_lagged_in_a_deciding_step() {
        for capacity in [499, 1_500] {
            let steps = run(capacity, 99, |_, _| 0).steps;
            for lagging in [steps.len() - 2, steps.len() - 1] {
                let search = run(capacity, 99, |step, _| if step == lagging { 75 } else { 0 });
                assert_eq!(
                    search.limited_by,
                    Some(Bottleneck::Loadgen),
                    "{capacity} {lagging}"
                );
            }
        }
    }

    #[test]
    fn lag_at_higher_rates_counts_only_if_it_spoils_half_of_the_misses() {
        // The misses are at 2,000, 1,750, 1,625 and 1,562 per second.
        for (lags_from, side) in [(2_000, Bottleneck::Service), (1_750, Bottleneck::Loadgen)] {
            let search = run(1_500, 99, |_, rate| if rate >= lags_from { 75 } else { 0 });
            assert_eq!(search.limited_by, Some(side));
        }
    }

    #[test]
    fn a_target_below_the_idle_lag_is_not_the_fault_of_the_service_or_the_machine() {
        let mut load = Load {
            offered_per_s: 1,
            ..Load::default()
        };
        load.acquire.add(1_500_000);
        load.send_lag.add(1_200_000);
        let mut search = Capacity::new(1.0, 1..=1);
        (0..ATTEMPTS).for_each(|_| _ = search.add(load.clone()));
        assert!(
            search
                .why_inconclusive()
                .unwrap()
                .ends_with("--p99 below 2ms.")
        );
    }

    #[test]
    fn saturated_step_misses_despite_a_good_p99() {
        let mut load = Load::default();
        load.acquire.add(1_000);
        assert!(Capacity::new(5.0, RATES).add(load.clone()).passed);
        load.saturated = true;
        assert!(!Capacity::new(5.0, RATES).add(load).passed);
    }
}
