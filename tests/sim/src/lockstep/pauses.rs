//! A paused process does not blame its disk for the pause, but still notices a disk that hangs.

use ticketing_core::limits::{DISK_TIMEOUT_MS_DEFAULT, HEALTH_CHECK_MS};
use ticketing_core::metrics::health::Problem;

use super::{Lockstep, NODES};
use crate::plan::MS;
use crate::world::rng::Rng;

/// A cluster, and a follower that has just started a read that never completes.
fn start_hung_read() -> (Lockstep, usize) {
    let mut cluster = Lockstep::start(1, &mut Rng::new(0), |plan| plan.segment_bytes = 1 << 20);
    let follower = (cluster.leader.expect("a leader") + 1) % NODES;
    cluster.hung_readers = vec![follower];
    let read_bytes = cluster.hosts[follower].disk.read_bytes();
    while cluster.hosts[follower].disk.read_bytes() == read_bytes {
        cluster.turn(&mut |_, work| work());
    }
    (cluster, follower)
}

/// Whether `node` reports a hung disk in its first turn after a pause.
fn is_hung_after(cluster: &mut Lockstep, node: usize, pause_ms: u64) -> bool {
    cluster.now_us += pause_ms * MS;
    cluster.replica_turn(node, &mut |work| work());
    let problems = cluster.process(node).counters.health.get();
    problems.contains(Problem::DiskHung)
}

#[test]
fn a_pause_of_any_length_is_not_a_hung_disk() {
    for pause_ms in [DISK_TIMEOUT_MS_DEFAULT, 900, 30_000] {
        let (mut cluster, follower) = start_hung_read();
        assert!(!is_hung_after(&mut cluster, follower, pause_ms));
        assert!((0..DISK_TIMEOUT_MS_DEFAULT).any(|_| is_hung_after(&mut cluster, follower, 1)));
    }
}

#[test]
fn repeated_pauses_do_not_hide_a_hung_disk() {
    let (mut cluster, follower) = start_hung_read();
    let pauses = 2 * DISK_TIMEOUT_MS_DEFAULT / HEALTH_CHECK_MS;
    assert!((0..pauses).any(|_| is_hung_after(&mut cluster, follower, 900)));
}
