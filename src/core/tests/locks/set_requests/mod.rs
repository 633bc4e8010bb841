//! Tests for key set requests that span a leader's shards.

mod node;
mod parity;
mod random;
mod resume;
mod sharing;

use node::Node;
use ticketing_core::locks::limits::RELEASE_REPLY_MS;
use ticketing_core::locks::{ProposalOutcome, TableLimits};

/// A node with three shards, and one key owned by each.
fn three() -> (Node, [String; 3]) {
    let node = Node::serving(3, &TableLimits::default());
    // Put the sorted keys on shards 1, 0 and 2, to catch code that confuses key order with shard
    // order.
    let keys = [
        node.key_of("a", 1),
        node.key_of("b", 0),
        node.key_of("c", 2),
    ];
    (node, keys)
}

#[test]
fn replies_after_all_shards_have_applied() {
    let (mut node, keys) = three();
    let set = node.acquire(&keys, 5, 10);
    while node.deliver_all() {}
    assert!(
        node.commit(),
        "the GrantSet should be proposed once all keys are reserved"
    );
    assert_eq!(node.reply(set), "-");
    for shard in [1, 0] {
        assert!(node.receive(shard));
    }
    while node.deliver(0, 1) {}
    assert_eq!(
        node.reply(set),
        "-",
        "no reply is expected until shard 2 applies the grant"
    );
    assert!(node.receive(2) && node.deliver(2, 1));
    assert_eq!(node.reply(set), "A");
    let token = node.token(set);
    node.settle();

    // A key that is held as part of a set cannot be acquired or released on its own.
    for key in &keys {
        let (once, part) = (node.acquire(&[key], 0, 5), node.release(&[key], token));
        node.settle();
        assert_eq!((node.reply(once), node.reply(part)), ("B", "E6"));
    }
    let two = node.release(&keys[..2], token);
    let others = node.release_and_settle(&keys[1..], token);
    assert_eq!((node.reply(two), node.reply(others)), ("E6", "E6"));

    let release = node.release(&keys, token);
    node.deliver_all();
    assert!(node.commit() && node.receive(1));
    assert_eq!(
        node.reply(release),
        "-",
        "no reply is expected until all shards apply the release"
    );
    node.settle();
    assert_eq!(node.reply(release), "R");
    let again = node.release_and_settle(&keys, token);
    assert_eq!(node.reply(again), "N");
    node.assert_empty("released");
}

#[test]
fn one_try_takes_all_or_nothing() {
    let (mut node, keys) = three();
    let last = node.acquire_and_settle(&keys[2..], 0, 5);
    let set = node.acquire_and_settle(&keys, 0, 5);
    assert_eq!((node.reply(last), node.reply(set)), ("A", "B"));
    let first = node.acquire_and_settle(&keys[..1], 0, 5);
    assert_eq!(
        node.reply(first),
        "A",
        "the failed set should leave no key reserved"
    );
    for (id, key) in [(last, &keys[2..]), (first, &keys[..1])] {
        node.release(key, node.token(id));
    }
    node.settle();
    let set = node.acquire_and_settle(&keys, 0, 5);
    assert_eq!(node.reply(set), "A");
    node.release_and_settle(&keys, node.token(set));
    node.assert_empty("released");
}

#[test]
fn waits_in_one_queue_at_a_time() {
    let (mut node, keys) = three();
    let holder = node.acquire_and_settle(&keys[1..2], 5, 50);
    let set = node.acquire_and_settle(&keys, 30, 50);
    let later = node.acquire(&keys[1..2], 30, 50);
    let (kept, free) = (
        node.acquire(&keys[..1], 0, 5),
        node.acquire(&keys[2..], 0, 5),
    );
    node.settle();
    assert_eq!(
        node.reply(kept),
        "B",
        "the waiting set should have reserved its first key"
    );
    assert_eq!(
        node.reply(free),
        "A",
        "the waiting set should not have reserved its last key yet"
    );
    node.release(&keys[2..], node.token(free));
    node.release_and_settle(&keys[1..2], node.token(holder));
    assert_eq!((node.reply(set), node.reply(later)), ("A", "-"));
    node.release_and_settle(&keys, node.token(set));
    assert_eq!(node.reply(later), "A");
    node.release_and_settle(&keys[1..2], node.token(later));
    node.assert_empty("all locks released");
}

