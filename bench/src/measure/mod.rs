//! Measures throughput, latency, CPU time and fairness of a closed-loop workload.

use std::fmt;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use ticketing_loadgen::checker::ExclusionChecker;
use ticketing_loadgen::engine::{Engine, LockClient, Observer, Op, Outcome, Params, Release};
use ticketing_loadgen::latency::Latencies;
use ticketing_loadgen::sale::Zipf;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::Result;
use crate::machine::{cpu_time, steal_time, thread_cpu_time, with_descendants};

/// The lease and wait timeout of every acquire.
pub const LEASE: Duration = Duration::from_secs(30);
const RUN_TIMEOUT: Duration = Duration::from_secs(450);
/// etcd takes over 40 s to serve the production profile's longest queue.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(120);
/// Requests sent this close together on different connections may arrive in either order.
const REORDER_MARGIN_NS: u64 = 5_000_000;
/// A timed run loops over a precomputed key sequence. Each key appears in it this many times.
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
    /// All keys in sequence.
    RoundRobin,
    /// Each task has its own key.
    PerTask,
}

/// When a run ends.
#[derive(Clone, Copy, Debug)]
pub enum Length {
    /// Stop after exactly this many acquire-release pairs, with no warm-up.
    Pairs(u64),
    /// The run ends after a warm-up followed by a fixed measurement time.
    Timed {
        /// The minimum warm-up time. Warm-up continues until every task has acquired and released a
        /// lock once, but lasts at most four times this long.
        warm_up: Duration,
        /// The measurement time.
        window: Duration,
        /// The window ends early after this many acquire/release pairs.
        pairs_max: u64,
    },
}

/// A workload in which each task repeatedly acquires a lock and releases it immediately.
#[derive(Clone, Copy, Debug)]
pub struct Workload {
    /// The key prefix.
    pub prefix: &'static str,
    /// Concurrent tasks.
    pub tasks: usize,
    /// Distinct keys, or distinct key sets.
    pub keys: u32,
    /// Keys per acquire.
    pub set_size: u32,
    /// How tasks choose keys.
    pub order: KeyOrder,
    /// See [`Params::yields`].
    pub yields: bool,
    /// The warm-up of a timed run lasts for at least this many pairs.
    pub warm_up_pairs: u64,
    /// Failed requests tolerated before the run is aborted.
    pub errors_max: u64,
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
    /// The maximum latency of an acquire plus its release.
    pub max_ms: f64,
    /// Client CPU time per acquire-release pair, in microseconds.
    pub client_cpu_us: f64,
    /// CPU time per acquire-release pair for each server process, then for each of their child
    /// processes.
    pub server_cpu_us: Vec<f64>,
    /// The part of the first server's CPU time per pair that its shard threads used.
    pub shard_cpu_us: f64,
    /// The part that its consensus thread used, if it has one.
    pub consensus_cpu_us: f64,
    /// The share of the machine's CPU time that the hypervisor took during the measurement.
    pub steal_percent: f64,
    /// The number of acquires overtaken by a later acquire of the same key.
    pub overtaken: u64,
    /// The number of acquires that lost their turn to an acquire sent more than 5 ms later.
    pub overtaken_beyond_margin: u64,
    /// Failed requests, including those during warm-up.
    pub errors: u64,
    /// The first failure.
    pub first_error: Option<String>,
}

impl Measured {
    /// CPU time per acquire/release pair, summed over all server processes.
    pub fn total_server_cpu_us(&self) -> f64 {
        self.server_cpu_us.iter().sum()
    }
}

