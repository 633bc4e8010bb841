//! The leader's memory of which numbers are present, and until when.
//!
//! A poll only moves a deadline here, and writes nothing to the log. Sweeps log the numbers that have become
//! absent or have returned, in batches. A number counts as present until a sweep finds it overdue.

use std::ops::Range;

use super::command::Update;
use super::limits::{PAGE_NUMBERS, SWEEP_PAGES};
use super::number_map::NumberMap;
use super::places::Places;
use super::shuffle::Shuffle;
use crate::bug;

/// Times are stored as ticks of this length. 31 bits of ticks last for 6 years of leadership.
const TICK_MS: u64 = 100;
/// Marks a number that has not polled since this leader issued it.
const UNPOLLED: u32 = 1;

#[derive(Debug)]
pub(super) struct Presence {
    /// The time of tick 0.
    began_ms: u64,
    /// The present numbers that wait for a call. In each value, bit 0 is the [`UNPOLLED`] flag, and the other
    /// bits are the number's deadline in ticks.
    present: NumberMap,
    /// The order of the present numbers that are in a draw. `None` until the draw.
    places: Option<Places>,
    /// The numbers that have polled again, but that the record still lists as absent.
    returned: Vec<u64>,
    /// When each called visitor may enter the shop, in ticks. The time is chosen when the visitor collects its
    /// pass.
    entries: NumberMap,
    grace: Grace,
    /// The number at which the next sweep continues.
    sweep_from: u64,
}

/// Extra time to poll: the numbers that were present when an outage began stay present until `until_tick`.
#[derive(Clone, Copy, Debug, Default)]
struct Grace {
    /// Higher numbers were issued after the outage, and get no extra time.
    number_max: u64,
    /// When the outage began.
    from_tick: u32,
    until_tick: u32,
}

impl Presence {
    /// `present` is the record's set, which has no deadlines. Call [`Self::grant_grace`] next, or the first
    /// sweep will find all of its numbers overdue.
    pub fn new(now_ms: u64, present: NumberMap) -> Self {
        Self {
            began_ms: now_ms,
            present,
            places: None,
            returned: Vec::new(),
            entries: NumberMap::default(),
            grace: Grace::default(),
            sweep_from: 0,
        }
    }

    pub fn total(&self) -> u64 {
        self.present.len()
    }

    pub fn contains(&self, number: u64) -> bool {
        self.present.get(number).is_some()
    }

    /// How many present numbers have a lower place than `number`.
    pub fn ahead(&self, number: u64) -> u32 {
        match &self.places {
            Some(places) => places.ahead(number, &self.present),
            None => self.present.rank(number),
        }
    }

    /// Gives the numbers of a draw their places. None of them is called while [`Self::is_indexing`].
    pub fn draw(&mut self, shuffle: Shuffle) {
        self.places = Some(Places::new(shuffle));
        self.continue_indexing();
    }

    pub fn is_indexing(&self) -> bool {
        self.places
            .as_ref()
            .is_some_and(|places| !places.is_complete())
    }

    /// Does a bounded part of the work that [`Self::draw`] has left, if there is any.
    pub fn continue_indexing(&mut self) {
        if let Some(places) = &mut self.places
            && !places.is_complete()
        {
            places.build_step(&self.present);
        }
    }

    /// Makes up for an outage that began at `from_ms`: the numbers that were present then stay present until
    /// `until_ms`. `issued` is the highest number so far.
    pub fn grant_grace(&mut self, from_ms: u64, until_ms: u64, issued: u64) {
        if bug::OutageMakesAbsent.injected() {
            return;
        }
        let from_tick = self.tick_before(from_ms);
        // Move the start only if the previous outage's extra time had run out. Otherwise the numbers that still
        // rely on that time would become absent.
        if from_tick >= self.grace.until_tick {
            self.grace.from_tick = from_tick;
        }
        (self.grace.number_max, self.grace.until_tick) = (issued, self.tick_after(until_ms));
    }

    /// Records a poll of an uncalled number.
    pub fn renew(&mut self, number: u64, until_ms: u64) {
        let has_returned = self.present.insert(number, 2 * self.tick_after(until_ms));
        if !has_returned {
            return;
        }
        if !bug::ForgetsReturns.injected() {
            self.returned.push(number);
        }
        if let Some(places) = &mut self.places
            && !bug::ReturnLosesPlace.injected()
        {
            places.insert(number);
        }
    }

    /// Adds the numbers that a committed update has issued, and removes those that it has called or retired.
    /// `issued` is the highest new number. The new numbers stay present until `new_until_ms`.
    pub fn committed(&mut self, update: &Update, issued: u64, new_until_ms: u64) {
        let value = 2 * self.tick_after(new_until_ms) + UNPOLLED;
        for number in issued + 1 - u64::from(update.joins)..=issued {
            self.present.insert(number, value);
        }
        if update.ends_sessions.is_some() {
            self.entries = NumberMap::default();
        }
        for range in update.retired.as_slice() {
            self.remove(range);
            self.entries.remove(range, |_, _| {});
        }
        for range in update.calls.as_slice() {
            if !bug::CallsTwice.injected() {
                self.remove(range);
            }
        }
    }

