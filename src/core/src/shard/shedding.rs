//! Sheds new acquires when requests queue inside the server (`docs/adr/0018-load-shedding.md`).
//!
//! The signal is the *service time* of grants and releases, which excludes time in a wait queue.
//! As in CoDel (Nichols and Jacobson, "Controlling Queue Delay", 2012), only a delay that persists
//! counts as overload. As in TCP, the control is a window per round trip: a *round* ends with the
//! first reply to a command that started in it. Every connection gets the same window, so only the
//! heaviest connections are refused.

use super::{ConnectionId, ShardLimits};
use crate::limits::LIGHT_LOAD_ACQUIRES;

/// How long that delay must persist before shedding starts, so that bursts are absorbed.
const OVERLOAD_PERSIST_US: u64 = 100_000;
/// Shedding ends once it has not been needed for this long, which bridges the gaps in a lasting overload.
const OVERLOAD_CLEAR_US: u64 = 20_000;
/// It also ends if nothing has committed for this long, as in an election.
const STALL_US: u64 = 1_000_000;
/// Acquires per commit round trip that each connection may always send to each shard.
const ADMISSION_WINDOW_MIN: u32 = 2;

/// The weight of the old baseline against one new sample.
const BASELINE_INERTIA: u64 = 7;
/// A heavy round delays this many more: one with its grants, and one with their releases.
const DRAIN_ROUNDS: u32 = 2;
/// The most that the window grows per round.
const GROWTH_MAX: f64 = 1.25;

/// Admission control for the acquires that this shard's connections send to one key shard.
pub(super) struct Shedder {
    queue_delay_us: u64,
    light_load_acquires: u32,
    round: Round,
    /// By connection index: the last round in which it sent an acquire, and how many were admitted.
    admitted: Vec<(u32, u32)>,
    /// The service time without queueing, which depends on the disks and the network.
    baseline_us: Option<u64>,
    /// Consecutive rounds that admitted no more than shedding would allow.
    light_rounds: u32,
    last_reply_us: u64,
    /// The acquires that have neither a reply nor a place in a wait queue.
    in_service: u32,
    /// When an acquire last arrived while more than a light load was in service.
    last_backlog_us: u64,
    window: Option<Window>,
}

#[derive(Default)]
struct Round {
    number: u32,
    began_us: u64,
    admitted: u32,
    /// The most acquires admitted from one connection.
    heaviest: u32,
    has_refused: bool,
}

/// The limit on acquires while rounds are slow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Window {
    /// Acquires per connection and round.
    size: u32,
    /// When the limit takes effect, if replies are still slow by then.
    from_us: u64,
    /// When a slow reply or a refusal last showed that the limit is needed.
    needed_at_us: u64,
}

impl Window {
    /// Whether a slow reply has shown that the delay lasted until `from_us`.
    fn is_confirmed(&self) -> bool {
        self.needed_at_us >= self.from_us
    }

    /// An overloaded shard replies in bursts, so a recent slow reply counts until the next arrives.
    fn is_enforced(&self, now_us: u64) -> bool {
        self.is_confirmed()
            || (self.from_us..self.needed_at_us + OVERLOAD_PERSIST_US).contains(&now_us)
    }
}

impl Shedder {
    /// Creates one of a shard's `shards` instances, which split its minimum between them.
    pub fn new(limits: &ShardLimits, shards: usize) -> Self {
        Self {
            queue_delay_us: u64::from(limits.queue_delay_ms) * 1_000,
            light_load_acquires: limits.light_load_acquires.div_ceil(shards as u32),
            round: Round::default(),
            admitted: Vec::new(),
            baseline_us: None,
            last_reply_us: 0,
            in_service: 0,
            last_backlog_us: 0,
            light_rounds: 0,
            window: None,
        }
    }

