//! Compares the members' settings, so that a difference shows before a failover exposes it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ticketing_raftlog::NodeId;
use ticketing_raftlog::raft::Core;

use super::health::name_of;
use crate::metrics::cluster_view::Difference;
use crate::peers::{Peers, Profile, Setting};

/// A member whose profile is known.
#[derive(Debug, PartialEq, Eq)]
struct Member {
    node: NodeId,
    /// `None` for a learner, which is compared but has no say.
    slot: Option<u8>,
    is_leader: bool,
    profile: Arc<Profile>,
}

#[derive(Debug, Default)]
pub(crate) struct Comparison {
    grace_ms: u64,
    members: Vec<Member>,
    // Each member's differences, and since when that setting has differed.
    current: BTreeMap<NodeId, Vec<(Difference, u64)>>,
    lasting: BTreeMap<NodeId, Arc<[Difference]>>,
    /// Each voter's last known capacity. One that is down will have to load the locks too.
    locks_capacities: BTreeMap<NodeId, u64>,
    numbers_capacities: BTreeMap<NodeId, u64>,
}

impl Comparison {
    /// A difference is reported after `grace_ms`, so that a rotation or an upgrade can finish.
    pub(super) fn new(grace_ms: u64) -> Self {
        Self {
            grace_ms,
            ..Self::default()
        }
    }

    /// Whether the member differs now, even within the grace period.
    pub(super) fn differs(&self, node: NodeId) -> bool {
        self.current.get(&node).is_some_and(|it| !it.is_empty())
    }

    pub(super) fn lasting(&self, node: NodeId) -> Arc<[Difference]> {
        self.lasting.get(&node).cloned().unwrap_or_default()
    }

    pub(super) fn check(&mut self, now_ms: u64, core: &Core, peers: &Peers) {
        let config = core.config().config;
        let members = config.members().filter_map(|node| {
            Some(Member {
                node,
                slot: config.slot_of(node).map(|slot| slot.0),
                is_leader: core.leader() == Some(node),
                profile: Arc::clone(peers.profile_of(node)?),
            })
        });
        self.update(now_ms, members.collect());
        self.lasting.retain(|&node, _| config.is_member(node));
        for node in config.members() {
            let current = self.current.get(&node).into_iter().flatten();
            let lasting = current.filter(|(_, since_ms)| now_ms >= since_ms + self.grace_ms);
            let lasting = lasting.map(|(difference, _)| difference);
            let reported = self.lasting.entry(node).or_default();
            if !lasting.clone().eq(reported.iter()) {
                *reported = lasting.cloned().collect();
                let name = name_of(node, &config);
                match reported.is_empty() {
                    true => tracing::warn!("{name} is no longer known to differ"),
                    false => tracing::warn!("{}", Difference::message(&name, reported)),
                }
            }
        }
    }

    /// The count of waiting room numbers that every voter has the memory for.
    pub(super) fn numbers_capacity(&mut self, core: &Core) -> Option<u64> {
        let reported = self
            .members
            .iter()
            .filter_map(|it| Some((it.node, it.profile.numbers_capacity?)));
        self.numbers_capacities.extend(reported);
        self.numbers_capacities
            .retain(|&node, _| core.config().config.slot_of(node).is_some());
        self.numbers_capacities.values().copied().min()
    }

    /// The number of locks that every voter has the memory for. Logs a voter that has much less than
    /// another.
    pub(super) fn locks_capacity(&mut self, core: &Core) -> Option<u64> {
        let most = self
            .members
            .iter()
            .filter_map(|it| it.profile.locks_capacity)
            .max()?;
        let config = core.config().config;
        for member in self.members.iter().filter(|it| it.slot.is_some()) {
            if let Some(locks) = member.profile.locks_capacity
                && self.locks_capacities.insert(member.node, locks) != Some(locks)
                && locks < most / 10 * 9
            {
                let name = name_of(member.node, &config);
                tracing::warn!(
                    "{name} has the memory for only {locks} locks, so no leader admits more; give all members the same memory"
                );
            }
        }
        self.locks_capacities
            .retain(|&node, _| config.slot_of(node).is_some());
        self.locks_capacities.values().copied().min()
    }

