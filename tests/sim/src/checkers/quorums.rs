//! Every election and commit has a majority, of both voter sets in a joint configuration (Raft
//! paper, figure 2 and section 6). Votes and entries are counted on the disks, independently of the
//! Raft cores. The voters that a leader's state file excludes do not count toward its commits.

use std::collections::BTreeMap;

use ticketing_raftlog::raft::{Config, ConfigEntry, Exclusion};
use ticketing_raftlog::{HardState, NodeId, Term};

use super::Check;
use super::logs::ShadowLog;
use crate::host::{host_of, node_id};

/// Tracks durable votes by term and voter, and each node's durable exclusion.
#[derive(Clone, Debug, Default)]
pub struct Quorums {
    votes: BTreeMap<u64, BTreeMap<usize, NodeId>>,
    exclusions: BTreeMap<usize, Option<Exclusion>>,
}

impl Quorums {
    pub fn durable(&mut self, node: usize, hard: HardState) {
        if let Some(voted_for) = hard.voted_for {
            let votes = self.votes.entry(hard.term.0).or_default();
            votes.insert(node, voted_for);
        }
    }

    /// Called when `node` becomes leader in `term`.
    pub fn leads(&self, node: usize, term: u64, config: Option<&ConfigEntry>) -> Check {
        let Some(ConfigEntry { config, index }) = config else {
            return Ok(());
        };
        let votes = self.votes.get(&term);
        let by = |(&voter, &candidate): (&usize, &NodeId)| {
            (candidate == node_id(node)).then(|| node_id(voter))
        };
        let voters: Vec<NodeId> = votes.into_iter().flatten().filter_map(by).collect();
        majorities(config, &voters).map_err(|voter_set| {
            let (voters, voter_set) = (hosts(&voters), hosts(&voter_set));
            format!(
                "node {node} won term {term} with votes from {voters:?}, which is not a majority \
                 of {voter_set:?} (configuration at index {index})"
            )
        })
    }

    pub fn excludes(&mut self, node: usize, exclusion: Option<Exclusion>) {
        self.exclusions.insert(node, exclusion);
    }

    /// Called when the leader `node` advances its commit index to `index`.
    pub fn committed(&self, node: usize, term: Term, index: u64, logs: &[ShadowLog]) -> Check {
        let log = &logs[node];
        let (Some(ConfigEntry { config, .. }), Some(chain)) = (log.config(), log.chain(index))
        else {
            return Ok(());
        };
        let exclusion = self.exclusions.get(&node).copied().flatten();
        let exclusion = exclusion.filter(|it| it.after.term == term);
        let excluded = exclusion.map_or(0, |it| it.slots);
        let is_counted = |id: &NodeId| {
            config
                .slot_of(*id)
                .is_none_or(|it| excluded >> it.0 & 1 == 0)
        };
        let copies = (0..logs.len()).filter(|host| logs[*host].has_durable(index, chain));
        let copies: Vec<NodeId> = copies.map(node_id).filter(is_counted).collect();
        majorities(config, &copies).map_err(|voter_set| {
            let (copies, voter_set) = (hosts(&copies), hosts(&voter_set));
            format!(
                "node {node} committed index {index} while durable only on {copies:?} apart from the \
                 excluded slots {excluded:#b}, which is not a majority of {voter_set:?}"
            )
        })
    }
}

fn hosts(nodes: &[NodeId]) -> Vec<usize> {
    nodes.iter().copied().map(host_of).collect()
}

/// Checks that `nodes` form a majority of every voter set in `config`. The error is the first voter
/// set in which they do not.
fn majorities(config: &Config, nodes: &[NodeId]) -> Result<(), Vec<NodeId>> {
    let old = config.voters().to_vec();
    let new = config.replacement().map(|replacement| {
        let mut voters = old.clone();
        voters[usize::from(replacement.slot.0)] = replacement.new;
        voters
    });
    for voters in std::iter::once(old).chain(new) {
        let count = voters.iter().filter(|voter| nodes.contains(voter)).count();
        if count * 2 <= voters.len() {
            return Err(voters);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use ticketing_raftlog::raft::{Replacement, Slot};

    #[test]
    fn requires_both_majorities_and_ignores_learners() {
        let ids = |hosts: &[usize]| hosts.iter().map(|host| node_id(*host)).collect::<Vec<_>>();
        let stable = Config::new(&ids(&[0, 1, 2]), &ids(&[3])).expect("valid");
        assert_eq!(majorities(&stable, &ids(&[0, 2])), Ok(()));
        assert_eq!(majorities(&stable, &ids(&[0, 3])), Err(ids(&[0, 1, 2])));
        let (slot, new) = (Slot(0), node_id(3));
        let replacement = Some(Replacement { slot, new });
        let joint = Config::joint(&ids(&[0, 1, 2]), replacement, &[]).expect("valid");
        assert_eq!(majorities(&joint, &ids(&[1, 2])), Ok(()));
        assert_eq!(majorities(&joint, &ids(&[1, 3])), Err(ids(&[0, 1, 2])));
        assert_eq!(majorities(&joint, &ids(&[0, 1])), Err(ids(&[3, 1, 2])));
        assert_eq!(majorities(&joint, &ids(&[0, 1, 3])), Ok(()));
    }
}
