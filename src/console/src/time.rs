//! Formats wall-clock times, including those of a clock that is wildly wrong.

use std::fmt::Display;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The last second of the year 9999, in Unix time.
const PRINTABLE_S_MAX: u64 = 253_402_300_799;

/// The nearest time in the years 1970 to 9999. Date formatters panic outside that range.
#[must_use]
pub fn printable(time: SystemTime) -> SystemTime {
    time.clamp(
        UNIX_EPOCH,
        UNIX_EPOCH + Duration::from_secs(PRINTABLE_S_MAX),
    )
}

/// Like `2027-01-15T08:00:00Z`.
#[must_use]
pub fn rfc3339_seconds(time: SystemTime) -> impl Display {
    humantime::format_rfc3339_seconds(printable(time))
}

/// Like `2027-01-15T08:00:00.123Z`.
#[must_use]
pub fn rfc3339_millis(time: SystemTime) -> impl Display {
    humantime::format_rfc3339_millis(printable(time))
}
