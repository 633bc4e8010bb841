//! CPU affinity of executors and blocking threads.

use std::sync::OnceLock;

use glommio::Placement;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// The process's affinity before the first executor was pinned. Unset if none is pinned.
static UNPINNED: OnceLock<CpuSet> = OnceLock::new();

/// The cores the calling thread may run on, in ascending order.
#[must_use]
pub fn allowed_cores() -> Vec<usize> {
    let allowed = sched_getaffinity(None).unwrap_or_default();
    (0..CpuSet::MAX_CPU)
        .filter(|&core| allowed.is_set(core))
        .collect()
}

pub(super) fn placement(core: Option<usize>) -> Placement {
    core.map_or(Placement::Unbound, |core| {
        UNPINNED.get_or_init(|| sched_getaffinity(None).unwrap_or_default());
        Placement::Fixed(core)
    })
}

/// Drops the affinity that a blocking thread inherits from the pinned executor that started it.
pub(super) fn unpin() {
    if let Some(unpinned) = UNPINNED.get() {
        // Ignore errors: the thread then shares the executor's core, which is slower but correct.
        let _ = sched_setaffinity(None, unpinned);
    }
}
