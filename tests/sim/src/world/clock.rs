//! A node's own monotonic clock: it has a rate, and in wild runs it jumps.

use super::events::Us;

/// Parts in a million.
const MILLION: i128 = 1_000_000;

/// A clock that never goes back.
#[derive(Clone, Debug)]
pub struct Clock {
    rate_ppm: i64,
    /// True time and shown time where the rate was last set.
    since_us: Us,
    local_us: Us,
}

impl Clock {
    /// Shows `local_us` at the start of the run, and gains `rate_ppm` microseconds a second.
    #[must_use]
    pub fn new(local_us: Us, rate_ppm: i64) -> Self {
        Self {
            rate_ppm,
            since_us: 0,
            local_us,
        }
    }

    /// What it shows at the true time `now_us`, in microseconds.
    #[must_use]
    pub fn local_us(&self, now_us: Us) -> Us {
        let passed = i128::from(now_us.saturating_sub(self.since_us));
        let local = passed * (MILLION + i128::from(self.rate_ppm)) / MILLION;
        self.local_us + u64::try_from(local).unwrap_or(0)
    }

    /// What it shows, in milliseconds.
    #[must_use]
    pub fn local_ms(&self, now_us: Us) -> u64 {
        self.local_us(now_us) / 1_000
    }

    /// The true time at which it shows `local_ms`; now if it has.
    #[must_use]
    pub fn when_us(&self, now_us: Us, local_ms: u64) -> Us {
        let ahead = (local_ms.saturating_mul(1_000)).saturating_sub(self.local_us(now_us));
        let wait = i128::from(ahead) * MILLION / (MILLION + i128::from(self.rate_ppm));
        now_us + u64::try_from(wait).unwrap_or(0) + u64::from(ahead > 0)
    }

    /// From now on it runs at another rate.
    pub fn set_rate(&mut self, now_us: Us, rate_ppm: i64) {
        self.local_us = self.local_us(now_us);
        self.since_us = now_us;
        self.rate_ppm = rate_ppm;
    }

    /// Moves on by `by_us` at once.
    pub fn jump(&mut self, by_us: Us) {
        self.local_us += by_us;
    }
}

#[cfg(test)]
mod tests {
    use super::Clock;

    #[test]
    fn a_clock_keeps_its_rate_and_never_goes_back() {
        let mut clock = Clock::new(5_000_000, 500);
        assert_eq!(clock.local_us(1_000_000), 6_000_500);
        let when = clock.when_us(1_000_000, 7_000);
        assert!(clock.local_ms(when) == 7_000 && clock.local_ms(when - 2_000) < 7_000);
        let mut last = clock.local_us(1_000_000);
        for (step, rate) in [(1, -400), (2, 900), (3, 0)] {
            clock.set_rate(1_000_000 + step, rate);
            assert!(clock.local_us(1_000_000 + step) >= last);
            clock.jump(10);
            last = clock.local_us(1_000_000 + step);
        }
    }
}
