//! Timestamps that are comparable between processes.

use std::time::{SystemTime, UNIX_EPOCH};

use rustix::time::{ClockId, clock_gettime};

/// `CLOCK_MONOTONIC` in nanoseconds.
#[must_use]
pub fn now_ns() -> u64 {
    read_ns(ClockId::Monotonic)
}

/// The CPU time that this process has used, in nanoseconds.
#[must_use]
pub fn cpu_ns() -> u64 {
    read_ns(ClockId::ProcessCPUTime)
}

fn read_ns(clock: ClockId) -> u64 {
    let now = clock_gettime(clock);
    // The seconds and nanoseconds of these clocks are never negative.
    now.tv_sec.unsigned_abs() * 1_000_000_000 + now.tv_nsec.unsigned_abs()
}

/// The offset from [`now_ns`] to Unix time, used to align results from different machines.
#[must_use]
pub fn unix_offset_ns() -> u64 {
    let unix = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    u64::try_from(unix.as_nanos())
        .unwrap_or(u64::MAX)
        .saturating_sub(now_ns())
}

#[must_use]
pub fn seconds(ns: u64) -> f64 {
    ns as f64 / 1e9
}

#[must_use]
pub fn millis(ns: u64) -> f64 {
    ns as f64 / 1e6
}
