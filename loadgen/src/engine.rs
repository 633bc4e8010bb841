//! Runs acquire/release pairs through a [`LockClient`] and reports them to an [`Observer`].

use std::sync::Arc;
use std::time::Duration;

use scopeguard::{ScopeGuard, guard};
use ticketing_client::MaxHolders;
use tokio::sync::watch;
use tokio::task::{JoinSet, yield_now};
use tokio::time::{sleep, timeout};

use crate::clock::now_ns;

/// A client of a lock service.
pub trait LockClient: Send + Sync + 'static {
    /// The handle needed to release a lock.
    type Lock: Send;

    /// Acquires one key, or several as a key set.
    fn acquire(
        &self,
        keys: &[u32],
        params: &Params,
    ) -> impl Future<Output = Result<Grant<Self::Lock>, Failure>> + Send;

    /// Releases a lock. Returns false only if the lock was certainly lost before this call.
    fn release(&self, lock: Self::Lock) -> impl Future<Output = Result<bool, Failure>> + Send;

    /// Acquires on `terms`. A client without modes takes exclusive locks, which satisfy every limit.
    fn acquire_on(
        &self,
        keys: &[u32],
        _terms: &Terms,
        params: &Params,
    ) -> impl Future<Output = Result<Grant<Self::Lock>, Failure>> + Send {
        self.acquire(keys, params)
    }

    /// Releases a lock and, if the client can, dismisses the waiters of its last key.
    fn dismiss(
        &self,
        lock: Self::Lock,
        _params: &Params,
    ) -> impl Future<Output = Result<bool, Failure>> + Send {
        self.release(lock)
    }
}

/// How one acquire shares its keys.
#[derive(Clone, Debug, Default)]
pub struct Terms {
    /// The mode of each key. Keys beyond the end are exclusive.
    pub modes: Vec<MaxHolders>,
    /// Whether a holder may end the wait.
    pub dismissible: bool,
}

impl Terms {
    /// The mode of the acquire's key at `index`.
    #[must_use]
    pub fn mode(&self, index: usize) -> MaxHolders {
        self.modes.get(index).copied().unwrap_or_default()
    }
}

/// Receives each step of every operation as it happens.
pub trait Observer: Send + Sync + 'static {
    /// State kept while an acquire is in flight.
    type Pending: Send;

    /// Called before the acquire is sent.
    fn requested(&self, op: &Op) -> Self::Pending;
    /// Called instead of `replied` if the task is aborted while it waits.
    fn canceled(&self, _pending: Self::Pending) {}
    /// Called when the acquire succeeds or fails.
    fn replied(&self, pending: Self::Pending, op: &Op);
    /// Called before the release is sent, even if the task is aborted while it holds the lock.
    fn releasing(&self, op: &Op);
    /// Called after the release completes or the acquire fails.
    fn finished(&self, op: &Op);
}

/// Settings shared by all operations of a workload.
#[derive(Clone, Debug, Default)]
pub struct Params {
    pub prefix: String,
    pub wait: Duration,
    pub lease: Duration,
    /// The mode of every key in [`Engine::pair`].
    pub max_holders: MaxHolders,
    /// The client rejects a grant with less than this much lease left.
    pub min_work: Duration,
    /// How long to hold each lock.
    pub hold: Duration,
    /// Whether a task yields while holding its lock, so that two holders can be detected even when
    /// `hold` is zero.
    pub yields: bool,
    /// Whether to fill in [`Op::queued`], which costs a wake-up per waiter.
    pub reports_queued: bool,
    /// How long a dismissal also applies to acquires that arrive after it.
    pub dismissal: Duration,
    /// The pause after a failed acquire in a closed loop.
    pub retry_delay: Duration,
}

impl Params {
    #[must_use]
    pub fn key_name(&self, key: u32) -> String {
        format!("{}-{key}", self.prefix)
    }
}

/// When the Queued replies of an acquire arrived.
#[derive(Clone, Copy, Debug)]
pub struct Queued {
    /// The first reply, which fixed the acquire's position.
    pub first_ns: u64,
    /// The reply to the acquire's last attempt, if that attempt got one.
    pub last_attempt_ns: Option<u64>,
}

