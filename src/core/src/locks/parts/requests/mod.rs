//! The requests that have no final reply yet, and their timers.
//!
//! A key set that waits for a key has two: the client's on the home shard, and its reservation's in that
//! key's wait queue.
//!
//! # Invariants
//! - A request's timer is set to the deadline of its phase. A reservation has none: its set times out.
//! - Exactly the [`Phase::Waiting`] requests can be found by their origin.
//! - Only they are watched.
//! - An owner has at most one single-key waiter per lock, which is indexed by lock and owner.

mod invariants;
mod watchers;

use slab::Slab;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::locks::collections::{HashIndex, NIL, TimerArena, TimerNode, TimerWheel};
use crate::locks::limits::{POSITION_INTERVAL_MS, position_interval_ms};
use crate::locks::rules::deadlines::{Deadlines, Phase};
use crate::locks::types::{Claim, HolderId, LockId, LockReply, Origin, Owner, PendingId, SetId};
use watchers::Watchers;

pub struct PendingRequests {
    requests: Slab<Pending>,
    timers: TimerWheel,
    by_origin: HashIndex,
    by_owner: HashIndex,
    /// Secret, because clients choose their request IDs and owners.
    seed: u64,
    watchers: Watchers,
}

/// The fields of a request that stay the same in all its phases.
#[derive(Clone, Copy, Debug)]
pub struct Requester {
    pub origin: Origin,
    /// For a key set, the claim on its first key. The default for a release.
    pub claim: Claim,
    pub deadlines: Deadlines,
}

/// The record in another part that refers to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Parent {
    /// The lock's wait queue.
    Queue(LockId),
    /// The holder's command in flight.
    Holder(HolderId),
    Set(SetId),
}

#[derive(Debug)]
pub struct Pending {
    pub requester: Requester,
    pub phase: Phase,
    pub parent: Parent,
    timer: TimerNode,
    /// The number of waiters ahead in the last Queued reply, or `NIL`.
    ahead: u32,
    /// How often the position has been checked since that reply.
    position_checks: u8,
    /// Whether the next position that becomes known may be reported.
    wants_position: bool,
}

// 100,000 waiters must fit well within 64 MiB.
const _: () = assert!(size_of::<Pending>() <= 136);

impl Pending {
    /// Returns the reply if the deadline has passed, although the timer has not fired yet.
    pub fn check_deadline(&self, now_ms: u64) -> Result<(), LockReply> {
        match self.timer.is_armed() && now_ms >= self.timer.deadline_ms() {
            true => Err(self.timeout_reply()),
            false => Ok(()),
        }
    }

    pub fn timeout_reply(&self) -> LockReply {
        self.phase.timeout_reply(self.requester.claim.try_once)
    }

    fn owner_hash(&self, seed: u64) -> Option<u64> {
        self.lock_and_owner()
            .map(|(lock, owner)| owner_hash(seed, lock, owner))
    }

    fn lock_and_owner(&self) -> Option<(LockId, Owner)> {
        match (self.parent, self.requester.origin.reservation()) {
            (Parent::Queue(lock), None) => Some((lock, self.requester.claim.owner()?)),
            _ => None,
        }
    }
}

impl PendingRequests {
    pub fn new(capacity: usize, seed: u64, now_ms: u64) -> Self {
        Self {
            requests: Slab::with_capacity(capacity),
            timers: TimerWheel::new(now_ms),
            by_origin: HashIndex::with_capacity(capacity),
            seed,
            by_owner: HashIndex::with_capacity(capacity),
            watchers: Watchers::default(),
        }
    }

    pub fn len(&self) -> usize {
        self.requests.len()
    }

    pub fn timers(&self) -> usize {
        self.timers.armed()
    }

    pub fn get(&self, id: PendingId) -> &Pending {
        &self.requests[id.0 as usize]
    }

    /// Like `get`, for an `id` that may be stale.
    pub fn lookup(&self, id: PendingId) -> Option<&Pending> {
        self.requests.get(id.0 as usize)
    }

    pub fn origins(&self) -> impl Iterator<Item = Origin> {
        self.requests.iter().map(|(_, it)| it.requester.origin)
    }

    pub fn waiter_by_origin(&self, origin: Origin) -> Option<PendingId> {
        let same = |id: u32| self.requests[id as usize].requester.origin == origin;
        self.by_origin
            .find(origin_hash(self.seed, origin), same)
            .map(PendingId)
    }

    pub fn waiter_by_owner(&self, lock: LockId, owner: Owner) -> Option<PendingId> {
        let same = |id: u32| self.requests[id as usize].lock_and_owner() == Some((lock, owner));
        self.by_owner
            .find(owner_hash(self.seed, lock, owner), same)
            .map(PendingId)
    }

    #[inline]
    pub fn insert(&mut self, requester: &Requester, phase: Phase, parent: Parent) -> PendingId {
        let id = self.requests.insert(Pending {
            requester: *requester,
            phase,
            parent,
            timer: TimerNode::idle(),
            ahead: NIL,
            position_checks: 0,
            wants_position: true,
        });
        assert!(id < NIL as usize, "request index exceeds 32 bits");
        self.enter_phase(id as u32);
        PendingId(id as u32)
    }

