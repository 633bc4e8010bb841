//! Requests for sets of keys: how the shards of a leader bring them from the request to the answer.

mod at_random;
mod node;

use node::Node;
use ticketing::locks::limits::RELEASE_REPLY_MS;
use ticketing::locks::{ProposalOutcome, TableLimits};

/// A node of three shards, and a key of each.
fn three() -> (Node, [String; 3]) {
    let node = Node::serving(3, &TableLimits::default());
    // The order of the shards is not that of the keys.
    let keys = [
        node.key_of("a", 1),
        node.key_of("b", 0),
        node.key_of("c", 2),
    ];
    (node, keys)
}

#[test]
fn a_set_is_answered_when_every_shard_has_applied_it() {
    let (mut node, keys) = three();
    let set = node.acquire(&keys, 5, 10);
    while node.settle_lanes() {}
    assert!(node.commit(), "its keys are reserved");
    assert_eq!(node.answer(set), "-");
    for shard in [1, 0] {
        assert!(node.hear(shard));
    }
    while node.deliver(0, 1) {}
    assert_eq!(node.answer(set), "-", "shard 2 has not applied it");
    assert!(node.hear(2) && node.deliver(2, 1));
    assert_eq!(node.answer(set), "A");
    let token = node.token(set);
    node.settle();

    // Nobody gets a key of it, and no key of it is given back alone.
    for key in &keys {
        let (once, part) = (node.acquire(&[key], 0, 5), node.release(&[key], token));
        node.settle();
        assert_eq!((node.answer(once), node.answer(part)), ("B", "E6"));
    }
    let two = node.release(&keys[..2], token);
    let others = node.release(&keys[1..], token);
    node.settle();
    assert_eq!((node.answer(two), node.answer(others)), ("E6", "E6"));

    let release = node.release(&keys, token);
    node.settle_lanes();
    assert!(node.commit() && node.hear(1));
    assert_eq!(
        node.answer(release),
        "-",
        "two shards hold their keys still"
    );
    node.settle();
    assert_eq!(node.answer(release), "R");
    let again = node.release(&keys, token);
    node.settle();
    assert_eq!(node.answer(again), "N");
    node.assert_empty("released");
}

#[test]
fn one_try_takes_all_or_nothing() {
    let (mut node, keys) = three();
    let last = node.acquire(&keys[2..], 0, 5);
    node.settle();
    let set = node.acquire(&keys, 0, 5);
    node.settle();
    assert_eq!((node.answer(last), node.answer(set)), ("A", "B"));
    let first = node.acquire(&keys[..1], 0, 5);
    node.settle();
    assert_eq!(node.answer(first), "A", "nothing stays reserved");
    for (id, key) in [(last, &keys[2..]), (first, &keys[..1])] {
        node.release(key, node.token(id));
    }
    node.settle();
    let set = node.acquire(&keys, 0, 5);
    node.settle();
    assert_eq!(node.answer(set), "A");
    node.release(&keys, node.token(set));
    node.settle();
    node.assert_empty("released");
}

#[test]
fn a_set_stands_in_one_line_at_a_time_and_in_its_turn() {
    let (mut node, keys) = three();
    let holder = node.acquire(&keys[1..2], 5, 50);
    node.settle();
    let set = node.acquire(&keys, 30, 50);
    node.settle();
    let behind = node.acquire(&keys[1..2], 30, 50);
    let (kept, free) = (
        node.acquire(&keys[..1], 0, 5),
        node.acquire(&keys[2..], 0, 5),
    );
    node.settle();
    assert_eq!(
        node.answer(kept),
        "B",
        "the key below the one it waits for is kept"
    );
    assert_eq!(node.answer(free), "A", "the key above is not");
    node.release(&keys[2..], node.token(free));
    node.release(&keys[1..2], node.token(holder));
    node.settle();
    assert_eq!((node.answer(set), node.answer(behind)), ("A", "-"));
    node.release(&keys, node.token(set));
    node.settle();
    assert_eq!(node.answer(behind), "A");
    node.release(&keys[1..2], node.token(behind));
    node.settle();
    node.assert_empty("all are served");
}

