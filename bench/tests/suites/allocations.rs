//! The Raft core must not allocate per batch.

use crate::raft_step::{COMPACT_EVERY, FollowerStep, LeaderStep};

const BATCHES: u64 = 20_000;
const TOTAL_ALLOCATIONS_MAX: u64 = 64;

fn check(mut batch: impl FnMut()) {
    // Let buffers reach their final size first.
    (0..2 * COMPACT_EVERY).for_each(|_| batch());
    let allocated = allocation_counter::measure(|| (0..BATCHES).for_each(|_| batch()));
    assert!(
        allocated.count_total <= TOTAL_ALLOCATIONS_MAX,
        "{allocated:?}"
    );
}

#[test]
fn leader_step_does_not_allocate() {
    let mut leader = LeaderStep::default();
    check(|| leader.batch());
}

#[test]
fn follower_step_does_not_allocate() {
    let mut follower = FollowerStep::default();
    check(|| follower.batch());
}