/// A successful acquire.
pub struct Grant<L> {
    /// The handle to release.
    pub lock: L,
    /// The fencing token, if the service issues them.
    pub token: Option<u64>,
    /// The earliest monotonic time at which the lease can expire, if known.
    pub valid_until_ns: Option<u64>,
    /// When the server confirmed that the acquire was waiting, if it did.
    pub queued: Option<Queued>,
}

impl<L> Grant<L> {
    /// A grant without a fencing token or a known lease.
    pub fn unfenced(lock: L) -> Self {
        Self {
            lock,
            token: None,
            valid_until_ns: None,
            queued: None,
        }
    }
}

/// A failed request. Converting an error with `From` gives [`Outcome::Failed`].
#[derive(Debug)]
pub struct Failure {
    pub outcome: Outcome,
    /// The client's error message.
    pub message: String,
    /// When the server confirmed that the acquire was waiting, if it did.
    pub queued: Option<Queued>,
}

impl Failure {
    pub fn new(outcome: Outcome, error: impl ToString) -> Self {
        Self {
            outcome,
            message: error.to_string(),
            queued: None,
        }
    }
}

impl<E: std::error::Error> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::new(Outcome::Failed, error)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Outcome {
    Granted,
    TimedOut,
    /// The key was held, and the acquire did not wait.
    Held,
    /// The service was shedding load or at a limit.
    Overloaded,
    /// A holder ended the wait. This does not count as a failed call.
    Dismissed,
    /// The request may or may not have taken effect.
    #[default]
    Unknown,
    /// No reply arrived although the connection looked healthy, so the outcome is unknown.
    NoReply,
    /// The request was rejected as invalid, so a retry cannot succeed.
    Invalid,
    /// Any other failure, such as having no connection.
    Failed,
}

impl Outcome {
    /// The name used in reports.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Granted => "granted",
            Self::TimedOut => "timed out",
            Self::Held => "held",
            Self::Overloaded => "overloaded",
            Self::Dismissed => "dismissed",
            Self::Unknown | Self::NoReply => "unknown",
            Self::Invalid => "invalid",
            Self::Failed => "failed",
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Release {
    /// No release has completed.
    #[default]
    None,
    Released,
    /// The lock was no longer held.
    NotCurrent,
    Failed(Outcome),
}

/// One acquire and its release. Times come from [`now_ns`], and are 0 for steps not yet reached.
#[derive(Clone, Debug, Default)]
pub struct Op {
    /// The task number. The task uses client `task % clients.len()`.
    pub task: usize,
    /// The key numbers.
    pub keys: Vec<u32>,
    /// Their modes.
    pub terms: Terms,
    /// When the acquire was due to be sent in a fixed-rate workload; otherwise equal to `sent_ns`.
    pub scheduled_ns: u64,
    pub sent_ns: u64,
    /// When the server confirmed that the acquire was waiting, if it did.
    pub queued: Option<Queued>,
    /// When the acquire completed.
    pub replied_ns: u64,
    /// The earliest time at which the lease can expire.
    pub valid_until_ns: u64,
    pub release_sent_ns: u64,
    /// When the release completed.
    pub done_ns: u64,
    pub outcome: Outcome,
    /// The fencing token, if one was granted.
    pub token: Option<u64>,
    pub release: Release,
    /// The error message of a failed acquire or release; otherwise empty.
    pub error: String,
}

impl Op {
    /// Each key with its mode.
    pub fn modes(&self) -> impl Iterator<Item = (u32, MaxHolders)> {
        self.keys
            .iter()
            .enumerate()
            .map(|(index, &key)| (key, self.terms.mode(index)))
    }
}

/// The state shared by a workload's tasks.
pub struct Engine<C, O> {
    /// The clients, assigned to tasks round-robin.
    pub clients: Vec<C>,
    pub params: Params,
    pub observer: O,
    stopping: watch::Sender<bool>,
}

impl<C: LockClient, O: Observer> Engine<C, O> {
    /// Creates an engine. `clients` must not be empty.
    pub fn new(clients: Vec<C>, params: Params, observer: O) -> Arc<Self> {
        let stopping = watch::Sender::new(false);
        Arc::new(Self {
            clients,
            params,
            observer,
            stopping,
        })
    }

    /// Stops starting new operations. Those in flight run to completion.
    pub fn stop(&self) {
        self.stopping.send_replace(true);
    }

    pub fn is_stopping(&self) -> bool {
        *self.stopping.borrow()
    }

