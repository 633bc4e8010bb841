//! Nodes with a full or hung disk.

use super::network::{Net, node_id};
use crate::limits::{
    LEARNER_APPEND_ENTRIES, LEARNER_WINDOW_ENTRIES, MAX_APPEND_BYTES, MAX_UNPERSISTED_BYTES,
    WINDOW_BYTES,
};
use crate::raft::{AppendKind, Body, EntryId, Input, Message, Role, Run};
use crate::types::{LogIndex, Term};

#[test]
fn full_disk_votes_by_persisted_log() {
    let [leader, other, full] = [1, 2, 3].map(node_id);
    let mut net = Net::new(3, 0);
    net.elect(leader);
    net.run(100);
    // The last entry reaches only the follower with the full disk, which cannot persist it.
    net.node_mut(full).is_full = true;
    net.step(full, Input::DiskSpace { has_space: false });
    net.drop_if = |envelope| {
        envelope.to == node_id(2) && matches!(envelope.message.body, Body::Append { .. })
    };
    net.propose(leader, 1);
    // Wait until the follower with the full disk considers its disk hung and stops campaigning.
    net.run(2 * net.timing.disk_hung_ms);
    let ends = |net: &Net, id| net.core(id).last_index();
    assert_eq!(ends(&net, full), ends(&net, other).next());
    assert_eq!(net.core(leader).commit(), ends(&net, other));
    net.isolate(leader);
    net.drop_if = |_| false;
    net.run(10 * net.timing.election_ms);
    assert_eq!(net.core(other).role(), Role::Leader);
}

#[test]
#[ignore = "slow: make slow-tests"]
fn reconnects_do_not_grow_disk_backlog() {
    // Stall a learner's disk: learners reach their limit of unacknowledged entries sooner than
    // voters do.
    let [leader, other, hung] = [1, 2, 4].map(node_id);
    let mut net = Net::new(3, 1);
    net.elect(leader);
    net.run(100);
    net.node_mut(hung).disk_stalled = true;
    for _ in 0..4 {
        for _ in 0..2 * LEARNER_WINDOW_ENTRIES / 1_000 {
            net.propose(leader, 1_000);
            net.settle();
        }
        net.step(leader, Input::PeerLost { peer: hung });
        net.step(leader, Input::PeerConnected { peer: hung });
        net.run(2 * net.timing.heartbeat_ms);
    }
    let core = net.core(hung);
    let waiting = core.last_index().0 - core.persisted().0;
    let window = LEARNER_WINDOW_ENTRIES..LEARNER_WINDOW_ENTRIES + LEARNER_APPEND_ENTRIES;
    assert!(
        window.contains(&waiting),
        "expected about one flow control window of unpersisted entries, found {waiting}"
    );
    // The learner catches up once its disk recovers.
    net.node_mut(hung).disk_stalled = false;
    net.persist(hung);
    net.run(20 * net.timing.heartbeat_ms);
    assert_eq!(net.core(hung).persisted(), net.core(other).persisted());
}

#[test]
fn follower_bounds_unpersisted_bytes() {
    let follower = node_id(2);
    let mut net = Net::new(3, 0);
    net.node_mut(follower).disk_stalled = true;
    let mut previous = EntryId::default();
    let core = net.node_mut(follower).core.as_mut().unwrap();
    // Use a new term for each append. Flow control is per leader, so only the follower's own limit
    // bounds the total.
    for leader in 1.. {
        let run = Run {
            term: Term(leader),
            count: 1,
            bytes: MAX_APPEND_BYTES,
            kind: AppendKind::Commands,
        };
        let commit = LogIndex(0);
        let body = Body::Append {
            previous,
            run,
            commit,
        };
        let message = Message {
            term: Term(leader),
            body,
        };
        let from = node_id(if leader % 2 == 0 { 1 } else { 3 });
        core.step(Input::Received { from, message }, &mut Vec::new());
        let accepted = core.last_index().0 * MAX_APPEND_BYTES;
        if core.last_index() == previous.index {
            let bound = MAX_UNPERSISTED_BYTES..MAX_UNPERSISTED_BYTES + WINDOW_BYTES;
            assert!(bound.contains(&accepted));
            return;
        }
        previous = EntryId {
            term: Term(leader),
            index: core.last_index(),
        };
    }
}
