//! Modes and dismissal across shards, and across a loss of leadership.

use ticketing_core::locks::{LockReply, ProposalOutcome};

use super::{Node, three};

fn share(node: &mut Node, keys: &[String], limits: &[u32], attempt: (u64, u32)) -> u64 {
    node.sharing = crate::sharing(limits, true);
    node.attempt(keys, attempt, None, 9_000)
}

#[test]
fn dismissal_reaches_other_shards_before_the_release() {
    let (mut node, keys) = three();
    let holder = node.acquire_and_settle(&keys[1..], 0, 60);
    let set = share(&mut node, &[keys[0].clone(), keys[2].clone()], &[], (1, 1));
    let after_reservation = share(&mut node, &keys[..1], &[], (2, 1));
    let unselected = share(&mut node, &keys[1..2], &[], (3, 1));
    node.settle();
    node.dismissal = Some(crate::dismissal(0b10, 0));
    let release = node.release(&keys[1..], node.token(holder));
    assert_eq!(node.waiting_to_commit(), 0);
    node.settle();
    assert!(matches!(
        node.requests[&set].reply,
        Some(LockReply::Dismissed { key_index: 1, .. })
    ));
    assert_eq!(
        [release, after_reservation, unselected].map(|id| node.reply(id)),
        ["R", "A", "A"]
    );
}

#[test]
fn a_mask_selects_keys_in_any_mode_and_0_the_exclusive_ones() {
    for (mask, expected) in [(0, ["A", "A", "D"]), (0b011, ["D", "D", "A"])] {
        let (mut node, keys) = three();
        let holder = share(&mut node, &keys, &[0, 2, 1], (1, 1));
        node.settle();
        node.dismissal = Some(crate::dismissal(mask, 60_000));
        node.release(&keys, node.token(holder));
        node.settle();
        let later = [0, 1, 2].map(|at| share(&mut node, &keys[at..=at], &[], (2 + at as u64, 1)));
        node.settle();
        assert_eq!(later.map(|id| node.reply(id)), expected);
    }
}

#[test]
fn dismissing_a_blocked_head_admits_the_next_waiter_at_once() {
    let (mut node, keys) = three();
    let holder = share(&mut node, &keys[..2], &[1, 0], (1, 1));
    node.settle();
    share(&mut node, &keys[1..2], &[1], (2, 1));
    node.sharing = crate::sharing(&[0], false);
    node.attempt(&keys[1..2], (3, 1), None, 9_000);
    node.dismissal = Some(crate::dismissal(0b10, 0));
    node.release(&keys[..2], node.token(holder));
    node.deliver_all();
    assert_eq!(node.waiters_of(&keys[1]), Some(0));
}

#[test]
fn a_permit_goes_to_a_set_of_another_shard_in_one_commit() {
    let (mut node, keys) = three();
    let holders = [1, 2].map(|owner| share(&mut node, &keys[1..2], &[2], (owner, 1)));
    let set = share(&mut node, &keys[..2], &[1, 2], (3, 1));
    node.settle();
    node.release(&keys[1..2], node.token(holders[0]));
    node.deliver_all();
    assert_eq!(node.waiting_to_commit(), 2);
    node.settle();
    assert_eq!((node.reply(set), node.rejected), ("A", 0));
}

#[test]
fn a_resume_never_holds_beside_its_earlier_attempt() {
    for count in [1, 3] {
        let (mut node, keys) = three();
        let attempts = [1, 2].map(|number| {
            let id = share(&mut node, &keys[..count], &[0; 3][..count], (1, number));
            node.deliver_all();
            id
        });
        while node.commit() {
            assert!(node.held.len() <= count);
            node.deliver_all();
        }
        assert_eq!(attempts.map(|id| node.reply(id)), ["S", "A"]);
    }
}

#[test]
fn each_grant_in_flight_gets_its_own_outcome() {
    let (mut node, keys) = three();
    let logged = [1, 2].map(|owner| share(&mut node, &keys[..1], &[0], (owner, 1)));
    node.step_down();
    let unsent = share(&mut node, &keys[..1], &[0], (3, 1));
    node.decide(None);
    node.decide(Some(ProposalOutcome::Unknown));
    node.settle();
    assert_eq!(
        [logged[0], logged[1], unsent].map(|id| node.reply(id)),
        ["A", "I", "E4"]
    );
}
