//! Connection selection and retries.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use ticketing_protocol::Reply;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, sleep, timeout_at};
use tracing::Instrument;

use crate::backoff::retry_pause;
use crate::config::{Builder, Domain, Endpoint, Settings};
use crate::error::{AcquireError, InvalidArgument, LinkError, NotAcquired, Unknown};
use crate::key::{Key, Keys};
use crate::limits::{ACQUIRE_RETRY_MAX, RELEASE_TIMEOUT, REPLY_GRACE};
use crate::link::request::{Body, CallResult, is_redirect};
use crate::link::{self, Link};
use crate::release::{Job, Jobs, Permit, ReleaseBudget};
use crate::stats::{LinkStatus, Stats};
use crate::ticket::{Held, Ticket, TicketSet};
use crate::times::Times;
use crate::timing::{Hook, Outcome};

/// A client of one server or cluster. Clones are cheap and share connections.
///
/// When the last clone and the last ticket are dropped, it finishes pending releases for up to 5 s
/// and disconnects.
#[derive(Clone)]
pub struct Client {
    handle: Arc<Handle>,
}

/// Closes the client when dropped.
pub(crate) struct Handle {
    pub(crate) shared: Arc<Shared>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.start_close();
    }
}

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) settings: Settings,
    pub(crate) links: Box<[Link]>,
    pub(crate) domain: Domain,
    /// Notified when a connection attempt succeeds or fails.
    pub(crate) changed: Notify,
    pub(crate) budget: Arc<ReleaseBudget>,
    pub(crate) jobs: Arc<Jobs>,
    pending: Semaphore,
    /// Index of the leader's link; out of range if the leader is unknown.
    leader: AtomicUsize,
    cursor: AtomicUsize,
    is_closing: AtomicBool,
    has_warned: AtomicBool,
    stop: watch::Sender<bool>,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("domain", &self.handle.shared.domain)
            .finish_non_exhaustive()
    }
}

impl Client {
    /// Configures a client of a single server at `host:port`, with one active and one standby
    /// connection.
    pub fn single(address: impl Into<String>) -> Builder {
        Builder::new(vec![address.into()], None)
    }

    /// Configures a client of a cluster, given its 3 or 5 addresses in slot order and the output of
    /// `ticketing cluster fingerprint`.
    pub fn cluster<A: Into<String>>(
        addresses: impl IntoIterator<Item = A>,
        fingerprint: impl Into<String>,
    ) -> Builder {
        let addresses = addresses.into_iter().map(Into::into).collect();
        Builder::new(addresses, Some(fingerprint.into()))
    }

    /// Acquires `key`, waiting up to `wait` (zero tries once). `wait` and `lease` are rounded up to
    /// whole seconds.
    ///
    /// The lease is counted from when the request was sent, so choose `lease >= wait + min_work`. A
    /// grant with less than `min_work` left is released and reported as
    /// [`LeaseTooShort`](NotAcquired::LeaseTooShort).
    ///
    /// The future is cancellation-safe: if it is dropped, a later grant is released. See the [crate
    /// documentation](crate#guarantees) for retries.
    ///
    /// # Errors
    /// An [`AcquireError`], at most 0.25 s after `wait`, or within 5 s if `wait` is zero.
    pub async fn acquire(
        &self,
        key: impl Into<Key>,
        wait: Duration,
        lease: Duration,
        min_work: Duration,
    ) -> Result<Ticket, AcquireError> {
        let key = key.into();
        let keys = Keys::one(key.clone())?;
        let span = tracing::debug_span!("acquire", %key, ?wait, ?lease);
        let held = self.acquire_timed(keys, wait, lease, min_work);
        Ok(Ticket::new(key, held.instrument(span).await?))
    }

