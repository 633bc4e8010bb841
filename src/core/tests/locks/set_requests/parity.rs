//! A key set whose other key is uncontended must behave exactly like its first key alone.

use std::sync::atomic::Ordering::Relaxed;

use fastrand::Rng;
use ticketing_core::locks::{LockReply, ProposalOutcome, Quota, Sequence, TableLimits};

use super::node::Node;

/// The owner of a named acquire.
const NAMED: u64 = 0;

/// Runs a case for the key `a`, and then for a set that starts with it.
fn for_key_and_set(limits: &TableLimits, case: impl Fn(&mut Node, &[&str])) {
    for keys in [&["a"][..], &["a", "b"]] {
        println!("keys: {keys:?}");
        case(&mut Node::serving(1, limits), keys);
    }
}

#[test]
fn dismissed_acquire_uses_no_quota() {
    for_key_and_set(&TableLimits::default(), |node, keys| {
        let quota = Quota {
            holders: Default::default(),
            holders_max: 2,
            is_default: false,
        };
        node.tables[0].set_quotas([(7, quota.clone())].into());
        node.credential = 7;
        let holder = node.acquire_and_settle(keys, 0, 60);
        node.dismissal = Some(crate::dismissal(1, 5_000));
        node.release_and_settle(keys, node.token(holder));
        node.sharing.dismissible = true;
        let late = node.attempt(keys, (1, 1), None, 9_000);
        assert_eq!((node.reply(late), quota.holders.load(Relaxed)), ("D", 0));
    });
}

#[test]
fn named_acquire_regains_its_position_from_a_delayed_copy() {
    for_key_and_set(&TableLimits::default(), |node, keys| {
        let holder = node.acquire_and_settle(&["a"], 0, 60);
        let first = node.attempt(keys, (NAMED, 1), None, 9_000);
        let rival = node.acquire(&["a"], 9, 5);
        node.gone(first);
        node.attempt(keys, (NAMED, 1), None, 9_000);
        let resumed = node.attempt(keys, (NAMED, 2), node.requests[&first].sequence, 9_000);
        node.release_and_settle(&["a"], node.token(holder));
        assert_eq!([resumed, rival].map(|id| node.reply(id)), ["A", "-"]);
    });
}

#[test]
fn resume_that_changes_its_options_is_not_passed() {
    for_key_and_set(&TableLimits::default(), |node, keys| {
        let reader = |node: &mut Node, owner| {
            node.sharing = crate::sharing(&[0], false);
            node.attempt(&["a"], (owner, 1), None, 9_000)
        };
        reader(node, 1);
        node.attempt(keys, (2, 1), None, 9_000);
        let blocked = reader(node, 3);
        node.sharing.dismissible = true;
        node.attempt(keys, (2, 2), None, 9_000);
        node.settle();
        assert_eq!(node.reply(blocked), "-");
    });
}

#[test]
fn overdue_waiter_does_not_delay_a_handoff() {
    for_key_and_set(&TableLimits::default(), |node, keys| {
        let holder = node.acquire_and_settle(&["a"], 0, 60);
        let overdue = node.attempt(keys, (1, 1), None, 100);
        node.acquire(&["a"], 9, 5);
        node.now_ms += 100;
        node.release(&["a"], node.token(holder));
        assert_eq!((node.reply(overdue), node.waiting_to_commit()), ("T", 2));
    });
}

#[test]
fn full_table_refuses_a_key_that_is_being_released() {
    for_key_and_set(&TableLimits::default(), |node, keys| {
        node.tables[0].set_locks_total(keys.len());
        let holder = node.acquire_and_settle(keys, 0, 60);
        node.release(keys, node.token(holder));
        let late = node.acquire_and_settle(keys, 9, 5);
        assert_eq!(node.reply(late), "B");
    });
}

#[test]
fn pending_release_is_not_a_waiter() {
    let limits = TableLimits {
        waiters_total: 1,
        ..TableLimits::default()
    };
    for_key_and_set(&limits, |node, keys| {
        let holder = node.acquire_and_settle(keys, 0, 60);
        node.release(keys, node.token(holder));
        let next = node.acquire_and_settle(keys, 9, 5);
        assert_eq!(node.reply(next), "A");
    });
}

