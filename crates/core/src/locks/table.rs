//! The lock table's state and entry points.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use super::acquire::GrantToRelease;
use super::capture::Capture;
use super::collections::wheel::{NIL, TimerWheel};
use super::commit_times::Backdating;
use super::dismissals::Dismissals;
use super::entry::Locks;
use super::handoff::Backlog;
use super::holder::{Removal, Stage};
use super::holders::Counted;
use super::limits::{COUNT_MAX, TableLimits};
use super::pending::{Pending, PendingRequests, Phase, RequestQueue};
use super::positions::Positions;
use super::queues::QueueIndex;
use super::regrants::RegrantWindows;
use super::reservations::SetMessage;
use super::set_requests::SetRequests;
use super::sets::HeldSets;
use super::types::outputs::{LockReply, Outputs, Sharding};
use super::types::request::{Operation, Origin, Request, Scope};
use super::types::stats::{GrantView, LockState, LockView, TableStats};

/// Upper bound of the lock capacity allocated up front.
const PREALLOCATED_LOCKS_MAX: usize = 1 << 20;
/// Upper bound of the request capacity allocated up front.
const PREALLOCATED_REQUESTS_MAX: usize = 1 << 17;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// The node is a follower or is recovering. The table applies committed entries, but rejects
    /// client requests with NotActive.
    Following,
    /// The node is the leader and ready.
    Serving,
    /// Graceful shutdown: releases still work, but acquires and expiries have stopped.
    Stopping,
}

/// The lock table of one shard.
///
/// Until [`LockTable::set_ready`] is called, a new table applies entries but rejects requests.
/// Times are monotonic milliseconds. If the caller's time goes backwards, the table keeps the
/// latest time it has seen.
pub struct LockTable {
    pub(super) limits: TableLimits,
    pub(super) role: Role,
    pub(super) now_ms: u64,
    pub(super) ready_ms: u64,
    pub(super) applied_token: u64,
    /// Sum of the hashes of the locks held.
    pub(super) state_sum: u128,
    pub(super) locks: Locks,
    pub(super) requests: PendingRequests,
    /// The lock of each single-key command in flight, oldest first. It saves the hash lookup when the command
    /// commits, but is only a hint: a later command can be dropped before an earlier one commits.
    pub(super) proposed: VecDeque<u32>,
    pub(super) queues: QueueIndex,
    /// By holder, the releases that arrived while its Release or Expire was in flight.
    pub(super) duplicates: BTreeMap<u32, RequestQueue>,
    pub(super) backlog: Backlog,
    pub(super) regrants: RegrantWindows,
    pub(super) dismissals: Dismissals,
    pub(super) positions: Positions,
    /// See [`LockTable::begin_grace`].
    pub(super) in_grace: bool,
    /// Deadlines of requests.
    pub(super) waits: TimerWheel,
    /// Lease timers.
    pub(super) leases: TimerWheel,
    pub(super) sets: HeldSets,
    pub(super) set_requests: SetRequests,
    /// Queued key set messages with their destination shard, which may be this one.
    pub(super) set_messages: VecDeque<(u16, SetMessage)>,
    /// Key set messages that arrived before this table became ready, or in its grace period.
    pub(super) deferred: Vec<SetMessage>,
    pub(super) sharding: Sharding,
    /// Some gauges are left at zero here and computed by [`LockTable::stats`].
    pub(super) stats: TableStats,
    /// A sequence number that increases each time the table starts copying its locks for a
    /// snapshot.
    pub(super) epoch: u32,
    pub(super) capture: Option<Capture>,
    pub(super) backdating: Option<Backdating>,
}

impl LockTable {
    /// Creates an empty table.
    ///
    /// # Panics
    /// If a limit is out of range (see [`TableLimits`]).
    pub fn new(limits: TableLimits, now_ms: u64) -> Self {
        limits.assert_valid();
        let locks = limits.locks_total.min(PREALLOCATED_LOCKS_MAX);
        let requests = limits.waiters_total.min(PREALLOCATED_REQUESTS_MAX);
        Self {
            role: Role::Following,
            now_ms,
            ready_ms: now_ms,
            applied_token: 0,
            state_sum: 0,
            locks: Locks::with_capacity(locks),
            requests: PendingRequests::with_capacity(requests, limits.origin_seed),
            proposed: VecDeque::new(),
            queues: QueueIndex::new(limits.origin_seed),
            regrants: RegrantWindows::default(),
            dismissals: Dismissals::default(),
            positions: Positions::default(),
            duplicates: BTreeMap::new(),
            backlog: Backlog::default(),
            in_grace: false,
            waits: TimerWheel::new(now_ms),
            leases: TimerWheel::new(now_ms),
            sets: HeldSets::new(now_ms),
            set_requests: SetRequests::default(),
            set_messages: VecDeque::new(),
            deferred: Vec::new(),
            sharding: Sharding::ALONE,
            stats: TableStats::default(),
            epoch: 0,
            capture: None,
            backdating: None,
            limits,
        }
    }

