//! A uniformly slow cluster keeps granting locks, also after losing its leader (Raft paper, section
//! 5.6). So does a cluster whose leader is stuck.

use super::Check;
use crate::plan::{MS, SECOND, Slowness};
use crate::world::events::Us;

/// A grant is due after this time plus [`DELAYS_MAX`] slow operations: 10 s with 250 ms flushes.
const BASE_US: Us = 4 * SECOND;
const DELAYS_MAX: u64 = 24;
/// The longest that a stuck leader may keep a healthy majority from granting, or stay in office.
pub const STUCK_US: Us = 15 * SECOND;

#[derive(Debug, Default)]
pub struct Progress {
    /// When the last committed grant was proposed, and in which term.
    last_grant: Option<(Us, u64)>,
}

impl Progress {
    pub fn granted(&mut self, proposed_us: Us, term: u64) {
        self.last_grant = Some((proposed_us, term));
    }

    /// Whether a grant that was proposed after `since_us`, in `term` or later, has committed.
    pub fn has_granted(&self, since_us: Us, term: u64) -> bool {
        self.last_grant
            .is_some_and(|last| last.0 > since_us && last.1 >= term)
    }
}

/// Called while a grant has been due for `waited_us`.
pub fn waiting(slowness: Slowness, waited_us: Us) -> Check {
    match waited_us > BASE_US + DELAYS_MAX * slowness.delay_us() {
        true => Err(format!(
            "no grant for {} ms with {slowness:?}",
            waited_us / MS
        )),
        false => Ok(()),
    }
}
