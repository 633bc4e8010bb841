//! Cluster configurations and changes to them (paper section 6).

use crate::limits::{MAX_LEARNERS, MAX_VOTERS};
use crate::types::{LogIndex, NodeId};

/// A voter's fixed, zero-based position in the clients' address list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Slot(pub u8);

/// The members of a cluster.
///
/// While a voter is being replaced, the configuration is *joint*: elections and commits need a
/// majority of both the old and the new voter set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Config {
    voters: [NodeId; MAX_VOTERS],
    voter_count: u8,
    replacement: Option<Replacement>,
    learners: [NodeId; MAX_LEARNERS],
    learner_count: u8,
}

/// A voter being replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Replacement {
    /// The position, in the voter list, of the voter being replaced.
    pub slot: Slot,
    /// The incoming voter.
    pub new: NodeId,
}

/// A configuration and its log index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConfigEntry {
    /// The configuration entry's index. The initial configuration uses the log's base index.
    pub index: LogIndex,
    pub config: Config,
}

impl ConfigEntry {
    /// Merges the snapshot's membership configuration with those in the log, oldest first and
    /// without duplicates, for [`super::Start::configs`].
    #[must_use]
    pub fn list(snapshot: Option<Self>, in_log: &[Self]) -> Vec<Self> {
        let in_log_too = |entry: &Self| in_log.iter().any(|other| other.index == entry.index);
        let first = snapshot.filter(|entry| !in_log_too(entry));
        first.into_iter().chain(in_log.iter().copied()).collect()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// Adds a non-voting member.
    AddLearner { node: NodeId },
    /// Removes a non-voting member.
    RemoveLearner { node: NodeId },
    /// Replaces a voter with a learner, which takes over its position.
    Replace {
        /// The voter position that changes hands.
        slot: Slot,
        /// The outgoing voter.
        old: NodeId,
        /// The learner to promote.
        new: NodeId,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeRefusal {
    NotLeader,
    /// The leader's no-op is not committed yet. Retry shortly.
    NotReady,
    /// Another change is in progress.
    Busy,
    Transferring,
    AlreadyMember,
    NotLearner,
    /// The voter to replace is not in the given slot.
    NotInSlot,
    /// There are [`MAX_LEARNERS`] already.
    TooManyLearners,
    /// The learner is lagging or unreachable. Retry once it has caught up.
    NotCaughtUp,
    /// Single mode does not support membership changes.
    SingleMode,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// The voter count is not 1, 3 or 5.
    #[error("invalid voter count {0}: expected 3 or 5, or 1 in single mode")]
    VoterCount(usize),
    /// More than [`MAX_LEARNERS`].
    #[error("{0} learners exceed the limit of {MAX_LEARNERS}")]
    LearnerCount(usize),
    #[error("node {0} is listed twice")]
    Twice(NodeId),
    /// The encoding is invalid.
    #[error("malformed configuration")]
    Malformed,
    /// The voter position (slot) named in the replacement request does not exist.
    #[error("slot {} does not exist: a slot must be less than the number of voters", .0.0)]
    NoSuchSlot(Slot),
}

impl Config {
    /// Creates a non-joint configuration.
    ///
    /// # Errors
    /// If there are not 1, 3 or 5 voters, too many learners, or duplicate members.
    pub fn new(voters: &[NodeId], learners: &[NodeId]) -> Result<Self, ConfigError> {
        Self::joint(voters, None, learners)
    }

    /// Creates a configuration, which is joint if `replacement` is set.
    ///
    /// # Errors
    /// As for [`Config::new`], or if the replacement's slot does not exist.
    pub fn joint(
        voters: &[NodeId],
        replacement: Option<Replacement>,
        learners: &[NodeId],
    ) -> Result<Self, ConfigError> {
        if !matches!(voters.len(), 1 | 3 | 5) {
            return Err(ConfigError::VoterCount(voters.len()));
        }
        if learners.len() > MAX_LEARNERS {
            return Err(ConfigError::LearnerCount(learners.len()));
        }
        if let Some(Replacement { slot, .. }) = replacement
            && usize::from(slot.0) >= voters.len()
        {
            return Err(ConfigError::NoSuchSlot(slot));
        }
        let mut config = Self {
            voter_count: voters.len() as u8,
            replacement,
            learner_count: learners.len() as u8,
            ..Self::default()
        };
        config.voters[..voters.len()].copy_from_slice(voters);
        config.learners[..learners.len()].copy_from_slice(learners);
        let mut members = config.members();
        while let Some(member) = members.next() {
            if members.clone().any(|other| other == member) {
                return Err(ConfigError::Twice(member));
            }
        }
        drop(members);
        Ok(config)
    }

    /// The empty configuration that a joining node has until its first snapshot.
    #[must_use]
    pub fn unknown() -> Self {
        Self::default()
    }

    /// The voters by slot. In a joint configuration, this is the old voter set.
    #[must_use]
    pub fn voters(&self) -> &[NodeId] {
        &self.voters[..usize::from(self.voter_count)]
    }

    /// The non-voting members.
    #[must_use]
    pub fn learners(&self) -> &[NodeId] {
        &self.learners[..usize::from(self.learner_count)]
    }

    /// The replacement in progress, if the configuration is joint.
    #[must_use]
    pub fn replacement(&self) -> Option<Replacement> {
        self.replacement
    }

    /// All members: voters, the incoming voter, then learners.
    pub fn members(&self) -> impl Iterator<Item = NodeId> + Clone + '_ {
        let new = self.replacement.map(|replacement| replacement.new);
        let voters = self.voters().iter().copied();
        voters.chain(new).chain(self.learners().iter().copied())
    }

    /// Whether the node is in the old or new voter set.
    #[must_use]
    pub fn is_voter(&self, node: NodeId) -> bool {
        self.voters().contains(&node) || self.replacement.is_some_and(|r| r.new == node)
    }

    /// Whether the node belongs to the cluster, with or without a vote.
    #[must_use]
    pub fn is_member(&self, node: NodeId) -> bool {
        self.members().any(|member| member == node)
    }

    /// Returns the position of `node` in the voter list. During a replacement, the old and new
    /// voters have the same position.
    #[must_use]
    pub fn slot_of(&self, node: NodeId) -> Option<Slot> {
        let pos = self.voters().iter().position(|voter| *voter == node);
        let pos = pos.map(|pos| Slot(pos as u8));
        pos.or_else(|| self.replacement.filter(|r| r.new == node).map(|r| r.slot))
    }

    /// Whether this is a single node and not a cluster.
    #[must_use]
    pub fn is_single(&self) -> bool {
        self.voter_count == 1
    }

    /// Whether a majority of voters satisfies `predicate`. A joint configuration requires both
    /// majorities (paper section 6).
    pub fn has_majority(&self, predicate: impl Fn(NodeId) -> bool) -> bool {
        let count = usize::from(self.voter_count);
        let has = |voters: &[NodeId; MAX_VOTERS]| {
            let matching = voters[..count].iter().filter(|voter| predicate(**voter));
            matching.count() > count / 2
        };
        has(&self.voters) && self.incoming().is_none_or(|incoming| has(&incoming))
    }

    /// The new voter set, if the configuration is joint.
    pub(super) fn incoming(&self) -> Option<[NodeId; MAX_VOTERS]> {
        let Replacement { slot, new } = self.replacement?;
        let mut voters = self.voters;
        *voters.get_mut(usize::from(slot.0))? = new;
        Some(voters)
    }

    /// Applies a change to a non-joint configuration.
    pub(super) fn changed(&self, change: Change) -> Result<Self, ChangeRefusal> {
        let mut config = *self;
        match change {
            Change::AddLearner { node } => {
                if self.is_member(node) {
                    return Err(ChangeRefusal::AlreadyMember);
                }
                let Some(pos) = config.learners.get_mut(usize::from(self.learner_count)) else {
                    return Err(ChangeRefusal::TooManyLearners);
                };
                *pos = node;
                config.learner_count += 1;
            }
            Change::RemoveLearner { node } => config.drop_learner(node)?,
            Change::Replace { slot, old, new } => {
                if self.voters().get(usize::from(slot.0)) != Some(&old) {
                    return Err(ChangeRefusal::NotInSlot);
                }
                config.drop_learner(new)?;
                config.replacement = Some(Replacement { slot, new });
            }
        }
        Ok(config)
    }

    /// The configuration after leaving joint consensus.
    #[must_use]
    pub fn settled(&self) -> Self {
        Self {
            voters: self.incoming().unwrap_or(self.voters),
            replacement: None,
            ..*self
        }
    }

    fn drop_learner(&mut self, node: NodeId) -> Result<(), ChangeRefusal> {
        let pos = self.learners().iter().position(|learner| *learner == node);
        let pos = pos.ok_or(ChangeRefusal::NotLearner)?;
        let count = usize::from(self.learner_count);
        self.learners.copy_within(pos + 1..count, pos);
        self.learners[count - 1] = NodeId::default();
        self.learner_count -= 1;
        Ok(())
    }
}

/// The membership history: the configuration at the start of the log, then each later change.
#[derive(Debug)]
pub(super) struct Configs {
    /// Never empty; in the log's order.
    list: Vec<ConfigEntry>,
}

impl Configs {
    /// Returns `None` if the list is empty or unsorted.
    pub(super) fn new(list: Vec<ConfigEntry>) -> Option<Self> {
        let ordered = list.is_sorted_by(|a, b| a.index < b.index);
        (ordered && !list.is_empty()).then_some(Self { list })
    }

    pub(super) fn current(&self) -> &ConfigEntry {
        &self.list[self.list.len() - 1]
    }

    /// The configurations in the range `(index, last]`.
    pub(super) fn within(
        &self,
        index: LogIndex,
        last: LogIndex,
    ) -> impl Iterator<Item = &ConfigEntry> {
        let inside = move |entry: &&ConfigEntry| entry.index > index && entry.index <= last;
        self.list.iter().filter(inside)
    }

    /// The configuration in effect at `index`.
    pub(super) fn at(&self, index: LogIndex) -> Option<&ConfigEntry> {
        self.list.iter().rfind(|entry| entry.index <= index)
    }

    /// The index from which every configuration has `node` as a learner.
    pub(super) fn learner_since(&self, node: NodeId) -> Option<LogIndex> {
        let is_learner = |entry: &&ConfigEntry| entry.config.learners().contains(&node);
        Some(self.list.iter().rev().take_while(is_learner).last()?.index)
    }

    pub(super) fn push(&mut self, entry: ConfigEntry) {
        self.list.push(entry);
    }

    /// Drops configurations at or after `from`. Returns true if there were any.
    pub(super) fn truncate(&mut self, from: LogIndex) -> bool {
        let kept = self.list.partition_point(|entry| entry.index < from).max(1);
        let truncated = kept < self.list.len();
        self.list.truncate(kept);
        truncated
    }

    /// Drops configurations that were already superseded at `index`.
    pub(super) fn compact(&mut self, index: LogIndex) {
        let kept = self.list.partition_point(|entry| entry.index <= index);
        self.list.drain(..kept.saturating_sub(1));
    }

    pub(super) fn reset(&mut self, entry: ConfigEntry) {
        self.list.clear();
        self.list.push(entry);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(n: u8) -> NodeId {
        NodeId([n; 16])
    }

    fn nodes<const N: usize>(ids: [u8; N]) -> [NodeId; N] {
        ids.map(node)
    }

    #[test]
    fn validates_voter_count() {
        for count in 0..8 {
            let ids: Vec<NodeId> = (1..=count).map(node).collect();
            let result = Config::new(&ids, &[]);
            assert_eq!(result.is_ok(), [1, 3, 5].contains(&count), "{count}");
        }
    }

    #[test]
    fn rejects_excess_learners_and_duplicates() {
        let voters = nodes([1, 2, 3]);
        let at_limit: Vec<NodeId> = (10..10 + MAX_LEARNERS as u8).map(node).collect();
        let full = Config::new(&voters, &at_limit).unwrap();
        let one_more = Change::AddLearner { node: node(99) };
        assert_eq!(full.changed(one_more), Err(ChangeRefusal::TooManyLearners));
        let beyond: Vec<NodeId> = (10..=10 + MAX_LEARNERS as u8).map(node).collect();
        assert_eq!(
            Config::new(&voters, &beyond),
            Err(ConfigError::LearnerCount(MAX_LEARNERS + 1))
        );
        let twice = Err(ConfigError::Twice(node(2)));
        assert_eq!(Config::new(&nodes([1, 2, 2]), &[]), twice);
        assert_eq!(Config::new(&voters, &[node(2)]), twice);
        let slot = Slot(0);
        let joint = |slot, new| Config::joint(&voters, Some(Replacement { slot, new }), &[]);
        assert_eq!(joint(slot, node(2)), twice);
        assert!(joint(Slot(2), node(4)).is_ok());
        assert_eq!(
            joint(Slot(3), node(4)),
            Err(ConfigError::NoSuchSlot(Slot(3)))
        );
    }

    #[test]
    fn replacement_uses_joint_config() {
        let initial = Config::new(&nodes([1, 2, 3]), &nodes([8, 9])).unwrap();
        let replace = |slot, old, new| {
            let (slot, old, new) = (Slot(slot), node(old), node(new));
            initial.changed(Change::Replace { slot, old, new })
        };
        assert_eq!(replace(1, 1, 9), Err(ChangeRefusal::NotInSlot));
        assert_eq!(replace(3, 1, 9), Err(ChangeRefusal::NotInSlot));
        assert_eq!(replace(1, 2, 4), Err(ChangeRefusal::NotLearner));
        let joint = replace(1, 2, 8).unwrap();
        assert_eq!(joint.learners(), nodes([9]));
        assert!(joint.is_voter(node(2)) && joint.is_voter(node(8)) && !joint.is_voter(node(9)));
        assert_eq!(joint.slot_of(node(8)), Some(Slot(1)));
        assert_eq!(joint.slot_of(node(2)), Some(Slot(1)));
        assert_eq!(joint.members().count(), 5);
        let settled = joint.settled();
        assert_eq!(settled.voters(), nodes([1, 8, 3]));
        assert!(!settled.is_member(node(2)) && settled.replacement().is_none());
        assert_eq!(settled.slot_of(node(2)), None);
    }

    #[test]
    fn snapshot_config_is_listed_once() {
        let entry = |index| ConfigEntry {
            index: LogIndex(index),
            config: Config::new(&nodes([1, 2, 3]), &[]).unwrap(),
        };
        let in_log = [entry(20), entry(30)];
        let indexes = |snapshot| -> Vec<u64> {
            let list = ConfigEntry::list(snapshot, &in_log);
            list.iter().map(|entry| entry.index.0).collect()
        };
        assert_eq!(indexes(None), [20, 30]);
        assert_eq!(indexes(Some(entry(10))), [10, 20, 30]);
        assert_eq!(indexes(Some(entry(20))), [20, 30]);
        assert_eq!(indexes(Some(entry(30))), [20, 30]);
    }

    #[test]
    fn adds_and_removes_learners() {
        let initial = Config::new(&nodes([1, 2, 3]), &nodes([7, 8, 9])).unwrap();
        let add = |node| initial.changed(Change::AddLearner { node });
        assert_eq!(add(node(1)), Err(ChangeRefusal::AlreadyMember));
        assert_eq!(add(node(8)), Err(ChangeRefusal::AlreadyMember));
        assert!(add(node(4)).unwrap().is_member(node(4)));
        let remove = |node| initial.changed(Change::RemoveLearner { node });
        assert_eq!(remove(node(1)), Err(ChangeRefusal::NotLearner));
        assert_eq!(remove(node(7)).unwrap().learners(), nodes([8, 9]));
        let same = Config::new(&nodes([1, 2, 3]), &nodes([8, 9])).unwrap();
        assert_eq!(
            remove(node(7)),
            Ok(same),
            "removing a learner should give the same configuration as never adding it"
        );
    }
}
