//! Measures whether a fixed-rate run kept up with its schedule, and if not, which side fell behind.

use std::fmt;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::clock::seconds;
use crate::engine::{Op, Outcome, Release};
use crate::latency::Latencies;
use crate::scheduling::Scheduling;
use crate::workloads::IN_FLIGHT_MAX;

/// A run is saturated if more than this share of its acquires was refused, failed or not sent.
const MISSED_SHARE_MAX: f64 = 0.01;
/// A run is saturated if its goodput is below the offered rate by more than this share.
const SHORTFALL_SHARE_MAX: f64 = 0.02;
/// The acquires of this many seconds may always be outstanding, so that one slow disk sync at the
/// end of a short run does not count as saturation.
const BACKLOG_ALLOWANCE_S: f64 = 0.1;
/// With a longer p99 lag, loadgen sends in bursts and reads replies late, so it cannot judge the service.
const LAG_MAX_MS: f64 = 50.0;
/// The same holds if its lag takes more than this share of a latency target, beyond [`IDLE_LAG_MS`].
const LAG_SHARE_MAX: f64 = 0.25;
/// The p99 lag on an idle machine, because loadgen's timers fire only once per millisecond.
pub(crate) const IDLE_LAG_MS: f64 = 2.0;

/// When the acquires of a fixed-rate run are due, in monotonic time. They are numbered from 0.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Schedule {
    /// Acquires per second.
    pub rate: u64,
    /// The start of the warm-up.
    pub start_ns: u64,
    /// The start of the measurement.
    pub from_ns: u64,
    pub until_ns: u64,
}

impl Schedule {
    pub fn new(rate: u64, start_ns: u64, warm_up: Duration, duration: Duration) -> Self {
        let from_ns = start_ns + warm_up.as_nanos() as u64;
        Self {
            rate,
            start_ns,
            from_ns,
            until_ns: from_ns + duration.as_nanos() as u64,
        }
    }

    pub fn due_ns(&self, number: u64) -> u64 {
        self.start_ns + (u128::from(number) * 1_000_000_000 / u128::from(self.rate)) as u64
    }

    /// The number of acquires that are due before `at_ns`.
    pub fn due_before(&self, at_ns: u64) -> u64 {
        let elapsed_ns = u128::from(at_ns.saturating_sub(self.start_ns));
        (elapsed_ns * u128::from(self.rate)).div_ceil(1_000_000_000) as u64
    }

    fn is_measured(&self, at_ns: u64) -> bool {
        (self.from_ns..self.until_ns).contains(&at_ns)
    }

    /// How many of these acquires are due during the measurement.
    fn count_measured(&self, numbers: Range<u64>) -> u64 {
        let end = numbers.end.min(self.due_before(self.until_ns));
        end.saturating_sub(numbers.start.max(self.due_before(self.from_ns)))
    }
}

/// The side that limited a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Bottleneck {
    /// The service replied late or refused acquires, while loadgen kept up.
    Service,
    /// Loadgen sent late or was short of CPU, so the run does not show whether the service could keep up.
    Loadgen,
}

impl fmt::Display for Bottleneck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Service => "the service",
            Self::Loadgen => "loadgen",
        })
    }
}

/// The result of offering a fixed rate. The counts cover the acquires due during the measurement.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Load {
    /// Acquires scheduled per second.
    pub offered_per_s: u64,
    /// Grants received per second of the measurement, except those whose release failed.
    pub goodput_per_s: f64,
    /// Acquires with a wait of 0 whose key was held.
    pub held: u64,
    /// Acquires that the service refused because it was overloaded or at a limit.
    pub overloaded: u64,
    /// Other failed acquires, and failed releases.
    pub failed: u64,
    /// Acquires skipped because too many operations were in flight.
    pub unsent: u64,
    /// Acquires that loadgen had not reached when the run ended.
    pub overdue: u64,
    /// Whether the goodput fell short of the offered rate.
    pub saturated: bool,
    /// The side that limited a saturated run.
    pub bottleneck: Option<Bottleneck>,
    /// Whether loadgen's own delays distort the figures.
    pub short_of_cpu: bool,
    pub scheduling: Scheduling,
    /// From the scheduled time to the grant.
    pub acquire: Latencies,
    /// From the scheduled time to the call of the client library.
    pub send_lag: Latencies,
    /// From the call of the client library to its result.
    pub response: Latencies,
}

