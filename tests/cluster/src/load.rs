//! Background load that is checked for mutual exclusion, token order and FIFO order.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use ticketing_client::{Client, MaxHolders};
use ticketing_harness::{Result, TIMEOUT, millis, secs};
use ticketing_loadgen::checker::{ExclusionChecker, QueueChecker};
use ticketing_loadgen::clock::{self, now_ns};
use ticketing_loadgen::connect::Target;
use ticketing_loadgen::engine::{
    Engine, Failure, LockClient, Observer, Op, Outcome, Params, Release,
};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use crate::published_client::PublishedClient;

const MIN_WORK: Duration = Duration::from_secs(1);
/// Completed operations kept to help diagnose a failure.
const RECENT_OPS: usize = 128;

#[derive(Clone, Debug)]
pub struct Workload {
    pub target: Target,
    /// Client objects, each with its own connections.
    pub clients: usize,
    pub workers: usize,
    pub prefix: String,
    /// Each worker moves to the next key after every acquire.
    pub keys: usize,
    /// Whether workers also acquire sets of adjacent keys.
    pub sets: bool,
    /// Holders per key; at least 1.
    pub permits: u16,
    pub hold: Duration,
    pub wait: Duration,
    pub lease: Duration,
}

pub trait Library: LockClient + Sized {
    async fn open(target: &Target, count: usize) -> Result<Vec<Self>>;

    /// The number of acquires that were sent again although they may have taken effect.
    fn resumed(&self) -> u64 {
        0
    }
}

impl Library for Client {
    async fn open(target: &Target, count: usize) -> Result<Vec<Self>> {
        target.connect(&target.shares(None).repeat(count)).await
    }

    fn resumed(&self) -> u64 {
        self.stats().resumed
    }
}

impl Library for PublishedClient {
    async fn open(target: &Target, count: usize) -> Result<Vec<Self>> {
        let mut clients = Vec::new();
        for _ in 0..count {
            clients.push(Self::connect(target).await.map_err(|it| it.to_string())?);
        }
        Ok(clients)
    }
}

/// A workload that runs until it is dropped.
pub struct Load<C = Client> {
    engine: Arc<Engine<C, Recorder>>,
    workers: JoinSet<()>,
    runtime: Runtime,
}

impl Load {
    /// Starts the workload with `ticketing-client`.
    pub fn start(workload: &Workload) -> Result<Self> {
        Self::start_with_library(workload)
    }

    /// The number of established connections that the clients have lost.
    pub fn disconnects(&self) -> u64 {
        let clients = self.engine.clients.iter();
        clients.map(|client| client.stats().disconnected).sum()
    }
}

impl<C: Library> Load<C> {
    /// Connects, checks that one acquire succeeds, and starts the workers.
    pub fn start_with_library(workload: &Workload) -> Result<Self> {
        let recorder = Recorder {
            checker: Arc::new(ExclusionChecker::with_permits(
                workload.keys,
                workload.permits,
            )),
            queues: (!workload.sets).then(|| Arc::new(QueueChecker::new(workload.wait))),
            state: Arc::default(),
            has_vanished: Arc::default(),
        };
        Self::spawn(workload, recorder)
    }

    /// Starts more clients on the same keys. Both loads share their checkers and results.
    pub fn join<D: Library>(&self, workload: &Workload) -> Result<Load<D>> {
        Load::spawn(
            workload,
            Recorder {
                has_vanished: Arc::default(),
                ..self.engine.observer.clone()
            },
        )
    }

    fn spawn(workload: &Workload, recorder: Recorder) -> Result<Self> {
        let &Workload {
            keys, sets, hold, ..
        } = workload;
        let runtime = Runtime::new().map_err(|error| error.to_string())?;
        let context = |error| format!("cannot start the load: {error}");
        let clients = runtime.block_on(C::open(&workload.target, workload.clients));
        let params = Params {
            prefix: workload.prefix.clone(),
            wait: workload.wait,
            lease: workload.lease,
            min_work: hold + MIN_WORK,
            hold,
            max_holders: MaxHolders::from_others(workload.permits - 1),
            reports_queued: true,
            retry_delay: millis(5),
            ..Params::default()
        };
        let mut load = Self {
            engine: Engine::new(clients.map_err(context)?, params, recorder),
            workers: JoinSet::new(),
            runtime,
        };
        load.acquire_within("smoke", TIMEOUT).map_err(context)?;
        let next_keys = move |worker: usize, iteration: usize| {
            let first = worker + iteration + 1;
            let last = first + if sets { first % keys } else { 0 };
            Some((first..=last).map(|key| (key % keys) as u32).collect())
        };
        let handle = load.runtime.handle().clone();
        let _context = handle.enter();
        load.workers = load.engine.closed_loop(workload.workers, next_keys);
        Ok(load)
    }