#[test]
fn acquire_during_a_release_does_not_overtake_the_set() {
    // The set reserves the key during its release, whether or not its home shard owns that key.
    for at in [0, 2] {
        let (mut node, keys) = three();
        let key = &keys[at..=at];
        let holder = node.acquire_and_settle(key, 5, 50);
        let set = node.acquire_and_settle(&keys, 30, 50);
        let release = node.release(key, node.token(holder));
        let late = node.acquire(key, 30, 50);
        node.deliver_all();
        assert_eq!(node.waiters_of(&key[0]), Some(1));
        assert!(node.commit());
        node.settle();
        assert_eq!((node.reply(release), node.reply(set)), ("R", "A"));
        assert_eq!(node.reply(late), "-");
        node.release_and_settle(&keys, node.token(set));
        node.release_and_settle(key, node.token(late));
        node.assert_empty("all locks released");
        assert_eq!(node.rejected, 0);
    }
}

#[test]
fn every_handoff_takes_one_commit() {
    let shapes = [0..3, 1..3, 0..2, 0..1, 1..2, 2..3];
    let pairs = shapes
        .iter()
        .flat_map(|from| shapes.iter().map(move |to| (from, to)));
    for (from, to) in pairs.filter(|(from, to)| from.start < to.end && to.start < from.end) {
        for (shards, expires) in [(1, false), (1, true), (3, false), (3, true)] {
            let (mut node, keys) = (Node::serving(shards, &TableLimits::default()), three().1);
            let (from, to) = (&keys[from.clone()], &keys[to.clone()]);
            let holder = node.acquire_and_settle(from, 30, 1);
            let waiter = node.acquire_and_settle(to, 30, 50);
            match expires {
                true => node.pass(1_021),
                false => _ = node.release(from, node.token(holder)),
            }
            node.deliver_all();
            assert_eq!(
                node.waiting_to_commit(),
                2,
                "{from:?} to {to:?} on {shards} shards"
            );
            node.settle();
            node.release_and_settle(to, node.token(waiter));
            node.assert_empty("all locks released");
            assert_eq!(node.rejected, 0);
        }
    }
}

#[test]
fn a_dropped_release_leaves_the_keys_on_other_shards_held() {
    // The shard of the last key hears of the release as the leader, as a follower, or in the next term.
    for changes_seen in 0..3 {
        let (mut node, keys) = three();
        let set = node.acquire_and_settle(&keys, 30, 50);
        node.release(&keys, node.token(set));
        node.step_down();
        node.lead();
        (0..changes_seen).for_each(|_| assert!(node.receive(2)));
        assert!(node.deliver(1, 2));
        node.settle();
        let waiter = node.acquire_and_settle(&keys[2..], 30, 50);
        assert_eq!((node.reply(waiter), node.rejected), ("-", 0));
        node.release_and_settle(&keys, node.token(set));
        assert_eq!(node.reply(waiter), "A");
    }
}

#[test]
fn identical_sets_do_not_deadlock() {
    let (mut node, keys) = three();
    let sets: Vec<u64> = (0..6).map(|_| node.acquire(&keys, 60, 50)).collect();
    for &set in &sets {
        node.settle();
        assert_eq!(node.reply(set), "A", "sets should be granted in FIFO order");
        node.release(&keys, node.token(set));
    }
    node.settle();
    node.assert_empty("all locks released");
    assert_eq!(node.rejected, 0);
}

