//! Basic cluster behavior: elections, replication and failover.

use super::network::{Net, node_id};
use crate::raft::{Ballot, Body, Input, Output, RefusalReason, Role};
use crate::types::{LogIndex, NodeId};

#[test]
fn elects_leader_and_replicates() {
    let mut net = Net::new(3, 0);
    net.run(2_000);
    let leader = net.leader().unwrap();
    net.propose(leader, 5);
    net.propose(leader, 2);
    net.run(100);
    for node in &net.nodes {
        let core = node.core.as_ref().unwrap();
        assert_eq!(core.commit(), LogIndex(8));
        assert_eq!(core.leader(), Some(leader));
        assert_eq!(core.persisted(), core.last_index());
    }
}

#[test]
fn five_voters_tolerate_two_failures() {
    let mut net = Net::new(5, 0);
    net.elect(node_id(3));
    net.crash(node_id(1));
    net.crash(node_id(2));
    net.propose(node_id(3), 4);
    net.run(100);
    assert_eq!(net.core(node_id(5)).commit(), LogIndex(5));
    net.crash(node_id(4));
    net.propose(node_id(3), 4);
    net.run(100);
    assert_eq!(
        net.core(node_id(3)).commit(),
        LogIndex(5),
        "two of five voters must not commit"
    );
}

#[test]
fn crashed_leader_rejoins_as_follower() {
    let mut net = Net::new(3, 0);
    net.elect(node_id(1));
    net.propose(node_id(1), 3);
    net.settle();
    net.crash(node_id(1));
    net.run(2 * net.timing.election_ms + 500);
    let leader = net.leader().unwrap();
    assert_ne!(leader, node_id(1));
    net.propose(leader, 1);
    net.settle();
    net.start(node_id(1));
    net.run(200);
    assert_eq!(net.core(node_id(1)).leader(), Some(leader));
    assert_eq!(net.core(node_id(1)).commit(), net.core(leader).commit());
}

#[test]
fn resends_lost_first_append() {
    for base in [0, 1 << 20, 1 << 50] {
        let mut net = Net::new(5, 0);
        net.begin_at(base);
        net.elect(node_id(2));
        net.run(3 * net.timing.heartbeat_ms);
        net.isolate(node_id(3));
        net.crash(node_id(2));
        net.run(4 * net.timing.election_ms);
        let leader = net.leader().unwrap();
        net.propose(leader, 2);
        net.run(20);
        net.blocked_links.clear();
        // Drop the unsolicited acknowledgment that node 3 sends on entering the new term.
        net.drop_if = |e| e.from == node_id(3) && matches!(e.message.body, Body::Matched { .. });
        net.run(2 * net.timing.heartbeat_ms);
        net.drop_if = |_| false;
        net.run(3 * net.timing.heartbeat_ms);
        let (ahead, lagging) = (net.core(leader), net.core(node_id(3)));
        assert_eq!(lagging.leader(), Some(leader), "{base}");
        assert_eq!(lagging.commit(), ahead.last_index(), "{base}");
    }
}

#[test]
fn early_reconnect_needs_no_snapshot() {
    let mut net = Net::new(3, 0);
    net.begin_at(1 << 40);
    // Node 3 votes, but then hears nothing from the leader.
    net.drop_if = |envelope| {
        let is_vote = matches!(
            envelope.message.body,
            Body::PreVote { .. } | Body::Vote { .. }
        );
        envelope.to == node_id(3) && !is_vote
    };
    net.elect(node_id(1));
    for input in [
        Input::PeerLost { peer: node_id(3) },
        Input::PeerConnected { peer: node_id(3) },
    ] {
        net.step(node_id(1), input);
        let requested = net
            .node(node_id(1))
            .outputs
            .contains(&Output::SnapshotWanted);
        assert!(
            !requested,
            "the leader should not request a snapshot: no entries were compacted"
        );
    }
    net.drop_if = |_| false;
    net.run(3 * net.timing.heartbeat_ms);
    assert_eq!(net.core(node_id(3)).commit(), LogIndex((1 << 40) + 1));
}

#[test]
fn follower_refuses_proposals() {
    let mut net = Net::new(3, 0);
    net.elect(node_id(1));
    net.propose(node_id(2), 3);
    let refused = Output::ProposalRefused {
        count: 3,
        reason: RefusalReason::NotLeader,
    };
    assert_eq!(net.node(node_id(2)).outputs.last(), Some(&refused));
}

#[test]
fn leader_steps_down_without_quorum() {
    let mut net = Net::new(3, 0);
    net.elect(node_id(1));
    net.isolate(node_id(1));
    (1..net.timing.election_ms).for_each(|_| net.tick(node_id(1), 1));
    assert_eq!(net.core(node_id(1)).role(), Role::Leader);
    net.tick(node_id(1), 1);
    assert_eq!(net.core(node_id(1)).role(), Role::Follower);
}

