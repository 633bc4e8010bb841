//! Pending requests and their queues.

use slab::Slab;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::MaxHolders;
use super::collections::hash_index::HashIndex;
use super::collections::wheel::{NIL, TimerArena, TimerNode};
use super::queues::FRONT;
use super::types::outputs::LockReply;
use super::types::owner::{Attempt, Owner, Sequence};
use super::types::request::Origin;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// An acquire in its key's wait queue.
    Queued,
    /// An acquire whose Grant is in flight.
    Granting,
    /// A release whose command is in flight.
    Releasing,
    /// A duplicate release, waiting for an in-flight Release or Expire of the same grant.
    Duplicate,
}

/// A request that has not been replied to.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pending {
    pub(super) origin: Origin,
    pub(super) timer: TimerNode,
    /// The lock of a queued request. In any other phase, the holder.
    pub(super) parent: u32,
    prev: u32,
    next: u32,
    pub(super) phase: Phase,
    /// Set for wait 0: fail instead of queueing.
    pub(super) try_once: bool,
    /// The requested lease; 0 for a release.
    pub(super) lease_s: u8,
    pub(super) max_holders: MaxHolders,
    pub(super) dismissible: bool,
    pub(super) attempt: Option<Attempt>,
    pub(super) credential: u32,
    /// The position in the wait queue.
    pub(super) sequence: Sequence,
    pub(super) arrived_ms: u64,
    /// How much the wait was extended, because it ran out before the request reached the table.
    pub(super) overdue_ms: u16,
    /// Set when the Grant is proposed.
    pub(super) queued_ms: u32,
}

impl Pending {
    pub(super) fn new(origin: Origin, parent: u32, phase: Phase) -> Self {
        Self {
            origin,
            timer: TimerNode::idle(),
            parent,
            prev: NIL,
            next: NIL,
            phase,
            try_once: false,
            lease_s: 0,
            max_holders: MaxHolders::EXCLUSIVE,
            dismissible: false,
            attempt: None,
            credential: origin.credential(),
            sequence: FRONT,
            arrived_ms: 0,
            overdue_ms: 0,
            queued_ms: 0,
        }
    }

    /// The next request in the same queue.
    pub(super) fn next(&self) -> Option<u32> {
        (self.next != NIL).then_some(self.next)
    }

    pub(super) fn single_key_owner(&self) -> Option<Owner> {
        Some(self.attempt.filter(|_| !self.is_reservation())?.owner)
    }

    /// The reply if the deadline passes in the wait queue.
    pub(super) fn timeout_reply(&self) -> LockReply {
        LockReply::timeout(self.try_once)
    }

    /// Whether this request claims one key on behalf of a key set, instead of coming directly from
    /// a client.
    pub(super) fn is_reservation(&self) -> bool {
        matches!(self.origin, Origin::Reservation(_))
    }
}

/// An intrusive doubly linked list of requests.
#[derive(Clone, Copy, Debug)]
pub(super) struct RequestQueue {
    head: u32,
    tail: u32,
    len: u32,
}

