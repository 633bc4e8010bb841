//! Run statistics in bounded memory: counters, latency histograms and a timeline.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use serde::{Deserialize, Serialize};

use crate::engine::{Op, Release};
use crate::latency::Latencies;

/// The timeline doubles its bucket width to stay within this many buckets.
pub const STEPS_MAX: u64 = 600;
/// The initial bucket width.
pub const STEP_MS: u64 = 100;
/// Significant digits of each bucket's histogram.
const STEP_DIGITS: u8 = 2;
/// The outcome of a failed release.
pub const RELEASE_UNKNOWN: &str = "release: unknown";

/// Collects statistics from all tasks.
pub struct Stats {
    totals: Mutex<Totals>,
    unix_offset_ns: u64,
}

/// A snapshot of the statistics.
#[derive(Clone, Debug, Default)]
pub struct Totals {
    /// Start and end of the measurement window, in monotonic time.
    pub measured_ns: (u64, u64),
    /// Its start in Unix time.
    pub began_unix_ms: u64,
    /// Acquire latency, from the scheduled send time.
    pub acquire: Latencies,
    pub release: Latencies,
    /// Counts of acquires and failed releases, by outcome.
    pub outcomes: BTreeMap<String, u64>,
    /// Acquires that were granted and released.
    pub pairs: u64,
    pub gaps: GapTracker,
    pub timeline: Timeline,
    /// An error message for each kind of failure.
    pub first_errors: Vec<String>,
    recent: Latencies,
    failed: BTreeMap<&'static str, u64>,
    errors_shown: usize,
}

/// Statistics for one update of the progress display.
#[derive(Clone, Debug, Default)]
pub struct Recent {
    /// Grants since the previous update.
    pub granted: u64,
    /// The p50 latency of the grants since the previous progress update.
    pub p50_ms: f64,
    /// The p99 latency of the grants since the previous update.
    pub p99_ms: f64,
    /// Failed calls over the whole run, by outcome.
    pub failed: BTreeMap<&'static str, u64>,
    /// An error message for each kind of failure first seen since the previous update.
    pub first_errors: Vec<String>,
}

impl Stats {
    /// Creates a collector for the measurement window `measured_ns`, in monotonic time.
    #[must_use]
    pub fn new(measured_ns: (u64, u64), unix_offset_ns: u64) -> Self {
        let totals = Totals {
            measured_ns,
            began_unix_ms: (measured_ns.0 + unix_offset_ns) / 1_000_000,
            gaps: GapTracker::since(measured_ns.0),
            ..Totals::default()
        };
        Self {
            totals: Mutex::new(totals),
            unix_offset_ns,
        }
    }