    /// Decides whether to serve a new acquire.
    pub fn admit(&mut self, now_us: u64, connection: ConnectionId) -> bool {
        if self.has_caught_up(now_us) || now_us >= self.last_reply_us + STALL_US {
            self.window = None;
        }
        if self.has_backlog() {
            self.last_backlog_us = now_us;
        }
        let (index, round) = (connection.index as usize, &mut self.round);
        if self.admitted.len() <= index {
            self.admitted.resize(index + 1, (round.number, 0));
        }
        let count = match self.admitted[index] {
            (number, count) if number == round.number => count,
            _ => 0,
        };
        if let Some(window) = self.window
            && window.is_enforced(now_us)
            && count >= window.size
            && round.admitted >= self.light_load_acquires
        {
            round.has_refused = true;
            return false;
        }
        let count = count.saturating_add(1);
        self.admitted[index] = (round.number, count);
        round.admitted = round.admitted.saturating_add(1);
        round.heaviest = round.heaviest.max(count);
        true
    }

    /// Counts an acquire that is routed to the key's shard.
    pub fn enter_service(&mut self) {
        self.in_service += 1;
    }

    /// Stops counting an acquire that got a reply, joined a wait queue or lost its connection.
    pub fn leave_service(&mut self) {
        self.in_service -= 1;
    }

    /// Records a grant or release that took `service_us`, not counting its wait for the key.
    pub fn replied(&mut self, now_us: u64, service_us: u64) {
        self.last_reply_us = now_us;
        if now_us.saturating_sub(service_us) < self.round.began_us {
            // Do not wait for the end of the round to start shedding, because rounds grow quickly.
            if let Some(window) = self.window.as_mut().filter(|it| !it.is_confirmed())
                && service_us > self.baseline_us.unwrap_or(0) + self.queue_delay_us
            {
                window.needed_at_us = now_us;
            }
            return;
        }
        let target_us = self.update_baseline(service_us) + self.queue_delay_us;
        self.window = self.next_window(now_us, service_us, target_us);
        self.round = Round {
            number: self.round.number.wrapping_add(1),
            began_us: now_us,
            ..Round::default()
        };
    }

    fn has_backlog(&self) -> bool {
        self.in_service >= self.light_load_acquires
    }

    /// Whether an overload is over although no fast round has shown it. No round ends on an idle node, or while
    /// acquires only find their keys held.
    fn has_caught_up(&self, now_us: u64) -> bool {
        // An overloaded shard can have no backlog for a moment, but then it gets both acquires and commits.
        let busy_until_us = self.last_backlog_us.min(self.last_reply_us);
        !self.has_backlog() && now_us >= busy_until_us + OVERLOAD_CLEAR_US
    }

    /// The baseline rises only in rounds that shedding could not have made lighter. So a slow disk
    /// or network is not mistaken for overload, and overload is not mistaken for a slow disk.
    fn update_baseline(&mut self, service_us: u64) -> u64 {
        let is_light = self.round.admitted <= self.light_load_acquires
            || self.round.heaviest <= ADMISSION_WINDOW_MIN;
        self.light_rounds = match is_light {
            true => self.light_rounds.saturating_add(1),
            false => 0,
        };
        let baseline_us = self.baseline_us.get_or_insert(service_us);
        if self.light_rounds > DRAIN_ROUNDS || service_us < *baseline_us {
            *baseline_us = (BASELINE_INERTIA * *baseline_us + service_us) / (BASELINE_INERTIA + 1);
        }
        *baseline_us
    }

    fn next_window(&self, now_us: u64, service_us: u64, target_us: u64) -> Option<Window> {
        // Service time grows in proportion to the window (Little's law).
        let ratio = target_us as f64 / service_us.max(1) as f64;
        let (is_slow, heaviest) = (service_us > target_us, self.round.heaviest);
        let resized = |size: f64, from_us| Window {
            size: (size as u32).max(ADMISSION_WINDOW_MIN),
            from_us,
            needed_at_us: now_us,
        };
        let Some(window) = self.window.filter(Window::is_confirmed) else {
            let from_us = self
                .window
                .map_or(now_us + OVERLOAD_PERSIST_US, |it| it.from_us);
            // Slow but light rounds point to the disk or the network.
            let is_overloaded = is_slow && self.light_rounds == 0;
            return is_overloaded.then(|| resized(f64::from(heaviest) * ratio, from_us));
        };
        // Go only part of the way, because a new window takes a round to show its full effect.
        let step = ratio.sqrt().min(GROWTH_MAX);
        let size = match is_slow {
            true => f64::from(window.size.min(heaviest)) * step,
            false if self.round.has_refused => (f64::from(window.size) * step).ceil(),
            false => return (now_us < window.needed_at_us + OVERLOAD_CLEAR_US).then_some(window),
        };
        Some(resized(size, window.from_us))
    }
}

