//! Each membership change is a single valid step, no removed node returns, and only voters campaign
//! (Raft paper, section 6; Ongaro's thesis, chapter 4).

use ticketing_raftlog::NodeId;
use ticketing_raftlog::raft::{Config, ConfigEntry, Replacement, Role};

use super::Check;
use super::history::History;
use super::logs::ShadowLog;
use crate::host::{Process, node_id};

/// Checks the newly committed configuration against its predecessor.
pub fn committed(configs: &[ConfigEntry]) -> Check {
    let [.., before, now] = configs else {
        return Ok(());
    };
    let (old, new) = (&before.config, &now.config);
    if !matches!(new.voters().len(), 3 | 5) || new.voters().len() != old.voters().len() {
        return Err(format!(
            "the number of voters must stay constant, but changed to {} at index {}",
            new.voters().len(),
            now.index
        ));
    }
    let was_member = |node| {
        configs
            .iter()
            .rev()
            .skip(1)
            .any(|it| it.config.is_member(node))
    };
    if let Some(node) = new
        .members()
        .find(|it| !old.is_member(*it) && was_member(*it))
    {
        return Err(format!(
            "the removed node {node} was added again at index {}",
            now.index
        ));
    }
    let allowed = match (old.replacement(), new.replacement()) {
        (None, None) => old.voters() == new.voters() && differ_by_one_learner(old, new),
        (None, Some(replacement)) => enters_joint(old, new, replacement),
        (Some(replacement), None) => leaves_joint(old, new, replacement),
        (Some(_), Some(_)) => false,
    };
    if allowed {
        return Ok(());
    }
    Err(format!(
        "the configuration at index {} is not a single valid membership change from the \
         configuration at index {}: {new:?} follows {old:?}",
        now.index, before.index
    ))
}

fn differ_by_one_learner(old: &Config, new: &Config) -> bool {
    let (fewer, more) = match old.learners().len() < new.learners().len() {
        true => (old.learners(), new.learners()),
        false => (new.learners(), old.learners()),
    };
    more.len() == fewer.len() + 1 && fewer.iter().all(|learner| more.contains(learner))
}

/// Whether `new` is the joint configuration in which a learner of `old` replaces a voter.
fn enters_joint(old: &Config, new: &Config, replacement: Replacement) -> bool {
    let promoted = |learner: &NodeId| *learner != replacement.new;
    let left: Vec<NodeId> = old.learners().iter().copied().filter(promoted).collect();
    old.voters() == new.voters()
        && left == new.learners()
        && left.len() + 1 == old.learners().len()
        && usize::from(replacement.slot.0) < new.voters().len()
}

/// Whether `new` completes the replacement begun in `old`.
fn leaves_joint(old: &Config, new: &Config, replacement: Replacement) -> bool {
    let mut voters = old.voters().to_vec();
    voters[usize::from(replacement.slot.0)] = replacement.new;
    voters == new.voters() && old.learners() == new.learners()
}

/// Checks that a leader appends a configuration only after the previous one is committed.
pub fn appended(node: usize, log: &ShadowLog, history: &History) -> Check {
    let (Some(before), Some(now)) = (log.config_before(), log.config()) else {
        return Ok(());
    };
    if history.last() >= before.index.0 {
        return Ok(());
    }
    Err(format!(
        "node {node} appended a configuration at index {} before the one at index {} was committed",
        now.index, before.index
    ))
}

/// Checks that only voters campaign, including one that its latest configuration removes.
pub fn role_changed(node: usize, role: Role, log: &ShadowLog) -> Check {
    let mut configs = log.config().into_iter().chain(log.config_before());
    if role == Role::Follower || configs.any(|entry| entry.config.is_voter(node_id(node))) {
        return Ok(());
    }
    Err(format!(
        "node {node} became {role:?}, but is not a voter in its last two configurations"
    ))
}

/// Checks that the last membership change completed and that removed nodes exited. A removed node
/// is excused unless a majority of the voters in its configuration can notify it of its removal.
pub fn finish(
    processes: &[(usize, &Process)],
    history: &History,
    knows_removed: &[(NodeId, NodeId)],
) -> Check {
    let Some(last) = history.configs().last() else {
        return Ok(());
    };
    if let Some(replacement) = last.config.replacement() {
        return Err(format!("{replacement:?} did not complete"));
    }
    for (node, process) in processes {
        if last.config.is_member(node_id(*node)) {
            continue;
        }
        let config = process.replica.core().config().config;
        let is_informed = |voter: &&NodeId| knows_removed.contains(&(**voter, node_id(*node)));
        let informed = config.voters().iter().filter(is_informed).count();
        if informed * 2 > config.voters().len() {
            return Err(format!(
                "node {node} should have exited: it was removed from the cluster at or before \
                 index {}",
                last.index
            ));
        }
        if process.replica.is_ready() {
            return Err(format!(
                "node {node} is still serving as leader although it is not a cluster member"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use ticketing_raftlog::LogIndex;
    use ticketing_raftlog::raft::Slot;

    fn ids<const N: usize>(ids: [u8; N]) -> Vec<NodeId> {
        ids.iter().map(|n| NodeId([*n; 16])).collect()
    }

    fn joint(voters: &[NodeId], slot: u8, new: u8, learners: &[NodeId]) -> Config {
        let (slot, new) = (Slot(slot), NodeId([new; 16]));
        Config::joint(voters, Some(Replacement { slot, new }), learners).expect("valid")
    }

    fn step(from: Config, to: Config) -> Check {
        let index = LogIndex(1);
        committed(&[from, to].map(|config| ConfigEntry { index, config }))
    }

    #[test]
    fn allows_only_single_steps() {
        let stable =
            |voters: &[NodeId], learners: &[NodeId]| Config::new(voters, learners).expect("valid");
        let three = ids([1, 2, 3]);
        assert_eq!(step(stable(&three, &[]), stable(&three, &ids([4]))), Ok(()));
        assert_eq!(step(stable(&three, &ids([4])), stable(&three, &[])), Ok(()));
        let two_at_once = step(stable(&three, &[]), stable(&three, &ids([4, 5])));
        assert!(two_at_once.is_err());
        let learner = stable(&three, &ids([4]));
        assert_eq!(step(learner, joint(&three, 1, 4, &[])), Ok(()));
        let non_learner = step(stable(&three, &[]), joint(&three, 1, 4, &[]));
        assert!(
            non_learner.is_err(),
            "promoting a node that is not a learner should be rejected"
        );
        assert!(step(learner, stable(&ids([1, 4, 3]), &[])).is_err());
        let half_way = joint(&three, 1, 4, &[]);
        assert_eq!(step(half_way, stable(&ids([1, 4, 3]), &[])), Ok(()));
        assert!(step(half_way, stable(&ids([4, 2, 3]), &[])).is_err());
        assert!(step(half_way, joint(&three, 1, 5, &[])).is_err());
        assert!(step(half_way, stable(&three, &[])).is_err());
    }
}
