//! The lock table's operations. They gather facts from the parts, let the rules decide, and pass the result
//! on to the parts.
//!
//! | file | operation |
//! |---|---|
//! | `acquire.rs` | an acquire takes a free key, or joins its wait queue |
//! | `resume.rs` | a resume or a Cancel ends its owner's earlier attempts |
//! | `release.rs` | a holder's Release or Expire is proposed |
//! | `handoff.rs` | a waiter is granted the lock, or dismissed |
//! | `sets.rs` | a key set reserves its keys across shards |
//! | `apply.rs` | a committed command changes the holders, and the client gets its reply |
//! | `timers.rs` | a lease expires, or a request times out |
//! | `leadership.rs` | the node starts or stops serving |
//! | `inspect.rs` | read-only views |
//! | `invariants.rs` | the invariants across parts, which the simulator checks after each call |

mod acquire;
mod apply;
mod bugs;
mod handoff;
mod inspect;
mod invariants;
mod leadership;
mod release;
mod resume;
mod sets;
mod timers;

use std::collections::BTreeMap;

use smallvec::SmallVec;

use super::limits::TableLimits;
use super::parts::dismissals::Dismissals;
use super::parts::holders::{CaptureChunk, Holders, Quota};
use super::parts::in_flight::InFlight;
use super::parts::mailbox::Mailbox;
use super::parts::queues::WaitQueues;
use super::parts::regrants::RegrantWindows;
use super::parts::requests::{Parent, Pending, PendingRequests};
use super::parts::sets::SetRequests;
use super::rules::deadlines::Phase;
use super::types::{
    HeldLock, HolderId, LockId, LockReply, Operation, Origin, Outputs, PendingId, Request,
    SetMessage, Sharding, TableStats,
};
use crate::bug;

/// Upper bound of the lock capacity allocated up front.
const PREALLOCATED_LOCKS_MAX: usize = 1 << 20;
/// Upper bound of the request capacity allocated up front.
const PREALLOCATED_REQUESTS_MAX: usize = 1 << 17;

/// The locks that a request waited for or had reserved. They must be settled.
type Vacated = SmallVec<[LockId; 4]>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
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
    limits: TableLimits,
    sharding: Sharding,
    role: Role,
    now_ms: u64,
    ready_ms: u64,
    applied_token: u64,
    /// The gauges stay zero here. [`LockTable::stats`] reads them from the parts.
    counters: TableStats,

    holders: Holders,
    requests: PendingRequests,
    queues: WaitQueues,
    in_flight: InFlight,
    sets: SetRequests,
    mailbox: Mailbox,
    regrants: RegrantWindows,
    dismissals: Dismissals,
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
            sharding: Sharding::ALONE,
            role: Role::Following,
            now_ms,
            ready_ms: now_ms,
            applied_token: 0,
            counters: TableStats::default(),
            holders: Holders::new(locks, now_ms),
            requests: PendingRequests::new(requests, limits.origin_seed, now_ms),
            queues: WaitQueues::new(locks, requests, limits.origin_seed),
            in_flight: InFlight::with_capacity(locks),
            sets: SetRequests::default(),
            mailbox: Mailbox::default(),
            regrants: RegrantWindows::default(),
            dismissals: Dismissals::default(),
            limits,
        }
    }

    /// Configures an empty table as one shard of several.
    #[must_use]
    pub fn of(self, sharding: Sharding) -> Self {
        Self { sharding, ..self }
    }

    /// Sets the quota of each named credential, by its ID.
    pub fn set_quotas(&mut self, quotas: BTreeMap<u32, Quota>) {
        self.holders.replace_quotas(quotas);
        self.end_call();
    }

    /// Replaces [`TableLimits::locks_total`]. Locks beyond a lower limit stay held.
    pub fn set_locks_total(&mut self, locks_total: usize) {
        self.limits.locks_total = locks_total;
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
        let result = match request.operation {
            Operation::Acquire { waiter, lease_s } => self.acquire(request, waiter, lease_s, out),
            Operation::Release { token } => self.release(request, request.scope, token, out),
            Operation::Cancel { owner, .. } => self.execute_cancel(request, owner, out),
        };
        if let Err(reply) = result {
            self.reply(request.origin, reply, out);
        }
        self.flush_mailbox(out);
        self.end_call_with(out);
    }

    /// Removes a waiter whose client has disconnected, without a reply, and returns whether there was one. A
    /// request whose command is in flight may still get its reply: see [`LockTable::undelivered`].
    pub fn disconnect(&mut self, now_ms: u64, origin: Origin) -> bool {
        self.observe(now_ms);
        let Some(waiter) = self.requests.waiter_by_origin(origin) else {
            return false;
        };
        let (_, vacated) = self.unlink(waiter);
        if !bug::StallsAfterHeadLeaves.injected() {
            vacated.into_iter().for_each(|it| self.settle_later(it));
        }
        self.end_call();
        true
    }
}

