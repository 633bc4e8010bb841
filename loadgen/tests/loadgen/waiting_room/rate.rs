//! Checks samples of a room's total calls against a rate that changes.

use std::ops::Range;

/// A room accumulates unused rate for this long, plus one visitor.
const BURST_S: f64 = 2.0;

/// Times are in seconds.
#[derive(Default)]
pub struct RateChecker {
    /// When each limit, in calls per second, began.
    limits: Vec<(f64, f64)>,
    /// When each sample was requested, and its total.
    samples: Vec<(f64, u64)>,
}

impl RateChecker {
    pub fn limit(&self) -> f64 {
        self.limits.last().map_or(0.0, |it| it.1)
    }

    pub fn set_limit(&mut self, now_s: f64, per_s: f64) {
        self.limits.push((now_s, per_s));
    }

    /// Compares a total that was read at some time `during_s` with every earlier one.
    pub fn sample(&mut self, during_s: Range<f64>, called: u64) -> Result<(), String> {
        for &(since_s, earlier) in &self.samples {
            let (period_s, allowed) = (since_s..during_s.end, self.allowed(since_s..during_s.end));
            if called < earlier || (called - earlier) as f64 > allowed {
                return Err(format!(
                    "calls went from {earlier} to {called} in {period_s:.1?} s; the rate allows {allowed:.0}"
                ));
            }
        }
        self.samples.push((during_s.start, called));
        Ok(())
    }

    /// Allows a burst at the start, and after each time without calls.
    fn allowed(&self, period_s: Range<f64>) -> f64 {
        let (mut allowed, mut was_idle) = (0.0, true);
        for (index, &(from_s, per_s)) in self.limits.iter().enumerate() {
            let until_s = self.limits.get(index + 1).map_or(f64::MAX, |it| it.0);
            let overlap_s = until_s.min(period_s.end) - from_s.max(period_s.start);
            if overlap_s > 0.0 {
                allowed += per_s * overlap_s;
                if was_idle && per_s > 0.0 {
                    allowed += per_s * BURST_S + 1.0;
                }
                was_idle = per_s == 0.0;
            }
        }
        allowed
    }
}

#[test]
fn excess_calls_are_detected() {
    for (name, totals, succeeds) in [
        ("at the limit", [0, 121, 221, 221, 342], true),
        ("slightly fast", [0, 111, 222, 222, 222], false),
        ("catching up", [0, 0, 122, 122, 122], false),
        ("during the pause", [0, 100, 200, 201, 201], false),
        ("after the pause", [0, 100, 200, 200, 322], false),
        ("undone", [0, 100, 99, 99, 99], false),
    ] {
        let mut checker = RateChecker::default();
        for (now_s, per_s) in [(0.0, 10.0), (20.0, 0.0), (30.0, 10.0)] {
            checker.set_limit(now_s, per_s);
        }
        let mut samples = [0.0, 10.0, 20.0, 30.0, 40.0].into_iter().zip(totals);
        let result = samples.try_for_each(|(now_s, total)| checker.sample(now_s..now_s, total));
        assert_eq!(result.is_ok(), succeeds, "{name}");
    }
}
