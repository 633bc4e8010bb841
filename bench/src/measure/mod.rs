//! Measures throughput, latency, CPU time and fairness of a closed-loop workload.

use std::fmt;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use ticketing_loadgen::checker::ExclusionChecker;
use ticketing_loadgen::clock::now_ns;
use ticketing_loadgen::engine::{Engine, LockClient, Observer, Op, Outcome, Params, Release};
use ticketing_loadgen::latency::Latencies;
use ticketing_loadgen::sale::Zipf;
use tokio::sync::Notify;
use tokio::task::{JoinSet, spawn_blocking, yield_now};
use tokio::time::sleep;

use crate::machine::{cpu_time, steal_time};
use crate::{Result, format_number};

/// The lease and wait timeout of every acquire.
pub const LEASE: Duration = Duration::from_secs(30);
/// How long a new server is under load before its first measurement. In this time, ZooKeeper's JIT
/// compiler finishes, and Ticketing starts to recycle its log segments instead of zero-filling new ones.
pub const WARM_UP: Duration = Duration::from_secs(90);
/// How long a load runs before each measurement, so that its wait queues form.
pub const RAMP_UP: Duration = Duration::from_secs(1);
/// The length of a measurement.
pub const WINDOW: Duration = Duration::from_secs(10);
/// A run loops over a precomputed key sequence. Each key appears in it this many times.
const SCHEDULE_PER_KEY: usize = 500;
/// With many keys, each appears less often, so that the sequence stays within this length.
const SCHEDULE_MAX: usize = 1_000_000;
/// The exponent of YCSB's Zipfian distribution.
const SKEW: f64 = 0.99;

/// How tasks choose their next key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyOrder {
    /// All keys equally often, shuffled with this seed.
    Shuffled(u64),
    /// Keys drawn from a Zipf distribution, with this seed.
    Skewed(u64),
    /// Each task has its own key.
    PerTask,
}

/// When a run ends.
#[derive(Clone, Copy, Debug)]
pub struct Length {
    /// The minimum time before the measurement; see also [`Workload::ramp_up_pairs`].
    pub ramp_up: Duration,
    /// The measurement time.
    pub window: Duration,
}

/// The time that a task spends between its requests. Tokio's timer adds up to 1 ms to each delay.
#[derive(Clone, Copy, Debug, Default)]
pub struct Pace {
    /// From a grant to its release.
    pub hold: Duration,
    /// From the end of a pair to the next acquire.
    pub pause: Duration,
}

/// The time from sending an acquire to its reply. Ordered by length.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Wait {
    /// Includes any part that fell in the ramp-up.
    pub ns: u64,
    /// The acquire failed or was still waiting when the run ended, so `ns` is a lower bound.
    pub is_unserved: bool,
}

/// In milliseconds, without the unit.
impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bound = if self.is_unserved { "≥ " } else { "" };
        write!(f, "{bound}{}", format_number(self.ns as f64 / 1e6))
    }
}

/// A workload in which each task repeatedly acquires a lock and releases it.
#[derive(Clone, Copy, Debug)]
pub struct Workload {
    /// The key prefix.
    pub prefix: &'static str,
    /// Concurrent tasks.
    pub tasks: usize,
    /// Distinct keys.
    pub keys: u32,
    /// How tasks choose keys.
    pub order: KeyOrder,
    /// The ramp-up lasts for at least this many pairs.
    pub ramp_up_pairs: u64,
    /// Failed requests tolerated before the run is aborted.
    pub errors_max: u64,
    /// Whether a key must be granted in the order in which its acquires were sent.
    pub is_fifo: bool,
}

/// The error of a run in which the service broke a guarantee. Repeating the run does not excuse it.
#[derive(Clone, Debug)]
pub struct Violation(pub String);

