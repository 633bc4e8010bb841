//! Bounds how long resumes can keep a key ahead of its waiters (`docs/adr/0017-resuming.md`).
//!
//! A *regrant* replaces a grant whose reply may have been lost, and has a full lease. An owner's *window* for
//! regrants opens with its first grant, and closes once one lease has passed and it has had a regrant. After that,
//! a resume that finds other waiters is queued behind them, and its next grant opens a new window.
//!
//! Followers track windows too, so that a leader change does not reopen them. Windows affect only the order of a
//! queue, so they are not part of the replicated state.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::acquire::PriorAttempt;
use super::limits::{LOCKS_PER_REGRANT_WINDOW, REGRANT_WINDOWS_MIN};
use super::queues::FRONT;
use super::table::LockTable;
use super::types::owner::{Attempt, Owner, Sequence};
use super::types::request::Request;
use crate::bug;

/// The windows of owners that have resumed, by [`window_id`].
#[derive(Default)]
pub(super) struct RegrantWindows {
    recent: BTreeMap<u64, Window>,
    /// Forgotten when `recent` is full.
    older: BTreeMap<u64, Window>,
}

#[derive(Clone, Copy)]
struct Window {
    /// The sequence number with which the owner last joined the tail. Its earlier ones are used up.
    joined: Sequence,
    /// The grants of lower attempts are counted already, or belong to an earlier window.
    next_attempt: u32,
    grants: u8,
    first_lease_end_ms: i64,
}

impl Window {
    fn new(joined: Sequence, next_attempt: u32) -> Self {
        Self {
            joined,
            next_attempt,
            grants: 0,
            first_lease_end_ms: 0,
        }
    }

    fn is_closed(self, now_ms: u64) -> bool {
        self.grants > 1
            && now_ms.cast_signed() >= self.first_lease_end_ms
            && !bug::RegrantsForever.injected()
    }
}

impl RegrantWindows {
    fn get(&self, id: u64) -> Option<Window> {
        self.recent
            .get(&id)
            .or_else(|| self.older.get(&id))
            .copied()
    }
}

impl LockTable {
    /// Whether the request is an acquire that must yield to other waiters, whatever its sequence number.
    pub fn has_used_its_regrants(&self, request: &Request<'_>) -> bool {
        let attempt = request.waiter().and_then(|it| it.attempt());
        attempt
            .and_then(|it| self.regrants.get(window_id(request.key_hash, it.owner)))
            .is_some_and(|it| it.is_closed(self.now_ms))
    }

    /// Call when a grant is applied. Most first attempts are never resumed, so they are counted only then.
    pub(super) fn count_if_resumed(
        &mut self,
        key_hash: u64,
        attempt: Option<Attempt>,
        lease_ms: u32,
    ) {
        if let Some(attempt) = attempt.filter(|it| it.is_resume()) {
            self.count_grant(
                key_hash,
                attempt,
                self.now_ms.cast_signed() + i64::from(lease_ms),
            );
        }
    }

    /// Returns the position at which an acquire may wait for its first key, given the one that it `claimed`.
    /// `None` is the tail.
    pub(super) fn allowed_position(
        &mut self,
        key_hash: u64,
        key: &[u8],
        attempt: Option<Attempt>,
        prior: PriorAttempt,
        claimed: Option<Sequence>,
    ) -> Option<Sequence> {
        let Some(attempt) = attempt.filter(|it| it.is_resume() || it.is_named()) else {
            return claimed;
        };
        if let PriorAttempt::Holder(token) = prior
            && let Some(holder) = self.locks.current(key_hash, key, token)
            && let holder = self.locks.holder(holder)
            && let Some(granted) = holder.attempt
        {
            self.count_grant(
                key_hash,
                granted,
                holder.granted_ms + i64::from(holder.lease_ms),
            );
        }
        let id = window_id(key_hash, attempt.owner);
        let Some(mut window) = self.regrants.get(id) else {
            return claimed;
        };
        let others_wait = self
            .waiters(key_hash, key)
            .any(|(_, it)| it != Some(attempt.owner));
        let is_queued = matches!(prior, PriorAttempt::Waiter(it) if it != FRONT);
        if claimed.is_none() || (others_wait && !is_queued && window.is_closed(self.now_ms)) {
            window = Window::new(self.queues.sequence(None), attempt.number.get());
        }
        // An owner that neither waits nor holds may start its attempt numbers over.
        window.next_attempt = window.next_attempt.min(attempt.number.get());
        self.store_window(id, window);
        match claimed {
            Some(FRONT) if window.grants > 0 || !others_wait => claimed,
            _ => claimed.max(Some(window.joined)),
        }
    }

    fn count_grant(&mut self, key_hash: u64, attempt: Attempt, lease_end_ms: i64) {
        let id = window_id(key_hash, attempt.owner);
        let mut window = self.regrants.get(id).unwrap_or(Window::new(FRONT, 0));
        if attempt.number.get() < window.next_attempt {
            return;
        }
        if window.grants == 0 {
            window.first_lease_end_ms = lease_end_ms;
        }
        window.grants = window.grants.saturating_add(1);
        window.next_attempt = attempt.number.get().saturating_add(1);
        self.store_window(id, window);
    }

    fn store_window(&mut self, id: u64, window: Window) {
        // The capacity follows the holders, so that those which all repeat do not evict each other.
        let holders =
            (self.stats.owned as usize).min(self.limits.locks_total / LOCKS_PER_REGRANT_WINDOW);
        if self.regrants.recent.len() >= REGRANT_WINDOWS_MIN + holders {
            self.regrants.older = std::mem::take(&mut self.regrants.recent);
        }
        self.regrants.recent.insert(id, window);
    }
}

/// `key_hash` has a secret seed, so clients cannot choose colliding owners.
fn window_id(key_hash: u64, owner: Owner) -> u64 {
    xxh3_64_with_seed(
        &owner.acquire_id.to_le_bytes(),
        xxh3_64_with_seed(&owner.client.0, key_hash),
    )
}
