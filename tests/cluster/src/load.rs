//! Background load from the published client, checked for mutual exclusion and token order.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use ticketing_bench::published_client::PublishedClient;
use ticketing_harness::{Result, millis, secs};
use ticketing_loadgen::checker::ExclusionChecker;
use ticketing_loadgen::clock::{self, now_ns};
use ticketing_loadgen::connect::{Held, Target};
use ticketing_loadgen::engine::{Engine, LockClient, Observer, Op, Outcome, Params, Release};
use tokio::runtime::Runtime;

pub const LEASE: Duration = Duration::from_secs(10);
const WAIT: Duration = Duration::from_secs(4);
const MIN_WORK: Duration = Duration::from_secs(1);
/// Completed operations kept to help diagnose a failure.
const RECENT_OPS: usize = 128;

#[derive(Clone, Debug)]
pub struct Workload {
    pub target: Target,
    pub workers: usize,
    pub keys: usize,
    /// Whether each worker keeps one key instead of rotating through all of them.
    pub pinned: bool,
    /// Whether workers also acquire sets of adjacent keys.
    pub sets: bool,
    pub hold: Duration,
}

/// A workload that runs until it is dropped.
pub struct Load {
    engine: Arc<Engine<PublishedClient, Recorder>>,
    runtime: Runtime,
}

impl Load {
    /// Connects, checks that one acquire and release succeed, and starts the workers.
    pub fn start(workload: &Workload) -> Result<Self> {
        let &Workload {
            keys,
            pinned,
            sets,
            hold,
            ..
        } = workload;
        let runtime = Runtime::new().map_err(|error| error.to_string())?;
        let client = runtime.block_on(connect(&workload.target));
        let client = client.map_err(|error| format!("cannot start the load: {error}"))?;
        let params = Params {
            prefix: "chaos".to_owned(),
            wait: WAIT,
            lease: LEASE,
            min_work: hold + MIN_WORK,
            hold,
            yields: false,
            retry_delay: millis(5),
        };
        let recorder = Recorder {
            checker: ExclusionChecker::new(keys),
            state: Mutex::default(),
        };
        recorder.state().last_grant = vec![None; keys];
        let engine = Engine::new(vec![client], params, recorder);
        let next_keys = move |worker: usize, iteration: usize| {
            let step = worker + iteration + 1;
            let first = if pinned { worker } else { step };
            let last = first + if sets { step % keys } else { 0 };
            Some((first..=last).map(|key| (key % keys) as u32).collect())
        };
        runtime.block_on(async { engine.closed_loop(workload.workers, next_keys).detach_all() });
        Ok(Self { engine, runtime })
    }

    /// Fails if there has been a safety violation or a non-retryable error.
    pub fn check(&self) -> Result {
        self.state().violation.clone().map_or(Ok(()), Err)
    }

    /// Like [`Self::check`], but also fails on any failed request.
    pub fn check_no_failures(&self) -> Result {
        self.check()?;
        match self.failures() {
            0 => Ok(()),
            failed => Err(format!("{failed} requests failed: {}", self.summary())),
        }
    }

    /// The number of failed acquires and releases.
    pub fn failures(&self) -> u64 {
        self.state().failures.values().sum()
    }

    /// The number of acquires and releases that failed with `outcome`.
    pub fn failed(&self, outcome: Outcome) -> u64 {
        *self.state().failures.get(outcome.name()).unwrap_or(&0)
    }

    pub fn summary(&self) -> String {
        let state = self.state();
        let mut text = format!("{} pairs", state.pairs);
        for (outcome, count) in &state.failures {
            text += &format!(", {count} {outcome}");
        }
        text
    }

    pub fn recent_ops(&self) -> String {
        self.state().recent_ops()
    }

    /// The time and acquire latency of each grant since `since`, in time order.
    pub fn grants_since(&self, since: Instant) -> Vec<(Instant, Duration)> {
        let grants = &self.state().grants;
        grants[grants.partition_point(|(at, _)| *at < since)..].to_vec()
    }

    /// The p99 acquire latency and the number of grants since `since`.
    pub fn p99(&self, since: Instant) -> (Duration, usize) {
        let mut grants = self.grants_since(since);
        grants.sort_unstable_by_key(|(_, latency)| *latency);
        let p99 = grants.get(grants.len() * 99 / 100);
        (p99.map_or(Duration::MAX, |grant| grant.1), grants.len())
    }

    /// The longest period without a grant between `since` and now.
    pub fn longest_gap(&self, since: Instant) -> Duration {
        let (now, mut last) = (Instant::now(), since);
        let times = self.grants_since(since).into_iter().map(|(at, _)| at);
        let gaps = times
            .chain([now])
            .map(|at| at - std::mem::replace(&mut last, at));
        gaps.max().unwrap_or_default()
    }