    /// Ends the clients as if their host had died. Their remaining calls do not count as failed.
    pub fn vanish(self) {
        self.engine
            .observer
            .has_vanished
            .store(true, Ordering::SeqCst);
    }

    /// Stops the workers and waits for their acquires and releases in flight.
    pub fn drain(&mut self) -> Result {
        self.engine.stop();
        let (workers, limit) = (std::mem::take(&mut self.workers), self.hang_limit());
        let drained = async { tokio::time::timeout(limit, workers.join_all()).await };
        let drained = self.runtime.block_on(drained);
        drained.map_err(|_| format!("a call did not return within {limit:?}"))?;
        self.check()
    }

    /// Waits until an acquire that is sent after this call has passed through the wait queue.
    pub fn wait_for_turnover(&self) -> Result {
        let (since_ns, deadline) = (now_ns(), Instant::now() + self.hang_limit());
        while self.state().latest_sent_ns < since_ns {
            if Instant::now() > deadline {
                return Err(format!("the wait queue is stuck; {}", self.summary()));
            }
            std::thread::sleep(millis(10));
        }
        self.check()
    }

    fn hang_limit(&self) -> Duration {
        self.engine.params.wait + TIMEOUT
    }

    pub fn resumed(&self) -> u64 {
        self.engine.clients.iter().map(C::resumed).sum()
    }

    pub fn queues(&self) -> &QueueChecker {
        let queues = self.engine.observer.queues.as_ref();
        queues.expect("the workload has no key sets")
    }

    /// Fails if there has been a violation or a non-retryable error.
    pub fn check(&self) -> Result {
        let queues = self.engine.observer.queues.as_ref();
        let out_of_order = queues.and_then(|it| it.violations().examples().first().cloned());
        let violation = self.state().violation.clone();
        violation.or(out_of_order).map_or(Ok(()), Err)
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
        let client = &self.engine.clients[0];
        let params = Params {
            prefix: key.to_owned(),
            wait: secs(1),
            ..self.engine.params.clone()
        };
        let pair = async {
            let grant = client.acquire(&[0], &params).await?;
            // A failed release must not hide the grant.
            let _ = client.release(grant.lock).await;
            Ok::<_, Failure>(())
        };
        self.runtime.block_on(async {
            match tokio::time::timeout(timeout, pair).await {
                Ok(result) => Ok(result.err().map(|failure| failure.message)),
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

#[derive(Clone)]
struct Recorder {
    checker: Arc<ExclusionChecker>,
    /// `None` for workloads with key sets.
    queues: Option<Arc<QueueChecker>>,
    state: Arc<Mutex<State>>,
    has_vanished: Arc<AtomicBool>,
}

#[derive(Default)]
struct State {
    pairs: u64,
    failures: BTreeMap<&'static str, u64>,
    grants: Vec<(Instant, Duration)>,
    /// The latest send time of any granted acquire.
    latest_sent_ns: u64,
    recent: VecDeque<Op>,
    violation: Option<String>,
}

impl Recorder {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Observer for Recorder {
    type Pending = u32;

    fn requested(&self, op: &Op) -> u32 {
        self.queues.as_ref().map_or(0, |it| it.requested(op))
    }

    fn canceled(&self, key: u32) {
        self.queues.iter().for_each(|it| it.canceled(key));
    }

    fn replied(&self, key: u32, op: &Op) {
        self.queues.iter().for_each(|it| it.replied(key, op));
        if op.outcome != Outcome::Granted {
            return;
        }
        let checked = self.checker.granted(&op.keys, op.token);
        // Reading the clock under the mutex keeps `grants` sorted.
        let (mut state, now) = (self.state(), Instant::now());
        let latency = Duration::from_nanos(op.replied_ns - op.sent_ns);
        state.grants.push((now, latency));
        state.latest_sent_ns = state.latest_sent_ns.max(op.sent_ns);
        if let Err(violation) = checked {
            state.violated(&violation.to_string());
        }
    }

    fn releasing(&self, op: &Op) {
        self.queues.iter().for_each(|it| it.releasing(op));
        self.checker.releasing(&op.keys);
    }

    fn finished(&self, op: &Op) {
        if self.has_vanished.load(Ordering::SeqCst) {
            return;
        }
        self.queues.iter().for_each(|it| it.finished(op));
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