impl fmt::Display for Measured {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:>8.0} pairs/s, p50 {:.2} ms, p99 {:.2} ms, CPU us/pair: client {:.2}, servers {:.2}, \
             steal {:.0}%",
            self.pairs_per_s,
            self.p50_ms,
            self.p99_ms,
            self.client_cpu_us,
            self.total_server_cpu_us(),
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
            set_size: 1,
            order: KeyOrder::Shuffled(seed),
            yields: true,
            warm_up_pairs: 0,
            errors_max: 0,
        }
    }

    /// 1,000 tasks on 100,000 keys, of which the most popular gets 8% of the acquires.
    pub fn production(seed: u64) -> Self {
        Self {
            tasks: 1_000,
            keys: 100_000,
            order: KeyOrder::Skewed(seed),
            // Throughput falls until the queues of the popular keys have formed. That takes at
            // least `tasks` / 8% pairs, however fast the system is.
            warm_up_pairs: 25_000,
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
            ..Self::contended(0)
        }
    }

    /// Runs the workload, charging the CPU time of `server_pids` to the server.
    ///
    /// # Errors
    ///
    /// Fails on a safety violation, too many failed requests, or a hang.
    pub async fn run(
        self,
        clients: Vec<impl LockClient>,
        length: Length,
        server_pids: &[u32],
    ) -> Result<Measured> {
        let params = Params {
            prefix: self.prefix.to_owned(),
            wait: LEASE,
            lease: LEASE,
            min_work: Duration::from_secs(1),
            yields: self.yields,
            ..Params::default()
        };
        let engine = Engine::new(clients, params, Recorder::new(self, length));
        let recorder = &engine.observer;
        let next_keys = self.key_source(length);
        let pids = [vec![std::process::id()], with_descendants(server_pids)?].concat();
        let first_server = pids.get(1).unwrap_or(&pids[0]);
        let cpu_times = || {
            let threads = ["shard-", "consensus"].map(|name| thread_cpu_time(*first_server, name));
            let processes = pids.iter().map(|&pid| cpu_time(pid));
            Result::<Vec<_>, _>::from_iter(threads.into_iter().chain(processes))
        };

        let (mut cpu_before, mut start) = (cpu_times()?, Instant::now());
        let running = engine.closed_loop(self.tasks, next_keys);
        let mut time_limit = RUN_TIMEOUT;
        if let Length::Timed {
            warm_up, window, ..
        } = length
        {
            sleep(warm_up).await;
            let all_warm = || (0..self.tasks).all(|task| recorder.task(task).is_warm);
            let has_pairs = || recorder.completed.load(Relaxed) >= self.warm_up_pairs;
            while (!all_warm() && start.elapsed() < 4 * warm_up)
                || (!has_pairs() && recorder.fatal.get().is_none())
            {
                if start.elapsed() >= RUN_TIMEOUT {
                    recorder.abort("the warm-up timed out".to_owned());
                }
                sleep(Duration::from_millis(10)).await;
            }
            (cpu_before, start, time_limit) = (cpu_times()?, Instant::now(), window);
            recorder.measuring.store(true, Relaxed);
        }
        let steal_before = steal_time();
        let timed_out = timeout(time_limit, recorder.done.notified()).await.is_err();
        recorder.measuring.store(false, Relaxed);
        engine.stop();
        let (elapsed, cpu_after, steal_after) = (start.elapsed(), cpu_times(), steal_time());

        let drained = timeout(DRAIN_TIMEOUT, running.join_all()).await;
        let mut measured = recorder.summarize(elapsed)?;
        if drained.is_err() || (timed_out && matches!(length, Length::Pairs(_))) {
            return Err(format!("the workload timed out after {} pairs", measured.pairs).into());
        }
        for (after, before) in cpu_after?.into_iter().zip(cpu_before) {
            let cpu_us = after.saturating_sub(before).as_secs_f64() * 1e6;
            measured.server_cpu_us.push(cpu_us / measured.pairs as f64);
        }
        let stolen = steal_after?.saturating_sub(steal_before?);
        measured.steal_percent = 100.0 * stolen.div_duration_f64(elapsed);
        measured.shard_cpu_us = measured.server_cpu_us.remove(0);
        measured.consensus_cpu_us = measured.server_cpu_us.remove(0);
        measured.client_cpu_us = measured.server_cpu_us.remove(0);
        Ok(measured)
    }

    fn key_source(self, length: Length) -> impl Fn(usize, usize) -> Option<Vec<u32>> {
        let (entries, limit) = match length {
            Length::Pairs(pairs) => (pairs as usize, pairs as usize),
            Length::Timed { .. } => (
                SCHEDULE_MAX.min(self.keys as usize * SCHEDULE_PER_KEY),
                usize::MAX,
            ),
        };
        let mut schedule: Vec<u32> = (0..self.keys).cycle().take(entries).collect();
        match self.order {
            KeyOrder::Shuffled(seed) => fastrand::Rng::with_seed(seed).shuffle(&mut schedule),
            KeyOrder::Skewed(seed) => {
                let (zipf, mut rng) = (Zipf::new(self.keys, SKEW), fastrand::Rng::with_seed(seed));
                schedule.fill_with(|| zipf.at(rng.f64()));
            }
            KeyOrder::RoundRobin | KeyOrder::PerTask => {}
        }
        let next = AtomicUsize::new(0);
        move |task, _| {
            let index = next.fetch_add(1, Relaxed);
            let key = match self.order {
                _ if index >= limit => return None,
                KeyOrder::PerTask => task as u32,
                _ => schedule[index % entries],
            };
            Some((key * self.set_size..(key + 1) * self.set_size).collect())
        }
    }
}

