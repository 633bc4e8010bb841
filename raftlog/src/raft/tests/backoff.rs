//! Timeouts on a slow cluster.

use super::network::{Net, node_id};
use crate::limits::{MAX_BACKOFF_DOUBLINGS, STABLE_LEADER_TIMEOUTS};
use crate::raft::{Body, ElectionFailure, Input, Output, PeerDelay, Role};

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

/// Makes the disks of the `stalled` nodes stall, and lets the others complete their writes.
fn stall(net: &mut Net, stalled: &[u8]) {
    for n in 1..=3 {
        net.node_mut(node_id(n)).disk_stalled = stalled.contains(&n);
        if !stalled.contains(&n) {
            net.persist(node_id(n));
        }
    }
}

fn assert_leads_after(net: &mut Net, ms: u64, leads: bool) {
    net.run(ms);
    let core = net.core(node_id(1));
    assert_eq!((core.role(), core.term().0) == (Role::Leader, 1), leads);
}

#[test]
fn leader_stays_if_a_majority_of_disks_is_suddenly_slow() {
    for slow in [&[1, 2, 3][..], &[1, 2]] {
        for timeouts in [2, 50] {
            let mut net = started();
            let latency_ms = timeouts * net.timing.disk_hung_ms;
            write(&mut net, slow, latency_ms);
            write(&mut net, slow, latency_ms);
            assert_leads_after(&mut net, 0, true);
        }
    }
}

#[test]
fn leader_stays_if_its_disk_is_the_first_to_slow_down_and_the_last_to_recover() {
    let mut net = started();
    let hung_ms = net.timing.disk_hung_ms;
    stall(&mut net, &[1]);
    net.propose(node_id(1), 1);
    net.run(hung_ms / 4);
    stall(&mut net, &[1, 2, 3]);
    net.run(60 * hung_ms);
    stall(&mut net, &[1]);
    assert_leads_after(&mut net, 2 * hung_ms, true);
    // However long the others took, a disk that stays hung soon costs the leadership.
    assert_leads_after(&mut net, 2 * hung_ms, false);
}

#[test]
fn a_peer_delays_a_commit_only_by_its_own_disk_or_link() {
    let mut net = started();
    let delays = |net: &mut Net| {
        net.run(2 * net.timing.election_ms);
        [2, 3].map(|it| net.core(node_id(1)).delay_of(node_id(it)))
    };
    net.drop_if = |it| matches!(it.message.body, Body::Append { .. });
    net.propose(node_id(1), 1);
    assert_eq!(delays(&mut net), [None, None]);
    net.partition(node_id(1), node_id(3));
    stall(&mut net, &[2]);
    net.drop_if = |_| false;
    assert_eq!(
        delays(&mut net),
        [Some(PeerDelay::Disk), Some(PeerDelay::Network)]
    );
}

#[test]
fn hung_leader_yields_to_slow_peers() {
    let mut net = started();
    let hung_ms = net.timing.disk_hung_ms;
    stall(&mut net, &[1, 2, 3]);
    net.propose(node_id(1), 1);
    for _ in 0..8 {
        net.run(2 * hung_ms);
        net.persist(node_id(2));
        net.persist(node_id(3));
    }
    assert_leads_after(&mut net, 0, false);
}

#[test]
fn hung_leader_yields_despite_lost_probes_and_a_peer_that_it_cannot_reach() {
    let mut net = started();
    let timing = net.timing;
    net.partition(node_id(1), node_id(3));
    net.drop_if = |envelope| matches!(envelope.message.body, Body::DiskProbeReply { .. });
    stall(&mut net, &[1]);
    net.propose(node_id(1), 1);
    assert_leads_after(&mut net, 2 * timing.disk_hung_ms, true);
    net.drop_if = |_| false;
    assert_leads_after(&mut net, 2 * timing.heartbeat_ms, false);
}

#[test]
fn hung_leader_stays_while_its_peers_cannot_elect_another() {
    let mut net = started();
    let timing = net.timing;
    let replaceable = |is_replaceable| Input::Replaceable { is_replaceable };
    net.step(node_id(1), replaceable(false));
    stall(&mut net, &[1]);
    net.propose(node_id(1), 1);
    assert_leads_after(&mut net, 10 * timing.disk_hung_ms, true);
    net.step(node_id(1), replaceable(true));
    assert_leads_after(&mut net, timing.heartbeat_ms, false);
}

#[test]
fn a_lost_timeout_now_is_repeated_while_the_timeout_is_raised() {
    let mut net = started();
    let configured_ms = net.timing.election_ms;
    net.drop_if = |it| matches!(it.message.body, Body::Vote { .. } | Body::Heartbeat { .. });
    net.run(300 * configured_ms);
    net.drop_if = |it| it.message.body == Body::TimeoutNow;
    while net.leader().is_none() {
        net.run(configured_ms);
    }
    let old = net.leader().unwrap();
    net.step(old, Input::TransferForShutdown);
    net.run(configured_ms / 2);
    net.drop_if = |_| false;
    net.run(configured_ms);
    assert!(net.leader().is_some_and(|new| new != old));
}
