//! Captures a point-in-time snapshot of the table while commands continue to be applied.
//!
//! A cursor scans the locks in chunks. A lock that changes before the cursor reaches it is copied
//! first (copy-on-write), so even a large table never pauses the shard
//! (`docs/adr/0003-incremental-snapshots.md`).

use super::Modes;
use super::apply::Hold;
use super::commit_times::backdated_end_ms;
use super::entry::{Locks, lease_end_ms};
use super::limits::{LEASE_MS_MAX, SET_KEYS_MAX};
use super::table::LockTable;
use super::types::held_lock::{HELD_LOCK_BYTES_MAX, HELD_SET_BYTES_MAX, HeldLock, Shape};
use super::types::key_set::KeySet;

/// Snapshot chunks hold a limited number of locks. One key set counts as this many locks.
const SET_WEIGHT: u32 = SET_KEYS_MAX as u32;
const _: () = assert!(HELD_SET_BYTES_MAX <= SET_KEYS_MAX * HELD_LOCK_BYTES_MAX);

/// The progress of copying the held locks into a snapshot.
#[derive(Debug)]
pub(super) struct Capture {
    at_ms: u64,
    /// The next slab index to scan.
    next: u32,
    /// The slab index at which the scan stops, fixed when the snapshot began.
    end: u32,
    /// Copies of locks, made just before they changed, that the snapshot scan had not reached yet.
    /// Each lock is copied at most once.
    changed: Vec<u8>,
    /// Bytes of `changed` already emitted.
    taken: usize,
    /// The snapshot has scanned every key set whose fencing token is at most this value.
    pub(super) sets_done: u64,
    /// The highest token that the snapshot includes. Later key sets were granted after it began.
    pub(super) sets_end: u64,
}

/// The result of [`LockTable::snapshot_chunk`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CaptureChunk {
    /// The number of locks and key sets written.
    pub locks: u32,
    /// Whether more chunks follow.
    pub more: bool,
}

impl LockTable {
    /// Starts capturing the current state in O(1). Read it with [`LockTable::snapshot_chunk`].
    ///
    /// # Panics
    /// If a capture is in progress.
    pub fn begin_snapshot(&mut self, now_ms: u64) {
        assert!(
            self.capture.is_none(),
            "a snapshot capture is already in progress"
        );
        let at_ms = self.observe(now_ms);
        self.epoch = self.epoch.wrapping_add(1);
        self.capture = Some(Capture {
            at_ms,
            next: 0,
            end: self.locks.holder_bound,
            changed: Vec::new(),
            taken: 0,
            sets_done: 0,
            sets_end: self.applied_token,
        });
    }

    /// Continues the snapshot in progress, if any: scans about `max_locks` locks and appends those
    /// that belong in it to `out` as [`HeldLock`]s. A key set counts as 16 locks, so the limit may
    /// be exceeded.
    ///
    /// # Panics
    /// If `max_locks` is zero.
    pub fn snapshot_chunk(&mut self, max_locks: u32, out: &mut Vec<u8>) -> CaptureChunk {
        assert!(max_locks > 0, "max_locks must be positive");
        let Some(capture) = &mut self.capture else {
            return CaptureChunk {
                locks: 0,
                more: false,
            };
        };
        let mut locks = 0;
        let mut scanned = 0;
        while scanned < max_locks
            && let Some(weight) = capture.take_changed(out)
        {
            scanned += weight;
            locks += 1;
        }
        while scanned < max_locks && capture.next < capture.end {
            let lock = self.locks.lookup_holder(capture.next);
            if lock.is_some_and(|lock| lock.is_held() && lock.epoch != self.epoch) {
                held(&self.locks, capture.next, capture.at_ms).encode(out);
                locks += 1;
            }
            capture.next += 1;
            scanned += 1;
        }
        while scanned < max_locks && capture.sets_done < capture.sets_end {
            let next = self.sets.held_between(capture.sets_done, capture.sets_end);
            capture.sets_done = next.map_or(capture.sets_end, |set| set.token);
            if let Some(set) = next {
                set.at(capture.at_ms).encode(out);
                locks += 1;
            }
            scanned += SET_WEIGHT;
        }
        let more = capture.next < capture.end
            || capture.taken < capture.changed.len()
            || capture.sets_done < capture.sets_end;
        if !more {
            self.capture = None;
        }
        CaptureChunk { locks, more }
    }

