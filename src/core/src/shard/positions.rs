//! The position updates that a connection has yet to send (`docs/reference/client-protocol.md`, "Position").
//!
//! A client must read every byte that precedes a grant, and bytes in a socket cannot be taken back. So updates
//! wait here, where a newer one replaces an older one, and leave at a rate that a slow client can read.

use std::collections::{BTreeMap, BTreeSet};

use ticketing_protocol::extension::ExtReply;

use crate::locks::limits::{POSITION_INTERVAL_MS, position_interval_ms};
use crate::locks::{Position, Sequence};

/// A connection sends at most this many updates in each period.
const UPDATES_PER_PERIOD: usize = 100;
const PERIOD_MS: u64 = 100;

#[derive(Default)]
pub(super) struct PositionUpdates {
    /// The waiters that have had an update, by request ID.
    waiters: BTreeMap<u64, Waiter>,
    /// The deadline and request ID of each unsent update. The earliest deadline goes first, which favors the front
    /// of a queue without starving its back.
    unsent: BTreeSet<(u64, u64)>,
    period_ends_ms: u64,
    sent_in_period: usize,
}

#[derive(Default)]
struct Waiter {
    unsent: Option<Update>,
    /// The number of waiters ahead in the last update that was sent.
    sent_ahead: Option<u32>,
    /// An update that had to wait must not be followed by the next too soon.
    rests_until_ms: u64,
}

#[derive(Clone, Copy)]
struct Update {
    deadline_ms: u64,
    sequence: Sequence,
    position: Position,
}

impl PositionUpdates {
    /// Replaces the request's unsent update, if it has one.
    pub fn insert(&mut self, now_ms: u64, request_id: u64, sequence: Sequence, position: Position) {
        let waiter = self.waiters.entry(request_id).or_default();
        let mut deadline_ms = now_ms + position_interval_ms(position.ahead);
        if let Some(replaced) = waiter.unsent.take() {
            self.unsent.remove(&(replaced.deadline_ms, request_id));
            deadline_ms = deadline_ms.min(replaced.deadline_ms);
        }
        if waiter.sent_ahead != Some(position.ahead) {
            self.unsent.insert((deadline_ms, request_id));
            waiter.unsent = Some(Update {
                deadline_ms,
                sequence,
                position,
            });
        }
    }

    /// Must be called before the request's final reply, which no update may follow.
    pub fn remove(&mut self, request_id: u64) {
        if let Some(waiter) = self.waiters.remove(&request_id)
            && let Some(update) = waiter.unsent
        {
            self.unsent.remove(&(update.deadline_ms, request_id));
        }
    }

    /// The earliest time at which the rate allows another update.
    pub fn allowed_at_ms(&self, now_ms: u64) -> u64 {
        match self.sent_in_period < UPDATES_PER_PERIOD {
            true => now_ms,
            false => now_ms.max(self.period_ends_ms),
        }
    }

    /// When to try again after finding the socket full, if any update is unsent.
    pub fn retry_at_ms(&self, now_ms: u64) -> Option<u64> {
        (!self.unsent.is_empty()).then_some(now_ms + PERIOD_MS)
    }

    /// Appends the updates that may be sent now. Returns when to call it again, if any remain.
    pub fn encode(&mut self, now_ms: u64, out: &mut Vec<u8>) -> Option<u64> {
        if now_ms >= self.period_ends_ms {
            self.period_ends_ms = now_ms + PERIOD_MS;
            self.sent_in_period = 0;
        }
        let mut rested_ms = u64::MAX;
        let sent = self.unsent.extract_if(.., |&(_, request_id)| {
            let waiter = self.waiters.get_mut(&request_id).expect("a waiter");
            if now_ms < waiter.rests_until_ms {
                rested_ms = rested_ms.min(waiter.rests_until_ms);
                return false;
            }
            waiter.send(now_ms, request_id).encode(out);
            true
        });
        self.sent_in_period += sent.take(UPDATES_PER_PERIOD - self.sent_in_period).count();
        if self.unsent.is_empty() {
            None
        } else if self.sent_in_period == UPDATES_PER_PERIOD {
            Some(self.period_ends_ms)
        } else {
            Some(rested_ms)
        }
    }
}

