//! The hook for call latencies.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::error::{AcquireError, ReleaseError};
use crate::ticket::Released;

/// How a call ended. Keep a separate latency histogram for each outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Outcome {
    /// A successful acquire. Its duration includes the wait.
    Granted,
    /// An acquire that was definitely not granted.
    NotAcquired,
    /// An acquire with an unknown outcome.
    Indeterminate,
    /// An acquire failed because of invalid durations or configuration. Acquires with invalid keys
    /// never reach the timing hook.
    InvalidArgument,
    /// A successful release.
    Released,
    /// A release whose token was no longer current.
    NotCurrent,
    /// A release that was rejected or not acknowledged.
    Unconfirmed,
}

impl Outcome {
    /// The snake-case name, for use as a metric label.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Granted => "granted",
            Self::NotAcquired => "not_acquired",
            Self::Indeterminate => "indeterminate",
            Self::InvalidArgument => "invalid_argument",
            Self::Released => "released",
            Self::NotCurrent => "not_current",
            Self::Unconfirmed => "unconfirmed",
        }
    }

    pub(crate) fn of_acquire<T>(result: &Result<T, AcquireError>) -> Self {
        match result {
            Ok(_) => Self::Granted,
            Err(AcquireError::NotAcquired(_)) => Self::NotAcquired,
            Err(AcquireError::Indeterminate(_)) => Self::Indeterminate,
            Err(AcquireError::InvalidArgument(_)) => Self::InvalidArgument,
        }
    }

    pub(crate) fn of_release(result: &Result<Released, ReleaseError>) -> Self {
        match result {
            Ok(Released::Released) => Self::Released,
            Ok(Released::NotCurrent | Released::NotCurrentAfterRetry) => Self::NotCurrent,
            Err(_) => Self::Unconfirmed,
        }
    }
}

/// The callback passed to `Builder::on_timing`.
#[derive(Clone)]
pub(crate) struct Hook(pub(crate) Arc<dyn Fn(Outcome, Duration) + Send + Sync>);

impl fmt::Debug for Hook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("set")
    }
}
