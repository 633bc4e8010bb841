//! Disks that take nothing more, while the rest of the cluster goes on.

use super::network::{Net, node_id};
use crate::limits::{
    LEARNER_APPEND_ENTRIES, LEARNER_WINDOW_ENTRIES, MAX_APPEND_BYTES, MAX_UNPERSISTED_BYTES,
    WINDOW_BYTES,
};
use crate::raft::{AppendKind, Body, EntryId, Input, Message, Role, Run};
use crate::types::{LogIndex, Term};

#[test]
fn who_has_no_room_votes_for_a_log_that_has_all_it_acknowledged() {
    let [leader, other, full] = [1, 2, 3].map(node_id);
    let mut net = Net::new(3, 0);
    net.elect(leader);
    net.run(100);
    // Only the full one gets the last entry, and cannot keep it.
    net.node_mut(full).is_full = true;
    net.step(full, Input::DiskSpace { has_space: false });
    net.loses = |envelope| {
        envelope.to == node_id(2) && matches!(envelope.message.body, Body::Append { .. })
    };
    net.propose(leader, 1);
    // Past the time after which it may not stand itself.
    net.run(2 * net.timing.disk_hung_ms);
    let ends = |net: &Net, id| net.core(id).last_index();
    assert_eq!(ends(&net, full), ends(&net, other).next());
    assert_eq!(net.core(leader).commit(), ends(&net, other));
    net.isolate(leader);
    net.loses = |_| false;
    net.run(10 * net.timing.election_ms);
    assert_eq!(net.core(other).role(), Role::Leader);
}

#[test]
fn what_waits_for_a_hung_disk_does_not_grow_with_every_connection() {
    // A learner: its window is the smaller one.
    let [leader, other, hung] = [1, 2, 4].map(node_id);
    let mut net = Net::new(3, 1);
    net.elect(leader);
    net.run(100);
    net.node_mut(hung).held = true;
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
    assert!(window.contains(&waiting), "{waiting} entries wait");
    // Once its disk works it gets the rest.
    net.node_mut(hung).held = false;
    net.persist(hung);
    net.run(20 * net.timing.heartbeat_ms);
    assert_eq!(net.core(hung).persisted(), net.core(other).persisted());
}

#[test]
fn a_follower_takes_so_many_bytes_that_it_cannot_keep_and_no_more() {
    let follower = node_id(2);
    let mut net = Net::new(3, 0);
    net.node_mut(follower).held = true;
    let mut previous = EntryId::default();
    let core = net.node_mut(follower).core.as_mut().expect("up");
    // Each of them from another leader, which does not know what waits here.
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
        let taken = core.last_index().0 * MAX_APPEND_BYTES;
        if core.last_index() == previous.index {
            let bound = MAX_UNPERSISTED_BYTES..MAX_UNPERSISTED_BYTES + WINDOW_BYTES;
            assert!(bound.contains(&taken));
            return;
        }
        previous = EntryId {
            term: Term(leader),
            index: core.last_index(),
        };
    }
}
