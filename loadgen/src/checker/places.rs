//! Checks a waiting room, one key whose buyers poll for a permit, from what the buyers observe.
//!
//! A permit is reserved at a buyer's turn and collected with its next poll, so the order of admissions
//! proves nothing. The evidence for a missed turn is a poll that gets a position although a later buyer
//! has been admitted. `docs/guide/loadgen.md` defines the terms.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use ticketing_client::MaxHolders;

use super::holders::Holders;
use super::{QueueSummary, Violation, Violations};
use crate::clock::{millis, seconds};

/// A gateway keeps a buyer's turn for this long after its poll was due.
const LATENESS_MAX_NS: u64 = 1_500_000_000;
/// After this long without a reply from the leader, a gateway responds with the last known position.
pub const STALE_POSITION_NS: u64 = 1_000_000_000;

/// The figures that only a waiting room has.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RoomSummary {
    /// The most buyers that had a place at once, without those that slept or had left.
    pub peak_places: u32,
    /// The most buyers that held a permit at once.
    pub peak_holders: u32,
    /// The share of the permits that buyers held while others waited, from 0 to 1.
    pub utilization: f64,
    /// Buyers that were absent at any time.
    pub absent: u64,
    /// Buyers that were overtaken while present, by the second of the run in which that showed.
    pub overtaken_by_second: BTreeMap<u64, u64>,
    /// Buyers that left silently.
    pub left: u64,
    /// Acquire requests, including first ones and repeats.
    pub polls: u64,
    pub polls_per_s: f64,
}

pub struct RoomChecker {
    permits: u16,
    start_ns: u64,
    arrivals: u32,
    /// In the order of admission.
    admissions: Vec<Admission>,
    /// The numbers of the admitted buyers, in ascending order.
    admitted: Vec<u32>,
    holders: Holders,
    holding: u32,
    waiting: u32,
    /// The time with waiters up to `changed_ns`, and the sum of the holds within it.
    demand_ns: u64,
    held_ns: u128,
    changed_ns: u64,
    stall_ns: u64,
    pub room: RoomSummary,
    pub queues: QueueSummary,
    pub violations: Violations,
}

struct Admission {
    number: u32,
    /// The highest number admitted so far.
    number_max: u32,
    /// The buyer's turn came between these times.
    turn_ns: (u64, u64),
}

/// The checker's state for one buyer.
#[derive(Default)]
pub struct Visit {
    /// The buyer's rank by the start of its first request.
    number: Option<u32>,
    /// The buyers with at least this number arrived after this one had a position.
    later_from: Option<u32>,
    /// The buyer's turn had not come by this time.
    waited_until_ns: u64,
    present_since_ns: Option<u64>,
    due_ns: u64,
    is_waiting: bool,
    was_absent: bool,
    was_passed: bool,
    was_overtaken: bool,
    was_moved_back: bool,
}

/// The checker's state at the time a request was sent.
#[derive(Clone, Copy)]
pub struct Sent {
    pub at_ns: u64,
    admissions: usize,
    ahead_max: u32,
}

impl RoomChecker {
    #[must_use]
    pub fn new(permits: u16, start_ns: u64) -> Self {
        Self {
            permits,
            start_ns,
            arrivals: 0,
            admissions: Vec::new(),
            admitted: Vec::new(),
            holders: Holders::default(),
            holding: 0,
            waiting: 0,
            demand_ns: 0,
            held_ns: 0,
            changed_ns: u64::MAX,
            stall_ns: 0,
            room: RoomSummary::default(),
            queues: QueueSummary::default(),
            violations: Violations::default(),
        }
    }

    /// Starts measuring the utilization and stalls.
    pub fn open(&mut self, now_ns: u64) {
        self.changed_ns = now_ns;
    }

    /// Records a request before it is sent.
    pub fn sending(&mut self, visit: &mut Visit, now_ns: u64) -> Sent {
        if visit.number.is_none() {
            (visit.number, visit.waited_until_ns) = (Some(self.arrivals), now_ns);
            self.arrivals += 1;
        }
        let ahead_max = visit.later_from.map_or(u32::MAX, |later_from| {
            later_from - 1 - self.admitted.partition_point(|&it| it < later_from) as u32
        });
        Sent {
            at_ns: now_ns,
            admissions: self.admissions.len(),
            ahead_max,
        }
    }