#[test]
fn stalled_leader_is_in_doubt_until_a_majority_replies() {
    let (mut net, leader) = (Net::new(3, 0), node_id(1));
    net.elect(leader);
    for (stall_ms, is_in_doubt) in [(499, false), (500, true)] {
        net.tick(leader, stall_ms);
        assert_eq!(net.core(leader).may_be_deposed(), is_in_doubt);
        net.settle();
        assert!(!net.core(leader).may_be_deposed());
    }
}

#[test]
fn leader_with_hung_disk_steps_down() {
    let mut net = Net::new(3, 0);
    net.timing.disk_hung_ms = 200;
    for n in 1..=3 {
        net.start(node_id(n));
    }
    net.elect(node_id(1));
    net.node_mut(node_id(1)).disk_stalled = true;
    net.propose(node_id(1), 1);
    net.run(199);
    assert_eq!(net.leader(), Some(node_id(1)));
    net.run(1);
    assert_ne!(net.core(node_id(1)).role(), Role::Leader);
    net.run(60);
    let next = net.leader().unwrap();
    net.crash(next);
    net.run(2_000);
    assert_eq!(
        net.leader(),
        None,
        "no leader should be elected with one node crashed and another's disk hung"
    );
    let hung = net.core(node_id(1));
    assert_eq!(
        hung.role(),
        Role::Follower,
        "a node with a hung disk must not campaign"
    );
    net.node_mut(node_id(1)).disk_stalled = false;
    net.persist(node_id(1));
    net.run(2_000);
    assert!(net.leader().is_some());
}

#[test]
fn ignores_bogus_messages() {
    use crate::raft::{AppendKind, Body, EntryId, Message, Report, Run};
    use crate::types::Term;
    let mut net = Net::new(3, 0);
    net.elect(node_id(1));
    net.propose(node_id(1), 3);
    net.run(100);
    let entry_id = |term, index| EntryId {
        term: Term(term),
        index: LogIndex(index),
    };
    let run = |term, count| Run {
        term: Term(term),
        count,
        bytes: 1,
        kind: AppendKind::Commands,
    };
    let append = |previous, run| Body::Append {
        previous,
        run,
        commit: LogIndex(u64::MAX),
    };
    let report = Report {
        has_space: true,
        fit_to_lead: true,
        tail_uncertain: false,
    };
    let bodies = [
        append(entry_id(0, 0), run(9, 1)),
        append(entry_id(0, 0), run(1, u32::MAX)),
        append(entry_id(1, u64::MAX), run(1, 2)),
        append(entry_id(9, 1), run(1, 1)),
        Body::Matched {
            up_to: LogIndex(u64::MAX),
        },
        Body::Conflict {
            refused: LogIndex(u64::MAX),
            hint: entry_id(u64::MAX, u64::MAX),
        },
        Body::Conflict {
            refused: LogIndex(0),
            hint: entry_id(0, 0),
        },
        Body::HeartbeatReply {
            round: u64::MAX,
            received: LogIndex(u64::MAX),
            report,
        },
        Body::VoteReply {
            ballot: Ballot::Granted,
        },
        Body::PreVoteReply {
            ballot: Ballot::Granted,
        },
        Body::TimeoutNow,
        Body::NotLeading,
        Body::StaleTerm,
        Body::LeaderProbe,
    ];
    let before: Vec<LogIndex> = net.nodes.iter().map(|n| LogIndex(n.log.last())).collect();
    for body in bodies {
        for from in [node_id(2), node_id(3), node_id(77)] {
            for (to, term) in [(1, 1), (1, 0), (2, 1), (3, 0), (2, u64::MAX), (1, 1 << 61)] {
                let term = Term(term);
                let message = Message { term, body };
                net.step(node_id(to), Input::Received { from, message });
                net.queue.clear();
            }
        }
    }
    let after: Vec<LogIndex> = net.nodes.iter().map(|n| LogIndex(n.log.last())).collect();
    assert_eq!(before, after);
    net.run(100);
    assert_eq!(net.leader(), Some(node_id(1)));
    assert_eq!(net.core(node_id(1)).term(), Term(1));
}

#[test]
fn leader_tracks_quorum_disk_space() {
    let mut net = Net::new(3, 0);
    let [a, b, c] = [1, 2, 3].map(node_id);
    net.elect(a);
    assert!(
        net.core(a).quorum_has_space(),
        "peers should be assumed to have free space until they report otherwise"
    );
    net.run(100);
    let mut quorum_has_space = |full: &[NodeId]| {
        for id in [a, b, c] {
            let has_space = !full.contains(&id);
            net.step(id, Input::DiskSpace { has_space });
        }
        net.run(100);
        assert_eq!(
            net.leader(),
            Some(a),
            "the leader should not change: no follower accepts a leadership transfer"
        );
        net.core(a).quorum_has_space()
    };
    assert!(quorum_has_space(&[]));
    assert!(quorum_has_space(&[b]) && quorum_has_space(&[a]));
    assert!(!quorum_has_space(&[b, c]) && !quorum_has_space(&[a, c]));
    assert!(
        quorum_has_space(&[]),
        "the quorum should have space again once the disks are freed"
    );
}