#[test]
fn who_comes_while_the_holders_release_is_in_the_log_does_not_pass_the_set() {
    // The first key is the home's own, and kept behind the removal; the last is another shard's, and waited for.
    for (at, in_line) in [(0, 1), (2, 2)] {
        let (mut node, keys) = three();
        let key = &keys[at..=at];
        let holder = node.acquire(key, 5, 50);
        node.settle();
        let set = node.acquire(&keys, 30, 50);
        node.settle();
        let release = node.release(key, node.token(holder));
        let late = node.acquire(key, 30, 50);
        node.settle_lanes();
        assert_eq!(node.line_of(&key[0]), Some(in_line));
        assert!(node.commit());
        node.settle();
        assert_eq!((node.answer(release), node.answer(set)), ("R", "A"));
        assert_eq!(node.answer(late), "-");
        node.release(&keys, node.token(set));
        node.settle();
        node.release(key, node.token(late));
        node.settle();
        node.assert_empty("all are served");
        assert_eq!(node.rejected, 0);
    }
}

#[test]
fn on_one_shard_a_hand_over_between_sets_and_keys_goes_into_the_log_at_once() {
    let mut node = Node::serving(1, &TableLimits::default());
    let all = ["a", "b", "c"];
    let first = node.acquire(&all, 30, 50);
    node.settle();
    let (second, single) = (node.acquire(&all, 30, 50), node.acquire(&["a"], 30, 50));
    node.settle();
    node.release(&all, node.token(first));
    assert_eq!(
        node.waiting_to_commit(),
        2,
        "the release and the next grant"
    );
    node.settle();
    assert_eq!((node.answer(second), node.answer(single)), ("A", "-"));
    node.release(&all, node.token(second));
    assert_eq!(node.waiting_to_commit(), 2);
    node.settle();
    let third = node.acquire(&all, 30, 1);
    node.settle();
    node.release(&["a"], node.token(single));
    assert_eq!(node.waiting_to_commit(), 2);
    node.settle();
    let fourth = node.acquire(&all, 30, 50);
    node.settle();
    assert_eq!((node.answer(third), node.answer(fourth)), ("A", "-"));
    node.pass(1_021);
    assert_eq!(node.waiting_to_commit(), 2, "its lease ended");
    node.settle();
    assert_eq!(node.answer(fourth), "A");
    node.release(&all, node.token(fourth));
    node.settle();
    node.assert_empty("all are served");
    assert_eq!(node.rejected, 0);
}

#[test]
fn two_sets_with_the_same_keys_do_not_wait_for_each_other() {
    let (mut node, keys) = three();
    let sets: Vec<u64> = (0..6).map(|_| node.acquire(&keys, 60, 50)).collect();
    for &set in &sets {
        node.settle();
        assert_eq!(node.answer(set), "A", "in the order in which they came");
        node.release(&keys, node.token(set));
    }
    node.settle();
    node.assert_empty("all are served");
    assert_eq!(node.rejected, 0);
}

#[test]
fn what_nobody_wants_any_more_is_given_back() {
    // In line, in the log, applied on some shards, and with its answer lost.
    let (mut node, keys) = three();
    let holder = node.acquire(&keys[1..2], 5, 50);
    node.settle();
    let in_line = node.acquire(&keys, 30, 50);
    node.settle();
    node.gone(in_line);
    node.settle();
    node.release(&keys[1..2], node.token(holder));
    node.settle();
    node.assert_empty("gone in line");

    let in_log = node.acquire(&keys, 30, 50);
    node.settle_lanes();
    node.gone(in_log);
    node.settle();
    node.assert_empty("gone with its GrantSet in the log");

    let half = node.acquire(&keys, 30, 50);
    node.settle_lanes();
    assert!(node.commit() && node.hear(1));
    node.gone(half);
    node.settle();
    node.assert_empty("gone when it is applied at its home");

    let lost = node.acquire(&keys, 30, 50);
    node.settle();
    assert_eq!(node.answer(lost), "A");
    node.undelivered(lost);
    node.settle();
    node.assert_empty("undelivered");
    node.undelivered(lost);
    node.settle();
    node.assert_empty("undelivered twice");
}

