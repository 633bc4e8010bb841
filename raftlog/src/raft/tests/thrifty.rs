//! Thrifty replication.

use super::network::{Net, node_id};
use crate::limits::{MAX_RECORDS_PER_BATCH, WINDOW_ENTRIES};
use crate::raft::{Input, Role, Thrifty};
use crate::types::NodeId;

const THRIFTY: Thrifty = Thrifty {
    interval_ms: 20,
    hedge_ms: 4,
};

/// Returns a cluster that has just committed an entry, its leader, the follower that acknowledged
/// first, and the other one. Node 4 is a learner.
fn cluster() -> (Net, [NodeId; 3]) {
    let nodes @ [leader, ..] = [1, 2, 3].map(node_id);
    let mut net = Net::new(3, 1);
    net.elect(leader);
    net.run(100);
    // Stop right after a heartbeat, so that the next one is not the earliest deadline.
    net.tick(leader, net.timing.heartbeat_ms);
    net.step(leader, Input::Thrifty(THRIFTY));
    net.propose(leader, 1);
    net.settle();
    (net, nodes)
}

/// The number of the leader's entries that `node` has not received.
fn lag(net: &Net, node: NodeId) -> u64 {
    net.core(node_id(1)).last_index().0 - net.core(node).last_index().0
}

fn is_committed(net: &Net) -> bool {
    let core = net.core(node_id(1));
    core.commit() == core.last_index()
}

/// The time until the leader's next deadline.
fn timer_ms(net: &Net) -> u64 {
    net.core(node_id(1)).next_deadline_ms() - net.node(node_id(1)).now_ms
}

#[test]
fn slower_follower_gets_entries_at_intervals() {
    let (mut net, [leader, _, slower]) = cluster();
    assert_eq!(lag(&net, slower), 0, "an idle leader sends to all peers");
    for batches in 1..THRIFTY.interval_ms {
        net.run(1);
        net.propose(leader, 1);
        net.settle();
        assert!(is_committed(&net));
        assert_eq!((lag(&net, slower), lag(&net, node_id(4))), (batches, 0));
    }
    assert_eq!(timer_ms(&net), 1);
    net.run(1);
    assert_eq!(lag(&net, slower), 0);
}

#[test]
fn stalled_quorum_member_delays_one_commit_by_the_hedge() {
    for stalled in [1, 2].map(node_id) {
        let (mut net, [leader, ..]) = cluster();
        net.node_mut(stalled).disk_stalled = true;
        // The hedge counts from the first uncommitted proposal, not from the previous commit or
        // from a later proposal.
        net.run(2);
        for left_ms in (1..=THRIFTY.hedge_ms).rev() {
            net.propose(leader, 1);
            net.settle();
            assert!(!is_committed(&net));
            assert_eq!(timer_ms(&net), left_ms);
            net.run(1);
        }
        assert!(is_committed(&net));
        net.propose(leader, 1);
        net.settle();
        assert!(is_committed(&net), "the next commit should not wait");
    }
}

#[test]
fn transfer_to_slower_follower_does_not_wait() {
    let (mut net, [leader, _, slower]) = cluster();
    net.step(slower, Input::FitToLead { fit: true });
    net.read_index(leader);
    net.propose(leader, 1);
    net.settle();
    assert_eq!(lag(&net, slower), 1);
    net.step(leader, Input::Transfer { to: Some(slower) });
    net.settle();
    assert_eq!(net.core(slower).role(), Role::Leader);
}

#[test]
fn disabling_sends_the_delayed_entries() {
    let (mut net, [leader, _, slower]) = cluster();
    net.propose(leader, 1);
    net.settle();
    assert_eq!(lag(&net, slower), 1);
    net.step(leader, Input::Thrifty(Thrifty::default()));
    net.settle();
    assert_eq!(lag(&net, slower), 0);
}

#[test]
fn follower_that_is_catching_up_is_not_delayed() {
    let (mut net, [leader, _, slower]) = cluster();
    net.node_mut(slower).disk_stalled = true;
    while lag(&net, slower) < 3 * WINDOW_ENTRIES {
        net.propose(leader, MAX_RECORDS_PER_BATCH);
        net.settle();
    }
    net.run(THRIFTY.interval_ms);
    net.node_mut(slower).disk_stalled = false;
    net.persist(slower);
    net.settle();
    assert_eq!(lag(&net, slower), 0);
}

#[test]
fn delayed_followers_complete_an_election_after_two_of_five_crash() {
    let [leader, crashed, survivor, slower, _] = [1, 2, 3, 4, 5].map(node_id);
    let mut net = Net::new(5, 0);
    net.elect(leader);
    net.run(100);
    net.step(leader, Input::Thrifty(THRIFTY));
    for _ in 0..2 {
        net.propose(leader, 1);
        net.settle();
    }
    assert!(is_committed(&net) && lag(&net, slower) == 1);
    let commit = net.core(leader).commit();
    net.crash(leader);
    net.crash(crashed);
    net.run(4 * net.timing.election_ms);
    assert_eq!(net.leader(), Some(survivor));
    assert!(net.core(slower).commit() > commit);
}