    fn locked(&self) -> MutexGuard<'_, Totals> {
        crate::locked(&self.totals)
    }

    /// Records the grant of an acquire scheduled for `scheduled_ns`.
    pub fn granted(&self, scheduled_ns: u64, now_ns: u64) {
        let mut totals = self.locked();
        let elapsed_ns = now_ns.saturating_sub(scheduled_ns);
        totals.recent.add(elapsed_ns);
        let (from_ns, until_ns) = totals.measured_ns;
        if (from_ns..until_ns).contains(&now_ns) {
            totals.gaps.record(now_ns);
            let unix_ms = (now_ns + self.unix_offset_ns) / 1_000_000;
            totals.timeline.add(unix_ms, elapsed_ns);
        }
        // Record the latency of every acquire that was scheduled in the measurement window, even if
        // it completed after the window ended.
        if (from_ns..until_ns).contains(&scheduled_ns) {
            totals.acquire.add(elapsed_ns);
        }
    }

    pub fn done(&self, op: &Op) {
        let mut totals = self.locked();
        let (from_ns, until_ns) = totals.measured_ns;
        let is_measured = |ns: &u64| (from_ns..until_ns).contains(ns);
        // Count an operation toward throughput if it finished in the measurement window, even if it
        // started earlier. A wait can be longer than the whole window.
        if op.release == Release::Released && is_measured(&op.done_ns) {
            totals.pairs += 1;
        }
        if !is_measured(&op.scheduled_ns) {
            return;
        }
        let mut count =
            |outcome: &str| *totals.outcomes.entry(outcome.to_owned()).or_default() += 1;
        count(op.outcome.name());
        match op.release {
            Release::None | Release::Released => {}
            Release::NotCurrent => count("release: not current"),
            Release::Failed(_) => count(RELEASE_UNKNOWN),
        }
        if op.release != Release::None {
            totals
                .release
                .add(op.done_ns.saturating_sub(op.release_sent_ns));
        }
    }

    /// Records operations canceled by an interrupt.
    pub fn canceled(&self, count: u64) {
        let mut totals = self.locked();
        *totals.outcomes.entry("canceled".to_owned()).or_default() += count;
    }

    pub fn failed(&self, outcome: &'static str, reason: &str) {
        let mut totals = self.locked();
        let count = totals.failed.entry(outcome).or_default();
        *count += 1;
        if *count == 1 {
            let message = format!("first call counted as \"{outcome}\": {reason}");
            totals.first_errors.push(message);
        }
    }

    /// Stops measuring gaps between grants, because no new requests will be sent.
    pub fn end_of_demand(&self, now_ns: u64) {
        self.locked().gaps.close(now_ns);
    }

    /// Closes the measurement window if it is still open.
    pub fn end(&self, now_ns: u64) {
        let mut totals = self.locked();
        totals.measured_ns.1 = totals.measured_ns.1.min(now_ns).max(totals.measured_ns.0);
    }

    /// Returns the statistics since the previous call.
    pub fn recent(&self) -> Recent {
        let mut totals = self.locked();
        let recent = Recent {
            granted: totals.recent.count(),
            p50_ms: totals.recent.percentile_ms(50.0),
            p99_ms: totals.recent.percentile_ms(99.0),
            failed: totals.failed.clone(),
            first_errors: totals.first_errors[totals.errors_shown..].to_vec(),
        };
        totals.errors_shown = totals.first_errors.len();
        totals.recent.clear();
        recent
    }

    #[must_use]
    pub fn totals(&self) -> Totals {
        self.locked().clone()
    }
}

/// Tracks the longest gap between grants, in monotonic time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GapTracker {
    pub longest_ns: u64,
    last_ns: u64,
    is_closed: bool,
}

impl GapTracker {
    fn since(now_ns: u64) -> Self {
        Self {
            last_ns: now_ns,
            ..Self::default()
        }
    }

    /// Records a grant. Tasks may report them out of order.
    fn record(&mut self, now_ns: u64) {
        if !self.is_closed {
            self.longest_ns = self.longest_ns.max(now_ns.saturating_sub(self.last_ns));
            self.last_ns = self.last_ns.max(now_ns);
        }
    }

    /// Stops tracking. The time since the latest grant counts as a gap.
    fn close(&mut self, now_ns: u64) {
        self.record(now_ns);
        self.is_closed = true;
    }
}

/// Grants over time. Buckets are aligned to Unix time so that runs can be merged.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Timeline {
    /// The bucket width.
    pub step_ms: u64,
    /// Acquire latencies by bucket number (Unix time divided by `step_ms`). Empty buckets are
    /// omitted.
    pub steps: BTreeMap<u64, Latencies>,
}

impl Default for Timeline {
    fn default() -> Self {
        Self {
            step_ms: STEP_MS,
            steps: BTreeMap::new(),
        }
    }
}

impl Timeline {
    fn add(&mut self, unix_ms: u64, elapsed_ns: u64) {
        self.step(unix_ms / self.step_ms).add(elapsed_ns);
        self.coarsen();
    }

