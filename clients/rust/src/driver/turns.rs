//! Paces the callbacks for positions, which run in their callers' tasks.
//!
//! Waking every waiter at once would put thousands of tasks ahead of the background task and of the
//! next holder. So waiters take turns, a few at a time, and their callbacks get half of the time at
//! most. Those near the front of their key's queue alternate with the others, slice by slice.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::sans_io::{CallId, Time};

/// At most `TURNS_PER_SLICE` turns start in this time, and callbacks may run this far over their half.
const SLICE: Duration = Duration::from_millis(1);
const TURNS_PER_SLICE: u32 = 64;
/// The longest pause after a slow callback.
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// A waiter with fewer than this many ahead is near the front.
const FRONT_WAITERS: u32 = 100;

/// A waiter's rank in [`Turns`].
#[derive(Clone, Copy)]
pub(super) struct Turn {
    is_front: bool,
    rank: u64,
}

#[derive(Default)]
pub(super) struct Turns {
    /// The waiters near the front that have an undelivered position and have not been woken for it, by rank.
    front: BTreeMap<u64, CallId>,
    /// The other such waiters.
    back: BTreeMap<u64, CallId>,
    last_rank: u64,
    /// No callback starts before this time.
    paused_until: Time,
    slice_end: Time,
    started_in_slice: u32,
    slice_is_front: bool,
}

impl Turns {
    /// A waiter that has a turn keeps it, unless it has reached the front.
    pub(super) fn request(&mut self, id: CallId, ahead: u32, earlier: Option<Turn>) -> Turn {
        let is_front = ahead < FRONT_WAITERS;
        match earlier {
            Some(turn) if turn.is_front || !is_front => return turn,
            Some(turn) => self.withdraw(turn),
            None => {}
        }
        self.last_rank += 1;
        let rank = self.last_rank;
        self.waiting(is_front).insert(rank, id);
        Turn { is_front, rank }
    }

    pub(super) fn withdraw(&mut self, turn: Turn) {
        self.waiting(turn.is_front).remove(&turn.rank);
    }

    fn waiting(&mut self, is_front: bool) -> &mut BTreeMap<u64, CallId> {
        match is_front {
            true => &mut self.front,
            false => &mut self.back,
        }
    }

    /// When the next turn can start, if a waiter needs one.
    pub(super) fn next_start(&self) -> Option<Time> {
        let has_waiters = match self.slice_is_front {
            true => !self.front.is_empty(),
            false => !self.back.is_empty(),
        };
        let start = match has_waiters && self.started_in_slice < TURNS_PER_SLICE {
            true => self.paused_until,
            false => self.paused_until.max(self.slice_end),
        };
        (!self.front.is_empty() || !self.back.is_empty()).then_some(start)
    }

    /// Returns the next waiter to wake.
    pub(super) fn start(&mut self, now: Time) -> Option<CallId> {
        if now < self.next_start()? {
            return None;
        }
        if now >= self.slice_end {
            self.slice_end = now + SLICE;
            self.started_in_slice = 0;
            self.slice_is_front =
                self.back.is_empty() || (!self.slice_is_front && !self.front.is_empty());
        }
        self.started_in_slice += 1;
        let (_, id) = self.waiting(self.slice_is_front).pop_first()?;
        Some(id)
    }

    /// Whether the waiter may run its callback now. If not, it keeps its rank.
    pub(super) fn claim(&mut self, now: Time, turn: Turn, id: CallId) -> bool {
        if now < self.paused_until {
            self.waiting(turn.is_front).insert(turn.rank, id);
        }
        !self.waiting(turn.is_front).contains_key(&turn.rank)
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
        let ranks = Vec::from_iter((0..67).map(|id| turns.request(id, 0, None)));
        turns.withdraw(ranks[65]);
        assert_eq!(start_all(&mut turns, Time::ZERO), Vec::from_iter(0..64));
        assert!(!turns.claim(Time::ZERO, ranks[64], 64));
        assert_eq!(turns.next_start(), Some(SLICE));
        assert_eq!(start_all(&mut turns, SLICE), [64, 66]);
        assert_eq!(turns.next_start(), None);
    }

    #[test]
    fn the_front_of_a_queue_alternates_with_the_back() {
        let mut turns = Turns::default();
        let ranks = Vec::from_iter((0..100).map(|id| turns.request(id, FRONT_WAITERS, None)));
        turns.request(0, FRONT_WAITERS, Some(ranks[0]));
        turns.request(99, FRONT_WAITERS - 1, Some(ranks[99]));
        assert_eq!(start_all(&mut turns, Time::ZERO), [99]);
        turns.request(100, 0, None);
        assert_eq!(start_all(&mut turns, SLICE), Vec::from_iter(0..64));
        assert_eq!(start_all(&mut turns, 2 * SLICE), [100]);
        assert_eq!(start_all(&mut turns, 3 * SLICE), Vec::from_iter(64..99));
    }

    #[test]
    fn slow_callback_pauses_the_others_and_they_keep_their_ranks() {
        let mut turns = Turns::default();
        let ranks = [0, 1, 2].map(|id| turns.request(id, 0, None));
        start_all(&mut turns, SLICE);
        assert!(turns.claim(SLICE, ranks[0], 0));
        turns.charge(SLICE, 51 * SLICE);
        turns.request(0, 0, None);
        assert!(!turns.claim(51 * SLICE, ranks[2], 2));
        assert!(!turns.claim(51 * SLICE, ranks[1], 1));
        assert_eq!(start_all(&mut turns, 99 * SLICE), [0; 0]);
        assert_eq!(start_all(&mut turns, 100 * SLICE), [1, 2, 0]);
    }
}