    /// Configures an empty table as one shard of several.
    #[must_use]
    pub fn of(self, sharding: Sharding) -> Self {
        Self { sharding, ..self }
    }

    /// Clears the table before a snapshot is restored. Call it only after stepping down and
    /// resolving all proposals. Pending requests get Indeterminate.
    pub fn reset(&mut self, now_ms: u64, out: &mut Outputs) {
        self.observe(now_ms);
        self.abandon_sets(out);
        for request in self.requests.ids() {
            self.detach(request);
            match self.requests.get(request).is_reservation() {
                true => _ = self.requests.remove(request),
                false => self.reply_and_remove(request, LockReply::Indeterminate, out),
            }
        }
        let mut fresh = Self::new(self.limits.clone(), self.now_ms).of(self.sharding);
        fresh.set_quotas(self.locks.quotas.replace(BTreeMap::new()));
        // Keep the request counter across the reset, so that a late message about an old request
        // cannot be mistaken for one about a new request.
        let set_requests = self.set_requests.renewed();
        *self = Self {
            set_requests,
            ..fresh
        };
    }

    /// Starts or resumes accepting requests. The next [`LockTable::advance`] expires overdue
    /// leases.
    pub fn set_ready(&mut self, now_ms: u64) {
        self.ready_ms = self.observe(now_ms);
        self.role = Role::Serving;
        self.requeue_deferred();
    }

    /// Keeps key sets from reserving any but their first key until [`LockTable::end_grace`], so
    /// that they cannot overtake the waiters that are about to resume on the other keys.
    pub fn begin_grace(&mut self) {
        self.in_grace = true;
    }

    /// Lets key sets reserve their remaining keys.
    pub fn end_grace(&mut self, out: &mut Outputs) {
        self.flush_set_messages(out);
        self.requeue_deferred();
        self.flush_set_messages(out);
    }

    fn requeue_deferred(&mut self) {
        self.in_grace = false;
        let shard = self.sharding.shard;
        self.set_messages
            .extend(self.deferred.drain(..).map(|message| (shard, message)));
    }

    /// Begins a graceful shutdown. Waiters and new acquires get NotActive, and leases stop
    /// expiring. Releases and in-flight commands continue; see [`LockTable::is_quiet`]. Does
    /// nothing on a follower.
    pub fn stop_acquires(&mut self, now_ms: u64, out: &mut Outputs) {
        self.observe(now_ms);
        if self.role == Role::Following {
            return;
        }
        self.role = Role::Stopping;
        // Collect the IDs because the loop mutates `self.locks`. Shutdown is rare, so allocating is
        // fine.
        let locks: Vec<u32> = self.locks.ids().collect();
        for lock in locks {
            while let Some(waiter) = self.locks.get(lock).waiters.head() {
                self.refuse_waiter(waiter, LockReply::NotActive, out);
            }
        }
        self.stop_sets(out);
        self.flush_set_messages(out);
    }

    /// Executes a request whose key, or first key, this table owns.
    ///
    /// In a cluster, the caller must first complete ReadIndex for a Cancel, and for the release of a
    /// token above [`LockTable::applied_token`], because a newer leader may have made the grant.
    ///
    /// # Panics
    /// If a key, the wait or the lease is out of range. The caller validates requests.
    pub fn execute(&mut self, now_ms: u64, request: &Request<'_>, out: &mut Outputs) {
        self.observe(now_ms);
        match request.operation {
            Operation::Acquire { waiter, lease_s } => match request.key_set() {
                Some(keys) => self.acquire_set(request, keys, waiter, lease_s, out),
                None => {
                    self.acquire(request, waiter, lease_s, out);
                    self.flush_set_messages(out);
                }
            },
            Operation::Release { token } => match request.key_set() {
                Some(keys) => self.release_set(request, keys, token, out),
                None if request.scope == Scope::FirstKey => self.release_grant(request, token, out),
                None => self.release(request, token, out),
            },
            Operation::Cancel { .. } if self.is_superseded(request) => {
                self.reply(request.origin, LockReply::Stale, out)
            }
            Operation::Cancel { owner, .. } => {
                match self.cancel(now_ms, owner, request.key_hash, &request.key, out) {
                    GrantToRelease::None => self.reply(request.origin, LockReply::NotFound, out),
                    GrantToRelease::InFlight => {
                        self.reply(request.origin, LockReply::Indeterminate, out)
                    }
                    GrantToRelease::Held(token) => self.release_grant(request, token, out),
                }
            }
        }
    }