#[test]
fn times_out_in_line_and_is_unknown_in_the_log() {
    let (mut node, keys) = three();
    let holder = node.acquire(&keys[1..2], 5, 250);
    node.settle();
    let set = node.acquire(&keys, 2, 50);
    node.settle();
    node.pass(1_949);
    assert_eq!(node.answer(set), "-");
    node.pass(1);
    assert_eq!(node.answer(set), "T");
    node.settle();
    node.release(&keys[1..2], node.token(holder));
    node.settle();
    node.assert_empty("timed out");

    let set = node.acquire(&keys, 2, 50);
    node.settle_lanes();
    node.pass(1_974);
    assert_eq!(node.answer(set), "-");
    node.pass(1);
    assert_eq!(node.answer(set), "I");
    node.settle();
    node.assert_empty("granted too late");
}

#[test]
fn the_lease_ends_all_keys_at_once() {
    let (mut node, keys) = three();
    let set = node.acquire(&keys, 5, 1);
    node.settle();
    let token = node.token(set);
    let waiter = node.acquire(&keys[2..], 30, 50);
    node.settle();
    node.pass(1_020);
    node.settle();
    assert_eq!(node.answer(waiter), "-");
    node.pass(1);
    let late = node.release(&keys, token);
    assert_eq!(node.answer(late), "-", "its Expire is in the log");
    node.settle();
    assert_eq!((node.answer(waiter), node.answer(late)), ("A", "N"));
    node.release(&keys[2..], node.token(waiter));
    node.settle();
    node.assert_empty("the lease ended");
}

#[test]
fn a_second_release_waits_for_the_first() {
    let limits = TableLimits {
        parked_releases: 1,
        ..TableLimits::default()
    };
    let mut node = Node::serving(2, &limits);
    let keys = [node.key_of("a", 0), node.key_of("b", 1)];
    let set = node.acquire(&keys, 5, 50);
    node.settle();
    let token = node.token(set);
    let releases: Vec<u64> = (0..3).map(|_| node.release(&keys, token)).collect();
    let replies = |node: &Node| -> Vec<_> { releases.iter().map(|&id| node.answer(id)).collect() };
    assert_eq!(replies(&node), ["-", "-", "I"], "one may wait");
    node.settle();
    assert_eq!(replies(&node), ["R", "N", "I"]);
    node.assert_empty("released once");

    // Nobody commits anything.
    let set = node.acquire(&keys, 5, 50);
    node.settle();
    let releases = [(); 2].map(|()| node.release(&keys, node.token(set)));
    node.pass(RELEASE_REPLY_MS);
    assert_eq!(releases.map(|id| node.answer(id)), ["I", "I"]);
    node.settle();
    node.assert_empty("released without an answer");
}

#[test]
fn a_release_behind_a_removal_that_some_shards_have_applied_finds_the_token_gone() {
    for expires in [false, true] {
        let (mut node, keys) = three();
        let set = node.acquire(&keys, 5, 1);
        node.settle();
        let token = node.token(set);
        if expires {
            node.pass(1_021);
        } else {
            node.release(&keys, token);
        }
        while node.settle_lanes() {}
        assert!(node.commit() && node.hear(1), "its home has applied it");
        // The other two hold their keys still, and would say that the token is current.
        let late = [node.release(&keys, token), node.release(&keys[..2], token)];
        while (0..9).any(|lane| node.deliver(lane / 3, lane % 3)) {}
        assert_eq!(late.map(|id| node.answer(id)), ["-", "-"]);
        node.settle();
        assert_eq!(late.map(|id| node.answer(id)), ["N", "N"]);
        node.assert_empty("removed");
    }
}

