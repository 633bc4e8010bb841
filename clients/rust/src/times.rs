//! Validates and rounds an acquire's durations.

use std::time::Duration;

use tokio::time::Instant;

use crate::error::{AcquireError, InvalidArgument, NotAcquired};
use crate::limits::{LEASE_MAX, TRY_TIMEOUT, WAIT_MAX};
use crate::link::request::whole_seconds;
use crate::ticket::Held;

pub(crate) struct Times {
    pub(crate) wait_s: u8,
    pub(crate) lease_s: u8,
    pub(crate) min_work: Duration,
}

impl Times {
    pub(crate) fn new(
        wait: Duration,
        lease: Duration,
        min_work: Duration,
    ) -> Result<Self, InvalidArgument> {
        if wait > WAIT_MAX {
            return Err(InvalidArgument::Wait(wait));
        }
        if lease.is_zero() || lease > LEASE_MAX {
            return Err(InvalidArgument::Lease(lease));
        }
        let times = Self {
            wait_s: rounded_up(wait),
            lease_s: rounded_up(lease),
            min_work,
        };
        if min_work > times.lease() {
            let lease = times.lease();
            return Err(InvalidArgument::MinWork { min_work, lease });
        }
        Ok(times)
    }

    pub(crate) fn lease(&self) -> Duration {
        Duration::from_secs(u64::from(self.lease_s))
    }

    /// The total time allowed for the call, including retries.
    pub(crate) fn allowance(&self) -> Duration {
        match self.wait_s {
            0 => TRY_TIMEOUT,
            wait_s => Duration::from_secs(u64::from(wait_s)),
        }
    }

    /// The remaining wait in seconds, rounded down.
    pub(crate) fn left(&self, ends: Instant) -> u8 {
        match self.wait_s {
            0 => 0,
            _ => whole_seconds(ends.saturating_duration_since(Instant::now())),
        }
    }

    /// Returns the grant if at least `min_work` of its lease remains. Otherwise releases it.
    pub(crate) fn enough_left(
        &self,
        held: Held,
        valid_until: Instant,
    ) -> Result<Held, AcquireError> {
        let left = valid_until.saturating_duration_since(Instant::now());
        if left.is_zero() || left < self.min_work {
            let needed = self.min_work;
            return Err(AcquireError::NotAcquired(NotAcquired::LeaseTooShort {
                left,
                needed,
            }));
        }
        Ok(held)
    }
}

/// Rounds up to seconds. The caller has checked the range.
fn rounded_up(duration: Duration) -> u8 {
    let seconds = duration.as_secs() + u64::from(duration.subsec_nanos() > 0);
    u8::try_from(seconds).unwrap_or(u8::MAX)
}