    /// The number of keys with no grant since `since`.
    pub fn keys_not_granted(&self, since: Instant) -> usize {
        let last_grant = &self.state().last_grant;
        last_grant.iter().filter(|at| **at < Some(since)).count()
    }

    /// Waits for the next grant and returns how long it took. Fails on any violation so far.
    pub fn wait_for_grant(&self, timeout: Duration) -> Result<Duration> {
        let start = Instant::now();
        loop {
            self.check()?;
            if let Some((at, _)) = self.grants_since(start).first() {
                return Ok(*at - start);
            }
            if start.elapsed() > timeout {
                return Err(format!("no grant for {timeout:?}; {}", self.summary()));
            }
            std::thread::sleep(millis(2));
        }
    }

    /// Sends one acquire and returns the client's error, or `None` if the key was granted.
    pub fn try_once(&self, key: &str, timeout: Duration) -> Result<Option<String>> {
        let PublishedClient(client) = &self.engine.clients[0];
        self.runtime.block_on(async {
            let acquire = client.acquire(key, secs(1), LEASE, MIN_WORK);
            match tokio::time::timeout(timeout, acquire).await {
                Ok(result) => Ok(result.err().map(|error| error.to_string())),
                Err(_) => Err(format!("no reply within {timeout:?}")),
            }
        })
    }

    /// Retries an acquire until it is granted, and returns how long that took.
    pub fn acquire_within(&self, key: &str, timeout: Duration) -> Result<Duration> {
        let (start, mut last) = (Instant::now(), String::new());
        while let Some(remaining) = timeout.checked_sub(start.elapsed()) {
            match self.try_once(key, remaining) {
                Ok(None) => return Ok(start.elapsed()),
                Ok(Some(error)) | Err(error) => last = error,
            }
        }
        Err(format!("{key} was not granted within {timeout:?}: {last}"))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.engine.observer.state()
    }
}

async fn connect(target: &Target) -> ticketing_bench::Result<PublishedClient> {
    let client = PublishedClient::connect(target).await?;
    let ticket = client.0.acquire("smoke", secs(15), LEASE, MIN_WORK).await?;
    match client.release(Held::Key(ticket)).await {
        Ok(true) => Ok(client),
        Ok(false) => {
            Err("the smoke test's lock was no longer held when the client released it".into())
        }
        Err(failure) => Err(failure.message.into()),
    }
}

struct Recorder {
    checker: ExclusionChecker,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    pairs: u64,
    failures: BTreeMap<&'static str, u64>,
    grants: Vec<(Instant, Duration)>,
    /// When each key was last granted, indexed by key number.
    last_grant: Vec<Option<Instant>>,
    recent: VecDeque<Op>,
    violation: Option<String>,
}

impl Recorder {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Observer for Recorder {
    type Pending = ();

    fn requested(&self, _: &Op) {}

    fn replied(&self, (): (), op: &Op) {
        if op.outcome != Outcome::Granted {
            return;
        }
        let checked = self.checker.granted(&op.keys, op.token);
        // Reading the clock under the mutex keeps `grants` sorted.
        let (mut state, now) = (self.state(), Instant::now());
        let latency = Duration::from_nanos(op.replied_ns - op.sent_ns);
        state.grants.push((now, latency));
        for &key in &op.keys {
            state.last_grant[key as usize] = Some(now);
        }
        if let Err(violation) = checked {
            state.violated(&violation.to_string());
        }
    }

    fn releasing(&self, op: &Op) {
        self.checker.releasing(&op.keys);
    }

    fn finished(&self, op: &Op) {
        let mut state = self.state();
        state.recent.truncate(RECENT_OPS - 1);
        state.recent.push_front(op.clone());
        match (op.outcome, op.release) {
            // `NotCurrent` counts as success: a release retried after a failover may find the lock
            // already released.
            (_, Release::Released | Release::NotCurrent) => state.pairs += 1,
            (failure, Release::None) | (_, Release::Failed(failure)) => {
                *state.failures.entry(failure.name()).or_default() += 1;
                if failure == Outcome::Invalid {
                    state.violated(&op.error);
                }
            }
        }
    }
}

impl State {
    fn violated(&mut self, message: &str) {
        if self.violation.is_none() {
            self.violation = Some(format!("{message}\n{}", self.recent_ops()));
        }
    }

    fn recent_ops(&self) -> String {
        let describe = |op: &Op| {
            format!(
                "{:.1} ms ago: worker {}, keys {:?}: {} after {:.1} ms, token {} {}\n",
                clock::millis(now_ns() - op.replied_ns),
                op.task,
                op.keys,
                op.outcome.name(),
                clock::millis(op.replied_ns - op.sent_ns),
                op.token.unwrap_or(0),
                op.error
            )
        };
        self.recent.iter().rev().map(describe).collect()
    }
}
