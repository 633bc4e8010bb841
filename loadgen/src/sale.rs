//! The seat inventory of the `sale` scenario.
//!
//! A seat models a database row with a fencing token. Buyers check and update it in separate steps,
//! so two simultaneous lock holders would sell it twice. Reads do not advance the fence, as that would
//! hide such holders. Instead, a seat rejects a buyer that was delayed past its lease.

use std::sync::{Mutex, MutexGuard};

use serde::{Deserialize, Serialize};

use crate::clock::{millis, now_ns, seconds};

/// How buyers choose a seat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Seating {
    /// Each buyer locks one seat, sold or not, so that every buyer loads the service.
    Blind,
    /// Buyers choose among the unsold seats, and again if theirs is sold while they wait.
    Checked,
    /// The seats are sold in order, under one key.
    General { dismisses: bool },
}

/// The seats of all events.
pub(crate) struct Inventory {
    pub seating: Seating,
    event_popularity: Zipf,
    seat_popularity: Zipf,
    state: Mutex<State>,
}

struct State {
    seats: Vec<Seat>,
    /// The seats on offer for each event, most popular first. A sold seat is removed when it is drawn.
    offers: Vec<Vec<u32>>,
    opened_ns: u64,
    sold_out_ns: Option<u64>,
    result: SaleResult,
}

#[derive(Clone, Copy, Default)]
struct Seat {
    is_sold: bool,
    fence: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SaleResult {
    /// Buyers that arrived.
    pub buyers: u64,
    pub seats: u64,
    pub sold: u64,
    /// Grants whose holder found the seat sold.
    pub taken: u64,
    /// Waits that a holder dismissed.
    pub dismissed: u64,
    /// Acquires for another seat, after a buyer's choice was sold.
    pub chose_again: u64,
    /// Buyers that locked a free seat and did not buy it.
    pub abandoned: u64,
    /// Buyers that left because the sale had sold out.
    pub turned_away: u64,
    /// Buyers that gave up waiting.
    pub unserved: u64,
    /// Refusals for overload after which the buyer tried again. They do not count as failed calls.
    pub overload_retries: u64,
    /// Sales of a seat that was already sold. Each is a violation.
    pub oversold: u64,
    /// Writes rejected because of a stale fencing token or an expired lease.
    pub stale_writes: u64,
    /// The time from the opening to the last sale. `None` if seats are left, or if buyers do not check.
    pub sold_out_after_s: Option<f64>,
    /// The time from the last sale until the wait of every buyer who was then waiting had ended.
    pub sold_out_ms: Option<f64>,
    /// The number of those buyers.
    pub waiting_at_sold_out: u64,
}

impl Inventory {
    /// Opens a sale with all seats free. `skew` is the Zipf exponent of the events and the seats.
    pub fn new(seating: Seating, events: u32, per_event: u32, skew: f64) -> Self {
        let offer = |event| (event * per_event..(event + 1) * per_event).collect();
        Self {
            seating,
            event_popularity: Zipf::new(events, skew),
            seat_popularity: Zipf::new(per_event, skew),
            state: Mutex::new(State {
                seats: vec![Seat::default(); (events * per_event) as usize],
                offers: (0..events).map(offer).collect(),
                opened_ns: now_ns(),
                sold_out_ns: None,
                result: SaleResult {
                    seats: (events * per_event).into(),
                    ..SaleResult::default()
                },
            }),
        }
    }

    /// Whether the holder of a key that has nothing left to sell dismisses its waiters.
    pub fn dismisses(&self) -> bool {
        matches!(
            self.seating,
            Seating::Checked | Seating::General { dismisses: true }
        )
    }