    /// Adds a lock from a snapshot and counts its remaining lease from now.
    ///
    /// Returns `false` if the snapshot is invalid: the lock is a duplicate or breaks the holder rule.
    pub fn restore_lock(&mut self, now_ms: u64, key_hash: u64, held: &HeldLock<'_>) -> bool {
        let now_ms = self.observe(now_ms);
        if let Shape::Set(keys, modes) = held.shape {
            return self.restore_set(held, keys, modes);
        }
        let lock = self.locks.find_or_insert(key_hash, held.key);
        let hold = Hold {
            token: held.token,
            lease_ms: held.lease_ms,
            attempt: held.attempt,
            credential: held.credential,
            max_holders: held.max_holders,
            is_set_member: held.shape == Shape::SetMember,
        };
        if self.locks.by_token(lock, held.token).is_some() {
            return false;
        }
        let Some(holder) = self.take_lock(lock, None, hold) else {
            return false;
        };
        // Pad the remaining lease for clock drift again, because this node's clock may run faster
        // than that of the node that wrote the snapshot.
        let whole_ms = lease_end_ms(now_ms, held.lease_ms);
        let end_ms = lease_end_ms(now_ms, held.left_ms.min(LEASE_MS_MAX)).min(whole_ms);
        let entry = self.locks.holder_mut(holder);
        entry.granted_ms -= (whole_ms - end_ms).cast_signed();
        if !entry.is_set_member {
            self.leases.arm(&mut self.locks, holder, end_ms);
        }
        true
    }

    /// Records that the restored snapshot covers the log up to the entry with `token`.
    pub fn restored_up_to(&mut self, token: u64) {
        self.applied_token = self.applied_token.max(token);
        self.set_requests.applied_everywhere(token);
    }

    fn restore_set(&mut self, held: &HeldLock<'_>, keys: KeySet<'_>, modes: Modes) -> bool {
        // Pad the remaining lease for clock drift, because this node's clock may run faster than
        // that of the node that wrote the snapshot.
        let whole_ms = lease_end_ms(self.now_ms, held.lease_ms);
        let end_ms = lease_end_ms(self.now_ms, held.left_ms.min(LEASE_MS_MAX)).min(whole_ms);
        self.sets
            .insert(held.token, held.lease_ms, keys, modes, end_ms)
    }

    /// Saves a key set for the snapshot in progress, if any. Call this before removing the set.
    pub(super) fn preserve_set(&mut self, token: u64) {
        let Some(capture) = &mut self.capture else {
            return;
        };
        if let Some(set) = self.sets.get(token)
            && capture.sets_done < token
            && token <= capture.sets_end
        {
            set.at(capture.at_ms).encode(&mut capture.changed);
        }
    }

    /// Saves a holder for the snapshot in progress, if any. Call this before removing the holder.
    pub(super) fn preserve(&mut self, holder: u32) {
        if let Some(capture) = &mut self.capture
            && holder >= capture.next
            && self.locks.holder(holder).epoch != self.epoch
        {
            held(&self.locks, holder, capture.at_ms).encode(&mut capture.changed);
        }
    }
}

impl Capture {
    /// Writes to `out` the next lock that was saved before being changed mid-snapshot. Returns how
    /// much it counts toward the chunk size, or `None` if no saved lock is left.
    fn take_changed(&mut self, out: &mut Vec<u8>) -> Option<u32> {
        let rest = &self.changed[self.taken..];
        if rest.is_empty() {
            self.changed.clear();
            self.taken = 0;
            return None;
        }
        match HeldLock::decode(rest) {
            Ok((held, after)) => {
                let size = rest.len() - after.len();
                out.extend_from_slice(&rest[..size]);
                self.taken += size;
                Some(match held.shape {
                    Shape::Lock | Shape::SetMember => 1,
                    Shape::Set(..) => SET_WEIGHT,
                })
            }
            Err(error) => unreachable!("a captured lock failed to decode: {error}"),
        }
    }
}

fn held(locks: &Locks, holder: u32, at_ms: u64) -> HeldLock<'_> {
    let lock = locks.holder(holder);
    let (shape, end_ms) = match lock.is_set_member {
        // A key in a key set has no lease timer of its own, so compute when its lease ends. That
        // value is only displayed in lock listings.
        true => (
            Shape::SetMember,
            backdated_end_ms(lock.granted_ms, lock.lease_ms),
        ),
        false => (Shape::Lock, lock.lease_timer.deadline_ms()),
    };
    let left_ms = end_ms.saturating_sub(at_ms);
    HeldLock {
        key: locks.key_of(holder),
        max_holders: lock.max_holders,
        shape,
        token: lock.token,
        attempt: lock.attempt,
        credential: lock.credential,
        lease_ms: lock.lease_ms,
        // The remaining time cannot exceed the full lease, so it fits in 32 bits.
        left_ms: left_ms.min(lease_end_ms(0, lock.lease_ms)) as u32,
    }
}