    /// Acquires 2 to 16 keys atomically, with one token and one lease. Their order does not matter.
    ///
    /// # Errors
    /// As for [`acquire`](Client::acquire).
    pub async fn acquire_set<K: AsRef<str>>(
        &self,
        keys: &[K],
        wait: Duration,
        lease: Duration,
        min_work: Duration,
    ) -> Result<TicketSet, AcquireError> {
        let keys = Keys::set(keys)?;
        let span = tracing::debug_span!("acquire_set", %keys, ?wait, ?lease);
        let held = self.acquire_timed(keys, wait, lease, min_work);
        Ok(TicketSet::new(held.instrument(span).await?))
    }

    /// Waits up to `timeout` for a connection. Optional, but useful for checking the configuration
    /// at startup.
    ///
    /// # Errors
    /// The last connection error. Fails immediately if every server rejects this client.
    pub async fn ready(&self, timeout: Duration) -> Result<(), LinkError> {
        let shared = &self.handle.shared;
        match shared.link_until(Instant::now() + timeout).await {
            Ok(_) => Ok(()),
            Err(NoLink::Refused(reason) | NoLink::Down(reason)) => Err(reason),
            Err(NoLink::Closed) => Err(LinkError::Closed {
                address: Arc::clone(&shared.links[0].endpoint.address),
            }),
        }
    }

    /// Returns the client's counters and gauges.
    pub fn stats(&self) -> Stats {
        let shared = &self.handle.shared;
        let mut stats = Stats {
            releases_dropped: shared.budget.dropped(),
            releases_pending: shared.budget.used(),
            ..Stats::default()
        };
        for link in &shared.links {
            stats.links_up += usize::from(link.is_up());
            let table = link.table();
            stats.add(&table.counters);
            stats.in_flight += table.len();
            stats.in_flight_abandoned += table.abandoned();
        }
        stats
    }

    /// Returns the status of each connection.
    pub fn links(&self) -> Vec<LinkStatus> {
        let shared = &self.handle.shared;
        let leader = shared.leader.load(Ordering::Relaxed);
        let status = |(index, link): (usize, &Link)| LinkStatus {
            address: Arc::clone(&link.endpoint.address),
            slot: link.endpoint.slot,
            is_leader: index == leader,
            problem: link.problem(),
        };
        shared.links.iter().enumerate().map(status).collect()
    }

    /// Identifies the server or cluster that issues this client's fencing tokens.
    pub fn domain(&self) -> Domain {
        self.handle.shared.domain.clone()
    }

    /// Closes the client and all its clones. Pending acquires fail; if the server still grants one,
    /// the client releases that lock. Waits up to 5 s for pending releases. Release your tickets
    /// before calling this.
    pub async fn close(&self) {
        let shared = &self.handle.shared;
        shared.start_close();
        let mut stopped = shared.stop.subscribe();
        let _ = stopped.wait_for(|stop| *stop).await;
    }

    pub(crate) fn start(
        settings: Settings,
        mut endpoints: Vec<Endpoint>,
        domain: Domain,
        runtime: &tokio::runtime::Handle,
    ) -> Self {
        let voters = endpoints.len() as u8;
        if let [only] = endpoints.as_slice() {
            endpoints = vec![only.clone(); settings.connections];
        }
        let (budget, jobs) = (
            Arc::new(ReleaseBudget::default()),
            Arc::new(Jobs::default()),
        );
        let link = |endpoint| Link::new(endpoint, voters, Arc::clone(&budget), Arc::clone(&jobs));
        let shared = Arc::new(Shared {
            pending: Semaphore::new(settings.max_pending),
            settings,
            links: endpoints.into_iter().map(link).collect(),
            domain,
            changed: Notify::new(),
            budget,
            jobs,
            leader: AtomicUsize::new(usize::MAX),
            cursor: AtomicUsize::new(0),
            is_closing: AtomicBool::new(false),
            has_warned: AtomicBool::new(false),
            stop: watch::Sender::new(false),
        });
        for index in 0..shared.links.len() {
            let stop = shared.stop.subscribe();
            let shared = Arc::clone(&shared);
            runtime.spawn(async move {
                let link = &shared.links[index];
                let on_leader = |slot| shared.set_leader(slot);
                link::run(link, &shared.settings, &shared.changed, &on_leader, stop).await;
            });
        }
        runtime.spawn(run_releases(Arc::clone(&shared)));
        Self {
            handle: Arc::new(Handle { shared }),
        }
    }