    /// Sleeps until monotonic time `at_ns`, or until the engine is stopped.
    pub async fn sleep_until(&self, at_ns: u64) {
        let remaining = Duration::from_nanos(at_ns.saturating_sub(now_ns()));
        if !remaining.is_zero() {
            let mut stopping = self.stopping.subscribe();
            let _ = timeout(remaining, stopping.wait_for(|stopping| *stopping)).await;
        }
    }

    /// Spawns `tasks` tasks. Each repeatedly acquires and releases the keys from `next_keys(task,
    /// iteration)`, until that returns `None` or the engine is stopped.
    pub fn closed_loop(
        self: &Arc<Self>,
        tasks: usize,
        next_keys: impl Fn(usize, usize) -> Option<Vec<u32>> + Send + Sync + 'static,
    ) -> JoinSet<()> {
        let next_keys = Arc::new(next_keys);
        let mut running = JoinSet::new();
        for task in 0..tasks {
            let (engine, next_keys) = (Arc::clone(self), Arc::clone(&next_keys));
            running.spawn(async move {
                let mut iteration = 0;
                while !engine.is_stopping()
                    && let Some(keys) = next_keys(task, iteration)
                {
                    if engine.pair(task, keys, None).await != Outcome::Granted {
                        pause(engine.params.retry_delay).await;
                    }
                    iteration += 1;
                }
            });
        }
        running
    }

    /// Acquires `keys`, holds them as configured and releases them.
    pub async fn pair(&self, task: usize, keys: Vec<u32>, scheduled_ns: Option<u64>) -> Outcome {
        let mut terms = Terms::default();
        if !self.params.max_holders.is_exclusive() {
            terms.modes = vec![self.params.max_holders; keys.len()];
        }
        let work = async |_, _| {
            if self.params.yields || !self.params.hold.is_zero() {
                pause(self.params.hold).await;
            }
            false
        };
        self.pair_with(task, keys, terms, scheduled_ns, work).await
    }

    /// Acquires `keys`, runs `work` with the fencing token and the end of the lease, and releases them.
    /// `work` returns whether to dismiss waiters.
    pub async fn pair_with<F: Future<Output = bool>>(
        &self,
        task: usize,
        keys: Vec<u32>,
        terms: Terms,
        scheduled_ns: Option<u64>,
        work: impl FnOnce(Option<u64>, u64) -> F,
    ) -> Outcome {
        let (client, observer) = (&self.clients[task % self.clients.len()], &self.observer);
        let sent_ns = now_ns();
        let mut op = Op {
            task,
            keys,
            terms,
            scheduled_ns: scheduled_ns.unwrap_or(sent_ns),
            sent_ns,
            ..Op::default()
        };
        let pending = guard(observer.requested(&op), |it| observer.canceled(it));
        let result = client.acquire_on(&op.keys, &op.terms, &self.params).await;
        let pending = ScopeGuard::into_inner(pending);
        op.replied_ns = now_ns();
        match result {
            Ok(grant) => {
                op.queued = grant.queued;
                (op.outcome, op.token) = (Outcome::Granted, grant.token);
                op.valid_until_ns = grant.valid_until_ns.unwrap_or(u64::MAX);
                observer.replied(pending, &op);
                // Aborting the task drops `grant`, which releases the lock. The guard ensures that
                // the observer hears of the release first, even in that case.
                let holding = guard(&mut op, |op| {
                    op.release_sent_ns = now_ns();
                    observer.releasing(op);
                });
                let dismisses = work(grant.token, holding.valid_until_ns).await;
                drop(holding);
                let released = match dismisses {
                    true => client.dismiss(grant.lock, &self.params).await,
                    false => client.release(grant.lock).await,
                };
                match released {
                    Ok(true) => op.release = Release::Released,
                    Ok(false) => op.release = Release::NotCurrent,
                    Err(it) => (op.release, op.error) = (Release::Failed(it.outcome), it.message),
                }
                op.done_ns = now_ns();
            }
            Err(failure) => {
                op.queued = failure.queued;
                (op.outcome, op.error) = (failure.outcome, failure.message);
                observer.replied(pending, &op);
            }
        }
        observer.finished(&op);
        op.outcome
    }
}

/// Yields to other tasks even if `duration` is zero.
pub(crate) async fn pause(duration: Duration) {
    match duration.is_zero() {
        true => yield_now().await,
        false => sleep(duration).await,
    }
}