impl Load {
    /// The acquire latency at `percentile`, where an acquire that was refused, failed or not sent
    /// counts as infinitely slow. Returns `None` if the percentile falls on such an acquire.
    #[must_use]
    pub fn percentile_ms(&self, percentile: f64) -> Option<f64> {
        let granted = self.acquire.count() as f64;
        let among_granted = percentile * (granted + self.missed() as f64) / granted;
        (among_granted <= 100.0).then(|| self.acquire.percentile_ms(among_granted))
    }

    /// The side to blame if the run is saturated or its p99 misses `target_ms`.
    #[must_use]
    pub fn slower_side(&self, target_ms: f64) -> Bottleneck {
        let lag_max_ms = target_ms.min(IDLE_LAG_MS + target_ms * LAG_SHARE_MAX);
        match self.short_of_cpu || self.lag_ms() > lag_max_ms {
            true => Bottleneck::Loadgen,
            false => self.bottleneck.unwrap_or(Bottleneck::Service),
        }
    }

    /// The p99 of [`Load::send_lag`].
    #[must_use]
    pub fn lag_ms(&self) -> f64 {
        self.send_lag.percentile_ms(99.0)
    }

    /// Adds the results of a concurrent run.
    pub fn merge(&mut self, other: &Self) {
        self.offered_per_s += other.offered_per_s;
        self.goodput_per_s += other.goodput_per_s;
        self.held += other.held;
        self.overloaded += other.overloaded;
        self.failed += other.failed;
        self.unsent += other.unsent;
        self.overdue += other.overdue;
        self.saturated |= other.saturated;
        self.short_of_cpu |= other.short_of_cpu;
        // If any process fell behind, the service was not offered the planned load.
        self.bottleneck = match self.saturated && self.short_of_cpu {
            true => Some(Bottleneck::Loadgen),
            false => self.bottleneck.max(other.bottleneck),
        };
        self.scheduling.merge(&other.scheduling);
        self.acquire.merge(&other.acquire);
        self.send_lag.merge(&other.send_lag);
        self.response.merge(&other.response);
    }

    /// The lines for a report. A run that lost the service says nothing about saturation.
    #[must_use]
    pub fn notes(&self, lost_service: bool) -> [String; 3] {
        [
            format!(
                "load: offered {}/s, goodput {:.0}/s; of the acquires due after the warm-up, {} \
                 held, {} overloaded, {} failed, {} unsent at the in-flight bound, {} overdue at \
                 the end",
                self.offered_per_s,
                self.goodput_per_s,
                self.held,
                self.overloaded,
                self.failed,
                self.unsent,
                self.overdue
            ),
            format!(
                "delay: p99 {:.1} ms in loadgen before sending, p99 {:.1} ms from there to the \
                 reply",
                self.lag_ms(),
                self.response.percentile_ms(99.0),
            ),
            match self.bottleneck {
                _ if lost_service => "saturated: unknown".to_owned(),
                Some(Bottleneck::Service) => {
                    "saturated: yes, the backlog formed in the service".to_owned()
                }
                Some(Bottleneck::Loadgen) => {
                    "saturated: yes, but loadgen fell behind, so the service's limit is unknown"
                        .to_owned()
                }
                None => "saturated: no".to_owned(),
            },
        ]
    }

    fn missed(&self) -> u64 {
        self.held + self.overloaded + self.failed + self.unsent + self.overdue
    }
}

/// Collects the [`Load`] of one schedule at a time.
#[derive(Default)]
pub(crate) struct Meter(Mutex<Counts>);

#[derive(Default)]
struct Counts {
    schedule: Schedule,
    load: Load,
    /// Acquires sent during the measurement, whenever they were due.
    sent: u64,
    /// Grants received during the measurement, whenever they were due.
    granted: u64,
}

impl Meter {
    pub fn start(&self, schedule: Schedule) {
        *self.counts() = Counts {
            schedule,
            ..Counts::default()
        };
    }