/// Records the measurements. State is split per task and per key to avoid mutex contention.
struct Recorder {
    checker: ExclusionChecker,
    tasks: Vec<Mutex<Task>>,
    /// For each key, the latest send time of any granted acquire.
    latest_sent_ns: Vec<AtomicU64>,
    measuring: AtomicBool,
    /// Pairs completed, including those of the warm-up.
    completed: AtomicU64,
    pairs_left: AtomicU64,
    errors: AtomicU64,
    errors_max: u64,
    first_error: OnceLock<String>,
    fatal: OnceLock<String>,
    done: Notify,
}

#[derive(Default)]
struct Task {
    /// Whether this task's acquire/release pairs are being measured yet. A timed run skips each
    /// task's first pair, because those are all sent at once in no defined order.
    is_warm: bool,
    overtaken_by_ns: u64,
    /// The latency and `overtaken_by_ns` of each measured pair.
    samples_ns: Vec<(u64, u64)>,
}

impl Recorder {
    fn new(workload: Workload, length: Length) -> Self {
        let keys = (workload.keys * workload.set_size) as usize;
        let (is_warm, pairs) = match length {
            Length::Pairs(pairs) => (true, pairs),
            Length::Timed { pairs_max, .. } => (false, pairs_max),
        };
        let task = |_| Task {
            is_warm,
            ..Task::default()
        };
        Self {
            checker: ExclusionChecker::new(keys),
            tasks: (0..workload.tasks).map(task).map(Mutex::new).collect(),
            latest_sent_ns: (0..keys).map(|_| 0.into()).collect(),
            measuring: is_warm.into(),
            completed: 0.into(),
            pairs_left: pairs.into(),
            errors: 0.into(),
            errors_max: workload.errors_max,
            first_error: OnceLock::new(),
            fatal: OnceLock::new(),
            done: Notify::new(),
        }
    }

    fn task(&self, task: usize) -> MutexGuard<'_, Task> {
        let task = self.tasks[task].lock();
        task.unwrap_or_else(PoisonError::into_inner)
    }

    fn abort(&self, error: String) {
        self.fatal.get_or_init(|| error);
        self.done.notify_one();
    }

    fn summarize(&self, elapsed: Duration) -> Result<Measured> {
        if let Some(error) = self.fatal.get() {
            return Err(error.as_str().into());
        }
        let (mut latency, mut measured) = (Latencies::default(), Measured::default());
        for task in 0..self.tasks.len() {
            for &(latency_ns, overtaken_by_ns) in &self.task(task).samples_ns {
                latency.add(latency_ns);
                measured.overtaken += u64::from(overtaken_by_ns > 0);
                measured.overtaken_beyond_margin += u64::from(overtaken_by_ns > REORDER_MARGIN_NS);
            }
        }
        if latency.count() == 0 {
            let cause = self.first_error.get().map_or("no errors", String::as_str);
            return Err(
                format!("no acquire-release pair completed in {elapsed:?} ({cause})").into(),
            );
        }
        Ok(Measured {
            pairs: latency.count(),
            pairs_per_s: latency.count() as f64 / elapsed.as_secs_f64(),
            p50_ms: latency.percentile_ms(50.0),
            p99_ms: latency.percentile_ms(99.0),
            max_ms: latency.max_ms(),
            errors: self.errors.load(Relaxed),
            first_error: self.first_error.get().cloned(),
            ..measured
        })
    }
}

impl Observer for Recorder {
    type Pending = ();

    fn requested(&self, _: &Op) {}

    fn replied(&self, (): (), op: &Op) {
        if op.outcome == Outcome::Granted {
            if let Err(violation) = self.checker.granted(&op.keys, op.token) {
                self.abort(violation.to_string());
            }
            let latest_ns = self.latest_sent_ns[op.keys[0] as usize].fetch_max(op.sent_ns, Relaxed);
            self.task(op.task).overtaken_by_ns = latest_ns.saturating_sub(op.sent_ns);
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
                format!("the lock on key {key} was no longer held when the client released it")
            }
            Release::Released => {
                self.completed.fetch_add(1, Relaxed);
                let mut task = self.task(op.task);
                if std::mem::replace(&mut task.is_warm, true) && self.measuring.load(Relaxed) {
                    let sample = (op.done_ns - op.sent_ns, task.overtaken_by_ns);
                    task.samples_ns.push(sample);
                    if self.pairs_left.fetch_sub(1, Relaxed) == 1 {
                        self.done.notify_one();
                    }
                }
                return;
            }
        };
        self.first_error.get_or_init(|| error.clone());
        if self.errors.fetch_add(1, Relaxed) >= self.errors_max {
            self.abort(error);
        }
    }
}

#[cfg(test)]
mod tests;