    async fn acquire_timed(
        &self,
        keys: Keys,
        wait: Duration,
        lease: Duration,
        min_work: Duration,
    ) -> Result<Held, AcquireError> {
        let began = Instant::now();
        let result = self.acquire_keys(keys, wait, lease, min_work).await;
        let shared = &self.handle.shared;
        shared.report_timing(Outcome::of_acquire(&result), began);
        result
    }

    async fn acquire_keys(
        &self,
        keys: Keys,
        wait: Duration,
        lease: Duration,
        min_work: Duration,
    ) -> Result<Held, AcquireError> {
        let times = Times::new(wait, lease, min_work)?;
        let shared = &*self.handle.shared;
        shared.warn_once(&times);
        let started = Instant::now();
        let ends = started + times.allowance();
        let _permit = shared.acquire_permit(ends).await?;
        let mut wait_s = times.wait_s;
        let mut tries = 0;
        loop {
            let link = shared.link_until(ends).await.map_err(AcquireError::from)?;
            if tries > 0 {
                wait_s = times.left(ends);
            }
            let attempt_started = if tries > 0 { Instant::now() } else { started };
            let body = Body::Acquire {
                keys: keys.clone(),
                wait_s,
                lease_s: times.lease_s,
                attempt_started,
                ends,
            };
            let deadline = if times.wait_s == 0 {
                ends
            } else {
                ends + REPLY_GRACE
            };
            let result = link.call(body, deadline).await;
            let again = match result {
                CallResult::Reply { reply, sent_at } => match verdict(reply) {
                    Verdict::Granted(token) => {
                        let valid_until = sent_at + times.lease();
                        let held = Held::new(&self.handle, keys, token, valid_until);
                        return times.enough_left(held, valid_until);
                    }
                    Verdict::Final(error) => return Err(error),
                    Verdict::Again => NotAcquired::NoLeader,
                },
                CallResult::Full => {
                    shared.switch_from(link);
                    NotAcquired::ClientFull
                }
                CallResult::NotSent => NotAcquired::NotConnected {
                    last: link.last_problem(),
                },
                CallResult::Lost(reason) => {
                    return Err(AcquireError::Indeterminate(Unknown::ConnectionLost(reason)));
                }
                CallResult::Expired { sent } => return Err(shared.expired(link, sent)),
            };
            let pause = retry_pause(tries, ACQUIRE_RETRY_MAX);
            tries += 1;
            if Instant::now() + pause >= ends {
                return Err(AcquireError::NotAcquired(again));
            }
            tracing::debug!(%again, ?pause, "retrying acquire");
            sleep(pause).await;
        }
    }
}

/// The action to take on a reply to an acquire.
enum Verdict {
    Granted(u64),
    Again,
    Final(AcquireError),
}

fn verdict(reply: Reply) -> Verdict {
    if is_redirect(&reply) {
        return Verdict::Again;
    }
    Verdict::Final(match reply {
        Reply::Acquired { token, .. } | Reply::SetAcquired { token, .. } => {
            return Verdict::Granted(token);
        }
        Reply::TimedOut { .. } => AcquireError::NotAcquired(NotAcquired::TimedOut),
        Reply::Busy { .. } => AcquireError::NotAcquired(NotAcquired::Busy),
        Reply::Error { code, .. } => AcquireError::InvalidArgument(InvalidArgument::Rejected(code)),
        // The only other valid reply is Indeterminate. Treat an unexpected reply the same way.
        _ => AcquireError::Indeterminate(Unknown::Server),
    })
}

