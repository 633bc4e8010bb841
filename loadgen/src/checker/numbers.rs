//! Checks a waiting room's numbers and order from what its visitors see.
//!
//! Visitors enter with their next poll after the call, so the order of entries proves nothing. But calls
//! are never undone: once a number has entered, no lower one that was always present can still wait. In a draw,
//! the same holds for the numbers' places.

use std::collections::HashSet;

use ticketing_core::rooms::{DrawStatus, Shuffle};

use super::Violation;

/// A room keeps a new number present for 10 s, and a polled one for 90 s. These allow for its rounding.
const FIRST_PRESENCE_NS: u64 = 8_000_000_000;
const PRESENCE_NS: u64 = 85_000_000_000;

#[derive(Default)]
pub struct NumberChecker {
    issued: HashSet<u64>,
    highest_issued: u64,
    last_entered: Entered,
    /// The first number of a draw whose seed no visitor has seen yet.
    undrawn_from: Option<u64>,
    shuffle: Option<Shuffle>,
}

/// The visitor with the highest place among those that have entered.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Entered {
    place: u64,
    number: u64,
}

/// The checker's state before a request was sent.
#[derive(Clone, Copy)]
pub struct Sent {
    pub at_ns: u64,
    highest_issued: u64,
    last_entered: Entered,
}

/// The history of one visitor.
#[derive(Default)]
pub struct Visit {
    number: Option<u64>,
    present_until_ns: u64,
    was_absent: bool,
    was_overtaken: bool,
}

impl Visit {
    /// Records a request that ended at `now_ns`. A failed one counts too: an outage makes no visitor absent.
    /// Returns true the first time that the visitor may have been absent, which ends its order check.
    pub fn polled(&mut self, sent: Sent, now_ns: u64) -> bool {
        let lapsed = self.number.is_some() && now_ns > self.present_until_ns && !self.was_absent;
        self.was_absent |= lapsed;
        self.present_until_ns = sent.at_ns + PRESENCE_NS;
        lapsed
    }
}

impl NumberChecker {
    #[must_use]
    pub fn send(&self, at_ns: u64) -> Sent {
        Sent {
            at_ns,
            highest_issued: self.highest_issued,
            last_entered: self.last_entered,
        }
    }

    /// Learns the room's draw from a response. Call this before [`Self::waiting`].
    pub fn observe_draw(&mut self, draw: &DrawStatus) {
        if self.shuffle.is_none() {
            self.shuffle = draw.shuffle();
            self.undrawn_from = Some(draw.first_number);
        }
    }

    /// Checks a response that `number` has not been called. Call [`Visit::polled`] first.
    pub fn waiting(&mut self, visit: &mut Visit, sent: Sent, number: u64) -> Option<Violation> {
        let old = visit.number.replace(number);
        if old == Some(number) {
            let Entered { place, number: by } = sent.last_entered;
            let is_overtaken =
                place > self.lowest_place(number) && !visit.was_absent && !visit.was_overtaken;
            visit.was_overtaken |= is_overtaken;
            return is_overtaken.then_some(Violation::Overtaken { number, by });
        }
        visit.present_until_ns = sent.at_ns + FIRST_PRESENCE_NS;
        self.highest_issued = self.highest_issued.max(number);
        let (is_new, previous) = (self.issued.insert(number), sent.highest_issued);
        match old {
            Some(old) => Some(Violation::LostNumber { old, new: number }),
            None if !is_new => Some(Violation::DuplicateNumber { number }),
            None => (number < previous).then_some(Violation::NumberRegression { number, previous }),
        }
    }

    /// Records that the request `sent` got a pass.
    pub fn entered(&mut self, visit: &Visit, sent: Sent) {
        // A visitor who never waited saw no number, but has one above all the earlier ones.
        let number = visit.number.unwrap_or(sent.highest_issued + 1);
        let place = match (visit.number, &self.shuffle) {
            // That visitor's number may be in the draw, or after it.
            (None, Some(shuffle)) if number < shuffle.range().end => shuffle.range().start,
            _ => self.lowest_place(number),
        };
        self.last_entered = self.last_entered.max(Entered { place, number });
    }

    /// The number's place, or the lowest that it can draw.
    fn lowest_place(&self, number: u64) -> u64 {
        match &self.shuffle {
            Some(shuffle) => shuffle.place_of(number),
            None => number.min(self.undrawn_from.unwrap_or(number)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn poll(
        checker: &mut NumberChecker,
        visit: &mut Visit,
        at_s: u64,
        number: u64,
    ) -> Option<&'static str> {
        let sent = checker.send(at_s * 1_000_000_000);
        visit.polled(sent, sent.at_ns);
        checker.waiting(visit, sent, number).map(|it| it.kind())
    }

    #[test]
    fn only_a_visitor_who_kept_polling_is_overtaken() {
        for (first_s, second_s, expected) in
            [(2, 62, Some("overtaken")), (11, 12, None), (2, 93, None)]
        {
            for later_waits in [true, false] {
                let (mut checker, mut early, mut later) = Default::default();
                assert_eq!(poll(&mut checker, &mut early, 0, 1), None);
                assert_eq!(poll(&mut checker, &mut early, first_s, 1), None);
                if later_waits {
                    assert_eq!(poll(&mut checker, &mut later, first_s, 2), None);
                }
                checker.entered(&later, checker.send(0));
                assert_eq!(poll(&mut checker, &mut early, second_s, 1), expected);
                assert_eq!(poll(&mut checker, &mut early, second_s, 1), None);
            }
        }
    }

    #[test]
    fn a_draw_is_checked_by_its_places() {
        let mut draw = DrawStatus {
            seed_sha256: String::new(),
            first_number: 1,
            seed: None,
            count: None,
        };
        let mut checker = NumberChecker::default();
        checker.observe_draw(&draw);
        let mut visits: [Visit; 6] = Default::default();
        for (number, visit) in visits.iter_mut().enumerate().skip(1) {
            assert_eq!(poll(&mut checker, visit, 0, number as u64), None);
        }
        draw.seed = Some("07".repeat(32));
        draw.count = Some(5);
        let shuffle = draw.shuffle().unwrap();
        let at = |place| shuffle.number_at(place) as usize;
        checker.entered(&visits[at(1)], checker.send(0));
        checker.observe_draw(&draw);
        checker.entered(&visits[at(3)], checker.send(0));
        for (place, expected) in [(5, None), (4, None), (2, Some("overtaken"))] {
            assert_eq!(
                poll(&mut checker, &mut visits[at(place)], 1, at(place) as u64),
                expected
            );
        }
    }

    #[test]
    fn concurrent_requests_have_no_order() {
        let (mut checker, mut early, mut later): (NumberChecker, _, _) = Default::default();
        let sent = checker.send(0);
        assert!(checker.waiting(&mut later, sent, 2).is_none());
        assert!(checker.waiting(&mut early, sent, 1).is_none());
        let sent = checker.send(1);
        checker.entered(&later, sent);
        assert!(checker.waiting(&mut early, sent, 1).is_none());
    }
}
