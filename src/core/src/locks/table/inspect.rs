//! Read-only views of the table.

use std::ops::Range;

use super::LockTable;
use crate::locks::limits::TableLimits;
use crate::locks::parts::holders::{Counted, Removal, Stage};
use crate::locks::types::{
    GrantView, HolderId, LockId, LockState, LockView, Origin, Owner, TableStats,
};

impl LockTable {
    /// The limits in effect.
    pub fn limits(&self) -> &TableLimits {
        &self.limits
    }

    /// Whether no proposals, key set requests or key set messages are pending.
    pub fn is_quiet(&self) -> bool {
        self.in_flight.is_empty() && self.sets.is_empty() && self.mailbox.is_empty()
    }

    /// The pending releases that the number of holders does not bound: the duplicates, and the keys of the
    /// sets whose token is being checked.
    pub fn releases_waiting(&self) -> usize {
        self.in_flight.duplicate_count() + self.sets.check_keys()
    }

    /// The token of the last entry applied here; 0 before the first.
    pub fn applied_token(&self) -> u64 {
        self.applied_token
    }

    /// The wrapping sum of the hashes of all held locks (key, token, lease, attempt, credential and mode).
    /// The total over a node's shards does not depend on how keys are distributed.
    pub fn state_sum(&self) -> u128 {
        self.holders.totals().state_sum
    }

    /// Gauges and counters.
    pub fn stats(&self) -> TableStats {
        let totals = self.holders.totals();
        TableStats {
            held: totals.held,
            shared: totals.shared,
            owned: totals.owned,
            locks: self.holders.locks_in_use() as u64,
            waiting: self.queues.total() as u64,
            requests: self.requests.len() as u64,
            duplicate_releases: self.in_flight.duplicate_count() as u64,
            in_flight: self.in_flight.commands() as u64,
            timers: (self.requests.timers() + self.holders.timers()) as u64,
            ..self.counters
        }
    }

    /// Iterates over all locks in a deterministic order.
    pub fn locks(&self, now_ms: u64) -> impl Iterator<Item = LockView<'_>> {
        self.locks_at(now_ms, 0..u32::MAX).map(|(_, view)| view)
    }

    /// Iterates over the locks in a range of slab indexes, for incremental scans.
    pub fn locks_at(
        &self,
        now_ms: u64,
        range: Range<u32>,
    ) -> impl Iterator<Item = (u32, LockView<'_>)> {
        let ids = range.start..range.end.min(self.index_bound());
        ids.filter(|&id| self.holders.has_lock(LockId(id)))
            .map(move |id| (id, self.lock_view(LockId(id), now_ms)))
    }

    /// An exclusive upper bound of the indexes for [`LockTable::locks_at`].
    pub fn index_bound(&self) -> u32 {
        self.holders.totals().lock_bound
    }

    /// The lowest index at or after `from` of a lock that has waiters.
    pub fn next_contended(&self, from: u32) -> Option<u32> {
        Some(self.queues.next_contended(LockId(from))?.0)
    }

    /// The grants in a range of holder indexes that are not being removed, for incremental scans. A key
    /// set is listed once, by the table of its first key. Also returns whether higher indexes remain.
    pub fn grants_at(&self, range: Range<u32>) -> (impl Iterator<Item = GrantView<'_>>, bool) {
        let bound = self.holders.totals().holder_bound;
        let ids = (range.start..range.end.min(bound)).map(HolderId);
        let grants = ids.filter_map(|id| {
            let holder = self
                .holders
                .lookup(id)
                .filter(|it| it.stage == Stage::Held)?;
            Some(GrantView {
                key: self.holders.key(holder.target.lock()?),
                set: self
                    .holders
                    .key_set(self.holders.whole(id)?)
                    .map(|it| it.0.as_set()),
                token: holder.grant.token,
                credential: holder.grant.credential,
            })
        });
        (grants, range.end < bound)
    }

    /// Looks up one lock. Returns `None` if the key is unused.
    pub fn lock(&self, now_ms: u64, key_hash: u64, key: &[u8]) -> Option<LockView<'_>> {
        Some(self.lock_view(self.holders.find_lock(key_hash, key)?, now_ms))
    }

    /// The key's holders, oldest first.
    pub fn holders(
        &self,
        now_ms: u64,
        key_hash: u64,
        key: &[u8],
    ) -> impl Iterator<Item = LockView<'_>> + use<'_> {
        let found = self.holders.find_lock(key_hash, key).into_iter();
        found.flat_map(move |lock| {
            self.holders
                .held(lock)
                .map(move |id| self.view(lock, Some(id), now_ms))
        })
    }

    /// The key's waiters in queue order. A version 3 waiter has no owner.
    pub fn waiters(
        &self,
        key_hash: u64,
        key: &[u8],
    ) -> impl Iterator<Item = (Origin, Option<Owner>)> {
        let found = self.holders.find_lock(key_hash, key).into_iter();
        found.flat_map(|lock| self.queues.iter(lock)).map(|id| {
            let requester = &self.requests.get(id).requester;
            (requester.origin, requester.claim.owner())
        })
    }

    fn lock_view(&self, lock: LockId, now_ms: u64) -> LockView<'_> {
        self.view(lock, self.holders.held(lock).next(), now_ms)
    }

    fn view(&self, lock: LockId, holder: Option<HolderId>, now_ms: u64) -> LockView<'_> {
        let holder = holder.map(|id| self.holders.get(id));
        let grant = holder.map(|it| it.grant).unwrap_or_default();
        let (incoming, incoming_limit) = self.holders.count(lock, Counted::INCOMING);
        let (next, now_ms) = (incoming > 0, now_ms.max(self.now_ms));
        let held_for_ms = holder.map_or(0, |it| now_ms.saturating_add_signed(-it.granted_ms));
        LockView {
            key: self.holders.key(lock),
            key_hash: self.holders.key_hash(lock),
            holders: self.holders.count(lock, Counted::APPLIED).0,
            incoming,
            max_holders: match holder {
                None if next => incoming_limit,
                _ => grant.max_holders,
            },
            token: holder.map(|it| it.grant.token),
            attempt: grant.attempt,
            credential: grant.credential,
            lease_ms: grant.lease_ms,
            lease_left_ms: u64::from(grant.lease_ms).saturating_sub(held_for_ms),
            held_for_ms,
            waiters: self.queues.len(lock),
            state: match holder.map(|it| it.stage) {
                None if next => LockState::Granting,
                Some(Stage::Held) => LockState::Held,
                Some(Stage::Removing(Removal::Expire)) => LockState::Expiring { next },
                _ => LockState::Releasing { next },
            },
        }
    }
}
