//! Detects nodes whose lock state has diverged. Nodes exchange state hashes at fixed log indexes. A
//! node exits if the leader and a majority agree on a hash that differs from its own.
//!
//! The hash is a sum over locks, so it does not depend on the number of shards.

use std::collections::BTreeMap;

use ticketing_raftlog::raft::{Config, Core, Input};
use ticketing_raftlog::{LogIndex, NodeId};

/// The hashes reported for one index.
#[derive(Clone, Debug, Default)]
struct Reports {
    by: Vec<(NodeId, u128)>,
    decided: bool,
}

/// The state hashes of recent indexes.
#[derive(Debug, Default)]
pub(crate) struct Hashes {
    reports: BTreeMap<LogIndex, Reports>,
    // State hashes still being summed on this node: log index to (shards reported, sum so far).
    own: BTreeMap<LogIndex, (usize, u128)>,
    has_diverged: bool,
}

/// The result of comparing the hashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Comparison {
    /// The hashes agree, or too few are known.
    Continue,
    /// This node's state hash differs from that of a majority that includes the leader.
    Diverged {
        index: LogIndex,
        own: u128,
        others: u128,
    },
    /// This node is the leader, and its state hash differs from the majority's.
    LeaderDiverged { index: LogIndex },
    /// Every voter has reported its lock state hash, but no majority agrees on one value.
    NoMajority { index: LogIndex },
}

/// How many recent log indexes to keep lock state hashes for.
const INDEXES_MAX: usize = 8;

impl Hashes {
    /// Adds one shard's sum of lock hashes. Returns the node's total once all shards have reported.
    pub(super) fn shard(&mut self, index: LogIndex, sum: u128, shards: usize) -> Option<u128> {
        let (count, total) = self.own.entry(index).or_insert((0, 0));
        *count += 1;
        *total = total.wrapping_add(sum);
        let done = (*count == shards).then_some(*total);
        if done.is_some() {
            // Discard the sums up to this index. Shards report in log order, so no more reports
            // will arrive for earlier indexes.
            self.own = self.own.split_off(&index.next());
        }
        done
    }

    /// Discards partly computed state hashes after a snapshot is installed.
    pub(super) fn forget(&mut self) {
        self.own.clear();
    }

    /// Records a node's hash. Only its first report for an index counts.
    pub(super) fn record(&mut self, by: NodeId, index: LogIndex, hash: u128) {
        let reports = self.reports.entry(index).or_default();
        if reports.by.iter().all(|(node, _)| *node != by) {
            reports.by.push((by, hash));
        }
        while self.reports.len() > INDEXES_MAX {
            self.reports.pop_first();
        }
    }

    /// Whether there was an index at which no majority of voters agreed.
    pub(crate) fn has_diverged(&self) -> bool {
        self.has_diverged
    }

    /// Acts on the hashes reported so far. Returns the input that makes a diverged leader transfer
    /// leadership. The error is the reason why this node must exit.
    pub(super) fn check(&mut self, own: NodeId, core: &Core) -> Result<Option<Input>, String> {
        match self.compare(own, core.leader(), &core.config().config) {
            Comparison::Continue => Ok(None),
            Comparison::Diverged { index, own, others } => Err(format!(
                "lock state diverged at index {index}: this node's hash is {own:032x}, the \
                 majority's is {others:032x}; keep the data directory for inspection, report this \
                 bug, and replace the node"
            )),
            Comparison::LeaderDiverged { index } => {
                tracing::error!(
                    %index,
                    "this leader's lock state differs from the majority's; transferring leadership"
                );
                Ok(Some(Input::TransferForShutdown))
            }
            Comparison::NoMajority { index } => {
                tracing::error!(
                    %index,
                    "lock state diverged and no majority agrees; no more locks will be granted; \
                     keep all data directories and report this bug"
                );
                self.has_diverged = true;
                Ok(None)
            }
        }
    }

