//! Resuming and cancelling key sets.

use ticketing_core::locks::GrantToRelease;

use super::three;

#[test]
fn waiting_set_keeps_its_position_and_reservations() {
    let (mut node, keys) = three();
    let holder = node.acquire(&keys[2..], 0, 60);
    let first = node.attempt(&keys, (1, 1), None, 9_000);
    node.settle();
    let rivals = keys.each_ref().map(|key| node.acquire(&[key], 9, 5));
    let second = node.attempt(&keys, (1, 2), None, 9_000);
    let duplicate = node.attempt(&keys, (1, 2), None, 9_000);
    node.settle();
    assert!(node.requests[&first].sequence.is_some());
    assert_eq!(
        node.requests[&second].sequence,
        node.requests[&first].sequence
    );
    node.release_and_settle(&keys[2..], node.token(holder));
    assert_eq!(
        [first, second, duplicate].map(|id| node.reply(id)),
        ["S", "A", "S"]
    );
    assert_eq!(rivals.map(|id| node.reply(id)), ["-"; 3]);
}

#[test]
fn granted_set_restarts_at_the_head_with_a_new_token() {
    for (committed, wait_ms) in [(false, 0), (false, 9_000), (true, 0), (true, 9_000)] {
        let (mut node, keys) = three();
        let first = node.attempt(&keys, (1, 1), None, wait_ms);
        node.deliver_all();
        if committed {
            node.settle();
        }
        let rival = node.acquire(&keys[..1], 9, 5);
        let second = node.attempt(&keys, (1, 2), None, wait_ms);
        node.settle();
        let delayed = node.attempt(&keys, (1, 1), None, wait_ms);
        if committed {
            node.undelivered(first);
        }
        node.settle();
        assert_eq!([rival, delayed].map(|id| node.reply(id)), ["-", "S"]);
        assert_eq!(
            (node.token(second), node.token_of(&keys[2])),
            (102, Some(102))
        );
    }
}

#[test]
fn set_does_not_overtake_on_a_later_key_during_the_grace_period() {
    let (mut node, keys) = three();
    node.tables[2].begin_grace();
    let set = node.attempt(&keys, (1, 2), None, 9_000);
    node.settle();
    let single = node.attempt(&keys[2..], (2, 2), None, 9_000);
    node.end_grace(2);
    node.settle();
    node.release_and_settle(&keys[2..], node.token(single));
    assert_eq!(node.reply(set), "A");
}

#[test]
fn set_resumes_by_sequence_number_on_a_new_leader() {
    let (mut node, keys) = three();
    let holder = node.acquire_and_settle(&keys, 0, 60);
    let old = [1, 2].map(|owner| (owner, node.attempt(&keys, (owner, 1), None, 9_000)));
    node.step_down();
    node.lead();
    node.settle();
    let new = [old[1], old[0]]
        .map(|(owner, id)| node.attempt(&keys, (owner, 2), node.requests[&id].sequence, 9_000));
    node.release_and_settle(&keys, node.token(holder));
    assert_eq!(new.map(|id| node.reply(id)), ["-", "A"]);
}

#[test]
fn cancel_ends_a_set_in_every_state() {
    let (mut node, keys) = three();
    node.attempt(&keys, (1, 1), None, 9_000);
    assert_eq!(node.cancel(&keys[0], 1), GrantToRelease::None);
    node.attempt(&keys, (2, 1), None, 9_000);
    node.deliver_all();
    assert_eq!(node.cancel(&keys[0], 2), GrantToRelease::InFlight);
    node.settle();
    node.assert_empty("cancelled");
    let held = node.attempt(&keys, (3, 1), None, 0);
    node.settle();
    assert_eq!(node.cancel(&keys[1], 3), GrantToRelease::None);
    assert_eq!(
        node.cancel(&keys[0], 3),
        GrantToRelease::Held(node.token(held))
    );
}

#[test]
fn withdrawal_does_not_overtake_a_deferred_reservation() {
    let (mut node, keys) = three();
    node.step_down();
    node.settle();
    node.lead();
    node.receive(1);
    let set = node.acquire(&keys, 9, 5);
    assert!(node.deliver(1, 0));
    node.gone(set);
    // The shard becomes ready and gets the withdrawal in the same turn.
    node.tables[0].set_ready(node.now_ms);
    assert!(node.deliver(1, 0));
    node.settle();
    node.assert_empty("withdrawn");
}

#[test]
fn set_that_resumes_with_other_options_keeps_its_key_in_a_full_table() {
    let (mut node, keys) = three();
    node.tables[1].set_locks_total(1);
    let holder = node.acquire(&keys[2..], 0, 60);
    node.attempt(&keys, (1, 1), None, 9_000);
    node.settle();
    node.sharing.dismissible = true;
    let resumed = node.attempt(&keys, (1, 2), None, 9_000);
    node.release_and_settle(&keys[2..], node.token(holder));
    assert_eq!(node.reply(resumed), "A");
}
