//! Bounds how long resumes can keep a key ahead of its waiters (`docs/adr/0017-resuming.md`).
//!
//! A *regrant* replaces a grant whose reply may have been lost, and has a full lease. An owner's *window* for
//! regrants opens with its first grant, and closes once one lease has passed and it has had a regrant. After that,
//! a resume that finds other waiters is queued behind them, and its next grant opens a new window. The grant of one
//! attempt counts at most once.
//!
//! Followers track windows too, so that a leader change does not reopen them. Windows affect only the order of a
//! queue, so they are not part of the replicated state.
//!
//! # Invariants
//! - At most twice the capacity is remembered. Forgetting a window only gives its owner a new one.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::bug;
use crate::locks::rules::resume::Turn;
use crate::locks::types::{Attempt, FRONT, Owner, Sequence};

/// The windows of owners that have resumed, by [`window_id`].
#[derive(Default)]
pub struct RegrantWindows {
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
    pub fn is_closed(&self, now_ms: u64, key_hash: u64, owner: Owner) -> bool {
        self.get(window_id(key_hash, owner))
            .is_some_and(|it| it.is_closed(now_ms))
    }

    /// Returns the position at which an attempt may wait for its first key, given the turn that it `claimed`.
    /// `tail` issues a new sequence number.
    pub fn allowed_sequence(
        &mut self,
        now_ms: u64,
        key_hash: u64,
        attempt: Attempt,
        claimed: Turn,
        others_wait: bool,
        tail: impl FnOnce() -> Sequence,
    ) -> Option<Sequence> {
        let id = window_id(key_hash, attempt.owner);
        let Some(mut window) = self.get(id) else {
            return claimed.sequence;
        };
        let must_yield = others_wait && !claimed.prior.is_queued() && window.is_closed(now_ms);
        if claimed.sequence.is_none() || must_yield {
            window = Window::new(tail(), attempt.number.get());
        }
        // An owner that neither waits nor holds may start its attempt numbers over.
        window.next_attempt = window.next_attempt.min(attempt.number.get());
        self.recent.insert(id, window);
        match claimed.sequence {
            Some(FRONT) if window.grants > 0 || !others_wait => Some(FRONT),
            sequence => sequence.max(Some(window.joined)),
        }
    }

    /// The sequence number with which the owner last joined the tail, if it has a window.
    pub fn joined(&self, key_hash: u64, owner: Owner) -> Option<Sequence> {
        Some(self.get(window_id(key_hash, owner))?.joined)
    }

    pub fn count_grant(&mut self, key_hash: u64, attempt: Attempt, lease_end_ms: i64) {
        let id = window_id(key_hash, attempt.owner);
        let mut window = self.get(id).unwrap_or(Window::new(FRONT, 0));
        if attempt.number.get() < window.next_attempt {
            return;
        }
        if window.grants == 0 {
            window.first_lease_end_ms = lease_end_ms;
        }
        window.grants = window.grants.saturating_add(1);
        window.next_attempt = attempt.number.get().saturating_add(1);
        self.recent.insert(id, window);
    }

    /// Must be called after every change.
    pub fn trim(&mut self, capacity: usize) {
        if self.recent.len() >= capacity {
            self.older = std::mem::take(&mut self.recent);
        }
    }

    fn get(&self, id: u64) -> Option<Window> {
        self.recent
            .get(&id)
            .or_else(|| self.older.get(&id))
            .copied()
    }
}

/// Invariants.
impl RegrantWindows {
    /// `capacity` is at least the highest that [`RegrantWindows::trim`] has been given.
    pub fn check_invariants(&self, capacity: usize) {
        assert!(self.is_within_twice(capacity));
    }

    fn is_within_twice(&self, capacity: usize) -> bool {
        self.recent.len() < capacity && self.older.len() <= capacity
    }
}

/// `key_hash` has a secret seed, so clients cannot choose colliding owners.
fn window_id(key_hash: u64, owner: Owner) -> u64 {
    xxh3_64_with_seed(
        &owner.acquire_id.to_le_bytes(),
        xxh3_64_with_seed(&owner.client.0, key_hash),
    )
}

#[test]
fn each_invariant_can_fail() {
    let check = |windows: &RegrantWindows| windows.check_invariants(1);
    crate::locks::assert_violates(
        RegrantWindows::default(),
        check,
        "is_within_twice",
        |windows| {
            windows.recent.insert(0, Window::new(FRONT, 0));
        },
    );
}