    /// Records a 202. `ahead` is `None` if it has no position, or if the buyer discards it.
    pub fn waiting(
        &mut self,
        visit: &mut Visit,
        sent: Sent,
        ahead: Option<u32>,
        retry_after_ns: u64,
        now_ns: u64,
    ) {
        // The gateway advised the last interval after that request was sent, and read this request
        // before now. So a buyer that passes this test was punctual, however slow the machine is.
        if now_ns > visit.due_ns + LATENESS_MAX_NS {
            self.absent(visit);
        }
        visit.due_ns = sent.at_ns + retry_after_ns;
        self.set_waiting(visit, true, now_ns);
        let Some(ahead) = ahead.filter(|_| now_ns - sent.at_ns < STALE_POSITION_NS) else {
            return;
        };
        visit.waited_until_ns = sent.at_ns;
        let present_since_ns = *visit.present_since_ns.get_or_insert(now_ns);
        let Some(later_from) = visit.later_from else {
            visit.later_from = Some(self.arrivals);
            self.queues.waiters += 1;
            return;
        };
        if ahead > sent.ahead_max && !std::mem::replace(&mut visit.was_moved_back, true) {
            let ahead_max = sent.ahead_max;
            self.violations.add(&Violation::LostPlace {
                reason: format!("{ahead} are ahead of a buyer that only {ahead_max} can precede"),
            });
        }

        let earlier = &self.admissions[..sent.admissions];
        let is_passed = earlier.last().is_some_and(|it| it.number_max >= later_from);
        if is_passed && !std::mem::replace(&mut visit.was_passed, true) {
            self.queues.late += 1;
        }
        let is_overtaken = (earlier.iter().rev())
            .take_while(|it| it.number_max >= later_from && it.turn_ns.1 >= present_since_ns)
            .any(|it| it.number >= later_from && it.turn_ns.0 >= present_since_ns);
        if is_overtaken && !std::mem::replace(&mut visit.was_overtaken, true) {
            self.queues.late -= 1;
            self.queues.overtaken += 1;
            let second = seconds(now_ns - self.start_ns) as u64;
            *self.room.overtaken_by_second.entry(second).or_default() += 1;
        }
    }

    /// Records that the buyer may have left the queue, until it next gets a position.
    pub fn absent(&mut self, visit: &mut Visit) {
        if visit.present_since_ns.take().is_some()
            && !std::mem::replace(&mut visit.was_absent, true)
        {
            self.room.absent += 1;
        }
    }

    /// Records whether the buyer wants a permit now.
    pub fn set_waiting(&mut self, visit: &mut Visit, is_waiting: bool, now_ns: u64) {
        self.advance(now_ns);
        self.waiting = self.waiting + u32::from(is_waiting) - u32::from(visit.is_waiting);
        visit.is_waiting = is_waiting;
        self.room.peak_places = self.room.peak_places.max(self.waiting);
    }

    /// Records a grant after it has arrived.
    pub fn admitted(&mut self, visit: &mut Visit, token: u64, valid_until_ns: u64, now_ns: u64) {
        self.set_waiting(visit, false, now_ns);
        let number = visit.number.expect("a request was sent");
        let number_max = self.admissions.last().map_or(0, |it| it.number_max);
        self.admissions.push(Admission {
            number,
            number_max: number_max.max(number),
            turn_ns: (visit.waited_until_ns, now_ns),
        });
        let at = self.admitted.partition_point(|&it| it < number);
        self.admitted.insert(at, number);
        self.holding += 1;
        self.room.peak_holders = self.room.peak_holders.max(self.holding);
        if let Some(first) = self.holders.add(self.mode(), token, now_ns, valid_until_ns) {
            self.violations.add(&Violation::Overlap {
                key: 0,
                first,
                second: token,
            });
        }
    }

    /// Records a release before it is sent.
    pub fn releasing(&mut self, token: u64, now_ns: u64) {
        self.advance(now_ns);
        self.holding -= 1;
        self.holders.remove(self.mode(), token);
    }

    /// One line for the progress display.
    #[must_use]
    pub fn status(&self) -> String {
        format!("{} places, {} holders", self.waiting, self.holding)
    }