/// Why no connection is available.
pub(crate) enum NoLink {
    Closed,
    Refused(LinkError),
    Down(LinkError),
}

impl From<NoLink> for AcquireError {
    fn from(no_link: NoLink) -> Self {
        match no_link {
            NoLink::Closed => Self::NotAcquired(NotAcquired::Closed),
            NoLink::Refused(reason) => Self::InvalidArgument(InvalidArgument::Refused(reason)),
            NoLink::Down(last) => Self::NotAcquired(NotAcquired::NotConnected { last }),
        }
    }
}

impl Shared {
    /// Records which server address is the leader's, as reported by a redirect or notification.
    fn set_leader(&self, slot: u8) {
        // `SLOT_UNKNOWN` needs no special case: any out-of-range index means "leader unknown".
        let slot = usize::from(slot);
        if self.leader.swap(slot, Ordering::Relaxed) != slot {
            tracing::debug!(slot, "leader changed");
        }
    }

    /// Picks the leader's connection, or else the next healthy one round-robin. With a single
    /// server it sticks to one connection, which batches writes and preserves order
    /// (`docs/adr/0014-fewer-writes.md`).
    pub(crate) fn pick(&self) -> Option<&Link> {
        let is_healthy = |link: &Link| link.is_up() && !link.is_suspect();
        if let Some(link) = self.links.get(self.leader.load(Ordering::Relaxed))
            && is_healthy(link)
        {
            return Some(link);
        }
        let count = self.links.len();
        let first = self.cursor.load(Ordering::Relaxed);
        let round_robin = || (0..count).map(|step| first.wrapping_add(step) % count);
        let index = round_robin()
            .find(|&index| is_healthy(&self.links[index]))
            .or_else(|| round_robin().find(|&index| self.links[index].is_up()))?;
        let is_single = self.links[index].endpoint.slot.is_none();
        let next = if is_single { index } else { index + 1 };
        if next != first {
            self.cursor.store(next, Ordering::Relaxed);
        }
        Some(&self.links[index])
    }

    /// Moves later requests to the next connection, because `link` is full.
    fn switch_from(&self, link: &Link) {
        if let Some(index) = self.links.iter().position(|one| std::ptr::eq(one, link)) {
            // If `compare_exchange` fails, another task has already switched connections.
            let cursor = (Ordering::Relaxed, Ordering::Relaxed);
            let _ = self
                .cursor
                .compare_exchange(index, index + 1, cursor.0, cursor.1);
        }
    }

    /// Waits for a connection that is ready.
    pub(crate) async fn link_until(&self, deadline: Instant) -> Result<&Link, NoLink> {
        loop {
            if self.is_closing() {
                return Err(NoLink::Closed);
            }
            if let Some(link) = self.pick() {
                return Ok(link);
            }
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            if self.pick().is_some() || self.is_closing() {
                continue;
            }
            let problem = self.links[0].last_problem();
            let is_refused = |link: &Link| link.last_problem().is_refusal();
            if self.links.iter().all(is_refused) {
                return Err(NoLink::Refused(problem));
            }
            if timeout_at(deadline, changed).await.is_err() {
                return Err(NoLink::Down(self.links[0].last_problem()));
            }
        }
    }