    /// Maps two random numbers in `[0, 1)` to the key of a seat. Returns `None` if the sale has sold out.
    ///
    /// This reserves nothing: only the lock keeps two buyers who chose the same seat apart.
    pub fn choose(&self, [event, seat]: [f64; 2]) -> Option<u32> {
        let State {
            seats,
            offers,
            sold_out_ns,
            ..
        } = &mut *self.state();
        if let Seating::General { .. } = self.seating {
            return sold_out_ns.is_none().then_some(0);
        }
        let (earlier, later) = offers.split_at_mut(self.event_popularity.at(event) as usize);
        for offer in later.iter_mut().chain(earlier) {
            while !offer.is_empty() {
                let rank = self.seat_popularity.among_first(offer.len(), seat);
                if self.seating == Seating::Blind || !seats[offer[rank] as usize].is_sold {
                    return Some(offer[rank]);
                }
                offer.swap_remove(rank);
            }
        }
        None
    }

    /// The seat that the holder of `key` can buy, if it is unsold.
    pub fn free_seat(&self, key: u32) -> Option<u32> {
        let state = self.state();
        let seat = match self.seating {
            Seating::General { .. } => state.result.sold as u32,
            _ => key,
        };
        (!state.seats.get(seat as usize)?.is_sold).then_some(seat)
    }

    /// Sells the seat and returns true, unless `token` is stale or its lease may have expired.
    pub fn sell(&self, seat: u32, token: u64, valid_until_ns: u64) -> bool {
        let state = &mut *self.state();
        let (row, result) = (&mut state.seats[seat as usize], &mut state.result);
        // The row stays locked from this check to the write, so the next holder cannot read between them.
        if row.fence >= token || now_ns() >= valid_until_ns {
            result.stale_writes += 1;
            return false;
        }
        row.fence = token;
        match std::mem::replace(&mut row.is_sold, true) {
            true => result.oversold += 1,
            false => result.sold += 1,
        }
        if result.sold == result.seats && self.seating != Seating::Blind {
            let at_ns = *state.sold_out_ns.get_or_insert_with(now_ns);
            result.sold_out_after_s = Some(seconds(at_ns - state.opened_ns));
            result.sold_out_ms.get_or_insert(0.0);
        }
        true
    }

    /// Call when an acquire ends that began while seats were left.
    pub fn record_wait_ended(&self) {
        let mut state = self.state();
        if let Some(at_ns) = state.sold_out_ns {
            state.result.waiting_at_sold_out += 1;
            state.result.sold_out_ms = Some(millis(now_ns() - at_ns));
        }
    }

    /// Adds one to a counter of the result.
    pub fn count(&self, counter: fn(&mut SaleResult) -> &mut u64) {
        *counter(&mut self.state().result) += 1;
    }

    pub fn sold_out_ns(&self) -> Option<u64> {
        self.state().sold_out_ns
    }

    /// The totals so far.
    pub fn result(&self) -> SaleResult {
        self.state().result.clone()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        crate::locked(&self.state)
    }
}

impl SaleResult {
    /// The stock, for the progress line.
    pub(crate) fn status(&self) -> String {
        format!("{} of {} seats sold", self.sold, self.seats)
    }

    /// What happened to the buyers, in sentences.
    pub(crate) fn story(&self) -> Vec<String> {
        let wanted = format!("{} buyers wanted {} seats", self.buyers, self.seats);
        let mut story = vec![match self.sold_out_after_s {
            Some(after_s) => format!("{wanted}, which sold out in {after_s:.1} s."),
            None => format!("{wanted}, and bought {}.", self.sold),
        }];
        let dismissed = match self.chose_again {
            0 => "waiting buyers were dismissed by the last sale.",
            _ => "times, a waiting buyer heard that the seat was sold, and chose again.",
        };
        let told = format!(
            "buyers were told \"sold out\"; the {} in the queue knew within {:.0} ms.",
            self.waiting_at_sold_out,
            self.sold_out_ms.unwrap_or_default()
        );
        for (count, what) in [
            (self.dismissed, dismissed),
            (
                self.abandoned,
                "buyers changed their minds, and left the seat to the next waiter.",
            ),
            (self.turned_away, &told),
            (
                self.overload_retries,
                "acquires were refused as overloaded, and retried.",
            ),
            (self.unserved, "buyers gave up waiting."),
            (
                self.stale_writes,
                "writes were rejected for a stale token or an expired lease.",
            ),
        ] {
            story.extend((count > 0).then(|| format!("{count} {what}")));
        }
        story
    }

