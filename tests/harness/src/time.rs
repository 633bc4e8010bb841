//! Polling helpers and time limits.

use std::time::{Duration, Instant};

use crate::{Result, crashes};

/// How long to wait before declaring that an operation hangs.
pub const TIMEOUT: Duration = secs(30);

/// Allowance for scheduling and disk delays on an otherwise idle machine.
pub const SLACK: Duration = millis(700);

/// The pause after a failed poll. It grows with the wait, because a poll can cost as much CPU time
/// as the event that it waits for.
fn poll_interval(waited: Duration) -> Duration {
    (waited / 8).clamp(millis(1), millis(100))
}

/// Shorthand for [`Duration::from_secs`].
pub const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Shorthand for [`Duration::from_millis`].
pub const fn millis(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

/// Whether `STRICT_TIMING` is set, which enables assertions that only hold on an idle machine.
pub fn strict_timing() -> bool {
    std::env::var_os("STRICT_TIMING").is_some()
}

/// An upper bound on elapsed time: `expected` under [`strict_timing`], otherwise a much longer
/// limit that only catches hangs.
pub fn time_limit(expected: Duration) -> Duration {
    if strict_timing() {
        expected
    } else {
        expected + TIMEOUT
    }
}

/// Calls `poll` until it returns a value. Fails after [`TIMEOUT`], or as soon as a node that this
/// thread started has crashed. The error quotes `condition`.
pub fn try_wait_for<T>(condition: &str, mut poll: impl FnMut() -> Option<T>) -> Result<T> {
    poll_until_timeout(condition, || {
        poll_unless_crashed(condition, &mut poll).transpose()
    })?
}

fn poll_unless_crashed<T>(condition: &str, poll: impl FnOnce() -> Option<T>) -> Result<Option<T>> {
    // Check first, so that `poll` sees everything that the node did before its crash.
    match (crashes::find(), poll()) {
        (Some(crash), None) => Err(format!("stopped waiting until {condition}: {crash}")),
        (_, value) => Ok(value),
    }
}

pub(crate) fn poll_until_timeout<T>(
    condition: &str,
    mut poll: impl FnMut() -> Option<T>,
) -> Result<T> {
    let started = Instant::now();
    while started.elapsed() < TIMEOUT {
        if let Some(value) = poll() {
            return Ok(value);
        }
        std::thread::sleep(poll_interval(started.elapsed()));
    }
    Err(format!("timed out waiting until {condition}"))
}

/// Like [`try_wait_for`], but panics on failure.
#[track_caller]
pub fn wait_for<T>(condition: &str, poll: impl FnMut() -> Option<T>) -> T {
    match try_wait_for(condition, poll) {
        Ok(value) => value,
        Err(error) => panic!("{error}"),
    }
}

/// Like [`wait_for`], until `poll` returns true.
#[track_caller]
pub fn wait_until(condition: &str, mut poll: impl FnMut() -> bool) {
    wait_for(condition, || poll().then_some(()));
}

/// Like [`wait_until`] without pauses, for a `step` that itself does the work.
#[track_caller]
pub fn repeat_until(condition: &str, mut step: impl FnMut() -> bool) {
    let started = Instant::now();
    while !holds(condition, &mut step) {
        assert!(started.elapsed() < TIMEOUT, "timed out before {condition}");
    }
}

/// The async version of [`wait_until`].
pub async fn eventually(condition: &str, mut poll: impl FnMut() -> bool) {
    let started = Instant::now();
    while !holds(condition, &mut poll) {
        assert!(
            started.elapsed() < TIMEOUT,
            "timed out waiting until {condition}"
        );
        tokio::time::sleep(poll_interval(started.elapsed())).await;
    }
}

#[track_caller]
fn holds(condition: &str, poll: impl FnOnce() -> bool) -> bool {
    match poll_unless_crashed(condition, || poll().then_some(())) {
        Ok(value) => value.is_some(),
        Err(error) => panic!("{error}"),
    }
}
