//! Sets and single keys at random: lanes, commits, clocks and leaderships in any order.

use ticketing::locks::{LockReply, ProposalOutcome, TableLimits};

use crate::node::Node;

/// SplitMix64.
struct Rng(u64);

impl Rng {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }
}

fn keys(rng: &mut Rng) -> Vec<String> {
    let mut keys: Vec<String> = Vec::new();
    let most = 1 + rng.below(4);
    for _ in 0..most {
        keys.push(format!("k{}", rng.below(6)));
    }
    keys.sort_unstable();
    keys.dedup();
    keys
}

/// Runs a seed; gives how many sets were granted.
fn run(seed: u64, leaderships_end: bool) -> usize {
    let mut rng = Rng(seed);
    let shards = 1 + rng.below(4) as u16;
    let mut node = Node::serving(usize::from(shards), &TableLimits::default());
    for _ in 0..600 {
        match rng.below(100) {
            0..15 => {
                let keys = keys(&mut rng);
                node.acquire(&keys, rng.below(4) as u8, 1 + rng.below(3) as u8);
            }
            15..30 => {
                let granted: Vec<u64> = node.grants.keys().copied().collect();
                if !granted.is_empty() {
                    let id = granted[rng.below(granted.len() as u64) as usize];
                    let mut keys = node.asked[&id].keys.clone();
                    if rng.below(10) == 0 {
                        keys.truncate(1);
                    }
                    let token = node.token(id);
                    if rng.below(4) > 0 {
                        node.grants.remove(&id);
                    }
                    node.release(&keys, token);
                }
            }
            30..33 => {
                let waiting = node.asked.iter().filter(|(_, asked)| {
                    asked.is_acquire && !asked.is_gone && asked.answer.is_none()
                });
                let waiting: Vec<u64> = waiting.map(|(id, _)| *id).collect();
                if !waiting.is_empty() {
                    node.gone(waiting[rng.below(waiting.len() as u64) as usize]);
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
                    rng.below(shards.into()) as u16,
                    rng.below(shards.into()) as u16,
                );
            }
            55..75 => {
                node.hear(rng.below(shards.into()) as u16);
            }
            75..90 => {
                node.commit();
            }
            90..94 => node.pass(rng.below(300)),
            94..97 => node.settle(),
            _ if !leaderships_end => {}
            97 if node.leads() => node.step_down(),
            97 => {
                let mut is_cut = false;
                for _ in 0..rng.below(8) {
                    is_cut |= rng.below(3) == 0;
                    node.decide(is_cut.then_some(ProposalOutcome::Dropped));
                }
                node.lead();
            }
            _ => node.release_orphans(),
        }
    }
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
    if !leaderships_end {
        assert_eq!(node.rejected, 0, "{case}");
    }
    let is_granted = |asked: &&crate::node::Asked| {
        asked.is_set() && matches!(asked.answer, Some(LockReply::Acquired { .. }))
    };
    node.asked.values().filter(is_granted).count()
}

#[test]
fn under_one_leadership_all_come_to_their_end_and_no_grant_is_rejected() {
    let granted: usize = (0..400).map(|seed| run(seed, false)).sum();
    assert!(granted > 2_000, "{granted} sets were granted");
}

#[test]
fn under_leaderships_that_come_and_go_all_come_to_their_end() {
    let granted: usize = (0..600).map(|seed| run(seed, true)).sum();
    assert!(granted > 1_000, "{granted} sets were granted");
}