    fn mode(&self) -> MaxHolders {
        MaxHolders::from_others(self.permits - 1)
    }

    fn advance(&mut self, now_ns: u64) {
        let elapsed_ns = now_ns.saturating_sub(self.changed_ns);
        self.changed_ns += elapsed_ns;
        if self.waiting > 0 {
            self.demand_ns += elapsed_ns;
            self.held_ns += u128::from(elapsed_ns) * u128::from(self.holding);
            let capacity_ns = self.demand_ns.max(1) as f64 * f64::from(self.permits);
            self.room.utilization = self.held_ns as f64 / capacity_ns;
        }
        self.stall_ns = match self.waiting > 0 && self.holding == 0 {
            true => self.stall_ns + elapsed_ns,
            false => 0,
        };
        self.queues.longest_stall_ms = self.queues.longest_stall_ms.max(millis(self.stall_ns));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each step takes 10 ms, and buyers are advised to poll after 250 ms. `a2` is a poll of buyer `a`
    /// with 2 ahead, `a+` its admission and `a-` its release. `a>` sends a poll that a later step answers.
    /// `zz` pauses for 2 s.
    fn check(permits: u16, history: &str) -> RoomChecker {
        let mut checker = RoomChecker::new(permits, 0);
        checker.open(0);
        let (mut visits, mut now_ns) = (BTreeMap::<u8, (Visit, Option<Sent>)>::new(), 0);
        for step in history.split(' ').map(str::as_bytes) {
            let ((visit, pending), token) = (visits.entry(step[0]).or_default(), step[0].into());
            let mut sent = || {
                pending
                    .take()
                    .unwrap_or_else(|| checker.sending(visit, now_ns))
            };
            let end_ns = now_ns + 10_000_000;
            match step[1] {
                b'z' => now_ns += 2_000_000_000,
                b'>' => *pending = Some(sent()),
                b'-' => checker.releasing(token, end_ns),
                b'+' => {
                    sent();
                    checker.admitted(visit, token, u64::MAX, end_ns);
                }
                digit => {
                    let (sent, ahead) = (sent(), u32::from(digit - b'0'));
                    checker.waiting(visit, sent, Some(ahead), 250_000_000, end_ns);
                }
            }
            now_ns += 10_000_000;
        }
        checker
    }

    #[test]
    fn tells_faulty_histories_from_correct_ones() {
        for (permits, history, overtaken, late, violation) in [
            (1, "a+ b0 c1 a- b+ c0 b- c+", 0, 0, ""),
            // Two permits are reserved at once, and collected in the other order.
            (2, "a+ b+ c0 d1 a- b- d+ c+", 0, 0, ""),
            (2, "a+ b+ c0 d1 a- d+ c0 c0", 1, 0, ""),
            // The first requests overlap, so either order is right.
            (1, "a+ b> c0 b1 a- c+ b0", 0, 0, ""),
            // The position is older than the admission.
            (2, "a+ b+ c0 d1 c> a- b- d+ c0", 0, 0, ""),
            (1, "a+ b0 c1 zz a- c+ b0 b0", 0, 1, ""),
            // The turn of `c` may have come before `b` returned. That of `d` came after.
            (1, "a+ b0 c1 zz a- b0 c+ b0", 0, 1, ""),
            (1, "a+ b0 c1 d2 zz a- c+ b0 d0 c- d+ b0", 1, 0, ""),
            (1, "a+ b0 c1 d2 zz a- b+ c1", 0, 0, "lost place"),
            (2, "a+ b+ c+", 0, 0, "overlap"),
        ] {
            let RoomChecker {
                queues, violations, ..
            } = check(permits, history);
            let examples = violations.examples().concat();
            let kind = examples.split(':').next().unwrap();
            let found = (queues.overtaken, queues.late, kind);
            assert_eq!(found, (overtaken, late, violation), "{history}");
        }
    }

    #[test]
    fn measures_only_while_buyers_wait() {
        let checker = check(2, "a+ zz b0 a- b+ zz b-");
        assert_eq!(checker.room.utilization, 0.25);
        assert_eq!(checker.queues.longest_stall_ms, 10.0);
    }
}