    /// Ends the measurement early.
    pub fn interrupt(&self, now_ns: u64) {
        self.counts().schedule.until_ns = now_ns;
    }

    /// Records acquires that were skipped at the in-flight bound.
    pub fn skipped(&self, numbers: Range<u64>) {
        let mut counts = self.counts();
        counts.load.unsent += counts.schedule.count_measured(numbers);
    }

    /// Records that sending ended before acquire number `next`.
    pub fn stopped_at(&self, next: u64) {
        let mut counts = self.counts();
        counts.load.overdue = counts.schedule.count_measured(next..u64::MAX);
    }

    pub fn requested(&self, op: &Op) {
        let mut counts = self.counts();
        counts.sent += u64::from(counts.schedule.is_measured(op.sent_ns));
        // Go by the send time: if loadgen is far behind, it sends only acquires of the warm-up.
        if op.sent_ns >= counts.schedule.from_ns {
            let lag_ns = op.sent_ns.saturating_sub(op.scheduled_ns);
            counts.load.send_lag.add(lag_ns);
        }
    }

    pub fn replied(&self, op: &Op) {
        let Counts {
            schedule,
            load,
            granted,
            ..
        } = &mut *self.counts();
        *granted +=
            u64::from(op.outcome == Outcome::Granted && schedule.is_measured(op.replied_ns));
        if op.sent_ns >= schedule.from_ns {
            load.response.add(op.replied_ns - op.sent_ns);
        }
        if schedule.is_measured(op.scheduled_ns) {
            match op.outcome {
                Outcome::Granted => load.acquire.add(op.replied_ns - op.scheduled_ns),
                Outcome::Held => load.held += 1,
                Outcome::Overloaded => load.overloaded += 1,
                _ => load.failed += 1,
            }
        }
    }

    pub fn finished(&self, op: &Op) {
        if matches!(op.release, Release::NotCurrent | Release::Failed(_)) {
            let mut counts = self.counts();
            counts.granted -= u64::from(counts.schedule.is_measured(op.replied_ns));
            counts.load.failed += u64::from(counts.schedule.is_measured(op.scheduled_ns));
        }
    }

