//! Random interleavings of key set requests, messages, commits, timers and leader changes.

use fastrand::Rng;
use ticketing_core::locks::{LockReply, ProposalOutcome, TableLimits};

use super::node::Node;

fn keys(rng: &mut Rng) -> Vec<String> {
    let mut keys: Vec<String> = Vec::new();
    let count = 1 + rng.u64(..4);
    for _ in 0..count {
        keys.push(format!("k{}", rng.u64(..6)));
    }
    keys.sort_unstable();
    keys.dedup();
    keys
}

/// Runs one seed and returns the number of key sets granted.
fn run(seed: u64, changes_leader: bool) -> usize {
    let mut rng = Rng::with_seed(seed);
    let shards = 1 + rng.u64(..4) as u16;
    let limits = TableLimits {
        waiters_per_slice: if seed % 8 == 7 { 2 } else { 100 },
        ..TableLimits::default()
    };
    let mut node = Node::serving(usize::from(shards), &limits);
    // Odd seeds add extended acquires. Some reuse an owner for other keys, or another's sequence number.
    // Owner 0 is a named acquire.
    let (extended, owners) = (seed % 2 == 1, [(); 4].map(|()| keys(&mut rng)));
    for step in 0..600 {
        match rng.u64(..if extended { 106 } else { 100 }) {
            0..10 if extended => {
                let owner = rng.usize(..4);
                let keys = &owners[if rng.u8(..10) == 0 { 0 } else { owner }];
                let earlier = node.requests.get(&rng.u64(..=node.requests.len() as u64));
                let (sequence, number) = (
                    earlier.and_then(|request| request.sequence),
                    step + rng.u32(1..40),
                );
                if seed % 4 == 3 {
                    let limits = Vec::from_iter(keys.iter().map(|_| rng.u32(..4)));
                    node.sharing = crate::sharing(&limits, rng.bool());
                    node.sharing.watches_position = rng.bool();
                }
                node.attempt(keys, (owner as u64, number), sequence, rng.u32(..4) * 300);
            }
            100..102 => {
                let owner = rng.usize(..4);
                node.cancel(&owners[owner][0], owner as u64);
            }
            102 => node.tables[usize::from(rng.u16(..shards))].begin_grace(),
            103.. => node.end_grace(rng.u16(..shards)),
            0..15 => {
                let keys = keys(&mut rng);
                node.acquire(&keys, rng.u64(..4) as u8, 1 + rng.u64(..3) as u8);
            }
            15..30 => {
                let granted: Vec<u64> = node.grants.keys().copied().collect();
                if !granted.is_empty() {
                    let id = granted[rng.u64(..granted.len() as u64) as usize];
                    let mut keys = node.requests[&id].keys.clone();
                    if rng.u64(..10) == 0 {
                        keys.truncate(1);
                    }
                    let token = node.token(id);
                    if rng.u64(..4) > 0 {
                        node.grants.remove(&id);
                    }
                    let dismissal =
                        crate::dismissal(rng.u16(..1 << keys.len()), rng.u16(..2) * 500);
                    node.dismissal = rng.bool().then_some(dismissal);
                    node.release(&keys, token);
                }
            }
            30..33 => {
                let waiting = node.requests.iter().filter(|(_, request)| {
                    request.is_acquire && !request.is_gone && request.reply.is_none()
                });
                let waiting: Vec<u64> = waiting.map(|(id, _)| *id).collect();
                if !waiting.is_empty() {
                    node.gone(waiting[rng.u64(..waiting.len() as u64) as usize]);
                }
            }
            33..34 => {
                if let Some((&id, _)) = node.grants.last_key_value() {
                    node.undelivered(id);
                    node.grants.remove(&id);
                }
            }
            34..55 => {
                node.deliver(
                    rng.u64(..u64::from(shards)) as u16,
                    rng.u64(..u64::from(shards)) as u16,
                );
            }
            55..75 => {
                node.receive(rng.u64(..u64::from(shards)) as u16);
            }
            75..90 => {
                node.commit();
            }
            90..94 => node.pass(rng.u64(..300)),
            94..97 => node.settle(),
            _ if !changes_leader => {}
            97 if node.leads() => node.lose_leadership(rng.bool()),
            97 => {
                let mut is_truncated = false;
                for _ in 0..rng.u64(..8) {
                    is_truncated |= rng.u64(..3) == 0;
                    node.decide(is_truncated.then_some(ProposalOutcome::Dropped));
                }
                node.lead();
            }
            _ => node.release_orphans(),
        }
    }
    (0..shards).for_each(|shard| node.end_grace(shard));
    let case = format!("seed {seed}");
    if !node.leads() {
        node.lead();
    }
    node.settle();
    for _ in 0..40 {
        node.pass(500);
        node.settle();
        node.release_orphans();
        node.settle();
    }
    node.assert_empty(&case);
    if !changes_leader {
        assert_eq!(node.rejected, 0, "{case}");
    }
    let is_granted = |request: &&super::node::Request| {
        request.is_set() && matches!(request.reply, Some(LockReply::Acquired { .. }))
    };
    node.requests.values().filter(is_granted).count()
}

#[test]
#[ignore = "slow: make slow-tests"]
fn all_requests_finish_with_a_stable_leader() {
    let granted: usize = (0..800).map(|seed| run(seed, false)).sum();
    assert!(granted > 2_000, "only {granted} sets were granted");
}

#[test]
fn all_requests_finish_across_leader_changes() {
    let granted: usize = (0..1_200).map(|seed| run(seed, true)).sum();
    assert!(granted > 1_000, "only {granted} sets were granted");
}
