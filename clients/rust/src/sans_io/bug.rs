//! Injected bugs, which prove that the simulator's checkers can fail (`make sim-mutants`).

#[cfg(any(test, feature = "bugs"))]
thread_local! {
    static INJECTED: std::cell::Cell<Option<&'static str>> = const { std::cell::Cell::new(None) };
}

/// Enables the named bug on this thread, or restores correct behavior with `None`.
#[cfg(any(test, feature = "bugs"))]
pub fn inject(name: Option<&'static str>) {
    INJECTED.set(name);
}

#[cfg(any(test, feature = "bugs"))]
pub(super) fn injected(name: &str) -> bool {
    INJECTED.get() == Some(name)
}

#[cfg(not(any(test, feature = "bugs")))]
pub(super) const fn injected(_name: &str) -> bool {
    false
}
