//! A disk can hang on one bad sector while its writes go on. Such a leader still sends heartbeats, but
//! cannot apply its log.

use ticketing_core::metrics::health::Problem;
use ticketing_raftlog::raft::Role;

use super::{Lockstep, NODES};
use crate::plan::SECOND;
use crate::world::rng::Rng;

/// Hangs the reads of the nodes that `hung` derives from the first leader, and waits. Returns the
/// cluster and that leader.
fn run(hung: fn(usize) -> Vec<usize>) -> (Lockstep, usize) {
    // Without a cache, every node has to read the leader's first entry.
    let mut cluster = Lockstep::boot(1, &mut Rng::new(0), |plan| plan.cache_bytes = 0);
    let first = loop {
        cluster.turn(&mut |_, work| work());
        if let Some(node) = leader(&mut cluster) {
            break node;
        }
    };
    cluster.hung_readers = hung(first);
    while cluster.now_us < 12 * SECOND {
        cluster.turn(&mut |_, work| work());
    }
    (cluster, first)
}

fn leader(cluster: &mut Lockstep) -> Option<usize> {
    (0..NODES).find(|&it| cluster.process(it).replica.core().role() == Role::Leader)
}

#[test]
#[ignore = "slow: make slow-tests"]
fn a_leader_that_cannot_read_reports_it_and_yields() {
    let (mut cluster, first) = run(|leader| vec![leader]);
    let successor = leader(&mut cluster).expect("a leader");
    assert_ne!(successor, first);
    assert!(cluster.process(successor).replica.is_ready());
    let problems = cluster.process(first).counters.health.get();
    assert!(problems.contains(Problem::DiskHung));
}

#[test]
#[ignore = "slow: make slow-tests"]
fn a_leader_stays_if_no_node_can_read() {
    let (mut cluster, first) = run(|_| (0..NODES).collect());
    assert_eq!(leader(&mut cluster), Some(first));
    assert_eq!(cluster.process(first).replica.core().term().0, 1);
}
