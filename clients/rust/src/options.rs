//! The parameters of an acquire and of a dismissal.

use std::time::Duration;

use ticketing_protocol::extension::ClientId;
use ticketing_protocol::limits::RESEND_BITS;

use crate::MaxHolders;
use crate::error::InvalidArgument;
use crate::limits::{LEASE_MAX, LEASE_MIN, REPLY_GRACE, TRY_SEND_WINDOW, TRY_TIMEOUT, WAIT_MAX};

/// An acquire may be sent for at least this long, so that a very short wait reaches the server.
const SEND_WINDOW_MIN: Duration = Duration::from_millis(250);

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
    /// `None` for a shared lock.
    permits: Option<u32>,
    pub(crate) dismissible: bool,
    /// `None` leaves it to the call: on if there is a callback.
    pub(crate) watches_position: Option<bool>,
    pub(crate) named: Option<NamedAttempt>,
}

/// A caller's request in an acquire that any client with the same credential can continue. This is how
/// the gateway implements ids; see "Named acquires" in `docs/reference/client-protocol.md`.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NamedAttempt {
    pub name: ClientId,
    /// From 1 to [`NAMED_ATTEMPTS_MAX`](crate::limits::NAMED_ATTEMPTS_MAX), in the caller's order.
    pub number: u32,
}

impl NamedAttempt {
    /// The attempt number on the wire of the `send`th send, from 1.
    pub(crate) fn wire_number(self, send: u32) -> u32 {
        (self.number - 1) << RESEND_BITS | send
    }
}

/// Why waiters are dismissed, and for how long. A `&str` converts to one that does not last.
///
/// ```
/// # use ticketing_client::Dismiss;
/// let sold_out = Dismiss::new("sold out").lasting(std::time::Duration::from_secs(30));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub struct Dismiss<'a> {
    /// `None` reopens.
    pub(crate) reason: Option<&'a str>,
    pub(crate) duration: Duration,
}

impl<'a> Dismiss<'a> {
    pub(crate) const REOPEN: Self = Self {
        reason: None,
        duration: Duration::ZERO,
    };

    /// `reason` is 1 to 64 bytes without control characters.
    pub const fn new(reason: &'a str) -> Self {
        Self {
            reason: Some(reason),
            ..Self::REOPEN
        }
    }

    /// Also dismisses the acquires that arrive within `duration`, at most 60 s, unless a holder
    /// [reopens](crate::Ticket::release_and_reopen) the key. A leader change ends it early.
    pub const fn lasting(self, duration: Duration) -> Self {
        Self { duration, ..self }
    }
}

impl<'a, T: AsRef<str> + ?Sized> From<&'a T> for Dismiss<'a> {
    fn from(reason: &'a T) -> Self {
        Self::new(reason.as_ref())
    }
}

impl AcquireOptions {
    /// Holds the lock for at most `lease`, counted from the grant: 1 to 250 s, rounded up to whole
    /// seconds. Leases cannot be renewed.
    pub const fn lease(lease: Duration) -> Self {
        Self {
            lease,
            wait: Duration::ZERO,
            min_work: Duration::ZERO,
            permits: Some(1),
            dismissible: false,
            watches_position: None,
            named: None,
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

    /// Shares the key with any number of holders whose own limits allow it. The default is exclusive.
    /// Co-holders have different tokens, so they need two fences; see the fencing guide.
    pub const fn shared(self) -> Self {
        Self {
            permits: None,
            ..self
        }
    }

    /// Takes one of `count` permits, 1 to 65,535: the key has at most that many holders meanwhile.
    /// Permits cannot be fenced, so a holder that outlives its lease makes it `count + 1`.
    pub const fn permits(self, count: u32) -> Self {
        Self {
            permits: Some(count),
            ..self
        }
    }

    /// Lets a holder end the wait with [`Dismissed`](crate::NotAcquired::Dismissed).
    pub const fn dismissible(self) -> Self {
        Self {
            dismissible: true,
            ..self
        }
    }

    /// Sets whether the server reports changes of the position. By default it does if the call has a
    /// callback for them.
    pub const fn position_updates(self, enabled: bool) -> Self {
        Self {
            watches_position: Some(enabled),
            ..self
        }
    }

    #[doc(hidden)]
    pub const fn named(self, attempt: NamedAttempt) -> Self {
        Self {
            named: Some(attempt),
            ..self
        }
    }

    pub(crate) fn max_holders(&self) -> Result<MaxHolders, InvalidArgument> {
        self.permits.map_or(Ok(MaxHolders::SHARED), |count| {
            MaxHolders::permits(count).ok_or(InvalidArgument::Permits(count))
        })
    }

    /// Validates the options and returns the lease in seconds.
    pub(crate) fn checked_lease_s(&self) -> Result<u8, InvalidArgument> {
        self.max_holders()?;
        if self.wait > WAIT_MAX {
            return Err(InvalidArgument::Wait(self.wait));
        }
        if !(LEASE_MIN..=LEASE_MAX).contains(&self.lease) {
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