    /// Adds the first `count` numbers that are present at `at_ms` to the update's calls. Returns `false` if the
    /// update became full first, or the places of a draw are not all known yet.
    pub fn call_first(&mut self, at_ms: u64, count: u64, update: &mut Update) -> bool {
        let drawn = self.places.as_ref().map_or(0..0, Places::range);
        self.call_in_arrival_order(0..drawn.start, at_ms, count, update)
            && self.call_in_drawn_order(at_ms, count, update)
            && self.call_in_arrival_order(drawn.end..u64::MAX, at_ms, count, update)
    }

    /// Returns the time of a called number's first entry. `schedule` runs only once for each number, so a
    /// visitor cannot get another time by reloading the page.
    pub fn entry_ms(&mut self, number: u64, schedule: impl FnOnce() -> u64) -> u64 {
        let tick = self.entries.get(number).unwrap_or_else(|| {
            let tick = self.tick_before(schedule());
            self.entries.insert(number, tick);
            tick
        });
        self.began_ms + u64::from(tick) * TICK_MS
    }

    /// Adds to `update` the numbers that have returned, and those that are overdue at `at_ms`. Numbers that do
    /// not fit are left for the next sweep.
    pub fn sweep(&mut self, at_ms: u64, update: &mut Update) {
        self.returned.sort_by(|a, b| b.cmp(a));
        let returned = std::iter::from_fn(|| self.returned.pop());
        update
            .returned
            .fill(returned.filter(|&it| self.present.get(it).is_some()));
        self.returned.shrink_to_fit();

        let due = 2 * self.tick_before(at_ms) + UNPOLLED;
        for _ in 0..SWEEP_PAGES {
            match self.present.next_page(self.sweep_from, due) {
                Some(start) if self.sweep_page(start, at_ms, update) => self.sweep_from = start + 1,
                Some(_) => return,
                None => return self.sweep_from = 0,
            }
        }
    }

    /// Like [`Self::call_first`], for a range of numbers that are their own places.
    fn call_in_arrival_order(
        &mut self,
        range: Range<u64>,
        at_ms: u64,
        count: u64,
        update: &mut Update,
    ) -> bool {
        let mut from = range.start - range.start % PAGE_NUMBERS;
        while update.calls.len() < count
            && let Some(start) = self.present.next_page(from, u32::MAX)
            && start < range.end
        {
            if update.calls.is_full() || !self.sweep_page(start, at_ms, update) {
                return false;
            }
            let numbers = self.present.page(start).map(|(number, _)| number);
            let wanted = (count - update.calls.len()) as usize;
            update
                .calls
                .fill(numbers.filter(|number| range.contains(number)).take(wanted));
            from = start + 1;
        }
        true
    }

    /// Like [`Self::call_first`], for the numbers of the draw.
    fn call_in_drawn_order(&mut self, at_ms: u64, count: u64, update: &mut Update) -> bool {
        let mut rank = 0;
        while update.calls.len() < count
            && let Some(places) = &self.places
        {
            if !places.is_complete() || update.calls.is_full() {
                return false;
            }
            let Some(number) = places.number_with_rank(rank) else {
                break;
            };
            if !self.sweep_page(number - number % PAGE_NUMBERS, at_ms, update) {
                return false;
            }
            // If the sweep has found the number overdue, the next one has its rank now.
            if self.contains(number) {
                rank += update.calls.fill([number]);
            }
        }
        true
    }

    fn remove(&mut self, range: &Range<u64>) {
        self.present.remove(range, |number, _| {
            if let Some(places) = &mut self.places {
                places.remove(number);
            }
        });
    }

    /// Moves the overdue numbers of one page into `update`. Returns `false` if they did not all fit.
    fn sweep_page(&mut self, start: u64, at_ms: u64, update: &mut Update) -> bool {
        if bug::CallsAbsent.injected() {
            return true;
        }
        let (now_tick, grace, mut is_complete) = (self.tick_before(at_ms), self.grace, true);
        let due = 2 * now_tick + UNPOLLED;
        self.present.revise_page(start, due, |number, value| {
            let was_present = number <= grace.number_max && value / 2 >= grace.from_tick;
            if was_present && now_tick < grace.until_tick {
                return Some(2 * grace.until_tick + (value & UNPOLLED));
            }
            let list = match value & UNPOLLED {
                0 => &mut update.absent,
                _ => &mut update.abandoned,
            };
            let fits = bug::ForgetsAbsences.injected() || list.fill([number]) == 1;
            is_complete &= fits;
            if fits && let Some(places) = &mut self.places {
                places.remove(number);
            }
            (!fits).then_some(value)
        });
        is_complete
    }

    fn tick_before(&self, at_ms: u64) -> u32 {
        (at_ms.saturating_sub(self.began_ms) / TICK_MS) as u32
    }

    fn tick_after(&self, at_ms: u64) -> u32 {
        self.tick_before(at_ms + TICK_MS - 1)
    }
}
