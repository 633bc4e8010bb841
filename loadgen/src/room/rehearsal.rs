//! The measurements of a waiting room. Times in seconds count from the start of the run.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::Serialize;

use crate::latency::Latencies;
use crate::report::{LATENCY_COLUMNS, Machine, figure_line, latency_row, text_table, warnings};
use crate::scheduling::Scheduling;

/// Shorter estimates are not judged, because the time between two polls dominates their error.
const ESTIMATE_MIN_S: f64 = 30.0;
/// The error of an accurate estimate, as a share of the real wait.
const ESTIMATE_ERROR_MAX: f64 = 0.25;
/// Further reasons for errors are counted as `other`.
const REASONS_MAX: usize = 10;
/// The shortest advised time between polls.
const LAG_WARNING_MS: f64 = 2_000.0;
/// The first entries get the best tickets, so the scripts' share of them is reported.
const FIRST_ENTRIES: u64 = 1_000;

#[derive(Debug, Default, Serialize)]
pub(crate) struct Rehearsal {
    pub scenario: &'static str,
    pub url: String,
    pub machines: Vec<Machine>,
    pub scheduling: Scheduling,
    pub connections: u32,
    pub interrupted: bool,
    pub measured_s: f64,
    pub visitors: Visitors,
    pub scripts: Scripts,
    /// From the second of the first entry to that of the last.
    pub entered_per_min: f64,
    /// From a visitor's first request to its entry.
    pub wait: Latencies,
    pub poll: Latencies,
    /// The successful pages after the entry, whose own response the gateway may have delayed.
    pub shop: Latencies,
    /// How much later than planned `loadgen` sent its requests.
    pub lag: Latencies,
    pub first_estimates: Accuracy,
    pub estimates: Accuracy,
    /// The failed requests of visitors without a pass, and with one.
    pub room_errors: Errors,
    pub shop_errors: Errors,
    pub violations: usize,
    pub violation_examples: Vec<String>,
    pub timeline: Vec<Second>,
}

/// `arrived` is the sum of the next four.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Visitors {
    arrived: u64,
    waiting: u64,
    entered: u64,
    left: u64,
    turned_away: u64,
    /// Visitors with a poll so late that the room may have skipped them.
    pub absent: u64,
    pub overtaken: u64,
    /// Visitors that were refused at least once, because their network had had its share.
    pub limited: u64,
}