#[test]
fn releases_abandoned_sets() {
    // Disconnect the client at each stage of a key set acquire: while queued, proposed, applied on
    // only some shards, and granted but not yet delivered. No key may stay locked.
    let (mut node, keys) = three();
    let holder = node.acquire_and_settle(&keys[1..2], 5, 50);
    let queued = node.acquire_and_settle(&keys, 30, 50);
    node.gone(queued);
    node.settle();
    node.release_and_settle(&keys[1..2], node.token(holder));
    node.assert_empty("disconnected while queued");

    let in_log = node.acquire(&keys, 30, 50);
    node.deliver_all();
    node.gone(in_log);
    node.settle();
    node.assert_empty("the client disconnected before its key set grant was committed");

    let half = node.acquire(&keys, 30, 50);
    node.deliver_all();
    assert!(node.commit() && node.receive(1));
    node.gone(half);
    node.settle();
    node.assert_empty("disconnected after one shard applied the GrantSet");

    let lost = node.acquire_and_settle(&keys, 30, 50);
    assert_eq!(node.reply(lost), "A");
    node.undelivered(lost);
    node.settle();
    node.assert_empty("undelivered");
    node.undelivered(lost);
    node.settle();
    node.assert_empty("undelivered twice");
}

#[test]
fn deadline_reply_depends_on_stage() {
    let (mut node, keys) = three();
    let holder = node.acquire_and_settle(&keys[1..2], 5, 250);
    let set = node.acquire_and_settle(&keys, 2, 50);
    node.pass(1_949);
    assert_eq!(node.reply(set), "-");
    node.pass(1);
    assert_eq!(node.reply(set), "T");
    node.settle();
    node.release_and_settle(&keys[1..2], node.token(holder));
    node.assert_empty("timed out");

    let set = node.acquire(&keys, 2, 50);
    node.deliver_all();
    node.pass(1_974);
    assert_eq!(node.reply(set), "-");
    node.pass(1);
    assert_eq!(node.reply(set), "I");
    node.settle();
    node.assert_empty("granted too late");
}

#[test]
fn expiry_frees_all_keys() {
    let (mut node, keys) = three();
    let set = node.acquire_and_settle(&keys, 5, 1);
    let token = node.token(set);
    let waiter = node.acquire_and_settle(&keys[2..], 30, 50);
    node.pass(1_020);
    node.settle();
    assert_eq!(node.reply(waiter), "-");
    node.pass(1);
    let late = node.release(&keys, token);
    assert_eq!(
        node.reply(late),
        "-",
        "the release should wait for the in-flight ExpireSet"
    );
    node.settle();
    assert_eq!((node.reply(waiter), node.reply(late)), ("A", "N"));
    node.release_and_settle(&keys[2..], node.token(waiter));
    node.assert_empty("the lease ended");
}

#[test]
fn a_second_release_waits_for_the_first() {
    let limits = TableLimits {
        duplicate_releases: 1,
        ..TableLimits::default()
    };
    let mut node = Node::serving(2, &limits);
    let keys = [node.key_of("a", 0), node.key_of("b", 1)];
    let set = node.acquire_and_settle(&keys, 5, 50);
    let token = node.token(set);
    let releases: Vec<u64> = (0..3).map(|_| node.release(&keys, token)).collect();
    let replies = |node: &Node| -> Vec<_> { releases.iter().map(|&id| node.reply(id)).collect() };
    assert_eq!(
        replies(&node),
        ["-", "-", "I"],
        "only one duplicate release should be allowed to wait"
    );
    node.settle();
    assert_eq!(replies(&node), ["R", "N", "I"]);
    node.assert_empty("released once");

    // If nothing commits before the deadline, a release and its duplicate both get Indeterminate
    // ("I").
    let set = node.acquire_and_settle(&keys, 5, 50);
    let releases = [(); 2].map(|()| node.release(&keys, node.token(set)));
    node.pass(RELEASE_REPLY_MS);
    assert_eq!(releases.map(|id| node.reply(id)), ["I", "I"]);
    node.settle();
    node.assert_empty("released after the deadline");
}

