//! The client's decisions, without sockets, clocks or threads.
//!
//! [`Client`](crate::Client) drives a [`Core`] with tokio. Use this module directly to write a
//! driver for another runtime or a simulator. After every input, a driver must:
//!
//! 1. write the output of [`Core::transmit`] to each connection that can take it;
//! 2. handle every [`Core::poll_event`];
//! 3. arrange to call [`Core::handle_timeout`] at [`Core::next_timeout`].
//!
//! Before `handle_timeout`, it transmits what it can, and reports unread bytes with [`Core::behind`].
//! It also performs the handshake, paces positions, and checks `min_work` when the caller takes a grant.
#![doc = include_str!("states.md")]

mod backoff;
#[doc(hidden)]
pub mod bug;
mod call;
mod discovery;
mod id_map;
mod link;
mod receive;
mod room;
#[cfg(test)]
mod tests;
mod transmit;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

pub use ticketing_protocol::extension::{ClientId, Dismissal, Reason};
use ticketing_protocol::extension::{Modes, RoomReply, Sequence};
pub use ticketing_protocol::handshake::Mode;
use ticketing_protocol::limits::VOTERS_MAX;

use self::call::{Acquire, Call, Kind, ReadyQueue};
pub(crate) use self::id_map::IdMap;
use self::link::Link;
use crate::error::{
    AcquireError, InvalidArgument, LinkError, NotAcquired, ReleaseError, Unconfirmed, Unknown,
};
pub use crate::key::Keys;
use crate::limits::{RELEASE_TIMEOUT, RELEASES_MAX};
use crate::{AcquireOptions, NamedAttempt, Released, RoomError, Stats};

/// A reading of the client's monotonic clock, from any origin.
pub type Time = Duration;
/// Identifies an acquire or release. An acquire's call id is also its acquire id on the wire.
pub type CallId = u64;

const NEVER: Time = Time::MAX;

/// The settings of a [`Core`].
#[derive(Clone, Debug)]
pub struct Config {
    /// Must differ for every core.
    pub client_id: ClientId,
    /// The name shown to operators: at most 64 bytes of printable ASCII.
    pub name: String,
    /// Whether the addresses lead to one server or to a cluster.
    pub mode: Mode,
    /// The addresses of the first links, at least one. In a cluster, any of its nodes in any order.
    pub addresses: Vec<Arc<str>>,
    /// How a lost reply is handled.
    pub recovery: Recovery,
    /// How long a connection with outstanding requests may stay silent.
    pub silence_timeout: Duration,
    /// Seeds the reconnect jitter.
    pub seed: u64,
}

/// The reaction to a sent acquire that gets no definite reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recovery {
    /// `resume = true`: send another attempt within the remaining wait.
    Resume,
    /// `resume = false`: report Indeterminate and send Cancel.
    Cancel,
    /// Report Indeterminate, and do not use the protocol extension at all. For benchmarks only.
    PlainV3,
}

/// An output of the core.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// Connect this link to the address and authenticate, then call [`Core::connected`] or
    /// [`Core::disconnected`]. Discovery adds links beyond the configured ones.
    Connect(usize, Arc<str>),
    /// The link is ready for requests.
    Up(usize),
    /// The link is down. Close its socket if that is still open.
    Down(usize, LinkError),
    /// An acquire is in the wait queue. Repeated after each resume, and as it moves if it has
    /// [position updates](AcquireOptions::position_updates).
    Queued(CallId, QueuePosition),
    /// An acquire has ended. A grant must be passed to [`Core::release`] eventually.
    Acquired(CallId, Result<Grant, AcquireError>),
    /// A release has ended. Also reported for the releases that the core starts itself.
    Released(CallId, Result<Released, ReleaseError>),
    /// A gateway's request for a waiting room has ended.
    #[doc(hidden)]
    Room(CallId, Result<RoomReply, RoomError>),
    /// The core has stopped. Close all sockets.
    Stopped,
}

/// A waiter's position in the wait queue. A key set's is in that of the key that it waits for now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueuePosition {
    /// The number of waiters ahead.
    pub ahead: u32,
    /// From the key's recent grant rate. `None` until the leader has granted the key to a waiter.
    pub estimated_wait: Option<Duration>,
    /// Orders the waiters of one key, also across leader changes.
    pub sequence: Sequence,
    /// The number of the attempt that joined the queue, from 1.
    pub attempt: u32,
}

/// An accepted grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The fencing token.
    pub token: u64,
    /// Identifies the fencing domain of the server that made the grant.
    pub cluster_id: [u8; 16],
    /// The earliest time at which the lease can expire. It may have passed already.
    pub valid_until: Time,
    /// The number of the granted attempt, from 1.
    pub attempt: u32,
    /// The acquire's first position, if it had to wait.
    pub position: Option<QueuePosition>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lifecycle {
    Open,
    Closing { until: Time },
    Stopped,
}

