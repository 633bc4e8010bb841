//! Detects a slow or busy machine from how the kernel schedules this process.

use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use procfs::process::Process;
use serde::{Deserialize, Serialize};

use crate::clock::{cpu_ns, seconds};

/// The advice in every output that says that loadgen was short of CPU.
pub(crate) const REMEDY: &str =
    "Give loadgen more cores, or an idle machine apart from the nodes, and run it again.";

/// Above this share of its cores, loadgen reads replies too late to judge the service.
const CPU_SHARE_MAX: f64 = 0.9;
/// Three nodes and loadgen on two otherwise idle cores stay below this share.
const CPU_WAIT_SHARE_MAX: f64 = 0.75;
/// Waits that add up to less than this share of the elapsed time have no visible effect.
const CPU_WAIT_ELAPSED_SHARE_MIN: f64 = 0.05;
const TIMER_LAG_MAX_MS: f64 = 200.0;
const TIMER_INTERVAL: Duration = Duration::from_millis(20);

/// Delays that the machine, and not the service, added to a run.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Scheduling {
    /// Whether any figure is high enough to distort throughput, latencies and stalls.
    pub slow_machine: bool,
    /// Loadgen's CPU use as a share of its cores, from 0 to 1.
    pub cpu_share: f64,
    /// The share of their runnable time that loadgen's threads waited for a CPU, from 0 to 1.
    pub cpu_wait_share: f64,
    /// The longest that an idle thread overslept. It includes CPU quotas and a paused VM.
    pub timer_lag_ms: f64,
}

impl Scheduling {
    fn new(
        cores: usize,
        elapsed_s: f64,
        running_s: f64,
        waiting_s: f64,
        timer_lag_ms: f64,
    ) -> Self {
        let cpu_share = running_s / (elapsed_s * cores as f64).max(1e-9);
        let cpu_wait_share = waiting_s / (running_s + waiting_s).max(1e-9);
        let is_starved = cpu_wait_share > CPU_WAIT_SHARE_MAX
            && waiting_s >= elapsed_s * CPU_WAIT_ELAPSED_SHARE_MIN;
        Self {
            slow_machine: is_starved
                || cpu_share > CPU_SHARE_MAX
                || timer_lag_ms > TIMER_LAG_MAX_MS,
            cpu_share,
            cpu_wait_share,
            timer_lag_ms,
        }
    }

    /// Keeps the worse figures.
    pub fn merge(&mut self, other: &Self) {
        self.slow_machine |= other.slow_machine;
        self.cpu_share = self.cpu_share.max(other.cpu_share);
        self.cpu_wait_share = self.cpu_wait_share.max(other.cpu_wait_share);
        self.timer_lag_ms = self.timer_lag_ms.max(other.timer_lag_ms);
    }
}

impl std::fmt::Display for Scheduling {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "loadgen used {:.0}% of its cores and waited for a CPU {:.0}% of the time, and its timer \
             was up to {:.0} ms late",
            self.cpu_share * 100.0,
            self.cpu_wait_share * 100.0,
            self.timer_lag_ms
        )
    }
}

/// Measures [`Scheduling`] on a thread of its own, so that loadgen's work does not count as lag.
pub(crate) struct Probe {
    stop: Sender<()>,
    thread: JoinHandle<Duration>,
    began: Instant,
    running_before_ns: u64,
    waiting_before_ns: u64,
}

impl Probe {
    pub fn start() -> Self {
        let (began, (stop, stopped)) = (Instant::now(), mpsc::channel());
        let thread = thread::spawn(move || {
            let (mut lag, mut last, mut is_running) = (Duration::ZERO, began, true);
            while is_running {
                is_running = stopped.recv_timeout(TIMER_INTERVAL) == Err(RecvTimeoutError::Timeout);
                let previous = std::mem::replace(&mut last, Instant::now());
                lag = lag.max((last - previous).saturating_sub(TIMER_INTERVAL));
            }
            lag
        });
        Self {
            stop,
            thread,
            began,
            running_before_ns: cpu_ns(),
            waiting_before_ns: waiting_ns(),
        }
    }

    pub fn finish(self) -> Scheduling {
        drop(self.stop);
        let lag = self.thread.join().unwrap_or_default();
        Scheduling::new(
            thread::available_parallelism().map_or(1, usize::from),
            self.began.elapsed().as_secs_f64(),
            seconds(cpu_ns() - self.running_before_ns),
            // A thread that has exited no longer counts.
            seconds(waiting_ns().saturating_sub(self.waiting_before_ns)),
            lag.as_secs_f64() * 1e3,
        )
    }
}

/// How long this process's threads have waited in run queues, or 0 if the kernel keeps no such statistics.
fn waiting_ns() -> u64 {
    let tasks = Process::myself().and_then(|process| process.tasks());
    let stats = tasks
        .into_iter()
        .flatten()
        .flat_map(|task| task?.schedstat());
    stats.map(|stat| stat.run_delay).sum()
}

#[test]
fn machine_is_slow_if_it_limits_starves_or_pauses_loadgen() {
    for (running_s, waiting_s, lag_ms, is_slow) in [
        (0.0, 0.0, 0.0, false),
        (5.0, 5.0, 20.0, false),
        (0.01, 0.2, 20.0, false),
        (0.01, 0.5, 20.0, true),
        (9.5, 0.0, 0.0, true),
        (5.0, 40.0, 20.0, true),
        (5.0, 0.0, 300.0, true),
    ] {
        let scheduling = Scheduling::new(2, 5.0, running_s, waiting_s, lag_ms);
        assert_eq!(scheduling.slow_machine, is_slow, "{scheduling:?}");
    }
}