#[test]
fn a_release_of_the_wrong_shape_is_told_so_while_the_token_is_current() {
    let (mut node, keys) = three();
    let single = node.acquire(&keys[2..], 5, 50);
    node.settle();
    let token = node.token(single);
    let (as_set, unknown) = (node.release(&keys, token), node.release(&keys, token + 7));
    node.settle();
    assert_eq!((node.answer(as_set), node.answer(unknown)), ("E6", "N"));
    node.release(&keys[2..], token);
    node.settle();
    let as_set = node.release(&keys, token);
    node.settle();
    assert_eq!(node.answer(as_set), "N");

    // Of a set that has no key in common with it the token says nothing, wherever that is at home.
    let set = node.acquire(&keys, 5, 50);
    node.settle();
    let token = node.token(set);
    for shard in 0..3 {
        let others = [node.key_of("d", shard), node.key_of("e", 0)];
        let overlapping = [keys[1].clone(), node.key_of("e", 0)];
        let (none, some) = (
            node.release(&others, token),
            node.release(&overlapping, token),
        );
        node.settle();
        assert_eq!((node.answer(none), node.answer(some)), ("N", "E6"));
    }
    node.release(&keys, token);
    node.settle();
    node.assert_empty("released");
}

#[test]
fn a_planned_stop_ends_the_lines_and_not_what_is_in_the_log() {
    let (mut node, keys) = three();
    let holder = node.acquire(&keys[2..], 5, 50);
    node.settle();
    let waits = node.acquire(&keys[1..], 30, 50);
    node.settle();
    let pair = [node.key_of("p", 0), node.key_of("q", 2)];
    let in_log = node.acquire(&pair, 30, 50);
    node.settle_lanes();
    // The owner of the key that the first waits for stops before its home.
    for shard in [2, 1, 0] {
        node.stop(shard);
    }
    node.settle();
    assert_eq!((node.answer(waits), node.answer(in_log)), ("E4", "A"));
    let (new, release) = (
        node.acquire(&pair, 30, 50),
        node.release(&pair, node.token(in_log)),
    );
    node.release(&keys[2..], node.token(holder));
    node.settle();
    assert_eq!((node.answer(new), node.answer(release)), ("E4", "R"));
    node.assert_empty("stopped");
}

#[test]
fn a_leadership_that_ends_takes_the_lines_along_and_leaves_what_is_in_the_log_to_its_fate() {
    let fates = [
        (None, "A", 1),
        (Some(ProposalOutcome::Dropped), "E4", 0),
        (Some(ProposalOutcome::Unknown), "I", 0),
    ];
    for (fate, answer, held) in fates {
        let (mut node, keys) = three();
        let holder = node.acquire(&keys[2..], 5, 50);
        node.settle();
        let waits = node.acquire(&keys[1..], 30, 50);
        node.settle();
        let pair = [node.key_of("p", 0), node.key_of("q", 2)];
        let in_log = node.acquire(&pair, 30, 50);
        node.settle_lanes();
        node.step_down();
        node.settle();
        assert_eq!((node.answer(waits), node.answer(in_log)), ("E4", "-"));
        assert!(node.decide(fate));
        node.settle();
        assert_eq!(node.answer(in_log), answer);
        assert_eq!(node.held.len(), held * 2 + 1);
        let refused = [node.acquire(&keys, 5, 50), node.release(&pair, 4)];
        assert_eq!(refused.map(|id| node.answer(id)), ["E4", "E4"]);
        node.lead();
        node.settle();
        if held > 0 {
            node.release(&pair, node.token(in_log));
        }
        node.release(&keys[2..], node.token(holder));
        node.settle();
        node.assert_empty("after the leadership");
    }
}

