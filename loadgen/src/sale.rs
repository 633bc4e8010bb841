//! The seat inventory of the `sale` scenario.
//!
//! A seat models a database row with a fencing token. Buyers check and update it in separate steps,
//! so two simultaneous lock holders would sell it twice. Reads do not advance the fence, as that would
//! hide such holders. Instead, a seat rejects a buyer that was delayed past its lease.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock};

use serde::{Deserialize, Serialize};

use crate::clock::{millis, now_ns};

/// The seats of all events.
pub struct Inventory {
    seats: Vec<Mutex<Seat>>,
    per_event: u32,
    /// Unsold seats per event.
    stock: Vec<AtomicI64>,
    arrived: AtomicU64,
    unserved: AtomicU64,
    overload_retries: AtomicU64,
    sold: AtomicU64,
    taken: AtomicU64,
    oversold: AtomicU64,
    stale: AtomicU64,
    /// Whether the seats are sold in order, under one key.
    is_general: bool,
    dismisses: bool,
    /// When the last general-admission ticket was sold.
    sold_out_ns: OnceLock<u64>,
    /// The buyers who were waiting then, and when the last of their waits ended.
    left_waiting: AtomicU64,
    all_know_ns: AtomicU64,
}

#[derive(Clone, Copy, Default)]
struct Seat {
    buyer: Option<u32>,
    fence: u64,
}

/// The result of a sale.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SaleResult {
    /// Buyers that arrived.
    pub buyers: u64,
    /// Total seats.
    pub seats: u64,
    /// Seats sold.
    pub sold: u64,
    /// Buyers that found their seat sold, or the tickets gone.
    pub taken: u64,
    /// Buyers that never got the lock.
    pub unserved: u64,
    /// Refusals for overload after which the buyer tried again. They do not count as failed calls.
    pub overload_retries: u64,
    /// Seats sold twice. Each is a violation.
    pub oversold: u64,
    /// Writes rejected because of a stale fencing token or an expired lease.
    pub stale_writes: u64,
    /// With `--stock`: the time from the last sale until the wait of every buyer who was then waiting
    /// had ended. `None` if tickets are left.
    pub sold_out_ms: Option<f64>,
    /// The number of those buyers.
    pub waiting_at_sold_out: u64,
}

impl Inventory {
    /// Creates an inventory with all seats free.
    #[must_use]
    pub fn new(events: u32, per_event: u32) -> Self {
        let all = events as usize * per_event as usize;
        Self {
            seats: (0..all).map(|_| Mutex::default()).collect(),
            per_event,
            stock: (0..events)
                .map(|_| AtomicI64::new(per_event.into()))
                .collect(),
            arrived: AtomicU64::new(0),
            unserved: AtomicU64::new(0),
            overload_retries: AtomicU64::new(0),
            sold: AtomicU64::new(0),
            taken: AtomicU64::new(0),
            oversold: AtomicU64::new(0),
            stale: AtomicU64::new(0),
            is_general: false,
            dismisses: false,
            sold_out_ns: OnceLock::new(),
            left_waiting: AtomicU64::new(0),
            all_know_ns: AtomicU64::new(0),
        }
    }

    /// Creates a general-admission sale. If it `dismisses`, so does every holder once it is sold out.
    #[must_use]
    pub fn general(stock: u32, dismisses: bool) -> Self {
        Self {
            is_general: true,
            dismisses,
            ..Self::new(1, stock)
        }
    }

    /// Whether buyers are dismissible.
    #[must_use]
    pub fn dismisses(&self) -> bool {
        self.dismisses
    }

    /// Whether the last general-admission ticket is gone.
    #[must_use]
    pub fn is_sold_out(&self) -> bool {
        self.sold_out_ns.get().is_some()
    }

    /// The seat that the holder of `key` tries to buy.
    #[must_use]
    pub fn seat_under(&self, key: u32) -> u32 {
        match self.is_general {
            true => (self.sold.load(Ordering::Relaxed) as u32).min(self.per_event - 1),
            false => key,
        }
    }

    /// Counts a buyer that learned without the lock that the tickets are gone.
    pub fn record_turned_away(&self) {
        self.taken.fetch_add(1, Ordering::Relaxed);
    }

    /// Call when an acquire ends that began while tickets were left.
    pub fn record_wait_ended(&self) {
        if self.is_sold_out() {
            self.left_waiting.fetch_add(1, Ordering::Relaxed);
            self.all_know_ns.fetch_max(now_ns(), Ordering::Relaxed);
        }
    }

    /// The number of events (shows) whose seats are on sale.
    #[must_use]
    pub fn events(&self) -> u32 {
        self.stock.len() as u32
    }