impl std::error::Error for Violation {}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The result of a run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Measured {
    /// Acquire/release pairs measured.
    pub pairs: u64,
    /// Throughput, in acquire-release pairs per second.
    pub pairs_per_s: f64,
    /// The p50 latency of an acquire plus its release.
    pub p50_ms: f64,
    /// The p99 latency of an acquire plus its release.
    pub p99_ms: f64,
    /// Of all acquires that were in flight at any time during the measurement.
    pub longest_wait: Wait,
    /// Client CPU time per acquire-release pair, in microseconds.
    pub client_cpu_us: f64,
    /// CPU time per pair of all server processes together.
    pub server_cpu_us: f64,
    /// The share of the machine's CPU time that the hypervisor took during the measurement.
    pub steal_percent: f64,
    /// Failed requests, including those during ramp-up.
    pub errors: u64,
    /// The first failure.
    pub first_error: Option<String>,
}

impl fmt::Display for Measured {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:>8.0} pairs/s, p50 {:.2} ms, p99 {:.2} ms, longest wait {} ms, \
             CPU us/pair: client {:.2}, servers {:.2}, steal {:.0}%",
            self.pairs_per_s,
            self.p50_ms,
            self.p99_ms,
            self.longest_wait,
            self.client_cpu_us,
            self.server_cpu_us,
            self.steal_percent
        )?;
        match &self.first_error {
            Some(error) => write!(f, "; {} errors, first: {error}", self.errors),
            None => Ok(()),
        }
    }
}

impl Workload {
    /// 64 tasks on 32 keys, as in the benchmark of the `ticketing` client on crates.io.
    pub fn contended(seed: u64) -> Self {
        Self {
            prefix: "worker",
            tasks: 64,
            keys: 32,
            order: KeyOrder::Shuffled(seed),
            ramp_up_pairs: 0,
            errors_max: 0,
            is_fifo: false,
        }
    }

    /// 1,000 tasks on 100,000 keys, of which the most popular gets 8% of the acquires.
    pub fn skewed(seed: u64) -> Self {
        Self {
            tasks: 1_000,
            keys: 100_000,
            order: KeyOrder::Skewed(seed),
            // Throughput falls until the queues of the popular keys have formed. That takes at
            // least `tasks` / 8% pairs, however fast the system is.
            ramp_up_pairs: 25_000,
            ..Self::contended(0)
        }
    }

    /// 64 tasks, each on its own key.
    pub fn uncontended() -> Self {
        Self {
            keys: 64,
            order: KeyOrder::PerTask,
            ..Self::contended(0)
        }
    }

    /// One holder and 256 waiters on one key.
    pub fn hot_key() -> Self {
        Self {
            tasks: 257,
            keys: 1,
            // The first acquires all arrive at once.
            ramp_up_pairs: 257,
            ..Self::contended(0)
        }
    }

    /// Runs the workload, charging the CPU time of `server_pids` to the server. At the end, every
    /// task finishes its pair, which leaves all keys free for the next run.
    ///
    /// # Errors
    ///
    /// Fails at once on a [`Violation`] or on too many failed requests. The caller must detect a hang.
    pub async fn run(
        self,
        clients: Vec<impl LockClient>,
        pace: Pace,
        length: Length,
        server_pids: &[u32],
    ) -> Result<Measured> {
        let params = Params {
            prefix: self.prefix.to_owned(),
            wait: LEASE,
            lease: LEASE,
            min_work: Duration::from_secs(1),
            hold: pace.hold,
            yields: true,
            ..Params::default()
        };
        let engine = Engine::new(clients, params, Recorder::new(self));
        let recorder = &engine.observer;
        let next_key = Arc::new(self.key_source());
        let running = JoinSet::from_iter((0..self.tasks).map(|task| {
            let (engine, next_key) = (Arc::clone(&engine), Arc::clone(&next_key));
            async move {
                while !engine.is_stopping() {
                    let outcome = engine.pair(task, vec![next_key(task)], None).await;
                    if !pace.pause.is_zero() {
                        sleep(pace.pause).await;
                    } else if outcome != Outcome::Granted {
                        yield_now().await;
                    }
                }
            }
        }));
        let measure = async {
            let measured = recorder.measure(length, server_pids).await?;
            engine.stop();
            running.join_all().await;
            Ok(Measured {
                errors: recorder.errors.load(Relaxed),
                first_error: recorder.first_error.get().cloned(),
                ..measured
            })
        };
        let result = tokio::select! {
            result = measure => result,
            () = recorder.aborted.notified() => Err(recorder.cause().into()),
        };
        match recorder.violation.get() {
            Some(violation) => Err(violation.clone().into()),
            None => result,
        }
    }

