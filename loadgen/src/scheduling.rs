//! Detects a slow or busy machine from how the kernel schedules this process.

use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use procfs::process::Process;
use serde::{Deserialize, Serialize};

use crate::clock::seconds;

/// Three nodes and loadgen on two otherwise idle cores stay below this share.
const CPU_WAIT_SHARE_MAX: f64 = 0.75;
/// A shorter wait in total has no visible effect, whatever its share.
const CPU_WAIT_MIN_S: f64 = 1.0;
const TIMER_LAG_MAX_MS: f64 = 200.0;
const TIMER_INTERVAL: Duration = Duration::from_millis(20);

/// Delays that the machine, and not the service, added to a run.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Scheduling {
    /// Whether either figure is high enough to distort latencies and stalls.
    pub slow_machine: bool,
    /// The share of their runnable time that loadgen's threads waited for a CPU, from 0 to 1.
    pub cpu_wait_share: f64,
    /// The longest that an idle thread overslept. It includes CPU quotas and a paused VM.
    pub timer_lag_ms: f64,
}

impl Scheduling {
    fn new(running_s: f64, waiting_s: f64, timer_lag_ms: f64) -> Self {
        let cpu_wait_share = waiting_s / (running_s + waiting_s).max(1e-9);
        let is_starved = cpu_wait_share > CPU_WAIT_SHARE_MAX && waiting_s >= CPU_WAIT_MIN_S;
        Self {
            slow_machine: is_starved || timer_lag_ms > TIMER_LAG_MAX_MS,
            cpu_wait_share,
            timer_lag_ms,
        }
    }

    /// Keeps the worse figures.
    pub fn merge(&mut self, other: &Self) {
        self.slow_machine |= other.slow_machine;
        self.cpu_wait_share = self.cpu_wait_share.max(other.cpu_wait_share);
        self.timer_lag_ms = self.timer_lag_ms.max(other.timer_lag_ms);
    }
}

impl std::fmt::Display for Scheduling {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "loadgen waited for a CPU {:.0}% of the time, and its timer was up to {:.0} ms late",
            self.cpu_wait_share * 100.0,
            self.timer_lag_ms
        )
    }
}

/// Measures [`Scheduling`] on a thread of its own, so that loadgen's work does not count as lag.
pub(crate) struct Probe {
    stop: Sender<()>,
    thread: JoinHandle<Duration>,
}

impl Probe {
    pub fn start() -> Self {
        let (stop, stopped) = mpsc::channel();
        let thread = thread::spawn(move || {
            let (mut lag, mut last, mut is_running) = (Duration::ZERO, Instant::now(), true);
            while is_running {
                is_running = stopped.recv_timeout(TIMER_INTERVAL) == Err(RecvTimeoutError::Timeout);
                let previous = std::mem::replace(&mut last, Instant::now());
                lag = lag.max((last - previous).saturating_sub(TIMER_INTERVAL));
            }
            lag
        });
        Self { stop, thread }
    }

    pub fn finish(self) -> Scheduling {
        drop(self.stop);
        let lag = self.thread.join().unwrap_or_default();
        // Without scheduler statistics in the kernel, only the lag counts.
        let tasks = Process::myself().and_then(|it| it.tasks());
        let (mut running_ns, mut waiting_ns) = (0, 0);
        for stat in tasks.into_iter().flatten().flat_map(|it| it?.schedstat()) {
            running_ns += stat.sum_exec_runtime;
            waiting_ns += stat.run_delay;
        }
        Scheduling::new(
            seconds(running_ns),
            seconds(waiting_ns),
            lag.as_secs_f64() * 1e3,
        )
    }
}

#[test]
fn machine_is_slow_if_it_starves_or_pauses_loadgen() {
    for (running_s, waiting_s, lag_ms, is_slow) in [
        (0.0, 0.0, 0.0, false),
        (5.0, 5.0, 20.0, false),
        (0.01, 0.5, 20.0, false),
        (5.0, 40.0, 20.0, true),
        (5.0, 0.0, 300.0, true),
    ] {
        let scheduling = Scheduling::new(running_s, waiting_s, lag_ms);
        assert_eq!(scheduling.slow_machine, is_slow, "{scheduling:?}");
    }
}
