//! The wait queues: the order of each key's waiters, and their positions.
//!
//! A handoff or a dismissal can affect a whole queue, so the table does that work in slices. A queue with
//! work left is in the *backlog*. A queue exists from its first waiter until its lock is deleted, so that it
//! remembers its grant rate.
//!
//! # Invariants
//! - A queue is a doubly linked list of known length.
//! - It is sorted by [`SortKey`], except that the latest waiter at [`FRONT`] comes first.
//! - No waiter has a sequence number that is yet to be issued.
//! - `by_sequence` has exactly the waiters of all lists, and finds a position in O(log n).
//! - A queue is in the backlog at most once.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use slab::Slab;

use crate::bug;
use crate::locks::collections::{IdMap, NIL, RankedSet};
use crate::locks::limits::GRANT_RATE_PERIOD_MS;
use crate::locks::types::{FRONT, LockId, PendingId, Position, Reason, Sequence};

/// The request's ID comes last, because sequence numbers can repeat: a restored node issues them again.
type SortKey = (LockId, Sequence, u32);

pub struct WaitQueues {
    last_issued: Sequence,
    queues: Slab<Queue>,
    /// Indexes into `queues`.
    by_lock: IdMap<u32>,
    /// By request.
    links: IdMap<Link>,
    by_sequence: RankedSet<SortKey>,
    waiters: usize,
    backlog: BTreeMap<LockId, Option<Sweep>>,
    /// The keys of `backlog`, in the order of their next slices.
    round_robin: VecDeque<LockId>,
}

#[derive(Default)]
struct Queue {
    head: Option<PendingId>,
    tail: Option<PendingId>,
    len: usize,
    rate: GrantRate,
}

#[derive(Clone, Copy)]
struct Link {
    sequence: Sequence,
    prev: Option<PendingId>,
    next: Option<PendingId>,
}

/// A dismissal's pass over one queue. It stays valid while waiters come and go.
pub struct Sweep {
    pub reason: Reason,
    rest: Range<SortKey>,
}

impl WaitQueues {
    /// `seed` should be secret; see [`RankedSet::new`].
    pub fn new(locks: usize, requests: usize, seed: u64) -> Self {
        Self {
            last_issued: FRONT,
            queues: Slab::new(),
            by_lock: IdMap::with_capacity(locks),
            links: IdMap::with_capacity(requests),
            by_sequence: RankedSet::new(seed),
            waiters: 0,
            backlog: BTreeMap::new(),
            round_robin: VecDeque::new(),
        }
    }

    pub fn set_term(&mut self, term: u64) {
        self.last_issued.term = term;
    }

    pub fn term(&self) -> u64 {
        self.last_issued.term
    }

    /// Forgets the grant rates and the sweeps, which must not reach the waiters of a later term.
    pub fn end_term(&mut self) {
        self.queues
            .iter_mut()
            .for_each(|(_, it)| it.rate = GrantRate::default());
        self.backlog.values_mut().for_each(|sweep| *sweep = None);
    }

    /// Returns the `presented` sequence number, or a new one if it is absent or not issued yet.
    pub fn issue(&mut self, presented: Option<Sequence>) -> Sequence {
        presented
            .filter(|it| *it <= self.last_issued)
            .unwrap_or_else(|| {
                self.last_issued.arrival += 1;
                self.last_issued
            })
    }

    /// The number of waiters in all queues.
    pub fn total(&self) -> usize {
        self.waiters
    }

    pub fn len(&self, lock: LockId) -> usize {
        self.queue(lock).map_or(0, |it| it.len)
    }

    /// The waiter whose turn is next.
    pub fn head(&self, lock: LockId) -> Option<PendingId> {
        let queue = self.queue(lock)?;
        queue
            .tail
            .filter(|_| bug::LifoQueue.injected())
            .or(queue.head)
    }