#[test]
fn release_during_partly_applied_removal_is_not_found() {
    for expires in [false, true] {
        let (mut node, keys) = three();
        let set = node.acquire_and_settle(&keys, 5, 1);
        let token = node.token(set);
        if expires {
            node.pass(1_021);
        } else {
            node.release(&keys, token);
        }
        while node.deliver_all() {}
        assert!(
            node.commit() && node.receive(1),
            "the first key's shard should apply the release or expiry"
        );
        // The other two shards have not freed their keys yet. Further releases must wait until they
        // have, and then get NotFound.
        let late = [node.release(&keys, token), node.release(&keys[..2], token)];
        while (0..9).any(|channel| node.deliver(channel / 3, channel % 3)) {}
        assert_eq!(late.map(|id| node.reply(id)), ["-", "-"]);
        node.settle();
        assert_eq!(late.map(|id| node.reply(id)), ["N", "N"]);
        node.assert_empty("removed");
    }
}

#[test]
fn wrong_keys_with_current_token_are_a_mismatch() {
    let (mut node, keys) = three();
    let single = node.acquire_and_settle(&keys[2..], 5, 50);
    let token = node.token(single);
    let (as_set, unknown) = (node.release(&keys, token), node.release(&keys, token + 7));
    node.settle();
    assert_eq!((node.reply(as_set), node.reply(unknown)), ("E6", "N"));
    node.release_and_settle(&keys[2..], token);
    let as_set = node.release_and_settle(&keys, token);
    assert_eq!(node.reply(as_set), "N");

    // Use the set's token to release a different key set. On every shard, the reply must be
    // GroupMismatch if the two sets overlap, and NotFound otherwise.
    let set = node.acquire_and_settle(&keys, 5, 50);
    let token = node.token(set);
    for shard in 0..3 {
        let others = [node.key_of("d", shard), node.key_of("e", 0)];
        let overlapping = [keys[1].clone(), node.key_of("e", 0)];
        let (none, some) = (
            node.release(&others, token),
            node.release(&overlapping, token),
        );
        node.settle();
        assert_eq!((node.reply(none), node.reply(some)), ("N", "E6"));
    }
    node.release_and_settle(&keys, token);
    node.assert_empty("released");
}

#[test]
fn shutdown_fails_queued_sets_and_finishes_proposed_ones() {
    let (mut node, keys) = three();
    let holder = node.acquire_and_settle(&keys[2..], 5, 50);
    let waits = node.acquire_and_settle(&keys[1..], 30, 50);
    let pair = [node.key_of("p", 0), node.key_of("q", 2)];
    let in_log = node.acquire(&pair, 30, 50);
    node.deliver_all();
    // The request `waits` is queued on shard 2 and coordinated by shard 0. Stop shard 2 first.
    for shard in [2, 1, 0] {
        node.stop(shard);
    }
    node.settle();
    assert_eq!((node.reply(waits), node.reply(in_log)), ("E4", "A"));
    let (new, release) = (
        node.acquire(&pair, 30, 50),
        node.release(&pair, node.token(in_log)),
    );
    node.release_and_settle(&keys[2..], node.token(holder));
    assert_eq!((node.reply(new), node.reply(release)), ("E4", "R"));
    node.assert_empty("stopped");
}

#[test]
fn step_down_fails_queued_sets_and_awaits_proposed_ones() {
    let outcomes = [
        (None, "A", 1),
        (Some(ProposalOutcome::Dropped), "E4", 0),
        (Some(ProposalOutcome::Unknown), "I", 0),
    ];
    for (outcome, reply, held) in outcomes {
        let (mut node, keys) = three();
        let holder = node.acquire_and_settle(&keys[2..], 5, 50);
        let waits = node.acquire_and_settle(&keys[1..], 30, 50);
        let pair = [node.key_of("p", 0), node.key_of("q", 2)];
        let in_log = node.acquire(&pair, 30, 50);
        node.deliver_all();
        node.step_down();
        node.settle();
        assert_eq!((node.reply(waits), node.reply(in_log)), ("E4", "-"));
        assert!(node.decide(outcome));
        node.settle();
        assert_eq!(node.reply(in_log), reply);
        assert_eq!(node.held.len(), held * 2 + 1);
        let refused = [node.acquire(&keys, 5, 50), node.release(&pair, 4)];
        assert_eq!(refused.map(|id| node.reply(id)), ["E4", "E4"]);
        node.lead();
        node.settle();
        if held > 0 {
            node.release(&pair, node.token(in_log));
        }
        node.release_and_settle(&keys[2..], node.token(holder));
        node.assert_empty("after re-election");
    }
}

