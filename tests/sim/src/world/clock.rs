//! A node's monotonic clock, which can drift and jump forward.

use super::events::Us;

const MILLION: i64 = 1_000_000;

#[derive(Clone, Debug)]
pub struct Clock {
    rate_ppm: i64,
    /// The simulation time of the last rate change, at which the clock read `local_us`.
    since_us: Us,
    local_us: Us,
}

impl Clock {
    /// Creates a clock that starts at `local_us` and gains `rate_ppm` microseconds per second.
    pub fn new(local_us: Us, rate_ppm: i64) -> Self {
        Self {
            rate_ppm,
            since_us: 0,
            local_us,
        }
    }

    /// The clock's reading at simulation time `now_us`.
    pub fn local_us(&self, now_us: Us) -> Us {
        let passed = (now_us - self.since_us) as i64;
        let local = passed * (MILLION + self.rate_ppm) / MILLION;
        self.local_us + u64::try_from(local).unwrap_or(0)
    }

    /// The simulation time at which the clock reaches `local_ms`, or `now_us` if it already has.
    pub fn when_us(&self, now_us: Us, local_ms: u64) -> Us {
        let ahead = (local_ms.saturating_mul(1_000)).saturating_sub(self.local_us(now_us));
        let wait = ahead as i64 * MILLION / (MILLION + self.rate_ppm);
        now_us + u64::try_from(wait).unwrap_or(0) + u64::from(ahead > 0)
    }

    pub fn set_rate(&mut self, now_us: Us, rate_ppm: i64) {
        self.local_us = self.local_us(now_us);
        self.since_us = now_us;
        self.rate_ppm = rate_ppm;
    }

    pub fn jump(&mut self, by_us: Us) {
        self.local_us += by_us;
    }
}

#[cfg(test)]
mod tests {
    use super::Clock;

    #[test]
    fn drifts_and_jumps_forward() {
        let mut clock = Clock::new(5_000_000, 500);
        assert_eq!(clock.local_us(1_000_000), 6_000_500);
        let when = clock.when_us(1_000_000, 7_000);
        assert!((7_000_000..7_000_010).contains(&clock.local_us(when)));
        for (now_us, rate_ppm) in [(2_000_000, -400), (3_000_000, 900), (4_000_000, 0)] {
            let before_us = clock.local_us(now_us);
            clock.set_rate(now_us, rate_ppm);
            assert_eq!(clock.local_us(now_us), before_us);
            clock.jump(10);
            assert_eq!(clock.local_us(now_us), before_us + 10);
            let second_us = clock.local_us(now_us + 1_000_000) - clock.local_us(now_us);
            assert_eq!(second_us as i64, 1_000_000 + rate_ppm);
        }
    }
}
