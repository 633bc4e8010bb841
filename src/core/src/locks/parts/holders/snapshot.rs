//! Converts the applied holders to the records of a snapshot, and back.

use super::Holders;
use super::capture::{Capture, CaptureChunk};
use super::holder::{Grant, Target};
use crate::locks::limits::{LEASE_MS_MAX, padded_lease_ms};
use crate::locks::types::{HeldLock, HolderId, Shape};

impl Holders {
    pub fn begin_snapshot(&mut self, now_ms: u64) {
        assert!(
            self.capture.is_none(),
            "a snapshot capture is already in progress"
        );
        self.epoch = self.epoch.wrapping_add(1);
        self.capture = Some(Capture::new(now_ms, self.totals.holder_bound));
    }

    pub fn snapshot_chunk(&mut self, max_locks: u32, out: &mut Vec<u8>) -> CaptureChunk {
        let Some(mut capture) = self.capture.take() else {
            return CaptureChunk::default();
        };
        let at_ms = capture.at_ms();
        let chunk = capture.next_chunk(max_locks, |id| self.record(id, at_ms), out);
        self.capture = chunk.more.then_some(capture);
        chunk
    }

    /// Returns `None` if the record is a duplicate or breaks the holder rule.
    pub fn restore(&mut self, now_ms: u64, key_hash: u64, held: &HeldLock<'_>) -> Option<HolderId> {
        // Pad the remaining lease for clock drift again, because this node's clock may run faster
        // than that of the node that wrote the snapshot.
        let left_ms = padded_lease_ms(held.left_ms.min(LEASE_MS_MAX));
        let used_ms = padded_lease_ms(held.lease_ms).saturating_sub(left_ms);
        let granted_ms = now_ms.cast_signed() - used_ms.cast_signed();
        let grant = Grant {
            token: held.token,
            lease_ms: held.lease_ms,
            attempt: held.attempt,
            credential: held.credential,
            max_holders: held.max_holders,
        };
        let target = match held.shape {
            Shape::Lock => Target::Key,
            Shape::SetMember => Target::Member,
            Shape::Set(keys, modes) => return self.grant_set(granted_ms, keys, modes, &grant),
        };
        let lock = self.find_or_insert_lock(key_hash, held.key);
        match self.by_token(lock, held.token) {
            Some(_) => None,
            None => self.grant(granted_ms, target(lock), None, &grant),
        }
    }

    /// Saves a holder for the snapshot in progress, if any. Call this before revoking it.
    pub(super) fn preserve(&mut self, id: HolderId) {
        if let Some(mut capture) = self.capture.take() {
            if let Some(record) = self.record(id, capture.at_ms()) {
                capture.preserve(id, &record);
            }
            self.capture = Some(capture);
        }
    }

    /// The holder's record, if it was in the applied state when the snapshot began at `at_ms`.
    fn record(&self, id: HolderId, at_ms: u64) -> Option<HeldLock<'_>> {
        let holder = self
            .lookup(id)
            .filter(|it| it.is_held() && it.epoch != self.epoch)?;
        let (grant, left_ms) = (holder.grant, holder.lease_end_ms().saturating_sub(at_ms));
        Some(HeldLock {
            key: self.first_key(id),
            shape: match (holder.target, self.key_set(id)) {
                (_, Some((keys, modes))) => Shape::Set(keys.as_set(), *modes),
                (Target::Member(_), _) => Shape::SetMember,
                _ => Shape::Lock,
            },
            token: grant.token,
            lease_ms: grant.lease_ms,
            left_ms: left_ms.min(padded_lease_ms(grant.lease_ms)) as u32,
            attempt: grant.attempt,
            credential: grant.credential,
            max_holders: grant.max_holders,
        })
    }
}
