//! Injected bugs, which prove that the simulator's checkers can fail (`make sim-mutants`).

pub use Bug::*;

/// The simulator does not compile unless it has a mutant for each variant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// The client accepts the grant of an attempt that it has given up.
    AcceptsOlderAttempt,
    /// The client accepts a grant after it has sent Cancel.
    AcceptsAfterCancel,
    /// The client returns an earlier attempt's grant by Cancel instead of by token.
    ReturnsGrantByCancel,
}

const ENABLED: bool = cfg!(any(test, feature = "bugs"));

thread_local! {
    static INJECTED: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
}

impl Bug {
    /// Makes this the only bug on the current thread. Panics without the `bugs` feature.
    pub fn inject(self) {
        INJECTED.set(Some(self));
        assert!(self.injected(), "this build cannot inject bugs");
    }

    /// The constant `false` without the `bugs` feature.
    #[inline(always)]
    #[must_use]
    pub(super) fn injected(self) -> bool {
        ENABLED && INJECTED.get() == Some(self)
    }
}
