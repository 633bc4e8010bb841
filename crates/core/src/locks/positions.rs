//! Waiters' positions and estimated waits.

use std::collections::BTreeMap;

use super::Position;
use super::limits::{GRANT_RATE_PERIOD_MS, POSITION_INTERVAL_MS};
use super::table::LockTable;
use super::types::outputs::{LockReply, Outputs};
use super::types::request::Origin;
use crate::bug;

#[derive(Default)]
pub(super) struct Positions {
    /// For each lock that has had a waiter.
    pub(super) rates: BTreeMap<u32, GrantRate>,
    /// By the time of their next check, with the last position reported. That is `None` for a key set,
    /// whose request keeps it.
    watchers: BTreeMap<(u64, Origin), Option<u32>>,
    due_ms: BTreeMap<Origin, u64>,
    is_suspended: bool,
}

/// How fast a queue has moved while it had waiters.
#[derive(Clone, Copy, Default)]
pub(super) struct GrantRate {
    /// The last grant, or the arrival of a waiter at an empty queue if that was later.
    pub(super) updated_ms: u64,
    /// The current and the previous period.
    elapsed_ms: [u64; 2],
    grants: [u64; 2],
}

impl Positions {
    pub(super) fn next_deadline_ms(&self) -> Option<u64> {
        let first = self
            .watchers
            .first_key_value()
            .filter(|_| !self.is_suspended);
        first.map(|(key, _)| key.0)
    }

    pub(super) fn watch(&mut self, now_ms: u64, origin: Origin, ahead: Option<u32>) {
        let due_ms = now_ms + POSITION_INTERVAL_MS;
        self.due_ms.insert(origin, due_ms);
        self.watchers.insert((due_ms, origin), ahead);
    }

    /// Must be called when a wait ends, because the client may reuse the request ID in `origin`.
    pub(super) fn unwatch(&mut self, origin: Origin) {
        if !bug::KeepsWatchers.injected()
            && let Some(due_ms) = self.due_ms.remove(&origin)
        {
            self.watchers.remove(&(due_ms, origin));
        }
    }

    fn pop_due(&mut self, now_ms: u64) -> Option<(Origin, Option<u32>)> {
        let first = self
            .watchers
            .first_entry()
            .filter(|it| it.key().0 <= now_ms && !self.is_suspended)?;
        let ((_, origin), ahead) = first.remove_entry();
        self.due_ms.remove(&origin);
        Some((origin, ahead))
    }
}

impl GrantRate {
    pub(super) fn record_grant(&mut self, now_ms: u64) {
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

impl LockTable {
    /// Defers position updates, which would otherwise pile up for a stalled shard.
    pub fn suspend_positions(&mut self, is_suspended: bool) {
        self.positions.is_suspended = is_suspended;
    }

    /// The position of a queued acquire or reservation.
    pub(super) fn position(&self, waiter: u32) -> Position {
        let request = self.requests.get(waiter);
        let ahead = self.queues.ahead(request.parent, request.sequence, waiter);
        let ahead = ahead.saturating_sub(bug::UndercountsPosition.injected().into());
        let rate = self.positions.rates.get(&request.parent);
        Position {
            ahead,
            wait_ms: rate.and_then(|it| it.wait_ms(self.now_ms, ahead)),
        }
    }

    /// Repeats Queued for one slice of the watchers that are due, if they have moved.
    pub(super) fn report_positions(&mut self, out: &mut Outputs) {
        let now_ms = self.now_ms;
        for _ in 0..self.limits.waiters_per_slice {
            let Some((origin, ahead)) = self.positions.pop_due(now_ms) else {
                return;
            };
            if self.locate_set(origin) {
                self.positions.watch(now_ms, origin, ahead);
            } else if let Some(waiter) = self.requests.find_waiter(&origin) {
                let (sequence, position) =
                    (self.requests.get(waiter).sequence, self.position(waiter));
                if ahead != Some(position.ahead) {
                    self.reply(origin, LockReply::Queued { sequence, position }, out);
                }
                self.positions.watch(now_ms, origin, Some(position.ahead));
            }
        }
    }
}