/// No other figure includes the scripts.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Scripts {
    pub count: u32,
    pub numbers: u64,
    /// Requests for a number beyond the network's share.
    pub refused: u64,
    entered: u64,
    /// Among the first [`FIRST_ENTRIES`] of visitors and scripts together.
    entered_early: u64,
}

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(crate) struct Second {
    /// At the end of the second.
    pub waiting: u64,
    pub entered: u64,
    pub failed: u64,
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct Errors {
    pub count: u64,
    reasons: BTreeMap<String, u64>,
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct Accuracy {
    accurate: u64,
    too_short: u64,
    too_long: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Entered,
    Left,
    /// The room was closed or full.
    TurnedAway,
}

/// One visitor's estimates, each from its receipt to the predicted entry. To take constant memory, a
/// random one stands for all.
#[derive(Default)]
pub(super) struct Estimates {
    count: u64,
    first: Range<f64>,
    sample: Range<f64>,
}

impl Estimates {
    pub fn add(&mut self, now_s: f64, wait_s: f64) {
        if wait_s <= ESTIMATE_MIN_S {
            return;
        }
        self.count += 1;
        if self.count == 1 {
            self.first = now_s..now_s + wait_s;
        }
        if fastrand::u64(..self.count) == 0 {
            self.sample = now_s..now_s + wait_s;
        }
    }
}

impl Accuracy {
    fn add(&mut self, estimate: &Range<f64>, entered_s: f64, weight: u64) {
        match (estimate.end - entered_s) / (entered_s - estimate.start) {
            error if error > ESTIMATE_ERROR_MAX => self.too_long += weight,
            error if error < -ESTIMATE_ERROR_MAX => self.too_short += weight,
            _ => self.accurate += weight,
        }
    }

    fn describe(&self, name: &str) -> Option<String> {
        let counts = [self.accurate, self.too_short, self.too_long];
        let total: u64 = counts.iter().sum();
        let [accurate, short, long] = counts.map(|it| 100.0 * it as f64 / total as f64);
        (total > 0).then(|| format!(
            "{name} over {ESTIMATE_MIN_S} s: {accurate:.0}% within {}% of the real wait, {short:.0}% too \
             short, {long:.0}% too long",
            100.0 * ESTIMATE_ERROR_MAX
        ))
    }
}

impl Errors {
    fn add(&mut self, reason: &str) {
        let fits = self.reasons.len() < REASONS_MAX || self.reasons.contains_key(reason);
        let reason = if fits { reason } else { "other" };
        *self.reasons.entry(reason.to_owned()).or_default() += 1;
        self.count += 1;
    }
}

impl Rehearsal {
    pub(super) fn arrive(&mut self, now_s: f64, lag_ns: u64) {
        self.lag.add(lag_ns);
        self.second(now_s).waiting += 1;
        self.visitors.waiting += 1;
        self.visitors.arrived += 1;
    }

    pub(super) fn end_wait(&mut self, outcome: Outcome, wait_s: Range<f64>, estimates: &Estimates) {
        let now_s = wait_s.end;
        self.second(now_s).waiting -= 1;
        self.visitors.waiting -= 1;
        match outcome {
            Outcome::Left => self.visitors.left += 1,
            Outcome::TurnedAway => self.visitors.turned_away += 1,
            Outcome::Entered => {
                self.visitors.entered += 1;
                self.second(now_s).entered += 1;
                self.wait.add(((now_s - wait_s.start) * 1e9) as u64);
                self.first_estimates
                    .add(&estimates.first, now_s, estimates.count.min(1));
                self.estimates
                    .add(&estimates.sample, now_s, estimates.count);
            }
        }
    }

    pub(super) fn script_entered(&mut self) {
        self.scripts.entered += 1;
        self.scripts.entered_early += u64::from(self.all_entries() <= FIRST_ENTRIES);
    }

    fn all_entries(&self) -> u64 {
        self.visitors.entered + self.scripts.entered
    }

    pub(super) fn room_failed(&mut self, now_s: f64, reason: &str) {
        self.second(now_s).failed += 1;
        self.room_errors.add(reason);
    }

    pub(super) fn shop_failed(&mut self, now_s: f64, reason: &str) {
        self.second(now_s).failed += 1;
        self.shop_errors.add(reason);
    }

    pub(super) fn finish(&mut self, now_s: f64) {
        self.second(now_s);
        self.measured_s = now_s;
        let first = self.timeline.iter().position(|it| it.entered > 0);
        let last = self.timeline.iter().rposition(|it| it.entered > 0);
        let seconds = first.zip(last).map_or(1, |(first, last)| last - first + 1);
        self.entered_per_min = 60.0 * self.visitors.entered as f64 / seconds as f64;
    }

    /// Extends the timeline to `now_s`, and returns its last second.
    fn second(&mut self, now_s: f64) -> &mut Second {
        let len = self.timeline.len().max(now_s as usize + 1);
        let quiet = Second {
            waiting: self.visitors.waiting,
            ..Second::default()
        };
        self.timeline.resize(len, quiet);
        &mut self.timeline[len - 1]
    }

    pub(super) fn failures(&self, violations: usize) -> Vec<String> {
        let mut failures = Vec::new();
        if violations > 0 {
            failures.push(format!("{violations} violations"));
        }
        if self.visitors.turned_away == self.visitors.arrived {
            failures.push("the room is closed or full; see `ticketing room status`".to_owned());
        }
        if self.shop.count() == 0 && self.shop_errors.count > 0 {
            failures.push("every page of the shop failed".to_owned());
        }
        failures
    }

    pub(super) fn progress(&self) -> String {
        let Visitors {
            waiting,
            entered,
            left,
            ..
        } = self.visitors;
        let (room, shop) = (self.room_errors.count, self.shop_errors.count);
        format!(
            "{waiting} waiting, {entered} entered, {left} left; errors: room {room}, shop {shop}"
        )
    }

    pub fn table(&self) -> String {
        text_table(LATENCY_COLUMNS, self.latency_rows()) + &self.notes().join("\n") + "\n"
    }

    pub fn latency_rows(&self) -> [[String; 7]; 4] {
        [
            ("wait", &self.wait),
            ("poll", &self.poll),
            ("shop", &self.shop),
            ("lag", &self.lag),
        ]
        .map(latency_row)
    }

    pub fn notes(&self) -> Vec<String> {
        let mut notes = Vec::from_iter(self.first_estimates.describe("first estimates"));
        notes.extend(self.estimates.describe("all estimates"));
        for (name, errors) in [("room", &self.room_errors), ("shop", &self.shop_errors)] {
            let reasons = errors.reasons.iter();
            notes.extend(
                reasons.map(|(reason, count)| format!("{count} errors in the {name}: {reason}")),
            );
        }
        if let absent @ 1.. = self.visitors.absent {
            notes.push(format!(
                "{absent} visitors polled too late for their order to be checked"
            ));
        }
        notes.extend(
            self.machines
                .iter()
                .map(|it| format!("client machine: {it}")),
        );
        notes.extend_from_slice(&self.violation_examples);
        notes
    }

    pub fn story(&self) -> Vec<String> {
        let Visitors {
            arrived,
            waiting,
            entered,
            left,
            turned_away,
            ..
        } = self.visitors;
        let mut outcomes = format!("After {:.0} s, {entered} had entered", self.measured_s);
        for (count, outcome) in [
            (left, "had left"),
            (turned_away, "had found the room closed or full"),
            (waiting, "were still waiting"),
        ] {
            outcomes.extend((count > 0).then(|| format!(", {count} {outcome}")));
        }
        let mut story = vec![
            format!("{arrived} visitors arrived at {}.", self.url),
            outcomes + ".",
        ];
        if let Scripts {
            count: 1..,
            refused,
            entered,
            entered_early,
            ..
        } = self.scripts
        {
            let (all, first) = (self.all_entries(), self.all_entries().min(FIRST_ENTRIES));
            story.push(format!(
                "Scripts took {entered_early} of the first {first} entries, and {entered} of all {all}. They \
                 were refused {refused} times."
            ));
        }
        story
    }

    pub fn key_figures(&self) -> [(&'static str, String); 7] {
        let peak = self.timeline.iter().map(|it| it.entered).max();
        let unless_empty = |all: &Latencies, text| {
            if all.count() > 0 {
                text
            } else {
                "-".to_owned()
            }
        };
        let longest_wait = format!("{:.0} s", self.wait.max_ms() / 1e3);
        let shop_p99 = format!("{:.0} ms", self.shop.percentile_ms(99.0));
        [
            ("entries per minute", format!("{:.0}", self.entered_per_min)),
            ("most entries in a second", peak.unwrap_or(0).to_string()),
            ("longest wait", unless_empty(&self.wait, longest_wait)),
            ("visitors overtaken", self.visitors.overtaken.to_string()),
            ("errors in the room", self.room_errors.count.to_string()),
            ("errors in the shop", self.shop_errors.count.to_string()),
            (
                "p99 latency of the shop",
                unless_empty(&self.shop, shop_p99),
            ),
        ]
    }

    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = warnings(self.interrupted, &self.scheduling);
        if self.lag.percentile_ms(99.0) > LAG_WARNING_MS {
            let remedy = match self.scheduling.slow_machine {
                true => "",
                false => " They waited for a connection; raise --connections or --seconds.",
            };
            warnings.push(format!(
                "Requests were sent up to {:.0} s late, so the load was lighter than planned.{remedy}",
                self.lag.max_ms() / 1e3
            ));
        }
        if let limited @ 1.. = self.visitors.limited {
            warnings.push(format!(
                "{limited} visitors were refused at first, because their network had had its share. If \
                 `ticketing room status` names this host, make the proxy trust its X-Forwarded-For header, only \
                 for the rehearsal: this host can then forge any address."
            ));
        }
        warnings
    }

    pub fn conclusion(&self) -> String {
        let figures = self.key_figures().into_iter().map(figure_line);
        figures.chain(self.warnings()).map(|it| it + "\n").collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimates_are_judged_against_the_remaining_wait() {
        let mut report = Rehearsal::default();
        for wait_s in [30.0, 74.0, 76.0, 124.0, 126.0, 500.0] {
            let mut estimates = Estimates::default();
            (0..2).for_each(|_| estimates.add(50.0, wait_s));
            report.arrive(0.0, 0);
            report.end_wait(Outcome::Entered, 0.0..150.0, &estimates);
        }
        let counts = |it: Accuracy| [it.too_short, it.accurate, it.too_long];
        assert_eq!(counts(report.first_estimates), [1, 2, 2]);
        assert_eq!(counts(report.estimates), [2, 4, 4]);
    }

    #[test]
    fn the_entry_rate_ignores_the_time_before_the_opening() {
        let mut report = Rehearsal::default();
        (0..3).for_each(|_| report.arrive(0.0, 3_000_000_000));
        for now_s in [2.5, 3.5] {
            report.end_wait(Outcome::Entered, 0.0..now_s, &Estimates::default());
        }
        report.finish(4.0);
        assert_eq!(report.entered_per_min, 60.0);
        assert!(
            report
                .timeline
                .iter()
                .map(|it| it.waiting)
                .eq([3, 3, 2, 1, 1])
        );
    }

    #[test]
    fn lag_is_blamed_on_the_connections_only_if_loadgen_had_cpu() {
        let mut report = Rehearsal::default();
        report.arrive(0.0, 3_000_000_000);
        assert!(report.conclusion().contains("raise --connections"));
        report.scheduling.slow_machine = true;
        let conclusion = report.conclusion();
        assert!(conclusion.contains("more cores") && !conclusion.contains("--connections"));
    }

    #[test]
    fn reasons_are_bounded() {
        let mut errors = Errors::default();
        (0..REASONS_MAX + 5).for_each(|it| errors.add(&it.to_string()));
        assert_eq!(errors.reasons["other"], 5);
    }
}