impl Waiter {
    fn send(&mut self, now_ms: u64, request_id: u64) -> ExtReply {
        let update = self.unsent.take().expect("an unsent update");
        self.sent_ahead = Some(update.position.ahead);
        self.rests_until_ms = now_ms + POSITION_INTERVAL_MS;
        ExtReply::Queued {
            request_id,
            sequence: update.sequence,
            position: update.position,
        }
    }
}

#[cfg(test)]
mod tests {
    use ticketing_protocol::extension::{ParsedExtReply, parse_ext_reply};

    use super::*;

    fn insert(updates: &mut PositionUpdates, now_ms: u64, request_id: u64, ahead: u32) {
        let sequence = Sequence {
            term: 1,
            arrival: request_id,
        };
        let wait_ms = None;
        updates.insert(now_ms, request_id, sequence, Position { ahead, wait_ms });
    }

    /// The request ID and position of each update, and when the next are due.
    fn encode(updates: &mut PositionUpdates, now_ms: u64) -> (Vec<(u64, u32)>, Option<u64>) {
        let (mut bytes, mut sent, mut at) = (Vec::new(), Vec::new(), 0);
        let due_ms = updates.encode(now_ms, &mut bytes);
        while let ParsedExtReply::Frame { reply, consumed } = parse_ext_reply(&bytes[at..]) {
            let ExtReply::Queued {
                request_id,
                position,
                ..
            } = reply
            else {
                panic!("expected Queued, got {reply:?}");
            };
            sent.push((request_id, position.ahead));
            at += consumed;
        }
        (sent, due_ms)
    }

    #[test]
    fn a_newer_position_replaces_an_unsent_one() {
        let mut updates = PositionUpdates::default();
        insert(&mut updates, 0, 1, 9);
        insert(&mut updates, 1_000, 1, 4);
        assert_eq!(encode(&mut updates, 1_000), (vec![(1, 4)], None));
        insert(&mut updates, 2_000, 1, 5);
        insert(&mut updates, 3_000, 1, 4);
        assert_eq!(encode(&mut updates, 3_000), (vec![], None));
    }

    #[test]
    fn a_late_update_is_not_followed_within_a_second() {
        let mut updates = PositionUpdates::default();
        insert(&mut updates, 0, 1, 9);
        assert_eq!(encode(&mut updates, 900), (vec![(1, 9)], None));
        insert(&mut updates, 1_000, 1, 8);
        assert_eq!(encode(&mut updates, 1_000), (vec![], Some(1_900)));
        assert_eq!(encode(&mut updates, 1_900), (vec![(1, 8)], None));
    }

    #[test]
    fn a_request_that_has_ended_leaves_nothing_behind() {
        let mut updates = PositionUpdates::default();
        insert(&mut updates, 0, 1, 9);
        updates.remove(1);
        assert_eq!(encode(&mut updates, 0), (vec![], None));
        assert!(updates.waiters.is_empty());
    }

    #[test]
    fn the_front_goes_first_but_the_back_does_not_starve() {
        let mut updates = PositionUpdates::default();
        insert(&mut updates, 0, 9_999, 500);
        let mut back_sent_ms = None;
        for now_ms in (0..20_000).step_by(PERIOD_MS as usize) {
            // Twice as many waiters at the front of their queues as the rate allows.
            if now_ms % 1_000 == 0 {
                (1..=2_000).for_each(|id| insert(&mut updates, now_ms, id, now_ms as u32 / 1_000));
            }
            let (sent, due_ms) = encode(&mut updates, now_ms);
            assert_eq!(sent.len(), UPDATES_PER_PERIOD);
            assert_eq!(due_ms, Some(now_ms + PERIOD_MS));
            assert_eq!(encode(&mut updates, now_ms + 1), (vec![], due_ms));
            if sent.contains(&(9_999, 500)) {
                back_sent_ms = Some(now_ms);
            }
        }
        assert!(
            matches!(back_sent_ms, Some(5_000..9_000)),
            "{back_sent_ms:?}"
        );
    }
}