    fn update(&mut self, now_ms: u64, members: Vec<Member>) {
        if members == self.members {
            return;
        }
        let before = std::mem::take(&mut self.current);
        for (node, difference) in differences(&members) {
            let before = before.get(&node).map_or(&[][..], Vec::as_slice);
            let known = before.binary_search_by_key(&&difference.setting, |it| &it.0.setting);
            let since_ms = known.map_or(now_ms, |at| before[at].1);
            let current = self.current.entry(node).or_default();
            current.push((difference, since_ms));
        }
        self.members = members;
    }
}

/// Finds the values that differ from the most common one, sorted by setting. In a tie the leader's
/// value wins, because clients see it now.
fn differences(members: &[Member]) -> Vec<(NodeId, Difference)> {
    let names = members.iter().flat_map(|it| it.profile.settings.keys());
    let voters = || members.iter().filter(|it| it.slot.is_some());
    let mut found = Vec::new();
    for name in BTreeSet::from_iter(names) {
        let sharing = |with: &Member| {
            let value = with.get(name).cloned();
            voters().filter(move |it| Setting::agree(it.get(name), value.as_ref()))
        };
        let support = |it: &&Member| (sharing(it).count(), it.is_leader);
        let Some(common) = voters().max_by_key(support) else {
            break;
        };
        // If a whole credential is missing, do not also list each of its settings.
        let parent = name.rsplit_once('.').map_or("", |(parent, _)| parent);
        let differs = |it: &&Member| {
            !Setting::agree(it.get(name), common.get(name)) && it.get(parent) == common.get(parent)
        };
        for member in members.iter().filter(differs) {
            let slots = sharing(common).filter_map(|it| Some(format!("slot {}", it.slot?)));
            let slots = Vec::from_iter(slots).join(", ");
            let description = match (member.get(name), common.get(name)) {
                (Some(Setting::Digest(_)), Some(_)) => format!("{name} is not as on {slots}"),
                (own, other) => format!("{name} is {}, but {} on {slots}", show(own), show(other)),
            };
            let setting = name.clone();
            found.push((
                member.node,
                Difference {
                    setting,
                    description,
                },
            ));
        }
    }
    found
}

impl Member {
    fn get(&self, name: &str) -> Option<&Setting> {
        self.profile.settings.get(name)
    }
}

fn show(setting: Option<&Setting>) -> String {
    match setting {
        None => "absent".to_owned(),
        Some(Setting::Digest(_)) => "set".to_owned(),
        Some(Setting::Value(value)) => value.clone(),
        Some(Setting::Total {
            value, capacity, ..
        }) => match capacity {
            Some(_) => format!("{value} (the default for its memory)"),
            None => value.to_string(),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One member per digit, which is its version. Slot 0 leads, and those after slot 2 are learners.
    fn members(versions: &str) -> Vec<Member> {
        let member = |(at, version): (u8, char)| Member {
            node: NodeId([at; 16]),
            slot: (at < 3).then_some(at),
            is_leader: at == 0,
            profile: Arc::new(Profile {
                settings: [("version".into(), Setting::Value(version.into()))].into(),
                locks_capacity: None,
                numbers_capacity: None,
            }),
        };
        (0..).zip(versions.chars()).map(member).collect()
    }

    #[test]
    fn the_majority_of_voters_decides_and_then_the_leader() {
        for (versions, expected) in [
            ("111", &[][..]),
            ("211", &[0]),
            ("12", &[1]),
            ("123", &[1, 2]),
            ("11222", &[2, 3, 4]),
        ] {
            let found = differences(&members(versions));
            let found = Vec::from_iter(found.iter().map(|(node, _)| node.0[0]));
            assert_eq!(found, expected, "{versions}");
        }
    }

    #[test]
    fn the_grace_period_runs_while_the_same_member_differs() {
        let mut comparison = Comparison::default();
        for (now_ms, versions, slot, since_ms) in
            [(1, "112", 2, 1), (2, "113", 2, 1), (3, "133", 0, 3)]
        {
            comparison.update(now_ms, members(versions));
            assert_eq!(comparison.current[&NodeId([slot; 16])][0].1, since_ms);
        }
        let all = vec![comparison.current[&NodeId([0; 16])][0].0.clone(); 10];
        let message = Difference::message("slot 0", &all);
        assert!(message.contains("version is 1, but 3 on slot 1, slot 2; and 2 more."));
    }
}
