//! The leader's memory of which numbers are present, and until when.
//!
//! A poll changes only this memory. The log gets the changes between present and absent, in batches.
//! A number stays in the counts after its time, until a command has space to record its absence.

use super::command::Update;
use super::limits::SWEEP_PAGES;
use super::number_map::NumberMap;
use crate::bug;

/// The unit of the stored times, with which 31 bits last for 6 years of leadership.
const TICK_MS: u64 = 100;
/// Marks a number that has not polled since this leader issued it.
const UNPOLLED: u32 = 1;

#[derive(Debug)]
pub(super) struct Presence {
    began_ms: u64,
    /// Twice the tick at which presence ends, plus [`UNPOLLED`]. Has only uncalled numbers.
    present: NumberMap,
    /// Present again, which the log does not say yet.
    returned: Vec<u64>,
    /// The tick at which each called number entered or will enter, once it has polled.
    entries: NumberMap,
    grace: Grace,
    sweep_from: u64,
}

/// The time that an outage gives to the numbers that were present when it began. Sweeps apply it.
#[derive(Clone, Copy, Debug, Default)]
struct Grace {
    number_max: u64,
    from_tick: u32,
    until_tick: u32,
}

impl Presence {
    /// `present` comes from the record, so its values are 0. [`Self::grant_grace`] must follow.
    pub fn new(now_ms: u64, present: NumberMap) -> Self {
        Self {
            began_ms: now_ms,
            present,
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

    /// The present numbers below `number`.
    pub fn ahead(&self, number: u64) -> u32 {
        self.present.rank(number)
    }

    /// Keeps the numbers up to `issued` that were present at `from_ms` present until `until_ms`.
    pub fn grant_grace(&mut self, from_ms: u64, until_ms: u64, issued: u64) {
        if bug::OutageMakesAbsent.injected() {
            return;
        }
        let from_tick = self.tick_before(from_ms);
        // Otherwise the previous grace was still running, and covers numbers with earlier ticks.
        if from_tick >= self.grace.until_tick {
            self.grace.from_tick = from_tick;
        }
        (self.grace.number_max, self.grace.until_tick) = (issued, self.tick_after(until_ms));
    }

    /// Records a poll of an uncalled number.
    pub fn renew(&mut self, number: u64, until_ms: u64) {
        if self.present.insert(number, 2 * self.tick_after(until_ms))
            && !bug::ForgetsReturns.injected()
        {
            self.returned.push(number);
        }
    }

    /// Follows a committed update, after which `issued` is the highest number.
    pub fn committed(&mut self, update: &Update, issued: u64, new_until_ms: u64) {
        let value = 2 * self.tick_after(new_until_ms) + UNPOLLED;
        for number in issued + 1 - u64::from(update.joins)..=issued {
            self.present.insert(number, value);
        }
        if update.ends_sessions.is_some() {
            self.entries = NumberMap::default();
        }
        for range in update.retired.as_slice() {
            self.present.remove(range, |_, _| {});
            self.entries.remove(range, |_, _| {});
        }
        for range in update.calls.as_slice() {
            if !bug::CallsTwice.injected() {
                self.present.remove(range, |_, _| {});
            }
        }
    }

    /// Makes `update` call up to `count` of the lowest numbers that are present at `at_ms`. Returns
    /// `false` if it has run out of space.
    pub fn call_lowest(&mut self, at_ms: u64, count: u64, update: &mut Update) -> bool {
        let mut from = 0;
        while update.calls.len() < count
            && let Some(start) = self.present.next_page(from, u32::MAX)
        {
            if update.calls.is_full() || !self.sweep_page(start, at_ms, update) {
                return false;
            }
            let numbers = self.present.page(start).map(|it| it.0);
            let wanted = (count - update.calls.len()) as usize;
            update.calls.fill(numbers.take(wanted));
            from = start + 1;
        }
        true
    }

    /// When a called number enters, which `schedule` decides the first time. So a reload neither
    /// shortens its delay nor lengthens that of others.
    pub fn entry_ms(&mut self, number: u64, schedule: impl FnOnce() -> u64) -> u64 {
        let tick = self.entries.get(number).unwrap_or_else(|| {
            let tick = self.tick_before(schedule());
            self.entries.insert(number, tick);
            tick
        });
        self.began_ms + u64::from(tick) * TICK_MS
    }

    /// Adds the changes of presence up to `at_ms` to `update`, as far as they fit.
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

    /// Returns whether all numbers that remain in the page are present.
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