    /// The result, once all operations have ended. Each lock was held for `hold`.
    pub fn load(&self, hold: Duration, scheduling: Scheduling) -> Load {
        let counts = self.counts();
        let (schedule, load) = (&counts.schedule, &counts.load);
        let (rate, offered) = (schedule.rate as f64, schedule.count_measured(0..u64::MAX));
        let shortfall = offered.saturating_sub(counts.granted);
        let allowance = (offered as f64 * SHORTFALL_SHARE_MAX).max(rate * BACKLOG_ALLOWANCE_S);
        let saturated = shortfall as f64 > allowance.ceil()
            || load.missed() as f64 > offered as f64 * MISSED_SHARE_MAX;
        // Slow replies fill the in-flight bound, unless the held locks alone are enough to fill it.
        let unsent_for_service = match rate * hold.as_secs_f64() < IN_FLIGHT_MAX as f64 {
            true => load.unsent,
            false => 0,
        };
        let behind = offered.saturating_sub(counts.sent + unsent_for_service);
        let is_behind = 2 * behind > shortfall.max(load.missed());
        let short_of_cpu = scheduling.slow_machine || load.lag_ms() > LAG_MAX_MS;
        let measured_s = seconds(schedule.until_ns.saturating_sub(schedule.from_ns));
        Load {
            offered_per_s: schedule.rate,
            goodput_per_s: counts.granted as f64 / measured_s.max(1e-9),
            saturated,
            bottleneck: saturated.then_some(match is_behind || short_of_cpu {
                true => Bottleneck::Loadgen,
                false => Bottleneck::Service,
            }),
            short_of_cpu,
            scheduling,
            ..load.clone()
        }
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        crate::locked(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::Bottleneck::{Loadgen, Service};
    use super::*;

    const MS: u64 = 1_000_000;

    /// Offers 1,000 acquires/s for `run_s` seconds. `script` maps the millisecond at which an
    /// acquire is due to those of its sending and its reply, or to `None` if it is skipped.
    fn offer(run_s: u64, script: impl Fn(u64) -> Option<(u64, u64, Outcome)>) -> Meter {
        let (meter, duration) = (Meter::default(), Duration::from_secs(run_s));
        meter.start(Schedule::new(1_000, 0, Duration::ZERO, duration));
        for due_ms in 0..run_s * 1_000 {
            let Some((sent_ms, replied_ms, outcome)) = script(due_ms) else {
                meter.skipped(due_ms..due_ms + 1);
                continue;
            };
            let op = Op {
                scheduled_ns: due_ms * MS,
                sent_ns: sent_ms * MS,
                replied_ns: replied_ms * MS,
                outcome,
                ..Op::default()
            };
            meter.requested(&op);
            meter.replied(&op);
        }
        meter
    }

    fn delayed(run_s: u64, lag_ms: u64, response_ms: u64) -> Load {
        let script = |ms| Some((ms + lag_ms, ms + lag_ms + response_ms, Outcome::Granted));
        offer(run_s, script).load(Duration::ZERO, Scheduling::default())
    }

    #[test]
    fn attributes_a_backlog_beyond_the_allowance() {
        for (run_s, lag_ms, response_ms, bottleneck, slower_side) in [
            (1, 0, 100, None, Service),
            (1, 0, 101, Some(Service), Service),
            (10, 0, 200, None, Service),
            (10, 0, 201, Some(Service), Service),
            (10, 14, 60, None, Service),
            (10, 15, 60, None, Loadgen),
            (10, 49, 900, Some(Service), Loadgen),
            (10, 51, 900, Some(Loadgen), Loadgen),
            (10, 900, 500, Some(Loadgen), Loadgen),
            (10, 5_000, 5_000, Some(Loadgen), Loadgen),
        ] {
            let load = delayed(run_s, lag_ms, response_ms);
            assert_eq!(
                (load.saturated, load.bottleneck, load.slower_side(50.0)),
                (bottleneck.is_some(), bottleneck, slower_side),
                "{run_s} {lag_ms} {response_ms}"
            );
        }
    }

    #[test]
    fn shedding_cannot_fake_a_good_p99() {
        for outcome in [Outcome::Held, Outcome::Overloaded, Outcome::TimedOut]
            .map(Some)
            .into_iter()
            .chain([None])
        {
            for (missed, is_saturated) in [(10, false), (11, true)] {
                let script = |ms| match ms < missed {
                    true => outcome.map(|outcome| (ms, ms, outcome)),
                    false => Some((ms, ms + 1, Outcome::Granted)),
                };
                let load = offer(1, script).load(Duration::ZERO, Scheduling::default());
                assert_eq!(load.held > 0, outcome == Some(Outcome::Held));
                assert_eq!(load.bottleneck, is_saturated.then_some(Service));
                assert_eq!(load.percentile_ms(99.0), (!is_saturated).then_some(1.0));
                assert_eq!(load.percentile_ms(50.0), Some(1.0));
            }
        }
        assert_eq!(Load::default().percentile_ms(99.0), None);
    }

    #[test]
    fn blames_loadgen_for_its_cpu_and_for_long_holds() {
        let meter = offer(1, |ms| (ms < 500).then_some((ms, ms, Outcome::Granted)));
        let filling = Duration::from_millis(IN_FLIGHT_MAX as u64);
        for (hold, slow_machine, side) in [
            (Duration::ZERO, false, Service),
            (Duration::ZERO, true, Loadgen),
            (filling, false, Loadgen),
        ] {
            let scheduling = Scheduling {
                slow_machine,
                ..Scheduling::default()
            };
            assert_eq!(meter.load(hold, scheduling).bottleneck, Some(side));
        }
    }

    #[test]
    fn merge_is_saturated_if_any_run_is() {
        let mut all = delayed(1, 0, 0);
        all.merge(&delayed(1, 0, 500));
        assert_eq!((all.saturated, all.bottleneck), (true, Some(Service)));
        // This run is short of CPU, but not saturated.
        all.merge(&delayed(1, 80, 0));
        assert_eq!(all.bottleneck, Some(Loadgen));
        assert_eq!((all.offered_per_s, all.goodput_per_s), (3_000, 2_420.0));
    }
}