    /// Seats per event.
    #[must_use]
    pub fn per_event(&self) -> u32 {
        self.per_event
    }

    /// Counts a new buyer.
    pub fn record_arrival(&self) {
        self.arrived.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a buyer that gave up without getting the lock.
    pub fn record_unserved(&self) {
        self.unserved.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a retry after a refusal for overload.
    pub fn record_overload_retry(&self) {
        self.overload_retries.fetch_add(1, Ordering::Relaxed);
    }

    /// A status line for the progress display.
    #[must_use]
    pub fn status(&self) -> String {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        format!(
            "{} of {} seats sold, {} buyers, {} oversold",
            read(&self.sold),
            self.seats.len(),
            read(&self.arrived),
            read(&self.oversold)
        )
    }

    /// The key number of a seat.
    #[must_use]
    pub fn seat(&self, event: u32, seat: u32) -> u32 {
        match self.is_general {
            true => 0,
            false => event * self.per_event + seat,
        }
    }

    fn at(&self, seat: u32) -> std::sync::MutexGuard<'_, Seat> {
        crate::locked(&self.seats[seat as usize])
    }

    /// Checks whether the seat is unsold. The caller should hold its lock.
    #[must_use]
    pub fn is_free(&self, seat: u32) -> bool {
        let is_free = self.at(seat).buyer.is_none();
        if !is_free {
            self.taken.fetch_add(1, Ordering::Relaxed);
        }
        is_free
    }

    /// Sells the seat unless `token` is stale or its lease may have expired.
    pub fn sell(&self, seat: u32, buyer: u32, token: u64, valid_until_ns: u64) {
        let mut row = self.at(seat);
        // The row stays locked from this check to the write, so the next holder cannot read between them.
        if row.fence >= token || now_ns() >= valid_until_ns {
            self.stale.fetch_add(1, Ordering::Relaxed);
            return;
        }
        row.fence = token;
        match row.buyer.replace(buyer) {
            Some(_) => self.oversold.fetch_add(1, Ordering::Relaxed),
            None => self.sold.fetch_add(1, Ordering::Relaxed),
        };
        if self.is_general && seat + 1 == self.per_event {
            self.sold_out_ns.get_or_init(now_ns);
        }
        let event = (seat / self.per_event) as usize;
        if self.stock[event].fetch_sub(1, Ordering::Relaxed) <= 0 {
            self.oversold.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// The totals so far.
    #[must_use]
    pub fn result(&self) -> SaleResult {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        SaleResult {
            buyers: read(&self.arrived),
            seats: self.seats.len() as u64,
            sold: read(&self.sold),
            taken: read(&self.taken),
            unserved: read(&self.unserved),
            overload_retries: read(&self.overload_retries),
            oversold: read(&self.oversold),
            stale_writes: read(&self.stale),
            sold_out_ms: self
                .sold_out_ns
                .get()
                .map(|&at_ns| millis(read(&self.all_know_ns).saturating_sub(at_ns))),
            waiting_at_sold_out: read(&self.left_waiting),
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
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_double_sale() {
        let inventory = Inventory::new(2, 3);
        let seat = inventory.seat(1, 2);
        assert!(inventory.is_free(seat));
        inventory.sell(seat, 7, 100, u64::MAX);
        assert!(!inventory.is_free(seat));
        let mut expected = SaleResult {
            seats: 6,
            sold: 1,
            taken: 1,
            ..SaleResult::default()
        };
        assert_eq!(inventory.result(), expected);
        // A write with a stale token is rejected, but one with a newer token sells the seat a
        // second time.
        inventory.sell(seat, 8, 99, u64::MAX);
        expected.stale_writes = 1;
        assert_eq!(inventory.result(), expected);
        inventory.sell(seat, 9, 101, u64::MAX);
        expected.oversold = 1;
        assert_eq!(inventory.result(), expected);
    }

    #[test]
    fn buyer_delayed_past_its_lease_does_not_oversell() {
        let inventory = Inventory::new(1, 1);
        assert!(inventory.is_free(0) && inventory.is_free(0));
        inventory.sell(0, 1, 1, now_ns());
        inventory.sell(0, 2, 2, u64::MAX);
        let result = inventory.result();
        assert_eq!(
            (result.sold, result.oversold, result.stale_writes),
            (1, 0, 1)
        );
    }

    #[test]
    fn detects_negative_stock() {
        let inventory = Inventory::new(1, 1);
        inventory.sell(0, 1, 1, u64::MAX);
        inventory.sell(0, 2, 2, u64::MAX);
        // The second sale counts as two violations: the seat was already sold, and the event's
        // stock went negative.
        assert_eq!(inventory.result().oversold, 2);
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