impl RequestQueue {
    pub(super) const fn new() -> Self {
        Self {
            head: NIL,
            tail: NIL,
            len: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.len as usize
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) fn head(&self) -> Option<u32> {
        (self.head != NIL).then_some(self.head)
    }

    pub(super) fn tail(&self) -> Option<u32> {
        (self.tail != NIL).then_some(self.tail)
    }

    pub(super) fn push_back(&mut self, requests: &mut PendingRequests, id: u32) {
        self.insert_before(requests, id, NIL);
    }

    /// Links `id` before `next`, or at the tail if `next` is `NIL`.
    pub(super) fn insert_before(&mut self, requests: &mut PendingRequests, id: u32, next: u32) {
        let prev = match next {
            NIL => std::mem::replace(&mut self.tail, id),
            _ => std::mem::replace(&mut requests.get_mut(next).prev, id),
        };
        match prev {
            NIL => self.head = id,
            _ => requests.get_mut(prev).next = id,
        }
        let request = requests.get_mut(id);
        (request.prev, request.next) = (prev, next);
        self.len += 1;
    }

    /// Unlinks `id`, which must be in this queue.
    pub(super) fn remove(&mut self, requests: &mut PendingRequests, id: u32) {
        let request = requests.get_mut(id);
        let (prev, next) = (request.prev, request.next);
        (request.prev, request.next) = (NIL, NIL);
        if prev == NIL {
            self.head = next;
        } else {
            requests.get_mut(prev).next = next;
        }
        if next == NIL {
            self.tail = prev;
        } else {
            requests.get_mut(next).prev = prev;
        }
        self.len -= 1;
    }
}

/// All pending requests by ID. Those in a wait queue are also indexed by origin.
pub(super) struct PendingRequests {
    slab: Slab<Pending>,
    index: HashIndex,
    seed: u64,
}

impl PendingRequests {
    pub(super) fn with_capacity(capacity: usize, seed: u64) -> Self {
        Self {
            slab: Slab::with_capacity(capacity),
            index: HashIndex::with_capacity(capacity),
            seed,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.slab.len()
    }

    /// All request IDs, ascending.
    pub(super) fn ids(&self) -> Vec<u32> {
        self.slab.iter().map(|(id, _)| id as u32).collect()
    }

    pub(super) fn insert(&mut self, request: Pending) -> u32 {
        let id = self.slab.insert(request);
        assert!(id < NIL as usize, "request index exceeds 32 bits");
        id as u32
    }

    pub(super) fn index_waiter(&mut self, id: u32) {
        let hash = |id: u32| origin_hash(self.seed, &self.slab[id as usize].origin);
        self.index.insert(hash(id), id, hash);
    }

    pub(super) fn unindex_waiter(&mut self, id: u32) {
        let hash = origin_hash(self.seed, &self.get(id).origin);
        self.index.remove(hash, id);
    }

    /// Removes a request. It must already be unlinked and its timer canceled.
    pub(super) fn remove(&mut self, id: u32) -> Origin {
        let request = self.slab.remove(id as usize);
        assert!(
            !request.timer.is_armed(),
            "a request's timer must be canceled before the request is removed"
        );
        request.origin
    }

    pub(super) fn find_waiter(&self, origin: &Origin) -> Option<u32> {
        let same = |id: u32| self.slab[id as usize].origin == *origin;
        self.index.find(origin_hash(self.seed, origin), same)
    }

    pub(super) fn get(&self, id: u32) -> &Pending {
        &self.slab[id as usize]
    }

    pub(super) fn get_mut(&mut self, id: u32) -> &mut Pending {
        &mut self.slab[id as usize]
    }
}

impl TimerArena for PendingRequests {
    fn timer_mut(&mut self, id: u32) -> &mut TimerNode {
        &mut self.slab[id as usize].timer
    }
}

fn origin_hash(seed: u64, origin: &Origin) -> u64 {
    let words: [u64; 3] = match *origin {
        Origin::Client {
            shard,
            connection,
            request_id,
        } => [shard.into(), connection.generation.into(), request_id],
        Origin::Peer {
            number,
            token,
            arrived_ms,
        } => [number.into(), token, arrived_ms],
        Origin::Orphan { token, arrived_ms } => [0, token, arrived_ms],
        Origin::Operator { number, token } => [number.into(), token, 0],
        Origin::Reservation(it) => [it.home.into(), it.set.into(), it.key_index.into()],
    };
    xxh3_64_with_seed(words.map(u64::to_le_bytes).as_flattened(), seed)
}

#[cfg(test)]
mod tests {
    use super::Pending;

    #[test]
    fn a_request_is_at_most_136_bytes() {
        // 100,000 waiters must fit well within 64 MiB.
        assert!(size_of::<Pending>() <= 136, "{}", size_of::<Pending>());
    }
}
