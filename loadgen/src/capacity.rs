//! The search for the highest fixed rate that meets a p99 target.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::saturation::{Bottleneck, Load};

/// The rate of the first step, if the range of rates allows it.
const FIRST_RATE: u64 = 1_000;
/// A rate is ruled out only after this many misses, because one miss can be noise.
const ATTEMPTS: usize = 2;
/// The search ends when a rate that was ruled out is within this percentage of one that passed.
const PRECISION_PERCENT: u64 = 5;

/// The headings of [`Step::cells`].
pub const COLUMNS: [&str; 10] = [
    "offered/s",
    "goodput/s",
    "p50 ms",
    "p99 ms",
    "overloaded",
    "failed",
    "unsent",
    "lag p99 ms",
    "own CPU",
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
    /// The goodput at the highest rate that passed; 0 if none did.
    pub pairs_per_s: f64,
    /// The side that made the lowest rate above that one miss, if any was tried.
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
            pairs_per_s: 0.0,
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
        self.pairs_per_s = self.best().map_or(0.0, sustained);
        let lowest_miss = self.by_rate().into_iter().find(|it| !it.passed);
        // Blame loadgen only if every attempt at that rate does, because one can be noise.
        self.limited_by = lowest_miss.and_then(|miss| {
            let attempts = self.steps.iter().filter(|it| it.rate() == miss.rate());
            attempts.map(|it| it.slower_side).min()
        });
        &self.steps[self.steps.len() - 1]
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
    pub fn answer(&self) -> String {
        let target = format!("a p99 of at most {} ms", self.target_p99_ms);
        let found = format!("{:.0} pairs/s with {target}", self.pairs_per_s);
        let is_over = self.next_rate().is_none();
        match (self.best(), is_over, self.limited_by) {
            (None, false, _) => "Capacity: unknown. The search did not finish.".to_owned(),
            (Some(_), false, _) => {
                format!("Capacity: at least {found}. The search did not finish.")
            }
            (None, true, side) => format!(
                "Capacity: none. Even the lowest rate, {}/s, missed {target}; the limit was {}.",
                self.rates.start(),
                side.unwrap_or(Bottleneck::Service)
            ),
            (Some(_), true, None) => {
                format!("Capacity: at least {found}. The search reached --max-rate.")
            }
            (Some(_), true, Some(Bottleneck::Loadgen)) => format!(
                "Capacity: at least {found}. The limit was loadgen, not the service; give it more \
                 cores or its own machine."
            ),
            (Some(_), true, Some(Bottleneck::Service)) => format!("Capacity: {found}."),
        }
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
            format!("{:.1}", load.send_lag.percentile_ms(99.0)),
            format!("{:.0}%", load.cpu_share * 100.0),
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

    /// Runs at most `steps` steps from 500/s to 2,000/s. Above `capacity`, an acquire takes 9 ms,
    /// which it spends on the side `slow`.
    fn answer(capacity: u64, slow: Bottleneck, steps: usize) -> String {
        let mut search = Capacity::new(5.0, 500..=2_000);
        while let Some(rate) = search.next_rate().filter(|_| search.steps.len() < steps) {
            let mut load = Load {
                offered_per_s: rate,
                goodput_per_s: rate as f64,
                ..Load::default()
            };
            let ns = if rate > capacity { 9_000_000 } else { 1_000 };
            load.acquire.add(ns);
            match slow {
                Bottleneck::Loadgen => load.send_lag.add(ns),
                Bottleneck::Service => load.response.add(ns),
            }
            search.add(load);
        }
        search.answer()
    }

    #[test]
    fn answer_names_the_limit() {
        use Bottleneck::{Loadgen, Service};
        for (capacity, slow, steps, parts) in [
            (1_500, Service, 99, ["Capacity: 1500 pairs/s", "5 ms."]),
            (1_500, Loadgen, 99, ["at least 1500", "limit was loadgen"]),
            (2_000, Service, 99, ["at least 2000", "--max-rate"]),
            (499, Service, 99, ["lowest rate, 500/s", "was the service"]),
            (1_500, Service, 2, ["at least 1000", "not finish"]),
            (1_500, Service, 0, ["unknown", "not finish"]),
        ] {
            let answer = answer(capacity, slow, steps);
            assert!(parts.iter().all(|it| answer.contains(it)), "{answer}");
        }
    }

    #[test]
    fn one_attempt_does_not_blame_loadgen() {
        let mut search = Capacity::new(5.0, RATES);
        for side in [Bottleneck::Service, Bottleneck::Loadgen] {
            search.add(Load {
                saturated: true,
                bottleneck: Some(side),
                ..Load::default()
            });
        }
        assert_eq!(search.limited_by, Some(Bottleneck::Service));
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
