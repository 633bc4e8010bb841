//! Injected bugs, which prove that the simulator's checkers can fail (`make sim-mutants`).
//!
//! Production code marks the place where a bug would be with `bug::injected("Name")`. Without the
//! `bugs` feature that call is the constant `false`. `tests/sim/src/mutants.rs` describes each bug.

#[cfg(any(test, feature = "bugs"))]
thread_local! {
    static INJECTED: std::cell::Cell<Option<&'static str>> = const { std::cell::Cell::new(None) };
}

/// Enables the named bug on this thread, or restores correct behavior with `None`.
#[cfg(any(test, feature = "bugs"))]
pub fn inject(name: Option<&'static str>) {
    INJECTED.set(name);
}

/// Whether the named bug is enabled on this thread.
#[cfg(any(test, feature = "bugs"))]
#[must_use]
pub fn injected(name: &str) -> bool {
    INJECTED.get() == Some(name)
}

/// Always `false`, because this build cannot inject bugs.
#[cfg(not(any(test, feature = "bugs")))]
#[inline(always)]
#[must_use]
pub fn injected(_name: &str) -> bool {
    false
}