    /// Sums two sales. Each process has its own inventory.
    pub(crate) fn with(self, other: &Self) -> Self {
        let later = |one: Option<f64>, other: Option<f64>| Some(one?.max(other?));
        Self {
            buyers: self.buyers + other.buyers,
            seats: self.seats + other.seats,
            sold: self.sold + other.sold,
            taken: self.taken + other.taken,
            dismissed: self.dismissed + other.dismissed,
            chose_again: self.chose_again + other.chose_again,
            abandoned: self.abandoned + other.abandoned,
            turned_away: self.turned_away + other.turned_away,
            unserved: self.unserved + other.unserved,
            overload_retries: self.overload_retries + other.overload_retries,
            oversold: self.oversold + other.oversold,
            stale_writes: self.stale_writes + other.stale_writes,
            sold_out_after_s: later(self.sold_out_after_s, other.sold_out_after_s),
            sold_out_ms: later(self.sold_out_ms, other.sold_out_ms)
                .or(self.sold_out_ms)
                .or(other.sold_out_ms),
            waiting_at_sold_out: self.waiting_at_sold_out + other.waiting_at_sold_out,
        }
    }
}

/// A Zipf distribution over `0..count`: `n` has weight `1 / (n + 1)^skew`.
pub struct Zipf {
    cumulative: Vec<f64>,
}

impl Zipf {
    /// Creates the distribution, which is uniform if `skew` is 0.
    #[must_use]
    pub fn new(count: u32, skew: f64) -> Self {
        let mut total = 0.0;
        let mut cumulative: Vec<f64> = (0..count)
            .map(|n| {
                total += (f64::from(n) + 1.0).powf(-skew);
                total
            })
            .collect();
        for weight in &mut cumulative {
            *weight /= total;
        }
        Self { cumulative }
    }

    /// Converts a uniform random number in `[0, 1)` to a sample of this Zipf distribution.
    #[must_use]
    pub fn at(&self, point: f64) -> u32 {
        let n = self
            .cumulative
            .partition_point(|cumulative| *cumulative <= point);
        n.min(self.cumulative.len() - 1) as u32
    }

    /// Like [`Self::at`], for the distribution truncated to `0..count`.
    fn among_first(&self, count: usize, point: f64) -> usize {
        (self.at(point * self.cumulative[count - 1]) as usize).min(count - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_stale_writes_and_detects_a_double_sale() {
        let inventory = Inventory::new(Seating::Checked, 2, 3, 1.0);
        assert!(!inventory.sell(5, 98, now_ns()), "the lease has expired");
        assert_eq!(inventory.free_seat(5), Some(5));
        assert!(inventory.sell(5, 100, u64::MAX));
        assert_eq!(inventory.free_seat(5), None);
        assert!(!inventory.sell(5, 99, u64::MAX), "the token is stale");
        assert!(inventory.sell(5, 101, u64::MAX));
        let it = inventory.result();
        assert_eq!((it.sold, it.oversold, it.stale_writes), (1, 1, 2));
    }

    #[test]
    fn zipf_favors_low_values() {
        let even = Zipf::new(4, 0.0);
        let drawn: Vec<u32> = [0.0, 0.25, 0.5, 0.75, 0.999].map(|p| even.at(p)).to_vec();
        assert_eq!(drawn, [0, 1, 2, 3, 3]);
        let skewed = Zipf::new(4, 1.0);
        // With skew 1, the values 0 to 3 have probabilities 12/25, 6/25, 4/25 and 3/25.
        let drawn: Vec<u32> = [0.0, 0.47, 0.49, 0.73, 0.87, 0.89]
            .map(|p| skewed.at(p))
            .to_vec();
        assert_eq!(drawn, [0, 0, 1, 2, 2, 3]);
    }
}