/// Snapshots.
impl LockTable {
    /// Starts capturing the current state in O(1). Read it with [`LockTable::snapshot_chunk`].
    ///
    /// # Panics
    /// If a capture is in progress.
    pub fn begin_snapshot(&mut self, now_ms: u64) {
        self.observe(now_ms);
        self.holders.begin_snapshot(self.now_ms);
        self.end_call();
    }

    /// Continues the snapshot in progress, if any: scans about `max_locks` locks and appends those
    /// that belong in it to `out` as [`HeldLock`]s. A key set counts as 16 locks, so the limit may
    /// be exceeded.
    ///
    /// # Panics
    /// If `max_locks` is zero.
    pub fn snapshot_chunk(&mut self, max_locks: u32, out: &mut Vec<u8>) -> CaptureChunk {
        assert!(max_locks > 0, "max_locks must be positive");
        self.holders.snapshot_chunk(max_locks, out)
    }

    /// Clears the table before a snapshot is restored. Call it only after stepping down and
    /// resolving all proposals. Pending requests get Indeterminate.
    ///
    /// Returns the old contents, because dropping them takes time in proportion to the locks.
    pub fn reset(&mut self, now_ms: u64, out: &mut Outputs) -> Self {
        self.observe(now_ms);
        for origin in Vec::from_iter(self.requests.origins()) {
            self.reply(origin, LockReply::Indeterminate, out);
        }
        let quotas = self.holders.replace_quotas(BTreeMap::new());
        let empty = Self {
            sets: self.sets.successor(),
            ..Self::new(self.limits.clone(), self.now_ms).of(self.sharding)
        };
        let old = std::mem::replace(self, empty);
        self.set_quotas(quotas);
        old
    }

    /// Adds a lock from a snapshot and counts its remaining lease from now.
    ///
    /// Returns `false` if the snapshot is invalid: the lock is a duplicate or breaks the holder rule.
    pub fn restore_lock(&mut self, now_ms: u64, key_hash: u64, held: &HeldLock<'_>) -> bool {
        self.observe(now_ms);
        let holder = self.holders.restore(self.now_ms, key_hash, held);
        self.end_call();
        holder.is_some()
    }

    /// Records that the restored snapshot covers the log up to the entry with `token`.
    pub fn restored_up_to(&mut self, token: u64) {
        self.applied_token = self.applied_token.max(token);
        self.in_flight.forget_reports_up_to(token);
        self.end_call();
    }
}

/// The end of a request.
impl LockTable {
    /// Sends a pending request's final reply, and serves the waiters that it blocked.
    fn finish(&mut self, request: PendingId, reply: LockReply, out: &mut Outputs) {
        let (origin, vacated) = self.unlink(request);
        self.reply(origin, reply, out);
        self.settle_all(&vacated, out);
    }

    /// Like `finish`, for a caller that is working through the waiter's queue and settles its lock.
    fn refuse_waiter(&mut self, waiter: PendingId, reply: LockReply, out: &mut Outputs) {
        let (origin, _) = self.unlink(waiter);
        self.reply(origin, reply, out);
    }

    /// Replies to the request that caused the holder's command. Returns whether it was still waiting.
    fn finish_requester(&mut self, holder: HolderId, reply: LockReply, out: &mut Outputs) -> bool {
        let request = self.in_flight.take_requester(holder);
        if let Some(request) = request {
            out.replies.push((self.requests.remove(request), reply));
        }
        request.is_some()
    }

    fn finish_duplicates(&mut self, holder: HolderId, reply: LockReply, out: &mut Outputs) {
        while let Some(request) = self.in_flight.first_duplicate(holder) {
            self.finish(request, reply, out);
        }
    }

    /// Removes a request from every part. A command that was already proposed for it can still commit.
    fn unlink(&mut self, request: PendingId) -> (Origin, Vacated) {
        let Pending { parent, phase, .. } = *self.requests.get(request);
        let mut vacated = Vacated::new();
        match parent {
            Parent::Queue(lock) => {
                self.queues.remove(lock, request);
                vacated.push(lock);
            }
            Parent::Holder(holder) => self.in_flight.detach(holder, request),
            Parent::Set(set) if phase == Phase::Waiting => vacated = self.withdraw_set(set),
            Parent::Set(set) => self.sets.detach(set),
        }
        (self.requests.remove(request), vacated)
    }

    /// A reply to a reservation fails its key set.
    fn reply(&mut self, origin: Origin, reply: LockReply, out: &mut Outputs) {
        match origin {
            // The home shard steps down too, and only then knows where to redirect the client.
            Origin::Reservation(_) if self.role == Role::Following => {}
            Origin::Reservation(it) => self.mailbox.send(it.home, SetMessage::Refused(it, reply)),
            _ => out.replies.push((origin, reply)),
        }
    }
}
