//! The lock table's state and its single-key releases.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use super::acquire::Remaining;
use super::capture::Capture;
use super::command::Command;
use super::commit_times::Backdating;
use super::entry::{Lock, Locks, PendingGrant, Removal};
use super::limits::{
    COUNT_MAX, PREALLOCATED_LOCKS_MAX, PREALLOCATED_REQUESTS_MAX, RELEASE_REPLY_MS, TableLimits,
};
use super::owner::Attempt;
use super::pending::{Pending, PendingRequests, Phase};
use super::queues::QueueIndex;
use super::request::{Operation, Origin, Request, Scope};
use super::reservations::SetMessage;
use super::set_requests::SetRequests;
use super::sets::HeldSets;
use super::stats::{LockState, LockView, TableStats};
use super::types::{GrantRef, LockReply, Outputs, Sharding};
use super::wheel::{NIL, TimerWheel};
use crate::bug;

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
    pub(super) queues: QueueIndex,
    /// The attempts of the in-flight Grants that are [`PendingGrant::Abandoned`], by lock.
    pub(super) abandoned: BTreeMap<u32, Attempt>,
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
            queues: QueueIndex::new(),
            abandoned: BTreeMap::new(),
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
    /// resolving all proposals. Remaining requests get Indeterminate.
    pub fn reset(&mut self, now_ms: u64, out: &mut Outputs) {
        self.observe(now_ms);
        self.abandon_sets(out);
        for request in self.requests.ids() {
            self.detach(request);
            match self.requests.get(request).is_reservation() {
                true => drop(self.remove_request(request)),
                false => self.reply_and_remove(request, LockReply::Indeterminate, out),
            }
        }
        let fresh = Self::new(self.limits.clone(), self.now_ms).of(self.sharding);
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
                self.dequeue(lock, waiter);
                match self.requests.get(waiter).origin {
                    Origin::Reservation(reservation) => {
                        self.remove_request(waiter);
                        self.refuse_reservation(reservation, LockReply::NotActive);
                    }
                    _ => self.reply_and_remove(waiter, LockReply::NotActive, out),
                }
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
                None => self.acquire(request, waiter, lease_s, out),
            },
            Operation::Release { token } => match request.key_set() {
                Some(keys) => self.release_set(request, keys, token, out),
                None if request.scope == Scope::FirstKey => self.release_grant(request, token, out),
                None => self.release(request, token, out),
            },
            Operation::Cancel { owner } => {
                match self.cancel(now_ms, owner, request.key_hash, &request.key, out) {
                    Remaining::Nothing => self.reply(request.origin, LockReply::NotFound, out),
                    Remaining::InFlight => {
                        self.reply(request.origin, LockReply::Indeterminate, out)
                    }
                    Remaining::Held(token) => self.release_grant(request, token, out),
                }
            }
        }
    }

    pub(super) fn release(&mut self, request: &Request<'_>, token: u64, out: &mut Outputs) {
        let (origin, key_hash, key) = (request.origin, request.key_hash, &*request.key);
        if self.role == Role::Following {
            return self.reply(origin, LockReply::NotActive, out);
        }
        let current = self.locks.find(key_hash, key).filter(|&lock| {
            let lock = self.locks.get(lock);
            lock.is_released_by(token)
        });
        // NotFound is safe even for a token above `applied_token`, since no acknowledged grant can
        // still be unapplied: a single node applies before replying, and a cluster leader has done
        // a ReadIndex before this call.
        let Some(lock) = current else {
            return self.reply(origin, LockReply::NotFound, out);
        };
        if self.locks.get(lock).is_set_member && !bug::ReleasesPartOfSet.injected() {
            return self.reply(origin, LockReply::GroupMismatch, out);
        }
        let deadline_ms = request
            .arrived_ms
            .min(self.now_ms)
            .saturating_add(RELEASE_REPLY_MS);
        if self.locks.get(lock).removal == Removal::None {
            let request = self
                .requests
                .insert(Pending::new(origin, lock, Phase::Releasing));
            self.waits.arm(&mut self.requests, request, deadline_ms);
            self.propose_removal(lock, Removal::Release, request, out);
            self.flush_set_messages(out);
        } else if self.stats.duplicate_releases >= self.limits.duplicate_releases as u64 {
            // Too many duplicate releases are waiting. Indeterminate is safe, because retrying a
            // release is harmless.
            self.stats.duplicate_releases_refused += 1;
            self.reply(origin, LockReply::Indeterminate, out);
        } else {
            let request = self
                .requests
                .insert(Pending::new(origin, lock, Phase::Duplicate));
            self.waits.arm(&mut self.requests, request, deadline_ms);
            self.locks
                .get_mut(lock)
                .duplicates
                .push_back(&mut self.requests, request);
            self.stats.duplicate_releases += 1;
        }
    }

    /// Cancels a pending request whose client has disconnected. It gets no reply, and its in-flight
    /// Grant is released once applied.
    pub fn disconnect(&mut self, now_ms: u64, origin: Origin) {
        self.observe(now_ms);
        while let Some(request) = self.requests.find(&origin) {
            self.detach(request);
            self.remove_request(request);
            self.stats.disconnected += 1;
        }
        self.disconnect_set(&origin);
    }

    /// Releases a lock whose Acquired reply could not be sent, unless that grant has already ended.
    pub fn undelivered(&mut self, now_ms: u64, grant: GrantRef, out: &mut Outputs) {
        self.observe(now_ms);
        let Some(slot) = grant.slot else {
            return self.undelivered_set(grant.token, out);
        };
        let current = self
            .locks
            .lookup(slot)
            .is_some_and(|lock| lock.is_released_by(grant.token) && lock.removal == Removal::None);
        if current && self.role == Role::Following {
            self.stats.grants_abandoned += 1;
            self.orphan(slot, out);
        } else if current {
            self.stats.grants_abandoned += 1;
            self.propose_removal(slot, Removal::Release, NIL, out);
            self.flush_set_messages(out);
        }
    }

    /// Whether no proposals, key set requests or key set messages are pending.
    pub fn is_quiet(&self) -> bool {
        self.stats.in_flight == 0 && self.set_requests.is_empty() && self.set_messages.is_empty()
    }

    /// Whether `token` holds a key set whose first key this table owns.
    pub fn holds_set(&self, token: u64) -> bool {
        self.sets.keys_of(token).is_some()
    }

    /// The token of the last entry applied here; 0 before the first.
    pub fn applied_token(&self) -> u64 {
        self.applied_token
    }

    /// The wrapping sum of the hashes of all held locks (key, token, lease and attempt). The total
    /// over a node's shards does not depend on how keys are distributed.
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
        let now_ms = now_ms.max(self.now_ms);
        self.locks.iter().map(move |lock| view(lock, now_ms))
    }

    /// Iterates over the locks in a range of slab indexes, for incremental scans.
    pub fn locks_at(
        &self,
        now_ms: u64,
        range: Range<u32>,
    ) -> impl Iterator<Item = (u32, LockView<'_>)> {
        let now_ms = now_ms.max(self.now_ms);
        let end = range.end.min(self.locks.index_bound());
        (range.start..end).filter_map(move |id| Some((id, view(self.locks.lookup(id)?, now_ms))))
    }

    /// An exclusive upper bound of the indexes for [`LockTable::locks_at`].
    pub fn index_bound(&self) -> u32 {
        self.locks.index_bound()
    }

    /// Looks up one lock. Returns `None` if the key is unused.
    pub fn lock(&self, now_ms: u64, key_hash: u64, key: &[u8]) -> Option<LockView<'_>> {
        let id = self.locks.find(key_hash, key)?;
        Some(view(self.locks.get(id), now_ms.max(self.now_ms)))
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

    /// Proposes a Release or Expire of the current grant. The next waiter's Grant is proposed with
    /// it, so that both commit together. `releaser` is the request to reply to afterward, or `NIL`
    /// for none.
    pub(super) fn propose_removal(
        &mut self,
        lock: u32,
        kind: Removal,
        releaser: u32,
        out: &mut Outputs,
    ) {
        self.leases.cancel(&mut self.locks, lock);
        let entry = self.locks.get_mut(lock);
        assert!(
            entry.is_held() && entry.removal == Removal::None,
            "the lock must be held, with no Release or Expire in flight"
        );
        entry.removal = kind;
        entry.removal_token = entry.token;
        entry.releaser = releaser;
        let next = if entry.grant == PendingGrant::None && !bug::SplitsHandoff.injected() {
            self.choose_next(lock, out)
        } else {
            None
        };

        self.stats.in_flight += 1;
        let entry = self.locks.get(lock);
        let (key, token) = (&*entry.key, entry.token);
        let removal = match kind {
            Removal::Expire => Command::Expire { key, token },
            Removal::Release | Removal::None => Command::Release { key, token },
        };
        match next {
            Some(lease_s) => out
                .proposals
                .push_pair(removal, self.grant_command(lock, lease_s)),
            None => out.proposals.push(removal),
        }
    }

    /// Picks the waiter that gets the lock next and returns its lease in seconds. The caller
    /// proposes the Grant. Waiters past their deadline are skipped and get TimedOut.
    pub(super) fn choose_next(&mut self, lock: u32, out: &mut Outputs) -> Option<u8> {
        while let Some(waiter) = self.next_waiter(lock) {
            if let Origin::Reservation(reservation) = self.requests.get(waiter).origin {
                self.reserve_if_free(lock, waiter, reservation);
                return None;
            }
            self.dequeue(lock, waiter);
            let timeout_ms = self.requests.get(waiter).timer.deadline_ms();
            if self.now_ms < timeout_ms {
                self.mark_granting(waiter, timeout_ms);
                return Some(self.requests.get(waiter).lease_s);
            }
            if bug::GrantsAfterTimedOut.injected() {
                let lease_s = self.requests.get(waiter).lease_s;
                self.reply_and_remove(waiter, LockReply::TimedOut, out);
                self.locks.get_mut(lock).grant = PendingGrant::Abandoned;
                self.stats.in_flight += 1;
                return Some(lease_s);
            }
            self.reply_and_remove(waiter, self.requests.get(waiter).timeout_reply(), out);
        }
        None
    }

    fn next_waiter(&self, lock: u32) -> Option<u32> {
        let waiters = &self.locks.get(lock).waiters;
        if bug::LifoQueue.injected() {
            return waiters.tail();
        }
        waiters.head()
    }

    /// Records that the request is waiting for its Grant to commit. The caller must then propose
    /// the Grant.
    pub(super) fn mark_granting(&mut self, request: u32, timeout_ms: u64) {
        let entry = self.requests.get(request);
        let indeterminate_ms =
            timeout_ms + self.indeterminate_delay_ms(entry.try_once, entry.attempt);
        let queued_ms = self.queued_ms(entry.arrived_ms);
        self.waits
            .arm(&mut self.requests, request, indeterminate_ms);
        let entry = self.requests.get_mut(request);
        entry.phase = Phase::Granting;
        entry.queued_ms = queued_ms;
        let lock = self.locks.get_mut(entry.lock);
        assert!(
            lock.grant == PendingGrant::None,
            "two Grants in flight for one lock"
        );
        lock.grant = PendingGrant::For(request);
        self.stats.in_flight += 1;
    }

    /// The Grant for the lock's chosen next holder.
    pub(super) fn grant_command(&self, lock: u32, lease_s: u8) -> Command<'_> {
        Command::Grant {
            key: &self.locks.get(lock).key,
            lease_ms: u32::from(lease_s) * 1_000,
            attempt: self.granting_attempt(lock),
        }
    }

    /// Removes the lock's reference to a request and cancels the request's timer. A command that
    /// was already proposed for the request can still commit.
    pub(super) fn detach(&mut self, request: u32) {
        self.waits.cancel(&mut self.requests, request);
        let Pending {
            lock,
            phase,
            attempt,
            ..
        } = *self.requests.get(request);
        match phase {
            Phase::Queued => self.dequeue(lock, request),
            Phase::Granting => {
                self.locks.get_mut(lock).grant = PendingGrant::Abandoned;
                self.abandoned
                    .extend(attempt.map(|attempt| (lock, attempt)));
            }
            Phase::Releasing => self.locks.get_mut(lock).releaser = NIL,
            Phase::Duplicate => {
                self.locks
                    .get_mut(lock)
                    .duplicates
                    .remove(&mut self.requests, request);
                self.stats.duplicate_releases -= 1;
            }
        }
    }

    /// Deletes a request that is already unlinked from its lock. Returns where to send the reply.
    pub(super) fn remove_request(&mut self, request: u32) -> Origin {
        self.requests.remove(request).origin
    }

    pub(super) fn reply_and_remove(&mut self, request: u32, reply: LockReply, out: &mut Outputs) {
        let origin = self.remove_request(request);
        self.reply(origin, reply, out);
    }

    pub(super) fn reply(&mut self, origin: Origin, reply: LockReply, out: &mut Outputs) {
        let counter = match reply {
            LockReply::Queued { .. } | LockReply::Stale => {
                return out.replies.push((origin, reply));
            }
            LockReply::Acquired { .. } => &mut self.stats.acquired,
            LockReply::Released => &mut self.stats.released,
            LockReply::NotFound => &mut self.stats.not_found,
            LockReply::TimedOut => &mut self.stats.timed_out,
            LockReply::Busy(_) => &mut self.stats.busy,
            LockReply::Indeterminate => &mut self.stats.indeterminate,
            LockReply::NotActive => &mut self.stats.not_active,
            LockReply::GroupMismatch => &mut self.stats.group_mismatch,
        };
        *counter += 1;
        out.replies.push((origin, reply));
    }
}

fn view(lock: &Lock, now_ms: u64) -> LockView<'_> {
    let next = lock.grant != PendingGrant::None;
    let held_for_ms = if lock.is_held() {
        now_ms.saturating_add_signed(-lock.granted_ms)
    } else {
        0
    };
    let lease_ms = if lock.is_held() { lock.lease_ms } else { 0 };
    LockView {
        key: &lock.key,
        key_hash: lock.key_hash,
        token: lock.is_held().then_some(lock.token),
        attempt: lock.attempt,
        lease_ms,
        lease_left_ms: u64::from(lease_ms).saturating_sub(held_for_ms),
        held_for_ms,
        waiters: lock.waiters.len(),
        state: match lock.removal {
            Removal::Release => LockState::Releasing { next },
            Removal::Expire => LockState::Expiring { next },
            Removal::None if next && !lock.is_held() => LockState::Granting,
            Removal::None => LockState::Held,
        },
    }
}

const _: () = assert!(COUNT_MAX < NIL as usize);
