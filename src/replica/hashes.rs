//! Detects diverged lock state. Nodes exchange state hashes at fixed log indexes, and a node exits
//! if it disagrees with a majority that includes the leader.
//!
//! The hash is a sum over locks, so it does not depend on the number of shards.

use std::collections::BTreeMap;

use ticketing_protocol::peer::Body as WireBody;
use ticketing_raftlog::raft::{Config, Input};
use ticketing_raftlog::{LogIndex, NodeId};

use crate::runtime::fatal::Fatal;

use super::state::Role;

/// The hashes reported for one index.
#[derive(Clone, Debug, Default)]
struct Told {
    by: Vec<(NodeId, u128)>,
    judged: bool,
}

/// The state hashes of recent indexes.
#[derive(Debug, Default)]
pub(super) struct Hashes {
    told: BTreeMap<LogIndex, Told>,
    // Incomplete local hashes, as (shards reported, sum).
    own: BTreeMap<LogIndex, (usize, u128)>,
}

/// The result of comparing the hashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The hashes agree, or too few are known.
    GoOn,
    /// This node disagrees with a majority that includes the leader.
    Wrong {
        index: LogIndex,
        own: u128,
        others: u128,
    },
    /// This node is the leader and disagrees with a majority.
    WrongLeader { index: LogIndex },
    /// Every voter has reported, and no hash has a majority.
    NoMajority { index: LogIndex },
}

/// The number of indexes for which hashes are kept.
const KEPT: usize = 8;

impl Hashes {
    /// Adds one shard's sum. Returns the node's hash once all `shards` have reported.
    pub(super) fn shard(&mut self, index: LogIndex, sum: u128, shards: usize) -> Option<u128> {
        let (count, total) = self.own.entry(index).or_insert((0, 0));
        *count += 1;
        *total = total.wrapping_add(sum);
        let done = (*count == shards).then_some(*total);
        if done.is_some() {
            // Shards report in log order, so incomplete earlier sums will never complete.
            self.own = self.own.split_off(&index.next());
        }
        done
    }

    /// Discards incomplete sums after a snapshot installation.
    pub(super) fn forget(&mut self) {
        self.own.clear();
    }

    /// Records a node's hash. Only its first report for an index counts.
    pub(super) fn told(&mut self, by: NodeId, index: LogIndex, hash: u128) {
        let told = self.told.entry(index).or_default();
        if told.by.iter().all(|(node, _)| *node != by) {
            told.by.push((by, hash));
        }
        while self.told.len() > KEPT {
            self.told.pop_first();
        }
    }

    /// Compares the hashes of all undecided indexes.
    pub(super) fn judge(
        &mut self,
        own: NodeId,
        leader: Option<NodeId>,
        config: &Config,
    ) -> Verdict {
        for (&index, told) in self.told.iter_mut().filter(|(_, told)| !told.judged) {
            let of = |node: NodeId| {
                told.by
                    .iter()
                    .find(|(by, _)| *by == node)
                    .map(|(_, hash)| *hash)
            };
            let Some(mine) = of(own) else {
                continue;
            };
            let shared = told.by.iter().map(|(_, hash)| *hash);
            let majority = shared
                .clone()
                .find(|hash| config.has_majority(|node| of(node) == Some(*hash)));
            let all_said = config.voters().iter().all(|voter| of(*voter).is_some());
            match majority {
                Some(hash) if hash == mine => told.judged = true,
                Some(hash) if leader.and_then(of) == Some(hash) => {
                    told.judged = true;
                    return Verdict::Wrong {
                        index,
                        own: mine,
                        others: hash,
                    };
                }
                // The leader transfers leadership first, and exits once a node of the majority has
                // taken over.
                Some(_) if leader == Some(own) => return Verdict::WrongLeader { index },
                // Wait until the leader is known to agree with the majority.
                Some(_) => {}
                None if all_said => {
                    told.judged = true;
                    return Verdict::NoMajority { index };
                }
                None => {}
            }
        }
        Verdict::GoOn
    }
}

impl Role {
    /// Handles a shard's sum, and broadcasts the node's hash when it is complete.
    pub(super) fn state_sum(&mut self, index: LogIndex, sum: u128) {
        let (node_id, shards) = (self.node_id, self.shards);
        let Some(cluster) = &mut self.cluster else {
            return;
        };
        let Some(hash) = cluster.hashes.shard(index, sum, shards) else {
            return;
        };
        cluster.hashes.told(node_id, index, hash);
        let term = self.core.term();
        for member in self.core.config().config.members() {
            let index = index.0;
            self.send_wire(member, term, WireBody::StateHash { index, hash });
        }
        self.judge_hashes();
    }

    /// Handles a peer's state hash.
    pub(super) fn hash_told(&mut self, by: NodeId, index: LogIndex, hash: u128) {
        if let Some(cluster) = &mut self.cluster {
            cluster.hashes.told(by, index, hash);
        }
        self.judge_hashes();
    }