#[test]
fn random_histories_get_the_same_replies() {
    let mut granted = 0;
    for seed in 0..400 {
        let [key, set] = [false, true].map(|uses_sets| history(seed, uses_sets));
        for (step, (key, set)) in key.iter().zip(&set).enumerate() {
            assert_eq!(key, set, "seed {seed}, step {step}");
            granted += key.matches("Acquired").count();
        }
    }
    assert!(granted > 2_000, "only {granted} grants");
}

/// Returns everything that clients and the shard can observe after each step.
fn history(seed: u64, uses_sets: bool) -> Vec<String> {
    let mut rng = Rng::with_seed(seed);
    let limits = TableLimits {
        waiters_per_key: rng.usize(2..8),
        duplicate_releases: 2,
        locks_total: 100,
        waiters_total: 100,
        ..TableLimits::default()
    };
    let mut node = Node::serving(1, &limits);
    let keys_of =
        |owner: u64| ["a".to_owned(), format!("b{owner}")][..1 + usize::from(uses_sets)].to_vec();
    // A set dismisses in a step before its release, in which a co-holder could be granted.
    let dismisses = rng.bool();
    let modes = [(); 5].map(|()| if dismisses { 1 } else { rng.u32(..3) });
    // A set gets a sequence number even if it does not wait, so only their order is the same.
    let mut sequences: [Vec<Sequence>; 5] = Default::default();
    let (mut pending, mut history) = (Vec::new(), Vec::new());
    for step in 1..300 {
        let (owner, mut seen) = (rng.u64(..5), String::new());
        let grant = node.grants.keys().rev().nth(rng.usize(..2)).copied();
        let mut sent = None;
        match (rng.u8(..100), grant) {
            (0..25, _) => {
                node.sharing = crate::sharing(&[modes[owner as usize]], rng.u8(..4) > 0);
                let sequence = sequences[owner as usize]
                    .iter()
                    .rev()
                    .nth(rng.usize(..3))
                    .copied();
                let (number, wait_ms) = (step + rng.u32(..20), rng.u32(..4) * 900);
                seen = format!("{:?}", node.recognizes(&keys_of(owner), (owner, number)));
                sent = Some((
                    node.attempt(&keys_of(owner), (owner, number), sequence, wait_ms),
                    Some(owner),
                ));
            }
            (25..30, _) => {
                sent = Some((
                    node.acquire(&keys_of(u64::from(step) + 9), rng.u8(..3), 1),
                    None,
                ))
            }
            (30..45, Some(id)) => {
                node.dismissal = (dismisses && rng.u8(..5) == 0)
                    .then(|| crate::dismissal(1, rng.u16(..2) * 500));
                let keys = node.requests[&id].keys.clone();
                sent = Some((node.release(&keys, node.token(id)), None));
            }
            (45..47, Some(id)) => node.undelivered(id),
            (47..51, _) => seen = format!("{:?}", node.cancel("a", owner)),
            (51..54, _) if !pending.is_empty() => {
                node.gone(pending.swap_remove(rng.usize(..pending.len())))
            }
            (54..64, _) => node.pass(rng.u64(..700)),
            (64, _) if node.leads() => node.lose_leadership(rng.bool()),
            _ if node.leads() => _ = node.commit(),
            (..80, _) => _ = node.decide(None),
            _ => {
                node.decide(rng.bool().then_some(ProposalOutcome::Unknown));
                node.lead();
            }
        }
        node.deliver_all();
        if let Some((id, owner)) = sent {
            let sequence = node.requests[&id].sequence;
            seen += if sequence.is_some() { " Queued" } else { "" };
            if let Some(owner) = owner {
                sequences[owner as usize].extend(sequence);
            }
            pending.push(id);
        }
        pending.retain(|id| {
            seen += &match node.requests[id].reply {
                None => return true,
                Some(LockReply::Acquired {
                    token, queued_ms, ..
                }) => format!(" {id}: Acquired {token} {queued_ms}"),
                Some(reply) => format!(" {id}: {reply:?}"),
            };
            false
        });
        let state = (
            node.waiters_of("a"),
            node.waiting_to_commit(),
            node.orphans.len(),
        );
        history.push(format!("{seen} {state:?}"));
    }
    history
}
