//! The order of the wait queues. Each queue is a linked list sorted by sequence number, and an
//! index finds a waiter's position in O(log n).

use std::collections::BTreeMap;

use super::collections::ranked_set::RankedSet;
use super::collections::wheel::NIL;
use super::table::LockTable;
use super::types::owner::{Owner, Sequence};
use super::types::refusal::Refusal;
use super::types::request::Origin;

/// Sorts before every real sequence number. A resume gets it if an earlier attempt was granted.
pub(super) const FRONT: Sequence = Sequence {
    term: 0,
    arrival: 0,
};

/// A part of one wait queue, which stays valid while waiters come and go.
pub(super) type Span = std::ops::Range<(u32, Sequence, u32)>;

/// Indexes the waiters of all locks.
pub(super) struct QueueIndex {
    /// The last sequence number issued.
    last: Sequence,
    /// `(lock, sequence number, request)`.
    by_sequence: RankedSet<(u32, Sequence, u32)>,
    /// Single-key waiters by lock and owner.
    by_owner: BTreeMap<(u32, Owner), u32>,
}

impl QueueIndex {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            last: FRONT,
            by_sequence: RankedSet::new(seed),
            by_owner: BTreeMap::new(),
        }
    }

    /// Returns the `presented` sequence number, or a new one if it is absent or not issued yet.
    pub(super) fn sequence(&mut self, presented: Option<Sequence>) -> Sequence {
        presented
            .filter(|presented| *presented <= self.last)
            .unwrap_or_else(|| {
                self.last.arrival += 1;
                self.last
            })
    }

    pub(super) fn find(&self, lock: u32, owner: Owner) -> Option<u32> {
        self.by_owner.get(&(lock, owner)).copied()
    }

    /// The number of the lock's waiters ahead of `waiter`.
    pub(super) fn ahead(&self, lock: u32, sequence: Sequence, waiter: u32) -> u32 {
        self.by_sequence.seek((lock, sequence, waiter)).0
            - self.by_sequence.seek((lock, FRONT, 0)).0
    }

    /// The positions that the lock's present waiters can have.
    pub(super) fn span(&self, lock: u32) -> Span {
        (lock, FRONT, 0)..(lock, self.last, NIL)
    }

    /// Returns the first waiter in `span`, and moves the start of `span` past it.
    pub(super) fn next_in(&self, span: &mut Span) -> Option<u32> {
        let (lock, sequence, waiter) = self
            .by_sequence
            .seek(span.start)
            .1
            .filter(|it| *it < span.end)?;
        span.start = (lock, sequence, waiter + 1);
        Some(waiter)
    }
}

impl LockTable {
    /// Sets the term of the sequence numbers issued from now on.
    pub fn set_term(&mut self, term: u64) {
        self.queues.last.term = term;
    }

    /// The key's waiters in queue order. A version 3 waiter has no owner.
    pub fn waiters(
        &self,
        key_hash: u64,
        key: &[u8],
    ) -> impl Iterator<Item = (Origin, Option<Owner>)> {
        let head = self
            .locks
            .find(key_hash, key)
            .and_then(|lock| self.locks.get(lock).waiters.head());
        std::iter::successors(head, |&id| self.requests.get(id).next())
            .map(|id| self.requests.get(id))
            .map(|waiter| (waiter.origin, waiter.attempt.map(|it| it.owner)))
    }

    /// The lowest index at or after `from` of a lock that has waiters.
    pub fn next_contended(&self, from: u32) -> Option<u32> {
        let (_, next) = self.queues.by_sequence.seek((from, FRONT, 0));
        next.map(|(lock, ..)| lock)
    }

    /// The limit that keeps another waiter out of the lock's queue, if any.
    pub(super) fn queue_limit(&self, lock: u32) -> Option<Refusal> {
        if self.locks.get(lock).waiters.len() >= self.limits.waiters_per_key {
            return Some(Refusal::WaitersPerKey);
        }
        (self.stats.waiting >= self.limits.waiters_total as u64).then_some(Refusal::WaitersPerShard)
    }

    /// Inserts a waiter by sequence number.
    pub(super) fn enqueue(&mut self, waiter: u32, sequence: Sequence) {
        let request = self.requests.get_mut(waiter);
        request.sequence = sequence;
        let (lock, index) = (request.parent, &mut self.queues);
        if let Some(owner) = request.single_key_owner() {
            index.by_owner.insert((lock, owner), waiter);
        }
        let queue = &mut self.locks.get_mut(lock).waiters;
        let next = if sequence == FRONT {
            queue.head()
        } else if sequence == index.last {
            None
        } else {
            index.next_in(&mut ((lock, sequence, NIL)..(lock + 1, FRONT, 0)))
        };
        if queue.is_empty() {
            self.positions.rates.entry(lock).or_default().updated_ms = self.now_ms;
        }
        index.by_sequence.insert((lock, sequence, waiter));
        queue.insert_before(&mut self.requests, waiter, next.unwrap_or(NIL));
        self.requests.index_waiter(waiter);
        self.stats.waiting += 1;
    }

    /// Removes a waiter from its queue and cancels its timer.
    pub(super) fn dequeue(&mut self, lock: u32, waiter: u32) {
        let request = self.requests.get(waiter);
        self.positions.unwatch(request.origin);
        self.queues
            .by_sequence
            .remove((lock, request.sequence, waiter));
        if let Some(owner) = request.single_key_owner() {
            self.queues.by_owner.remove(&(lock, owner));
        }
        self.locks
            .get_mut(lock)
            .waiters
            .remove(&mut self.requests, waiter);
        self.requests.unindex_waiter(waiter);
        self.stats.waiting -= 1;
        self.waits.cancel(&mut self.requests, waiter);
    }
}