/// The state machine of one client.
#[derive(Debug)]
pub struct Core {
    config: Config,
    lifecycle: Lifecycle,
    links: Vec<Link>,
    /// The advertised address of each slot.
    advertised: [Option<Arc<str>>; VOTERS_MAX as usize],
    /// The slot of the presumed leader.
    leader: Option<u8>,
    /// Whether the last reply since the last leader notice said that no leader is known.
    is_leaderless: bool,
    /// The highest term whose leader was announced.
    term: u64,
    /// Counts leader notices, to recognize a redirect that is older than the last one.
    notices: u64,
    /// The first link to try while the leader is unknown or unreachable.
    fallback: usize,
    calls: IdMap<Call>,
    /// How many of the calls are acquires.
    acquires: usize,
    /// How many of the calls are for waiting rooms.
    room_calls: usize,
    /// Acquires, and requests for waiting rooms.
    ready_acquires: ReadyQueue,
    /// Releases and Cancels.
    ready_releases: ReadyQueue,
    /// The last call id or request id.
    last_id: u64,
    /// When to check the calls' timers next.
    sweep_at: Time,
    events: VecDeque<Event>,
    rng: fastrand::Rng,
    stats: Stats,
}

impl Core {
    /// Creates a core, whose first events connect every link.
    pub fn new(config: Config) -> Self {
        assert!(!config.addresses.is_empty(), "a client needs an address");
        Self {
            lifecycle: Lifecycle::Open,
            links: config.addresses.iter().map(Link::new).collect(),
            advertised: Default::default(),
            leader: None,
            is_leaderless: false,
            term: 0,
            notices: 0,
            fallback: 0,
            calls: IdMap::default(),
            acquires: 0,
            room_calls: 0,
            ready_acquires: BTreeSet::new(),
            ready_releases: BTreeSet::new(),
            last_id: 0,
            sweep_at: NEVER,
            events: (0..)
                .zip(&config.addresses)
                .map(|(link, address)| Event::Connect(link, Arc::clone(address)))
                .collect(),
            rng: fastrand::Rng::with_seed(config.seed),
            stats: Stats::default(),
            config,
        }
    }

    /// Starts an acquire, whose wait counts from `called_at`. It ends with [`Event::Acquired`]. The
    /// driver limits the number of concurrent acquires.
    ///
    /// # Errors
    /// The options are invalid, the core is closed, or every server rejects this client.
    pub fn acquire(
        &mut self,
        called_at: Time,
        keys: Keys,
        options: AcquireOptions,
    ) -> Result<CallId, AcquireError> {
        let lease_s = options.checked_lease_s()?;
        let (max_holders, dismissible) = (options.max_holders()?, options.dismissible);
        if !self.is_extended()
            && (dismissible
                || options.named.is_some()
                || keys.modes(max_holders) != Modes::EXCLUSIVE)
        {
            return Err(InvalidArgument::NeedsExtension.into());
        }
        if self.is_closed() {
            return Err(AcquireError::NotAcquired(NotAcquired::Closed));
        }
        if self.is_refused() {
            return Err(InvalidArgument::Refused(self.problem()).into());
        }
        let kind = Kind::Acquire(Acquire {
            lease_s,
            max_holders,
            dismissible,
            watches_position: self.is_extended() && options.watches_position == Some(true),
            wait_until: (!options.wait.is_zero()).then(|| called_at + options.wait),
            position: None,
        });
        self.acquires += 1;
        let (send_by, reply_by) = (
            called_at + options.send_window(),
            called_at + options.timeout(),
        );
        Ok(self.start(Call::new(keys, kind, send_by, reply_by).named(options.named)))
    }

    /// Ends an acquire without an event. Returns `false` if it has ended already, in which case its
    /// [`Event::Acquired`] stands.
    pub fn cancel(&mut self, id: CallId) -> bool {
        let is_pending = self.calls.get(&id).is_some_and(Call::is_acquire);
        if is_pending {
            self.stats.cancelled += 1;
            self.abandon_acquire(id);
        }
        is_pending
    }

    /// Starts the release of a nonzero `token`. It ends with [`Event::Released`].
    ///
    /// # Errors
    /// Too many releases are pending, or the core has stopped.
    pub fn release(&mut self, now: Time, keys: Keys, token: u64) -> Result<CallId, Unconfirmed> {
        self.start_release(
            now,
            keys,
            Kind::Release {
                token,
                dismissal: None,
            },
            None,
        )
    }