    pub fn iter(&self, lock: LockId) -> impl Iterator<Item = PendingId> {
        let head = self.queue(lock).and_then(|it| it.head);
        std::iter::successors(head, |id| self.links.get(id.0)?.next)
    }

    /// The lowest lock at or after `from` that has waiters.
    pub fn next_contended(&self, from: LockId) -> Option<LockId> {
        let (_, next) = self.by_sequence.seek((from, FRONT, 0));
        next.map(|(lock, ..)| lock)
    }

    pub fn sequence(&self, waiter: PendingId) -> Sequence {
        self.links.get(waiter.0).expect("a queued request").sequence
    }

    pub fn position(&self, now_ms: u64, lock: LockId, waiter: PendingId) -> Position {
        let queue = self.queue(lock).expect("a queued request");
        let rank = |key| self.by_sequence.seek(key).0;
        let ahead = match queue.tail == Some(waiter) {
            true => queue.len as u32 - 1,
            false => rank((lock, self.sequence(waiter), waiter.0)) - rank((lock, FRONT, 0)),
        };
        let ahead = ahead.saturating_sub(bug::UndercountsPosition.injected().into());
        let wait_ms = queue.rate.wait_ms(now_ms, ahead);
        Position { ahead, wait_ms }
    }

    /// Queues a waiter by its `presented` sequence number, or else at the tail.
    pub fn insert(
        &mut self,
        now_ms: u64,
        lock: LockId,
        waiter: PendingId,
        presented: Option<Sequence>,
    ) {
        if self.queue(lock).is_none() {
            self.by_lock
                .insert(lock.0, self.queues.insert(Queue::default()) as u32);
        }
        let sequence = self.issue(presented);
        let tail = self.queue_mut(lock).tail;
        let next = if sequence == FRONT {
            self.iter(lock).next()
        } else if tail.is_none_or(|it| self.sequence(it) < sequence) {
            None
        } else {
            let (_, next) = self.by_sequence.seek((lock, sequence, waiter.0));
            next.filter(|it| it.0 == lock).map(|it| PendingId(it.2))
        };
        let prev = self.before(lock, next).replace(waiter);
        *self.after(lock, prev) = Some(waiter);
        self.links.insert(
            waiter.0,
            Link {
                sequence,
                prev,
                next,
            },
        );
        self.by_sequence.insert((lock, sequence, waiter.0));
        self.waiters += 1;
        let queue = self.queue_mut(lock);
        queue.len += 1;
        if queue.len == 1 {
            queue.rate.updated_ms = now_ms;
        }
    }

    pub fn remove(&mut self, lock: LockId, waiter: PendingId) {
        let link = self.links.remove(waiter.0).expect("a queued request");
        *self.after(lock, link.prev) = link.next;
        *self.before(lock, link.next) = link.prev;
        self.by_sequence.remove((lock, link.sequence, waiter.0));
        self.waiters -= 1;
        self.queue_mut(lock).len -= 1;
    }

    /// Removes a waiter that gets the key, and updates the estimated waits.
    pub fn remove_granted(&mut self, now_ms: u64, lock: LockId, waiter: PendingId) {
        // Replacing an owner's grant does not move the queue.
        if self.sequence(waiter) != FRONT {
            self.queue_mut(lock).rate.record_grant(now_ms);
        }
        self.remove(lock, waiter);
    }

    /// Must be called when a lock is deleted, because its ID will be reused.
    pub fn forget(&mut self, lock: LockId) {
        if let Some(index) = self.by_lock.remove(lock.0) {
            let queue = self.queues.remove(index as usize);
            assert_eq!(queue.len, 0, "a free key has waiters");
        }
    }

    fn queue(&self, lock: LockId) -> Option<&Queue> {
        Some(&self.queues[self.by_lock.get(lock.0)? as usize])
    }

    fn queue_mut(&mut self, lock: LockId) -> &mut Queue {
        &mut self.queues[self.by_lock.get(lock.0).expect("a lock with waiters") as usize]
    }