    pub(super) fn judge_hashes(&mut self) {
        let config = self.core.config().config;
        let (node_id, leader) = (self.node_id, self.core.leader());
        let Some(cluster) = &mut self.cluster else {
            return;
        };
        match cluster.hashes.judge(node_id, leader, &config) {
            Verdict::GoOn => {}
            Verdict::Wrong { index, own, others } => Fatal::Diverged.retire(
                &cluster.folder,
                format_args!(
                    "lock state diverged at index {index}: this node's hash is {own:032x}, the \
                     majority's is {others:032x}; keep the data directory for inspection, report \
                     this bug, and replace the node"
                ),
            ),
            Verdict::WrongLeader { index } => {
                tracing::error!(
                    %index,
                    "this leader's lock state differs from the majority's; transferring leadership"
                );
                self.step(Input::Transfer { to: None });
            }
            Verdict::NoMajority { index } => {
                tracing::error!(
                    %index,
                    "lock state diverged and no majority agrees; no more locks will be granted; \
                     keep all data directories and report this bug"
                );
                self.diverged = true;
                self.tell_room();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT: LogIndex = LogIndex(65_536);

    fn node(number: u8) -> NodeId {
        NodeId([number; 16])
    }

    fn config() -> Config {
        Config::new(&[1, 2, 3].map(node), &[node(4)]).expect("three voters")
    }

    fn judged(own: u8, leader: Option<u8>, said: &[(u8, u128)]) -> Verdict {
        let mut hashes = Hashes::default();
        for &(by, hash) in said {
            hashes.told(node(by), AT, hash);
        }
        hashes.judge(node(own), leader.map(node), &config())
    }

    #[test]
    fn diverges_only_from_a_majority_with_the_leader() {
        let wrong = Verdict::Wrong {
            index: AT,
            own: 8,
            others: 7,
        };
        assert_eq!(judged(1, Some(2), &[(1, 8), (2, 7), (3, 7)]), wrong);
        assert_eq!(judged(2, Some(2), &[(1, 8), (2, 7), (3, 7)]), Verdict::GoOn);
        // One other voter is not a majority, learners do not count, and the leader must be known.
        assert_eq!(judged(1, Some(2), &[(1, 8), (2, 7)]), Verdict::GoOn);
        assert_eq!(judged(1, Some(2), &[(1, 8), (2, 7), (4, 7)]), Verdict::GoOn);
        assert_eq!(judged(1, Some(3), &[(1, 8), (2, 7), (4, 7)]), Verdict::GoOn);
        assert_eq!(judged(1, None, &[(1, 8), (2, 7), (3, 7)]), Verdict::GoOn);
        // A learner can diverge too.
        assert_eq!(judged(4, Some(2), &[(4, 8), (2, 7), (3, 7)]), wrong);
        // There is no verdict before the node has its own hash.
        assert_eq!(judged(1, Some(2), &[(2, 7), (3, 7)]), Verdict::GoOn);
    }

    #[test]
    fn diverged_leader_transfers_before_exiting() {
        let mut hashes = Hashes::default();
        for (by, hash) in [(1, 8), (2, 7), (3, 7)] {
            hashes.told(node(by), AT, hash);
        }
        let mut judge = |leader| hashes.judge(node(1), Some(node(leader)), &config());
        let wrong_leader = Verdict::WrongLeader { index: AT };
        assert_eq!([judge(1), judge(1)], [wrong_leader; 2]);
        assert_eq!(
            judge(2),
            Verdict::Wrong {
                index: AT,
                own: 8,
                others: 7
            }
        );
    }

    #[test]
    fn three_different_hashes_have_no_majority() {
        let said = [(1, 6), (2, 7), (3, 8)];
        assert_eq!(judged(1, Some(2), &said), Verdict::NoMajority { index: AT });
        assert_eq!(judged(1, Some(2), &said[..2]), Verdict::GoOn);
    }

    #[test]
    fn keeps_first_report_and_recent_indexes() {
        let mut hashes = Hashes::default();
        hashes.told(node(1), AT, 7);
        hashes.told(node(1), AT, 8);
        assert_eq!(hashes.told[&AT].by, [(node(1), 7)]);
        for more in 1..=KEPT as u64 {
            hashes.told(node(1), AT.plus(more), 7);
        }
        assert_eq!(hashes.told.len(), KEPT);
        assert!(!hashes.told.contains_key(&AT));
    }

    #[test]
    fn hash_completes_with_the_last_shard() {
        let mut hashes = Hashes::default();
        assert_eq!(hashes.shard(AT, u128::MAX, 3), None);
        assert_eq!(hashes.shard(AT, 1, 3), None);
        hashes.forget();
        assert_eq!(hashes.shard(AT, u128::MAX, 2), None);
        assert_eq!(hashes.shard(AT, 3, 2), Some(2));
    }

    #[test]
    fn stale_partial_sums_are_discarded() {
        let mut hashes = Hashes::default();
        hashes.forget();
        assert_eq!(
            hashes.shard(AT, 5, 2),
            None,
            "a late sum from before the snapshot"
        );
        assert_eq!(hashes.shard(AT.plus(2), 1, 2), None);
        assert_eq!(hashes.shard(AT.plus(1), 1, 2), None);
        assert_eq!(hashes.shard(AT.plus(1), 2, 2), Some(3));
        assert_eq!(hashes.own.len(), 1, "only the later index remains");
        assert_eq!(hashes.shard(AT.plus(2), 2, 2), Some(3));
        assert!(hashes.own.is_empty());
    }
}
