//! Timeouts on a slow cluster.

use super::network::{Net, node_id};
use crate::limits::{LATENCY_WINDOW_MS, MAX_BACKOFF_DOUBLINGS, STABLE_LEADER_TIMEOUTS};
use crate::raft::{Body, ElectionFailure, Input, Output, Role};

fn started() -> Net {
    let mut net = Net::new(3, 0);
    net.elect(node_id(1));
    net.run(2 * STABLE_LEADER_TIMEOUTS * net.timing.election_ms);
    net
}

/// Proposes an entry on the leader, and lets the disks of the `slow` nodes take `latency_ms` for it.
fn write(net: &mut Net, slow: &[u8], latency_ms: u64) {
    slow.iter()
        .for_each(|n| net.node_mut(node_id(*n)).disk_stalled = true);
    net.propose(net.leader().unwrap(), 1);
    net.run(latency_ms);
    for n in slow {
        net.node_mut(node_id(*n)).disk_stalled = false;
        net.persist(node_id(*n));
    }
    net.settle();
}

#[test]
fn timeout_doubles_up_to_its_bound_and_returns_under_a_stable_leader() {
    let mut net = started();
    let (configured_ms, node) = (net.timing.election_ms, node_id(2));
    net.drop_if = |envelope| {
        matches!(
            envelope.message.body,
            Body::Vote { .. } | Body::Heartbeat { .. }
        )
    };
    net.run(300 * configured_ms);
    let longest_ms = configured_ms << MAX_BACKOFF_DOUBLINGS;
    let changes = net
        .node(node)
        .outputs
        .iter()
        .filter_map(|output| match output {
            Output::ElectionTimeoutChanged { timeout_ms, cause } => Some((*timeout_ms, *cause)),
            _ => None,
        });
    let doubled =
        (1..=MAX_BACKOFF_DOUBLINGS).map(|n| (configured_ms << n, Some(ElectionFailure::NoWinner)));
    assert_eq!(Vec::from_iter(changes), Vec::from_iter(doubled));

    net.drop_if = |_| false;
    net.run(3 * longest_ms);
    assert_eq!(net.core(node).election_timeout_ms(), configured_ms);
}

#[test]
fn short_terms_that_serve_promptly_do_not_raise_the_timeout() {
    let mut net = started();
    let timing = net.timing;
    // One slow write in the past must not matter.
    write(&mut net, &[1, 2, 3], timing.election_ms);
    for _ in 0..10 {
        let old = net.leader().unwrap();
        net.propose(old, 1);
        net.run(2 * timing.heartbeat_ms);
        net.drop_if = match (1..=3).find(|n| node_id(*n) == old) {
            Some(1) => |envelope| envelope.from == node_id(1),
            Some(2) => |envelope| envelope.from == node_id(2),
            _ => |envelope| envelope.from == node_id(3),
        };
        let has_failed_over = (0..3 * timing.election_ms).any(|_| {
            net.run(1);
            net.leader().is_some_and(|new| new != old)
        });
        assert!(has_failed_over);
        net.drop_if = |_| false;
        net.run(2 * timing.heartbeat_ms);
    }
}

#[test]
fn a_large_message_in_transit_counts_as_contact() {
    let mut net = started();
    let (leader, follower) = (node_id(1), node_id(2));
    net.crash(node_id(3));
    net.drop_if = |envelope| envelope.from == node_id(1);
    for _ in 0..100 {
        net.run(net.timing.heartbeat_ms);
        net.step(follower, Input::Receiving { peer: leader });
    }
    assert_eq!(
        (net.leader(), net.core(follower).leader()),
        (Some(leader), Some(leader))
    );
}

#[test]
fn leader_tolerates_a_slow_disk_only_if_the_others_are_slow_too() {
    let mut net = started();
    let (hung_ms, leader) = (net.timing.disk_hung_ms, node_id(1));
    write(&mut net, &[1, 2, 3], hung_ms * 3 / 4);
    for _ in 0..3 {
        write(&mut net, &[1, 2, 3], 2 * hung_ms);
        assert_eq!(net.core(leader).role(), Role::Leader);
    }
    // Only its own disk stays slow.
    for _ in 0..2 * LATENCY_WINDOW_MS / hung_ms + 2 {
        if net.leader() == Some(leader) {
            write(&mut net, &[1], 2 * hung_ms);
        }
    }
    assert_ne!(net.core(leader).role(), Role::Leader);
}