    /// Removes a waiter whose client has disconnected, without a reply, and returns whether there was one. A
    /// request whose command is in flight may still get its reply: see [`LockTable::undelivered`].
    pub fn disconnect(&mut self, now_ms: u64, origin: Origin) -> bool {
        self.observe(now_ms);
        let Some(waiter) = self.requests.find_waiter(&origin) else {
            return self.disconnect_set(&origin);
        };
        let lock = self.requests.get(waiter).parent;
        self.dequeue(lock, waiter);
        self.requests.remove(waiter);
        self.settle_later(lock);
        self.stats.disconnected += 1;
        true
    }

    /// Whether no proposals, key set requests or key set messages are pending.
    pub fn is_quiet(&self) -> bool {
        self.stats.in_flight == 0 && self.set_requests.is_empty() && self.set_messages.is_empty()
    }

    /// The duplicate releases, and the keys of key set releases, that have no reply yet.
    pub fn releases_waiting(&self) -> usize {
        self.stats.duplicate_releases as usize + self.set_requests.release_keys
    }

    /// The token of the last entry applied here; 0 before the first.
    pub fn applied_token(&self) -> u64 {
        self.applied_token
    }

    /// The wrapping sum of the hashes of all held locks (key, token, lease, attempt, credential and mode).
    /// The total over a node's shards does not depend on how keys are distributed.
    pub fn state_sum(&self) -> u128 {
        self.state_sum
    }

    /// Gauges and counters.
    pub fn stats(&self) -> TableStats {
        TableStats {
            locks: self.locks.len() as u64,
            requests: (self.requests.len() + self.set_requests.len()) as u64,
            timers: (self.waits.armed()
                + self.leases.armed()
                + self.sets.armed()
                + self.set_requests.timers()) as u64,
            ..self.stats
        }
    }

    /// Iterates over all locks in a deterministic order.
    pub fn locks(&self, now_ms: u64) -> impl Iterator<Item = LockView<'_>> {
        self.locks
            .ids()
            .map(move |lock| self.lock_view(lock, now_ms))
    }

    /// Iterates over the locks in a range of slab indexes, for incremental scans.
    pub fn locks_at(
        &self,
        now_ms: u64,
        range: Range<u32>,
    ) -> impl Iterator<Item = (u32, LockView<'_>)> {
        let ids = range.start..range.end.min(self.locks.index_bound());
        ids.filter(|&id| self.locks.lookup(id).is_some())
            .map(move |id| (id, self.lock_view(id, now_ms)))
    }

    /// An exclusive upper bound of the indexes for [`LockTable::locks_at`].
    pub fn index_bound(&self) -> u32 {
        self.locks.index_bound()
    }

    /// The grants in a range of holder indexes that are not being removed, for incremental scans. A key
    /// set is listed once, by the table of its first key. Also returns whether higher indexes remain.
    pub fn grants_at(&self, range: Range<u32>) -> (impl Iterator<Item = GrantView<'_>>, bool) {
        let end = range.end.min(self.locks.holder_bound);
        let grants = (range.start..end).filter_map(|id| {
            let holder = self
                .locks
                .lookup_holder(id)
                .filter(|it| it.stage == Stage::Held)?;
            let (key, set) = (self.locks.key_of(id), self.sets.keys_of(holder.token));
            let is_first = set.is_some_and(|keys| keys.first() == key);
            (is_first || !holder.is_set_member).then_some(GrantView {
                key,
                set,
                token: holder.token,
                credential: holder.credential,
            })
        });
        (grants, end < self.locks.holder_bound)
    }

    /// Looks up one lock. Returns `None` if the key is unused.
    pub fn lock(&self, now_ms: u64, key_hash: u64, key: &[u8]) -> Option<LockView<'_>> {
        let id = self.locks.find(key_hash, key)?;
        Some(self.lock_view(id, now_ms))
    }

    /// The key's holders, oldest first.
    pub fn holders(
        &self,
        now_ms: u64,
        key_hash: u64,
        key: &[u8],
    ) -> impl Iterator<Item = LockView<'_>> + use<'_> {
        self.locks
            .find(key_hash, key)
            .into_iter()
            .flat_map(move |lock| {
                self.locks
                    .held(lock)
                    .map(move |id| self.view(lock, Some(id), now_ms))
            })
    }

    fn lock_view(&self, lock: u32, now_ms: u64) -> LockView<'_> {
        self.view(lock, self.locks.held(lock).next(), now_ms)
    }

    fn view(&self, id: u32, holder: Option<u32>, now_ms: u64) -> LockView<'_> {
        let (lock, holder) = (self.locks.get(id), holder.map(|id| self.locks.holder(id)));
        let (incoming, incoming_limit) = self.locks.count(id, Counted::INCOMING);
        let (next, now_ms) = (incoming > 0, now_ms.max(self.now_ms));
        let held_for_ms = holder.map_or(0, |it| now_ms.saturating_add_signed(-it.granted_ms));
        let lease_ms = holder.map_or(0, |it| it.lease_ms);
        LockView {
            key: &lock.key,
            key_hash: lock.key_hash,
            holders: self.locks.count(id, Counted::APPLIED).0,
            incoming,
            max_holders: holder
                .map(|it| it.max_holders)
                .or(next.then_some(incoming_limit))
                .unwrap_or_default(),
            token: holder.map(|it| it.token),
            attempt: holder.and_then(|it| it.attempt),
            credential: holder.map_or(0, |it| it.credential),
            lease_ms,
            lease_left_ms: u64::from(lease_ms).saturating_sub(held_for_ms),
            held_for_ms,
            waiters: lock.waiters.len(),
            state: match holder.map(|it| it.stage) {
                None if next => LockState::Granting,
                Some(Stage::Held) => LockState::Held,
                Some(Stage::Removing(Removal::Expire)) => LockState::Expiring { next },
                _ => LockState::Releasing { next },
            },
        }
    }
}