    /// The sequence of keys that the tasks take turns to consume.
    pub(crate) fn schedule(self) -> Vec<u32> {
        let entries = SCHEDULE_MAX.min(self.keys as usize * SCHEDULE_PER_KEY);
        let mut schedule: Vec<u32> = (0..self.keys).cycle().take(entries).collect();
        match self.order {
            KeyOrder::Shuffled(seed) => fastrand::Rng::with_seed(seed).shuffle(&mut schedule),
            KeyOrder::Skewed(seed) => {
                let (zipf, mut rng) = (Zipf::new(self.keys, SKEW), fastrand::Rng::with_seed(seed));
                schedule.fill_with(|| zipf.at(rng.f64()));
            }
            KeyOrder::PerTask => {}
        }
        schedule
    }

    fn key_source(self) -> impl Fn(usize) -> u32 {
        let (schedule, next) = (self.schedule(), AtomicUsize::new(0));
        move |task| match self.order {
            KeyOrder::PerTask => task as u32,
            _ => schedule[next.fetch_add(1, Relaxed) % schedule.len()],
        }
    }
}

/// Records the measurements.
struct Recorder {
    workload: Workload,
    checker: ExclusionChecker,
    tasks: Vec<Mutex<Task>>,
    /// For each key, the latest send time of any granted acquire.
    latest_sent_ns: Vec<AtomicU64>,
    measuring: AtomicBool,
    /// Pairs completed, including those of the ramp-up.
    completed: AtomicU64,
    latencies: Mutex<Latencies>,
    errors: AtomicU64,
    first_error: OnceLock<String>,
    violation: OnceLock<Violation>,
    aborted: Notify,
}

#[derive(Default)]
struct Task {
    /// Whether this task has completed a pair. Its first acquire never counts as overtaken, because
    /// those are all sent at once in no defined order.
    is_warm: bool,
    waiting_since_ns: Option<u64>,
    longest_wait: Wait,
}

impl Recorder {
    fn new(workload: Workload) -> Self {
        let keys = workload.keys as usize;
        Self {
            workload,
            checker: ExclusionChecker::new(keys),
            tasks: (0..workload.tasks).map(|_| Mutex::default()).collect(),
            latest_sent_ns: (0..keys).map(|_| 0.into()).collect(),
            measuring: false.into(),
            completed: 0.into(),
            latencies: Mutex::default(),
            errors: 0.into(),
            first_error: OnceLock::new(),
            violation: OnceLock::new(),
            aborted: Notify::new(),
        }
    }