    pub fn set_phase(&mut self, id: PendingId, phase: Phase, parent: Parent) {
        self.leave_phase(id.0);
        let request = &mut self.requests[id.0 as usize];
        (request.phase, request.parent) = (phase, parent);
        self.enter_phase(id.0);
    }

    #[inline]
    pub fn remove(&mut self, id: PendingId) -> Origin {
        self.leave_phase(id.0);
        self.requests.remove(id.0 as usize).requester.origin
    }

    pub fn advance_to(&mut self, now_ms: u64) {
        self.timers.advance_to(&mut self.requests, now_ms);
    }

    /// When the next request or watcher is due.
    pub fn next_deadline_ms(&self) -> Option<u64> {
        self.timers
            .next_deadline_ms()
            .into_iter()
            .chain(self.watchers.next_deadline_ms())
            .min()
    }

    /// A request whose deadline has passed. Its timer stops, so the caller must remove it.
    pub fn pop_overdue(&mut self) -> Option<PendingId> {
        self.timers.pop_due(&mut self.requests).map(PendingId)
    }

    /// Has a waiter's position checked at regular intervals.
    pub fn watch(&mut self, now_ms: u64, id: PendingId) {
        self.watchers.insert(now_ms, self.get(id).requester.origin);
    }

    /// While suspended, no watcher is due.
    pub fn suspend_watchers(&mut self, is_suspended: bool) {
        self.watchers.suspend(is_suspended);
    }

    /// A waiter whose position is due to be checked.
    pub fn next_watcher(&mut self, now_ms: u64) -> Option<PendingId> {
        let origin = self.watchers.pop_due(now_ms)?;
        let id = self.waiter_by_origin(origin)?;
        let request = &mut self.requests[id.0 as usize];
        request.wants_position = true;
        request.position_checks = request.position_checks.saturating_add(1);
        self.watch(now_ms, id);
        Some(id)
    }

    /// Returns whether to report this position: a waiter's first, or a watcher's if it has moved and the interval
    /// for its new position has passed.
    pub fn update_position(&mut self, id: PendingId, ahead: u32) -> bool {
        let request = &mut self.requests[id.0 as usize];
        if !std::mem::take(&mut request.wants_position) || request.ahead == ahead {
            return false;
        }
        let unreported_ms = u64::from(request.position_checks) * POSITION_INTERVAL_MS;
        if request.ahead != NIL && unreported_ms < position_interval_ms(ahead) {
            return false;
        }
        request.ahead = ahead;
        request.position_checks = 0;
        true
    }

    #[inline]
    fn enter_phase(&mut self, id: u32) {
        let request = &self.requests[id as usize];
        if request.phase == Phase::Waiting {
            let hash =
                |id: u32| origin_hash(self.seed, self.requests[id as usize].requester.origin);
            self.by_origin.insert(hash(id), id, hash);
            if let Some(hash) = request.owner_hash(self.seed) {
                let hash_of = |id: u32| {
                    self.requests[id as usize]
                        .owner_hash(self.seed)
                        .unwrap_or(0)
                };
                self.by_owner.insert(hash, id, hash_of);
            }
        }
        if request.requester.origin.reservation().is_none() {
            let timeout_ms = request.requester.deadlines.timeout_ms(request.phase);
            self.timers.arm(&mut self.requests, id, timeout_ms);
        }
    }

    #[inline]
    fn leave_phase(&mut self, id: u32) {
        let request = &self.requests[id as usize];
        if request.phase == Phase::Waiting {
            let origin = request.requester.origin;
            self.by_origin.remove(origin_hash(self.seed, origin), id);
            self.watchers.remove(origin);
            if let Some(hash) = request.owner_hash(self.seed) {
                self.by_owner.remove(hash, id);
            }
        }
        self.timers.cancel(&mut self.requests, id);
    }
}

impl TimerArena for Slab<Pending> {
    fn timer_mut(&mut self, id: u32) -> &mut TimerNode {
        &mut self[id as usize].timer
    }
}

fn owner_hash(seed: u64, lock: LockId, owner: Owner) -> u64 {
    let rest = u128::from(lock.0) << 64 | u128::from(owner.acquire_id);
    xxh3_64_with_seed([owner.client.0, rest.to_le_bytes()].as_flattened(), seed)
}

fn origin_hash(seed: u64, origin: Origin) -> u64 {
    let words: [u64; 3] = match origin {
        Origin::Client {
            shard,
            connection,
            request_id,
        } => [shard.into(), connection.generation.into(), request_id],
        Origin::Reservation(it) => [it.home.into(), it.set.0.into(), it.key_index.into()],
        // These only release, so they are never indexed.
        Origin::Peer { .. } | Origin::Orphan { .. } | Origin::Operator { .. } => [0; 3],
    };
    xxh3_64_with_seed(words.map(u64::to_le_bytes).as_flattened(), seed)
}