    /// Releases a dropped ticket in the background.
    pub(crate) fn release_later(&self, keys: Keys, token: u64) {
        let now = Instant::now();
        if let Some(permit) = Permit::take(&self.budget) {
            self.send_or_retry(Job::new(keys, token, now + RELEASE_TIMEOUT, permit), now);
        }
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::Acquire)
    }

    pub(crate) fn has_stopped(&self) -> bool {
        *self.stop.borrow()
    }

    fn send_or_retry(&self, job: Job, now: Instant) {
        let unsent = match self.pick() {
            Some(link) => link.release(job, now).err(),
            None => Some(job),
        };
        if unsent.is_some() {
            self.jobs.retry(unsent.into_iter(), now);
        }
    }

    /// Half-closes every connection with an acquire in flight. Returns `true` if there was one.
    fn half_close_if_acquiring(&self) -> bool {
        let due = self.links.iter().map(Link::half_close_if_acquiring);
        // Use `fold`: `Iterator::any` would stop early and leave the remaining links open.
        due.fold(false, |any, one| any | one)
    }

    fn start_close(&self) {
        if self.is_closing.swap(true, Ordering::AcqRel) {
            return;
        }
        self.pending.close();
        self.changed.notify_waiters();
        self.jobs.wake();
        self.links.iter().for_each(Link::expire_acquires);
    }

    async fn acquire_permit(
        &self,
        ends: Instant,
    ) -> Result<tokio::sync::SemaphorePermit<'_>, NotAcquiredError> {
        if let Ok(permit) = self.pending.try_acquire() {
            return Ok(permit);
        }
        match timeout_at(ends, self.pending.acquire()).await {
            Ok(Ok(permit)) => Ok(permit),
            Ok(Err(_)) => Err(NotAcquiredError(NotAcquired::Closed)),
            Err(_) => Err(NotAcquiredError(NotAcquired::ClientFull)),
        }
    }

    fn expired(&self, link: &Link, sent: bool) -> AcquireError {
        match (sent, self.is_closing()) {
            (true, true) => AcquireError::Indeterminate(Unknown::Closed),
            (true, false) => AcquireError::Indeterminate(Unknown::NoReply),
            (false, true) => AcquireError::NotAcquired(NotAcquired::Closed),
            (false, false) => AcquireError::NotAcquired(NotAcquired::NotConnected {
                last: LinkError::Stalled {
                    address: Arc::clone(&link.endpoint.address),
                },
            }),
        }
    }

    /// Reports a finished call to the timing hook.
    pub(crate) fn report_timing(&self, outcome: Outcome, began: Instant) {
        if let Some(Hook(hook)) = &self.settings.on_timing {
            hook(outcome, began.elapsed());
        }
    }

    fn warn_once(&self, times: &Times) {
        let wait = Duration::from_secs(u64::from(times.wait_s));
        if times.lease() < wait + times.min_work && !self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                wait_s = times.wait_s,
                lease_s = times.lease_s,
                min_work = ?times.min_work,
                "the lease is shorter than wait + min_work; grants after a long wait will fail \
                 with LeaseTooShort"
            );
        }
    }
}

struct NotAcquiredError(NotAcquired);

impl From<NotAcquiredError> for AcquireError {
    fn from(error: NotAcquiredError) -> Self {
        Self::NotAcquired(error.0)
    }
}

/// The background task that retries releases and completes the client's shutdown.
async fn run_releases(shared: Arc<Shared>) {
    let mut close_by = None;
    loop {
        let now = Instant::now();
        let (due, mut next) = shared.jobs.take_due(now);
        for job in due {
            if job.retry_until <= now {
                shared.budget.count_dropped();
                tracing::warn!(keys = %job.keys, token = job.token, "a release was not acknowledged; the lock may stay held until its lease \
                     expires");
            } else {
                shared.send_or_retry(job, now);
            }
        }
        if shared.is_closing() {
            let close_by = *close_by.get_or_insert(now + RELEASE_TIMEOUT);
            // Wait for pending releases before half-closing the connections, since nothing can be
            // sent afterwards.
            let is_done = shared.budget.used() == 0
                && !shared.half_close_if_acquiring()
                // Recheck for pending releases: a grant for a canceled acquire may just have queued
                // one.
                && shared.budget.used() == 0;
            if is_done || now >= close_by {
                let _ = shared.stop.send_replace(true);
                return;
            }
            let soon = now + crate::limits::SWEEP_INTERVAL;
            next = Some(next.map_or(soon, |next| next.min(soon)));
        }
        shared.jobs.changed(next).await;
    }
}