    /// Like [`release`](Self::release), with a dismissal, which must select some of `keys`.
    ///
    /// # Errors
    /// As for `release`, or the core does not use the protocol extension.
    pub fn release_and_dismiss(
        &mut self,
        now: Time,
        keys: Keys,
        token: u64,
        dismissal: Dismissal,
    ) -> Result<CallId, ReleaseError> {
        if !self.is_extended() {
            return Err(InvalidArgument::NeedsExtension.into());
        }
        let dismissal = Some(Box::new(dismissal));
        self.start_release(now, keys, Kind::Release { token, dismissal }, None)
            .map_err(ReleaseError::Unconfirmed)
    }

    /// Starts a caller's Cancel of a named acquire. It ends with [`Event::Released`].
    #[doc(hidden)]
    pub fn cancel_named(
        &mut self,
        now: Time,
        keys: Keys,
        attempt: NamedAttempt,
    ) -> Result<CallId, Unconfirmed> {
        self.start_release(now, keys, Kind::CancelNamed, Some(attempt))
    }

    fn start_release(
        &mut self,
        now: Time,
        keys: Keys,
        kind: Kind,
        named: Option<NamedAttempt>,
    ) -> Result<CallId, Unconfirmed> {
        if self.is_stopped() {
            return Err(Unconfirmed::Closed);
        }
        if self.releases_pending() >= RELEASES_MAX {
            return Err(Unconfirmed::QueueFull);
        }
        let deadline = now + RELEASE_TIMEOUT;
        Ok(self.start(Call::new(keys, kind, deadline, deadline).named(named)))
    }

    /// Like [`release`](Self::release), but only counts a failure to start.
    pub fn release_in_background(&mut self, now: Time, keys: Keys, token: u64) {
        self.release_or_count(now, keys, token);
    }

    pub(crate) fn release_or_count(&mut self, now: Time, keys: Keys, token: u64) -> Option<CallId> {
        let id = self.release(now, keys, token).ok();
        self.stats.releases_dropped += u64::from(id.is_none());
        id
    }

    /// Fails all acquires, and stops once releases and Cancels have ended, or after 5 s.
    pub fn close(&mut self, now: Time) {
        if !self.is_closed() {
            self.lifecycle = Lifecycle::Closing {
                until: now + RELEASE_TIMEOUT,
            };
            for id in self.select(|it| it.is_acquire() || it.is_room()) {
                self.give_up(id, Unknown::Closed);
            }
        }
    }

    /// Fails all calls and stops immediately.
    pub fn stop(&mut self, now: Time) {
        if self.is_stopped() {
            return;
        }
        self.close(now);
        self.lifecycle = Lifecycle::Stopped;
        for id in self.select(|_| true) {
            self.give_up(id, Unknown::Closed);
        }
        for link in 0..self.links.len() {
            let address = self.address(link);
            self.disconnected(now, link, LinkError::Closed { address });
        }
        self.events.push_back(Event::Stopped);
    }

    /// Takes the next output.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// When to call [`handle_timeout`](Self::handle_timeout). The time may have passed already.
    pub fn next_timeout(&self) -> Option<Time> {
        let links = (0..self.links.len()).map(|link| self.link_timeout(link));
        let next = links.fold(self.sweep_at.min(self.stop_at()), Time::min);
        (next != NEVER && !self.is_stopped()).then_some(next)
    }

    /// Runs the timers that are due. Calling it early is harmless.
    pub fn handle_timeout(&mut self, now: Time) {
        if self.stop_at() <= now {
            return self.stop(now);
        }
        for link in 0..self.links.len() {
            self.handle_link_timeout(now, link);
        }
        if self.sweep_at <= now {
            self.sweep(now);
        }
    }

    /// Whether new acquires are rejected, after `close` or `stop`.
    pub fn is_closed(&self) -> bool {
        self.lifecycle != Lifecycle::Open
    }

    /// Whether the core has stopped.
    pub fn is_stopped(&self) -> bool {
        self.lifecycle == Lifecycle::Stopped
    }

    /// Returns the counters and gauges, in time linear in the number of calls.
    pub fn stats(&self) -> Stats {
        let requests: usize = self.links.iter().map(|link| link.requests.len()).sum();
        let awaited = self.calls.values().filter_map(Call::sent_on).count();
        Stats {
            links_up: self.links.iter().filter(|link| link.is_up()).count(),
            in_flight: self.calls.len() + requests - awaited,
            in_flight_abandoned: requests - awaited,
            releases_pending: self.releases_pending(),
            ..self.stats
        }
    }

    fn stop_at(&self) -> Time {
        match self.lifecycle {
            Lifecycle::Open => NEVER,
            Lifecycle::Closing { until } if !self.calls.is_empty() => until,
            _ => Time::ZERO,
        }
    }

    fn releases_pending(&self) -> usize {
        self.calls.len() - self.acquires - self.room_calls
    }

    fn is_extended(&self) -> bool {
        self.config.recovery != Recovery::PlainV3
    }
}