#[test]
fn unwanted_set_becomes_an_orphan_after_step_down() {
    let (mut node, keys) = three();
    let set = node.acquire(&keys, 5, 50);
    node.deliver_all();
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
    node.assert_empty("orphaned grant released");

    // If a leader change drops a set's ReleaseSet, the next leader must be requested to release it.
    let set = node.acquire_and_settle(&keys, 5, 50);
    let release = node.release(&keys, node.token(set));
    node.deliver_all();
    node.step_down();
    node.settle();
    assert_eq!(node.reply(release), "I");
    assert!(node.decide(Some(ProposalOutcome::Dropped)));
    node.settle();
    assert_eq!(node.orphans.len(), 1);
    node.lead();
    node.settle();
    node.release_orphans();
    node.settle();
    node.assert_empty("orphaned grant released");
}

#[test]
fn waits_for_a_shard_that_becomes_ready_late() {
    let (mut node, keys) = three();
    node.step_down();
    node.settle();
    node.lead();
    assert!(node.receive(1));
    let (set, withdrawn) = (node.acquire(&keys, 5, 50), node.acquire(&keys[..2], 5, 50));
    node.gone(withdrawn);
    while node.deliver(1, 0) {}
    assert_eq!(node.reply(set), "-");
    node.settle();
    assert_eq!(node.reply(set), "A");
    node.release_and_settle(&keys, node.token(set));
    node.assert_empty("served");
}

#[test]
fn long_keys_count_as_further_waiters() {
    let limits = TableLimits {
        waiters_total: 4,
        ..TableLimits::default()
    };
    let mut node = Node::serving(1, &limits);
    let keys = Vec::from_iter((0..8).map(|it| format!("{it:0128}")));
    let holder = node.acquire_and_settle(&keys[..1], 5, 50);
    let sets = [(); 3].map(|()| node.acquire(&keys, 30, 50));
    node.settle();
    assert_eq!(sets.map(|id| node.reply(id)), ["-", "-", "B"]);
    node.gone(sets[0]);
    node.gone(sets[1]);
    node.release_and_settle(&keys[..1], node.token(holder));
    node.assert_empty("all requests finished");
}

#[test]
fn limits_waiters_and_locks() {
    let limits = TableLimits {
        waiters_total: 2,
        waiters_per_key: 1,
        locks_total: 3,
        ..TableLimits::default()
    };
    let mut node = Node::serving(1, &limits);
    let holder = node.acquire_and_settle(&["b"], 5, 50);
    let sets = [
        node.acquire(&["a", "b"], 30, 50),
        node.acquire(&["a", "c"], 30, 50),
        node.acquire(&["x", "y"], 30, 50),
    ];
    node.settle();
    let replies = sets.map(|id| node.reply(id));
    assert_eq!(
        replies,
        ["-", "-", "B"],
        "the third set should exceed waiters_total"
    );
    node.gone(sets[1]);
    node.settle();
    let full_queue = node.acquire_and_settle(&["b", "c"], 30, 50);
    assert_eq!(
        node.reply(full_queue),
        "B",
        "the set should get Busy: the queue of `b` is full"
    );
    // A waiting key set has claimed `a`, and `b` is held. The `locks_total` limit leaves capacity
    // for one more key, so acquiring two gets Busy.
    let two = node.acquire_and_settle(&["c", "d"], 30, 50);
    assert_eq!(node.reply(two), "B");
    node.gone(sets[0]);
    node.settle();
    let two = node.acquire_and_settle(&["c", "d"], 30, 50);
    assert_eq!(node.reply(two), "A");
    node.release(&["c", "d"], node.token(two));
    node.release_and_settle(&["b"], node.token(holder));
    node.assert_empty("all requests finished");
}
