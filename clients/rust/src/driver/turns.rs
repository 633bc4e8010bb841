//! Paces the callbacks for positions, which run in their callers' tasks.
//!
//! Waking every waiter at once would put thousands of tasks ahead of the background task and of the
//! next holder. So waiters take turns, a few at a time, and their callbacks get half of the time at
//! most.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::sans_io::{CallId, Time};

/// At most `TURNS_PER_SLICE` turns start in this time, and callbacks may run this far over their half.
const SLICE: Duration = Duration::from_millis(1);
const TURNS_PER_SLICE: u32 = 64;
/// The longest pause after a slow callback.
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// A waiter's rank in [`Turns`].
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Turn(u64);

#[derive(Default)]
pub(super) struct Turns {
    /// The waiters that have an undelivered position and have not been woken for it.
    waiting: BTreeMap<Turn, CallId>,
    last: Turn,
    /// No callback starts before this time.
    paused_until: Time,
    slice_end: Time,
    started_in_slice: u32,
}

impl Turns {
    pub(super) fn request(&mut self, id: CallId) -> Turn {
        self.last.0 += 1;
        self.waiting.insert(self.last, id);
        self.last
    }

    pub(super) fn withdraw(&mut self, turn: Turn) {
        self.waiting.remove(&turn);
    }

    /// When the next turn can start, if a waiter needs one.
    pub(super) fn next_start(&self) -> Option<Time> {
        let start = match self.started_in_slice {
            TURNS_PER_SLICE => self.paused_until.max(self.slice_end),
            _ => self.paused_until,
        };
        (!self.waiting.is_empty()).then_some(start)
    }

    /// Returns the next waiter to wake.
    pub(super) fn start(&mut self, now: Time) -> Option<CallId> {
        if now < self.next_start()? {
            return None;
        }
        if now >= self.slice_end {
            self.slice_end = now + SLICE;
            self.started_in_slice = 0;
        }
        self.started_in_slice += 1;
        self.waiting.pop_first().map(|(_, id)| id)
    }

    /// Whether the waiter may run its callback now. If not, it keeps its rank.
    pub(super) fn claim(&mut self, now: Time, turn: Turn, id: CallId) -> bool {
        if now < self.paused_until {
            self.waiting.insert(turn, id);
        }
        !self.waiting.contains_key(&turn)
    }

    /// Accounts for a callback's run, and for as much time without callbacks.
    pub(super) fn charge(&mut self, started_at: Time, now: Time) {
        let from = self.paused_until.max(started_at.saturating_sub(SLICE));
        self.paused_until = (from + 2 * now.saturating_sub(started_at)).min(now + PAUSE_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start_all(turns: &mut Turns, now: Time) -> Vec<CallId> {
        std::iter::from_fn(|| turns.start(now)).collect()
    }

    #[test]
    fn starts_a_limited_number_in_order() {
        let mut turns = Turns::default();
        let ranks = Vec::from_iter((0..67).map(|id| turns.request(id)));
        turns.withdraw(ranks[65]);
        assert_eq!(start_all(&mut turns, Time::ZERO), Vec::from_iter(0..64));
        assert!(!turns.claim(Time::ZERO, ranks[64], 64));
        assert_eq!(turns.next_start(), Some(SLICE));
        assert_eq!(start_all(&mut turns, SLICE), [64, 66]);
        assert_eq!(turns.next_start(), None);
    }

    #[test]
    fn slow_callback_pauses_the_others_and_they_keep_their_ranks() {
        let mut turns = Turns::default();
        let ranks = [0, 1, 2].map(|id| turns.request(id));
        start_all(&mut turns, SLICE);
        assert!(turns.claim(SLICE, ranks[0], 0));
        turns.charge(SLICE, 51 * SLICE);
        turns.request(0);
        assert!(!turns.claim(51 * SLICE, ranks[2], 2));
        assert!(!turns.claim(51 * SLICE, ranks[1], 1));
        assert_eq!(start_all(&mut turns, 99 * SLICE), [0; 0]);
        assert_eq!(start_all(&mut turns, 100 * SLICE), [1, 2, 0]);
    }
}