#[test]
fn a_grant_of_a_leadership_that_is_over_and_that_nobody_wants_is_an_orphan() {
    let (mut node, keys) = three();
    let set = node.acquire(&keys, 5, 50);
    node.settle_lanes();
    node.gone(set);
    node.step_down();
    node.settle();
    assert!(node.decide(None));
    node.settle();
    assert_eq!(node.orphans.len(), 1);
    assert_eq!(*node.orphans[0].key, *keys[0].as_bytes());
    node.lead();
    node.settle();
    node.release_orphans();
    node.settle();
    node.assert_empty("the orphan is released");

    // A release that is dropped leaves one as well.
    let set = node.acquire(&keys, 5, 50);
    node.settle();
    let release = node.release(&keys, node.token(set));
    node.settle_lanes();
    node.step_down();
    node.settle();
    assert_eq!(node.answer(release), "I");
    assert!(node.decide(Some(ProposalOutcome::Dropped)));
    node.settle();
    assert_eq!(node.orphans.len(), 1);
    node.lead();
    node.settle();
    node.release_orphans();
    node.settle();
    node.assert_empty("the orphan is released");
}

#[test]
fn a_shard_that_hears_of_the_leadership_late_is_waited_for() {
    let (mut node, keys) = three();
    node.step_down();
    node.settle();
    node.lead();
    assert!(node.hear(1));
    let (set, withdrawn) = (node.acquire(&keys, 5, 50), node.acquire(&keys[..2], 5, 50));
    node.gone(withdrawn);
    while node.deliver(1, 0) {}
    assert_eq!(node.answer(set), "-");
    node.settle();
    assert_eq!(node.answer(set), "A");
    node.release(&keys, node.token(set));
    node.settle();
    node.assert_empty("served");
}

#[test]
fn the_keys_of_sets_that_are_waited_for_are_bounded_in_bytes() {
    let limits = TableLimits {
        // Two sets of two keys of one letter: the count, and each key behind its length.
        set_bytes_total: 2 * (1 + 2 * 2),
        ..TableLimits::default()
    };
    let mut node = Node::serving(1, &limits);
    let holder = node.acquire(&["a"], 5, 50);
    node.settle();
    let sets = [(); 3].map(|()| node.acquire(&["a", "b"], 30, 50));
    node.settle();
    assert_eq!(sets.map(|id| node.answer(id)), ["-", "-", "B"]);
    node.gone(sets[0]);
    let longer = node.acquire(&["a", "bc"], 30, 50);
    let as_long = node.acquire(&["a", "c"], 30, 50);
    node.settle();
    assert_eq!((node.answer(longer), node.answer(as_long)), ("B", "-"));
    node.gone(sets[1]);
    node.gone(as_long);
    node.release(&["a"], node.token(holder));
    node.settle();
    node.assert_empty("within the bound");
}

#[test]
fn what_is_waited_for_is_bounded() {
    let limits = TableLimits {
        waiters_total: 2,
        waiters_per_key: 1,
        locks_total: 3,
        ..TableLimits::default()
    };
    let mut node = Node::serving(1, &limits);
    let holder = node.acquire(&["b"], 5, 50);
    node.settle();
    let sets = [
        node.acquire(&["a", "b"], 30, 50),
        node.acquire(&["a", "c"], 30, 50),
        node.acquire(&["x", "y"], 30, 50),
    ];
    node.settle();
    let replies = sets.map(|id| node.answer(id));
    assert_eq!(replies, ["-", "-", "B"], "two sets may wait");
    node.gone(sets[1]);
    node.settle();
    let full_line = node.acquire(&["b", "c"], 30, 50);
    node.settle();
    assert_eq!(node.answer(full_line), "B", "one may stand in a key's line");
    // `a` is kept and `b` is held: one key more is room for, two are not.
    let two = node.acquire(&["c", "d"], 30, 50);
    node.settle();
    assert_eq!(node.answer(two), "B");
    node.gone(sets[0]);
    node.settle();
    let two = node.acquire(&["c", "d"], 30, 50);
    node.settle();
    assert_eq!(node.answer(two), "A");
    node.release(&["c", "d"], node.token(two));
    node.release(&["b"], node.token(holder));
    node.settle();
    node.assert_empty("within the bounds");
}
