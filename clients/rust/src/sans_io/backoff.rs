//! Exponential backoff. The caller supplies the random number for jitter.

use std::time::Duration;

use crate::limits::{RECONNECT_MAX, RECONNECT_MIN, REFUSED_RETRY};

/// First pause before a request is sent again; it doubles.
const RETRY_MIN: Duration = Duration::from_millis(10);

/// The delay after `tries` failed attempts: 10 ms, doubling up to `max`.
pub(crate) fn retry_pause(tries: u32, max: Duration) -> Duration {
    RETRY_MIN.saturating_mul(1 << tries.min(16)).min(max)
}

/// Reconnect backoff from 0.1 s to 3.2 s. Jitter keeps clients from reconnecting all at once.
#[derive(Debug)]
pub(crate) struct Reconnect {
    next: Duration,
}

impl Reconnect {
    pub(crate) fn new() -> Self {
        Self {
            next: RECONNECT_MIN,
        }
    }

    /// Returns the next delay.
    pub(crate) fn pause(&mut self, random: u64) -> Duration {
        let pause = jittered(self.next, random);
        self.next = (self.next * 2).min(RECONNECT_MAX);
        pause
    }

    /// The longer delay after an authentication or configuration failure.
    pub(crate) fn refused_pause(&self, random: u64) -> Duration {
        jittered(REFUSED_RETRY, random)
    }

    /// Restarts the backoff after a healthy connection.
    pub(crate) fn reset(&mut self) {
        self.next = RECONNECT_MIN;
    }
}

/// A duration between `pause / 2` and `pause`.
pub(crate) fn jittered(pause: Duration, random: u64) -> Duration {
    let half = pause / 2;
    let micros = half.as_micros() as u64;
    half + Duration::from_micros(random % (micros + 1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::{ACQUIRE_RETRY_MAX, RELEASE_RETRY_MAX};

    #[test]
    fn retry_delay_doubles_up_to_its_cap() {
        let millis = |max| [0, 1, 2, 3, 4, 5, 60].map(|tries| retry_pause(tries, max).as_millis());
        assert_eq!(millis(ACQUIRE_RETRY_MAX), [10, 20, 40, 80, 100, 100, 100]);
        assert_eq!(millis(RELEASE_RETRY_MAX), [10, 20, 40, 80, 160, 200, 200]);
    }

    #[test]
    fn reconnect_delay_doubles_with_jitter() {
        for random in [0, 1, 49_999, 50_000, 50_001, u64::MAX / 3, u64::MAX] {
            let mut reconnect = Reconnect::new();
            for nominal in [100, 200, 400, 800, 1600, 3200, 3200] {
                let nominal = Duration::from_millis(nominal);
                let pause = reconnect.pause(random);
                assert!(pause >= nominal / 2 && pause <= nominal, "{pause:?}");
            }
            reconnect.reset();
            assert!(reconnect.pause(random) <= RECONNECT_MIN);
        }
    }

    #[test]
    fn refusals_start_at_the_longest_delay() {
        let pause = |random| Reconnect::new().refused_pause(random).as_millis();
        assert_eq!([pause(0), pause(1_600_000)], [1_600, 3_200]);
    }

    #[test]
    fn jitter_covers_its_range() {
        let pause = Duration::from_millis(100);
        assert_eq!(jittered(pause, 0), Duration::from_millis(50));
        assert_eq!(jittered(pause, 50_000), pause);
    }
}