    /// The link to the waiter after `prev`, or to the head.
    fn after(&mut self, lock: LockId, prev: Option<PendingId>) -> &mut Option<PendingId> {
        match prev {
            Some(id) => &mut self.links.get_mut(id.0).expect("a queued request").next,
            None => &mut self.queue_mut(lock).head,
        }
    }

    /// The link to the waiter before `next`, or to the tail.
    fn before(&mut self, lock: LockId, next: Option<PendingId>) -> &mut Option<PendingId> {
        match next {
            Some(id) => &mut self.links.get_mut(id.0).expect("a queued request").prev,
            None => &mut self.queue_mut(lock).tail,
        }
    }
}

/// Work in slices.
impl WaitQueues {
    /// Starts a pass over the lock's present waiters. It excludes those that join the tail later.
    pub fn sweep(&self, lock: LockId, reason: Reason) -> Sweep {
        let rest = (lock, FRONT, 0)..(lock, self.last_issued, NIL);
        Sweep { reason, rest }
    }

    pub fn next_in(&self, sweep: &mut Sweep) -> Option<PendingId> {
        let (_, next) = self.by_sequence.seek(sweep.rest.start);
        let (lock, sequence, waiter) = next.filter(|it| *it < sweep.rest.end)?;
        sweep.rest.start = (lock, sequence, waiter + 1);
        Some(PendingId(waiter))
    }

    pub fn has_backlog(&self) -> bool {
        !self.backlog.is_empty()
    }

    pub fn is_in_backlog(&self, lock: LockId) -> bool {
        self.backlog.contains_key(&lock)
    }

    /// A `sweep` replaces the queue's earlier one.
    pub fn add_to_backlog(&mut self, lock: LockId, sweep: Option<Sweep>) {
        let entry = self.backlog.entry(lock).or_insert_with(|| {
            self.round_robin.push_back(lock);
            None
        });
        *entry = sweep.or(entry.take());
    }

    pub fn pop_backlog(&mut self) -> Option<(LockId, Option<Sweep>)> {
        self.backlog.remove_entry(&self.round_robin.pop_front()?)
    }
}

/// Invariants, and the view that those of the table need.
impl WaitQueues {
    pub fn check_invariants(&self) {
        assert!(self.lists_are_linked_both_ways());
        assert!(self.lists_are_sorted());
        assert!(self.sequence_numbers_are_issued());
        assert!(self.index_has_exactly_the_waiters());
        assert!(self.backlog_has_each_queue_once());
    }

    /// The locks that have a queue, which may be empty.
    pub fn locks(&self) -> impl Iterator<Item = LockId> {
        self.by_lock.iter().map(|(lock, _)| LockId(lock))
    }

    fn sort_keys(&self, lock: LockId) -> impl Iterator<Item = SortKey> {
        self.iter(lock)
            .map(move |waiter| (lock, self.sequence(waiter), waiter.0))
    }

    fn lists_are_linked_both_ways(&self) -> bool {
        self.by_lock.iter().all(|(lock, index)| {
            let (queue, mut last, mut len) = (&self.queues[index as usize], None, 0);
            let is_linked = self.iter(LockId(lock)).all(|waiter| {
                len += 1;
                self.links
                    .get(waiter.0)
                    .is_some_and(|link| link.prev == last.replace(waiter))
            });
            is_linked && (queue.tail, queue.len) == (last, len)
        })
    }

    fn lists_are_sorted(&self) -> bool {
        let is_ordered = |ahead: &SortKey, next: &SortKey| ahead.1 == FRONT || ahead < next;
        self.locks()
            .all(|lock| self.sort_keys(lock).is_sorted_by(is_ordered))
    }

    fn sequence_numbers_are_issued(&self) -> bool {
        let mut tails = self.queues.iter().filter_map(|(_, queue)| queue.tail);
        tails.all(|tail| self.sequence(tail) <= self.last_issued)
    }