    fn task(&self, task: usize) -> MutexGuard<'_, Task> {
        let task = self.tasks[task].lock();
        task.unwrap_or_else(PoisonError::into_inner)
    }

    fn latencies(&self) -> MutexGuard<'_, Latencies> {
        let latencies = self.latencies.lock();
        latencies.unwrap_or_else(PoisonError::into_inner)
    }

    fn violated(&self, message: String) {
        self.violation.get_or_init(|| Violation(message));
        self.aborted.notify_one();
    }

    fn cause(&self) -> &str {
        self.first_error.get().map_or("no errors", String::as_str)
    }

    /// Includes the acquires in flight: a starved task completes nothing, so no sample shows it.
    fn longest_wait(&self) -> Wait {
        let end_ns = now_ns();
        let waits = (0..self.tasks.len()).flat_map(|task| {
            let task = self.task(task);
            let in_flight = task.waiting_since_ns.map(|since_ns| Wait {
                ns: end_ns.saturating_sub(since_ns),
                is_unserved: true,
            });
            in_flight.into_iter().chain([task.longest_wait])
        });
        waits.max().unwrap_or_default()
    }

    async fn measure(&self, length: Length, server_pids: &[u32]) -> Result<Measured> {
        sleep(length.ramp_up).await;
        while self.completed.load(Relaxed) < self.workload.ramp_up_pairs {
            sleep(Duration::from_millis(10)).await;
        }
        let server_pids = server_pids.to_vec();
        let cpu_times = move || {
            // A server's helper process may exit at any time.
            let servers = server_pids.iter().flat_map(|&pid| cpu_time(pid)).sum();
            cpu_time(std::process::id()).map(|client| [client, servers])
        };
        // Reading hundreds of processes on this thread would lengthen the waits in flight.
        let cpu_before = spawn_blocking(cpu_times.clone()).await??;
        let (steal_before, start) = (steal_time()?, Instant::now());
        self.measuring.store(true, Relaxed);
        sleep(length.window).await;
        let longest_wait = self.longest_wait();
        self.measuring.store(false, Relaxed);
        let (elapsed, cpu_after, steal_after) = (start.elapsed(), cpu_times()?, steal_time()?);

        let latencies = self.latencies();
        let pairs = latencies.count();
        if pairs == 0 {
            return Err(format!("no pair completed in {elapsed:?} ({})", self.cause()).into());
        }
        let [client_cpu_us, server_cpu_us] = [0, 1].map(|side| {
            let used = cpu_after[side].saturating_sub(cpu_before[side]);
            used.as_secs_f64() * 1e6 / pairs as f64
        });
        let stolen = steal_after.saturating_sub(steal_before);
        Ok(Measured {
            pairs,
            pairs_per_s: pairs as f64 / elapsed.as_secs_f64(),
            p50_ms: latencies.percentile_ms(50.0),
            p99_ms: latencies.percentile_ms(99.0),
            longest_wait,
            client_cpu_us,
            server_cpu_us,
            steal_percent: 100.0 * stolen.div_duration_f64(elapsed),
            ..Measured::default()
        })
    }
}

impl Observer for Recorder {
    type Pending = ();

    fn requested(&self, op: &Op) {
        self.task(op.task).waiting_since_ns = Some(op.sent_ns);
    }

    fn replied(&self, (): (), op: &Op) {
        let mut task = self.task(op.task);
        task.waiting_since_ns = None;
        if self.measuring.load(Relaxed) {
            task.longest_wait = task.longest_wait.max(Wait {
                ns: op.replied_ns - op.sent_ns,
                is_unserved: op.outcome != Outcome::Granted,
            });
        }
        if op.outcome == Outcome::Granted {
            if let Err(violation) = self.checker.granted(&op.keys, op.token) {
                self.violated(violation.to_string());
            }
            let latest_ns = self.latest_sent_ns[op.keys[0] as usize].fetch_max(op.sent_ns, Relaxed);
            if self.workload.is_fifo && task.is_warm && latest_ns > op.sent_ns {
                self.violated(format!(
                    "wrong order: a waiter for key {} was overtaken",
                    op.keys[0]
                ));
            }
        }
    }

    fn releasing(&self, op: &Op) {
        self.checker.releasing(&op.keys);
    }

    fn finished(&self, op: &Op) {
        let key = op.keys[0];
        let error = match op.release {
            Release::None => format!("acquire of key {key} failed: {}", op.error),
            Release::Failed(_) => format!("release of key {key} failed: {}", op.error),
            Release::NotCurrent => {
                return self.violated(format!("the lock on key {key} was lost before its release"));
            }
            Release::Released => {
                self.completed.fetch_add(1, Relaxed);
                self.task(op.task).is_warm = true;
                if self.measuring.load(Relaxed) {
                    self.latencies().add(op.done_ns - op.sent_ns);
                }
                return;
            }
        };
        self.first_error.get_or_init(|| error);
        if self.errors.fetch_add(1, Relaxed) >= self.workload.errors_max {
            self.aborted.notify_one();
        }
    }
}

#[cfg(test)]
mod tests;