const _: () = assert!(ADMISSION_WINDOW_MIN <= LIGHT_LOAD_ACQUIRES);

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const POLITE: u32 = 0;

    /// A FIFO server that takes 20 us per acquire, followed by `latency_us` for the disk.
    struct Model {
        shedder: Shedder,
        now_us: u64,
        free_at_us: u64,
        latency_us: u64,
        /// The arrival and reply time of each admitted acquire.
        in_service: VecDeque<(u64, u64)>,
    }

    const CAPACITY_PER_MS: u32 = 50;

    #[derive(Debug, Default)]
    struct Totals {
        served: u32,
        refused: u32,
        polite_refused: u32,
        slowest_us: u64,
    }

    impl Model {
        /// Starts after a second of light load.
        fn new() -> Self {
            let mut model = Self {
                shedder: Shedder::new(&ShardLimits::default(), 1),
                now_us: 0,
                free_at_us: 0,
                latency_us: 1_000,
                in_service: VecDeque::new(),
            };
            model.run(1_000, 1);
            model
        }

        /// Four connections offer `per_ms` acquires in total, and a polite one offers one more.
        fn run(&mut self, duration_ms: u32, per_ms: u32) -> Totals {
            let mut totals = Totals::default();
            for _ in 0..duration_ms {
                self.now_us += 1_000;
                while let Some((arrived_us, _)) =
                    self.in_service.pop_front_if(|it| it.1 <= self.now_us)
                {
                    let service_us = self.now_us - arrived_us;
                    self.shedder.leave_service();
                    self.shedder.replied(self.now_us, service_us);
                    totals.served += 1;
                    totals.slowest_us = totals.slowest_us.max(service_us);
                }
                for index in (0..per_ms).map(|n| 1 + n % 4).chain([POLITE]) {
                    if self.admit(index) {
                        self.shedder.enter_service();
                        self.free_at_us =
                            self.free_at_us.max(self.now_us) + 1_000 / u64::from(CAPACITY_PER_MS);
                        let reply_us = self.free_at_us + self.latency_us;
                        self.in_service.push_back((self.now_us, reply_us));
                    } else {
                        totals.refused += 1;
                        totals.polite_refused += u32::from(index == POLITE);
                    }
                }
            }
            totals
        }

        /// Ends the load, and returns just after the last reply.
        fn drain(&mut self) {
            while let Some((arrived_us, reply_us)) = self.in_service.pop_front() {
                self.now_us = self.now_us.max(reply_us);
                self.shedder.leave_service();
                self.shedder.replied(self.now_us, self.now_us - arrived_us);
            }
        }

        /// Offers acquires that all arrive before the first joins a wait queue. Returns how many are refused.
        fn offer_waiters(&mut self, count: u32) -> u32 {
            let mut admitted = 0;
            for _ in 0..count {
                if self.admit(9) {
                    self.shedder.enter_service();
                    admitted += 1;
                }
            }
            (0..admitted).for_each(|_| self.shedder.leave_service());
            count - admitted
        }

        fn admit(&mut self, index: u32) -> bool {
            let generation = 0;
            self.shedder.admit(
                self.now_us,
                ConnectionId {
                    credential: 0,
                    index,
                    generation,
                },
            )
        }
    }

    #[test]
    #[ignore = "slow: make slow-tests"]
    fn overload_keeps_goodput_and_bounds_delay() {
        for factor in [2, 10] {
            let mut model = Model::new();
            model.run(5_000, factor * CAPACITY_PER_MS);
            let totals = model.run(60_000, factor * CAPACITY_PER_MS);
            assert!(totals.served >= 57_000 * CAPACITY_PER_MS, "{totals:?}");
            assert!(totals.slowest_us < 100_000, "{totals:?}");
            assert_eq!(totals.polite_refused, 0);
        }
    }

    #[test]
    fn shedding_ends_with_the_overload() {
        let mut model = Model::new();
        assert!(model.run(2_000, 2 * CAPACITY_PER_MS).refused > 0);
        model.run(200, CAPACITY_PER_MS / 2);
        let totals = model.run(1_000, CAPACITY_PER_MS / 2);
        assert!(totals.refused == 0 && totals.slowest_us < 5_000);
        assert_eq!(model.shedder.window, None);
    }

    #[test]
    fn a_burst_is_not_overload() {
        let mut model = Model::new();
        assert_eq!(model.run(1, 100 * CAPACITY_PER_MS).refused, 0);
        assert_eq!(model.run(1_000, CAPACITY_PER_MS / 5).refused, 0);
    }

    #[test]
    fn a_stall_is_not_overload() {
        let mut model = Model::new();
        model.free_at_us = model.now_us + 300_000;
        assert_eq!(model.run(2_000, CAPACITY_PER_MS / 5).refused, 0);
    }

    #[test]
    fn a_stall_does_not_shed_a_later_burst() {
        // Stall twice while almost idle, or once under load.
        for (stalls, per_ms) in [(2, 0), (1, 20 * CAPACITY_PER_MS)] {
            let mut model = Model::new();
            for _ in 0..stalls {
                model.run(10, 0);
                model.free_at_us = model.now_us + 80_000;
                model.run(1, per_ms);
                model.now_us += 400_000;
            }
            assert_eq!(model.run(1, 100 * CAPACITY_PER_MS).refused, 0);
        }
    }

    #[test]
    fn adapts_to_a_slow_disk() {
        let mut model = Model::new();
        model.latency_us = 100_000;
        model.run(10_000, CAPACITY_PER_MS / 2);
        assert_eq!(model.run(10_000, CAPACITY_PER_MS / 2).refused, 0);
    }

    #[test]
    fn a_light_load_is_never_shed() {
        let mut model = Model::new();
        model.latency_us = 100_000;
        // A round takes 101 ms, and the polite connection adds one acquire per ms.
        let per_ms = LIGHT_LOAD_ACQUIRES / 101 - 1;
        assert_eq!(model.run(10_000, per_ms).refused, 0);
    }

    #[test]
    fn a_node_that_has_caught_up_refuses_nobody() {
        for duration_ms in [150, 300, 2_000] {
            let mut model = Model::new();
            assert!(model.run(duration_ms, 4 * CAPACITY_PER_MS).refused > 0);
            model.drain();
            model.now_us += 5_000;
            assert_eq!(model.offer_waiters(1_500), 0, "after {duration_ms} ms");
            assert_eq!(model.run(1, 30 * CAPACITY_PER_MS).refused, 0);
        }
    }

    #[test]
    fn a_load_that_the_node_carries_does_not_prolong_shedding() {
        let mut model = Model::new();
        model.latency_us = 15_000;
        model.run(2_000, 2 * CAPACITY_PER_MS);
        model.run(150, CAPACITY_PER_MS / 2);
        assert!(model.shedder.has_backlog());
        assert_eq!(model.offer_waiters(1_500), 0);
    }

    #[test]
    fn refused_waiters_do_not_prolong_shedding() {
        let mut model = Model::new();
        model.run(2_000, 2 * CAPACITY_PER_MS);
        assert!(model.offer_waiters(1_500) > 0);
        model.drain();
        model.shedder.last_backlog_us = model.now_us;
        for _ in 0..OVERLOAD_CLEAR_US / 1_000 {
            model.offer_waiters(1_500);
            model.now_us += 1_000;
        }
        assert_eq!(model.offer_waiters(1_500), 0);
    }

    #[test]
    fn a_pause_in_the_load_does_not_end_shedding_while_the_backlog_lasts() {
        let mut model = Model::new();
        model.run(400, 10 * CAPACITY_PER_MS);
        model.run(100, 0);
        assert!(model.run(50, 10 * CAPACITY_PER_MS).refused > 0);
    }

    #[test]
    fn shedding_ends_if_nothing_commits() {
        let mut model = Model::new();
        model.run(2_000, 2 * CAPACITY_PER_MS);
        while model.admit(1) {}
        model.now_us += STALL_US;
        assert!(model.admit(1));
    }
}
