//! The parameters of an acquire.

use std::time::Duration;

use crate::error::InvalidArgument;
use crate::limits::{
    LEASE_MAX, REPLY_GRACE, SEND_WINDOW_MIN, TRY_SEND_WINDOW, TRY_TIMEOUT, WAIT_MAX,
};

/// How long to wait for a lock and how long to hold it. The values are validated on use.
///
/// ```
/// # use ticketing_client::AcquireOptions;
/// # let secs = std::time::Duration::from_secs;
/// let options = AcquireOptions::lease(secs(2)).wait(secs(120));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub struct AcquireOptions {
    lease: Duration,
    pub(crate) wait: Duration,
    pub(crate) min_work: Duration,
}

impl AcquireOptions {
    /// Holds the lock for at most `lease`, counted from the grant: 1 to 250 s, rounded up to whole
    /// seconds. Leases cannot be renewed.
    pub const fn lease(lease: Duration) -> Self {
        Self {
            lease,
            wait: Duration::ZERO,
            min_work: Duration::ZERO,
        }
    }

    /// Waits in the queue for up to `wait`, at most 255 s. The default of zero does not queue.
    pub const fn wait(self, wait: Duration) -> Self {
        Self { wait, ..self }
    }

    /// Releases a grant that arrives with less than `min_work` of its lease left, and reports
    /// [`LeaseTooShort`](crate::NotAcquired::LeaseTooShort). The default is zero.
    pub const fn min_work(self, min_work: Duration) -> Self {
        Self { min_work, ..self }
    }

    /// Validates the options and returns the lease in seconds.
    pub(crate) fn checked_lease_s(&self) -> Result<u8, InvalidArgument> {
        if self.wait > WAIT_MAX {
            return Err(InvalidArgument::Wait(self.wait));
        }
        if self.lease.is_zero() || self.lease > LEASE_MAX {
            return Err(InvalidArgument::Lease(self.lease));
        }
        let lease_s = self.lease.as_secs() + u64::from(self.lease.subsec_nanos() > 0);
        let (lease, min_work) = (Duration::from_secs(lease_s), self.min_work);
        if min_work > lease {
            return Err(InvalidArgument::MinWork { min_work, lease });
        }
        Ok(lease_s as u8)
    }

    /// For how long after the call attempts may be sent.
    pub(crate) fn send_window(&self) -> Duration {
        if self.wait.is_zero() {
            TRY_SEND_WINDOW
        } else {
            self.wait.max(SEND_WINDOW_MIN)
        }
    }

    /// For how long after the call a reply is awaited.
    pub(crate) fn timeout(&self) -> Duration {
        if self.wait.is_zero() {
            TRY_TIMEOUT
        } else {
            self.send_window() + REPLY_GRACE
        }
    }
}