impl LockTable {
    /// Advances the timer wheels and returns the table's current time.
    pub(super) fn observe(&mut self, now_ms: u64) -> u64 {
        if now_ms > self.now_ms {
            self.now_ms = now_ms;
            self.waits.advance_to(&mut self.requests, now_ms);
            self.leases.advance_to(&mut self.locks, now_ms);
            self.sets.advance_to(now_ms);
        }
        self.now_ms
    }

    /// Unlinks a request and cancels its timer. A command that was already proposed for it can still
    /// commit. If it was queued, returns its lock, whose next waiter may have become admissible.
    pub(super) fn detach(&mut self, request: u32) -> Option<u32> {
        self.waits.cancel(&mut self.requests, request);
        let Pending { parent, phase, .. } = *self.requests.get(request);
        match phase {
            Phase::Queued => self.dequeue(parent, request),
            Phase::Granting | Phase::Releasing => self.locks.holder_mut(parent).request = NIL,
            Phase::Duplicate => {
                self.stats.duplicate_releases -= 1;
                let duplicates = self.duplicates.get_mut(&parent)?;
                duplicates.remove(&mut self.requests, request);
                if duplicates.is_empty() {
                    self.duplicates.remove(&parent);
                }
            }
        }
        (phase == Phase::Queued).then_some(parent)
    }

    pub(super) fn reply_and_remove(&mut self, request: u32, reply: LockReply, out: &mut Outputs) {
        let origin = self.requests.remove(request);
        self.reply(origin, reply, out);
    }

    pub(super) fn reply(&mut self, origin: Origin, reply: LockReply, out: &mut Outputs) {
        let counter = match reply {
            LockReply::Queued { .. } | LockReply::Stale | LockReply::Dismissed { .. } => {
                return out.replies.push((origin, reply));
            }
            LockReply::Acquired { .. } => &mut self.stats.acquired,
            LockReply::Released => &mut self.stats.released,
            LockReply::NotFound => &mut self.stats.not_found,
            LockReply::TimedOut => &mut self.stats.timed_out,
            LockReply::Busy(_) => &mut self.stats.busy,
            LockReply::Indeterminate => &mut self.stats.indeterminate,
            LockReply::NotActive | LockReply::Moved(_) => &mut self.stats.not_active,
            LockReply::GroupMismatch => &mut self.stats.group_mismatch,
        };
        *counter += 1;
        out.replies.push((origin, reply));
    }
}

const _: () = assert!(COUNT_MAX < NIL as usize);