    /// Whether the bucket width is [`STEP_MS`] times a power of two, as merging requires.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.step_ms.is_multiple_of(STEP_MS) && (self.step_ms / STEP_MS).is_power_of_two()
    }

    pub fn merge(&mut self, mut other: Self) {
        while self.step_ms < other.step_ms {
            self.double();
        }
        while other.step_ms < self.step_ms {
            other.double();
        }
        for (number, latencies) in &other.steps {
            self.step(*number).merge(latencies);
        }
        self.coarsen();
    }

    /// Average grants per second between two Unix times. Only whole time buckets are counted;
    /// returns `None` if the interval contains no whole bucket.
    #[must_use]
    pub fn rate(&self, from_ms: f64, until_ms: f64) -> Option<f64> {
        let step_ms = self.step_ms as f64;
        let (first, end) = ((from_ms / step_ms).ceil(), (until_ms / step_ms).floor());
        if end <= first {
            return None;
        }
        let within = self.steps.range(first as u64..end as u64);
        let granted: u64 = within.map(|(_, latencies)| latencies.count()).sum();
        Some(granted as f64 / ((end - first) * step_ms / 1e3))
    }

    fn step(&mut self, number: u64) -> &mut Latencies {
        let empty = || Latencies::with_digits(STEP_DIGITS);
        self.steps.entry(number).or_insert_with(empty)
    }

    fn coarsen(&mut self) {
        while let (Some((first, _)), Some((last, _))) =
            (self.steps.first_key_value(), self.steps.last_key_value())
            && last - first >= STEPS_MAX
        {
            self.double();
        }
    }

    fn double(&mut self) {
        self.step_ms *= 2;
        for (number, latencies) in std::mem::take(&mut self.steps) {
            self.step(number / 2).merge(&latencies);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Outcome;

    #[test]
    fn gap_includes_window_edges() {
        let gaps = |grants: &[u64]| {
            let mut gaps = GapTracker::since(10);
            grants.iter().for_each(|at| gaps.record(*at));
            gaps.close(100);
            gaps.record(1_000);
            gaps.close(2_000);
            gaps.longest_ns
        };
        assert_eq!(gaps(&[]), 90);
        assert_eq!(gaps(&[30, 40]), 60);
        assert_eq!(gaps(&[40, 30, 90]), 50);
        assert_eq!(gaps(&[5, 95]), 85);
    }

    #[test]
    fn timeline_coarsens_without_losing_grants() {
        let mut long = Timeline::default();
        for ms in 0..STEPS_MAX * STEP_MS {
            long.add(7_000_000 + ms, 1_000_000);
        }
        assert_eq!(
            (long.step_ms, long.steps.len() as u64),
            (STEP_MS, STEPS_MAX)
        );
        long.add(7_000_000 + STEPS_MAX * STEP_MS, 1_000_000);
        assert_eq!(long.step_ms, 2 * STEP_MS);
        let mut short = Timeline::default();
        short.add(7_000_000, 1_000_000);
        short.merge(long.clone());
        assert_eq!(short.step_ms, 2 * STEP_MS);
        assert!(long.is_valid() && Timeline::default().is_valid());
        for step_ms in [0, 50, 300] {
            long.step_ms = step_ms;
            assert!(!long.is_valid(), "{step_ms}");
        }
        long.step_ms = 2 * STEP_MS;
        let count =
            |timeline: &Timeline| timeline.steps.values().map(Latencies::count).sum::<u64>();
        assert_eq!(count(&long), STEPS_MAX * STEP_MS + 1);
        assert_eq!(count(&short), count(&long) + 1);
        assert!(long.steps.len() as u64 <= STEPS_MAX);
    }

    #[test]
    fn throughput_counts_by_completion_time() {
        let stats = Stats::new((1_000, 2_000), 0);
        for (scheduled_ns, done_ns) in [(10, 999), (10, 1_000), (1_500, 1_999), (1_500, 2_000)] {
            stats.done(&Op {
                scheduled_ns,
                sent_ns: scheduled_ns,
                replied_ns: scheduled_ns,
                valid_until_ns: 9_000,
                release_sent_ns: scheduled_ns,
                done_ns,
                outcome: Outcome::Granted,
                release: Release::Released,
                ..Op::default()
            });
        }
        assert_eq!(stats.totals().pairs, 2);
        assert_eq!(stats.totals().outcomes["granted"], 2);
    }

    #[test]
    fn latency_includes_grants_after_window() {
        let stats = Stats::new((1_000, 2_000), 0);
        stats.granted(1_999, 5_000_000_000);
        stats.granted(2_000, 5_000_000_000);
        stats.granted(999, 1_500);
        let totals = stats.totals();
        assert_eq!(totals.acquire.count(), 1);
        assert!(totals.acquire.max_ms() > 4_000.0);
    }
}
