//! The leader's memory of recent dismissals (`docs/adr/0026-acquire-ids.md`). Forgetting one is harmless: the
//! next acquire gets the lock, finds no stock, and dismisses again.

use std::collections::BTreeMap;

use super::Reason;
use super::limits::DISMISSAL_MEMORY_MS;
use super::owner::Sequence;
use super::pending::Pending;
use crate::bug;

#[derive(Default)]
pub(super) struct Dismissals {
    by_key: BTreeMap<Box<[u8]>, Record>,
    /// The keys by [`Record::number`], so oldest first.
    by_age: BTreeMap<u64, Box<[u8]>>,
}

struct Record {
    number: u64,
    at_ms: u64,
    /// Until when new acquires are dismissed.
    until_ms: u64,
    /// The last sequence number that had been issued.
    through: Sequence,
    reason: Reason,
}

impl Dismissals {
    /// Records a dismissal. It does not shorten an earlier one.
    pub(super) fn add(
        &mut self,
        limit: usize,
        now_ms: u64,
        key: &[u8],
        duration_ms: u16,
        through: Sequence,
        reason: Reason,
    ) {
        let duration_ms = match u64::from(duration_ms) {
            _ if bug::DismissalNeverLasts.injected() => 0,
            ms if bug::DismissalOutlasts.injected() => 2 * ms,
            ms => ms,
        };
        let until_ms = self.remove(key).max(now_ms + duration_ms);
        if self.by_age.len() == limit
            && let Some((_, oldest)) = self.by_age.pop_first()
        {
            self.by_key.remove(&oldest);
        }
        let number = self.by_age.last_key_value().map_or(0, |it| it.0 + 1);
        self.by_age.insert(number, key.into());
        self.by_key.insert(
            key.into(),
            Record {
                number,
                at_ms: now_ms,
                until_ms,
                through,
                reason,
            },
        );
    }

    /// Returns when the key's dismissal would have ended, or 0.
    pub(super) fn remove(&mut self, key: &[u8]) -> u64 {
        self.by_key.remove(key).map_or(0, |record| {
            self.by_age.remove(&record.number);
            record.until_ms
        })
    }

    pub(super) fn is_lasting(&self, now_ms: u64, key: &[u8]) -> bool {
        self.by_key.get(key).is_some_and(|it| now_ms < it.until_ms)
    }

    /// The reason for dismissing a new request, which presents `sequence`.
    ///
    /// A named waiter's caller is absent between its attempts. So the reply to a dismissal is lost, and
    /// is repeated for the next attempt.
    pub(super) fn reason(
        &self,
        now_ms: u64,
        key: &[u8],
        request: &Pending,
        sequence: Option<Sequence>,
    ) -> Option<Reason> {
        let record = request.dismissible.then(|| self.by_key.get(key))??;
        let was_dismissed = request.attempt.is_some_and(|it| it.is_named())
            && sequence
                .is_some_and(|it| it <= record.through || bug::DismissesLaterCallers.injected())
            && now_ms < record.at_ms + DISMISSAL_MEMORY_MS;
        (now_ms < record.until_ms || was_dismissed).then_some(record.reason)
    }
}