    fn index_has_exactly_the_waiters(&self) -> bool {
        let listed: usize = self.queues.iter().map(|(_, queue)| queue.len).sum();
        let mut keys = self.locks().flat_map(|lock| self.sort_keys(lock));
        (self.waiters, self.by_sequence.len()) == (listed, listed)
            && keys.all(|key| self.by_sequence.seek(key).1 == Some(key))
    }

    fn backlog_has_each_queue_once(&self) -> bool {
        self.round_robin.len() == self.backlog.len()
            && self
                .backlog
                .keys()
                .all(|lock| self.round_robin.contains(lock))
    }
}

/// How fast a queue has moved while it had waiters.
#[derive(Clone, Copy, Default)]
struct GrantRate {
    /// The last grant, or the arrival of a waiter at an empty queue if that was later.
    updated_ms: u64,
    /// The current and the previous period.
    elapsed_ms: [u64; 2],
    grants: [u64; 2],
}

impl GrantRate {
    fn record_grant(&mut self, now_ms: u64) {
        self.elapsed_ms[0] += now_ms - std::mem::replace(&mut self.updated_ms, now_ms);
        self.grants[0] += 1;
        if self.elapsed_ms[0] >= GRANT_RATE_PERIOD_MS {
            (self.elapsed_ms, self.grants) = ([0, self.elapsed_ms[0]], [0, self.grants[0]]);
        }
    }

    /// The time since the last grant counts too, so that a stalled queue's estimate grows.
    fn wait_ms(&self, now_ms: u64, ahead: u32) -> Option<u32> {
        let elapsed_ms = self.elapsed_ms.iter().sum::<u64>() + now_ms - self.updated_ms;
        let wait_ms =
            (elapsed_ms * (u64::from(ahead) + 1)).checked_div(self.grants.iter().sum())?;
        Some(wait_ms.min(u64::from(u32::MAX - 1)) as u32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_invariant_can_fail() {
        const LOCK: LockId = LockId(0);
        let violates = |invariant, corrupt: fn(&mut WaitQueues)| {
            let mut queues = WaitQueues::new(1, 2, 0);
            (0..2).for_each(|id| queues.insert(0, LOCK, PendingId(id), None));
            queues.add_to_backlog(LOCK, None);
            crate::locks::assert_violates(queues, WaitQueues::check_invariants, invariant, corrupt);
        };
        violates("lists_are_linked_both_ways", |queues| {
            queues.links.get_mut(1).unwrap().prev = None
        });
        violates("lists_are_linked_both_ways", |queues| {
            queues.queue_mut(LOCK).len += 1
        });
        violates("lists_are_sorted", |queues| {
            queues.links.get_mut(1).unwrap().sequence = FRONT
        });
        violates("sequence_numbers_are_issued", |queues| {
            queues.last_issued.arrival -= 1
        });
        violates("index_has_exactly_the_waiters", |queues| {
            queues.by_sequence.insert((LOCK, FRONT, 9))
        });
        violates("backlog_has_each_queue_once", |queues| {
            queues.round_robin.push_back(LOCK)
        });
    }

    #[test]
    fn repeated_sequence_numbers_keep_the_order_and_the_positions() {
        let (mut queues, lock) = (WaitQueues::new(1, 8, 0), LockId(0));
        let [first, second, third] = [(); 3].map(|()| queues.issue(None));
        for (id, sequence) in [(5, third), (4, third), (3, second), (2, second), (6, first)] {
            queues.insert(0, lock, PendingId(id), Some(sequence));
        }
        let order = queues
            .iter(lock)
            .map(|it| (queues.sequence(it), queues.position(0, lock, it).ahead));
        assert_eq!(
            Vec::from_iter(order),
            [(first, 0), (second, 1), (second, 2), (third, 3), (third, 4)]
        );
    }
}