    /// Compares the nodes' state hashes at each log index that has no comparison yet.
    fn compare(&mut self, own: NodeId, leader: Option<NodeId>, config: &Config) -> Comparison {
        for (&index, reports) in self
            .reports
            .iter_mut()
            .filter(|(_, reports)| !reports.decided)
        {
            let of = |node: NodeId| {
                reports
                    .by
                    .iter()
                    .find(|(by, _)| *by == node)
                    .map(|(_, hash)| *hash)
            };
            let Some(mine) = of(own) else {
                continue;
            };
            let shared = reports.by.iter().map(|(_, hash)| *hash);
            let majority = shared
                .clone()
                .find(|hash| config.has_majority(|node| of(node) == Some(*hash)));
            let all_reported = config.voters().iter().all(|voter| of(*voter).is_some());
            match majority {
                Some(hash) if hash == mine => reports.decided = true,
                Some(hash) if leader.and_then(of) == Some(hash) => {
                    reports.decided = true;
                    return Comparison::Diverged {
                        index,
                        own: mine,
                        others: hash,
                    };
                }
                // This node is the leader, but its state differs from the majority's. It transfers
                // leadership now, and exits once the new leader is known to agree with the
                // majority.
                Some(_) if leader == Some(own) => return Comparison::LeaderDiverged { index },
                // This node's hash differs from the majority's. Do not exit until the leader is
                // known to agree with the majority.
                Some(_) => {}
                None if all_reported => {
                    reports.decided = true;
                    return Comparison::NoMajority { index };
                }
                None => {}
            }
        }
        Comparison::Continue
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

    fn decided(own: u8, leader: Option<u8>, reported: &[(u8, u128)]) -> Comparison {
        let mut hashes = Hashes::default();
        for &(by, hash) in reported {
            hashes.record(node(by), AT, hash);
        }
        hashes.compare(node(own), leader.map(node), &config())
    }

    #[test]
    fn diverges_only_from_a_majority_with_the_leader() {
        let wrong = Comparison::Diverged {
            index: AT,
            own: 8,
            others: 7,
        };
        assert_eq!(decided(1, Some(2), &[(1, 8), (2, 7), (3, 7)]), wrong);
        assert_eq!(
            decided(2, Some(2), &[(1, 8), (2, 7), (3, 7)]),
            Comparison::Continue
        );
        // A node counts as diverged only if the leader is known and a majority of voters agree on a
        // different hash. Node 4 is a learner and does not count toward that majority.
        assert_eq!(decided(1, Some(2), &[(1, 8), (2, 7)]), Comparison::Continue);
        assert_eq!(
            decided(1, Some(2), &[(1, 8), (2, 7), (4, 7)]),
            Comparison::Continue
        );
        assert_eq!(
            decided(1, Some(3), &[(1, 8), (2, 7), (4, 7)]),
            Comparison::Continue
        );
        assert_eq!(
            decided(1, None, &[(1, 8), (2, 7), (3, 7)]),
            Comparison::Continue
        );
        // A learner can diverge too.
        assert_eq!(decided(4, Some(2), &[(4, 8), (2, 7), (3, 7)]), wrong);
        // Divergence cannot be reported until this node has computed its own state hash.
        assert_eq!(decided(1, Some(2), &[(2, 7), (3, 7)]), Comparison::Continue);
    }

    #[test]
    fn diverged_leader_transfers_before_exiting() {
        let mut hashes = Hashes::default();
        for (by, hash) in [(1, 8), (2, 7), (3, 7)] {
            hashes.record(node(by), AT, hash);
        }
        let mut compare = |leader| hashes.compare(node(1), Some(node(leader)), &config());
        let wrong_leader = Comparison::LeaderDiverged { index: AT };
        assert_eq!([compare(1), compare(1)], [wrong_leader; 2]);
        assert_eq!(
            compare(2),
            Comparison::Diverged {
                index: AT,
                own: 8,
                others: 7
            }
        );
    }

    #[test]
    fn three_different_hashes_have_no_majority() {
        let reported = [(1, 6), (2, 7), (3, 8)];
        assert_eq!(
            decided(1, Some(2), &reported),
            Comparison::NoMajority { index: AT }
        );
        assert_eq!(decided(1, Some(2), &reported[..2]), Comparison::Continue);
    }

    #[test]
    fn keeps_first_report_and_recent_indexes() {
        let mut hashes = Hashes::default();
        hashes.record(node(1), AT, 7);
        hashes.record(node(1), AT, 8);
        assert_eq!(hashes.reports[&AT].by, [(node(1), 7)]);
        for more in 1..=INDEXES_MAX as u64 {
            hashes.record(node(1), AT.plus(more), 7);
        }
        assert_eq!(hashes.reports.len(), INDEXES_MAX);
        assert!(!hashes.reports.contains_key(&AT));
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
            "no state hash should be returned when only one of two shards has reported"
        );
        assert_eq!(hashes.shard(AT.plus(2), 1, 2), None);
        assert_eq!(hashes.shard(AT.plus(1), 1, 2), None);
        assert_eq!(hashes.shard(AT.plus(1), 2, 2), Some(3));
        assert_eq!(
            hashes.own.len(),
            1,
            "only the incomplete hash at the later index should still be tracked"
        );
        assert_eq!(hashes.shard(AT.plus(2), 2, 2), Some(3));
        assert!(hashes.own.is_empty());
    }
}
