//! Lets a command that deploys no secret run from a copy of the state directory that has missed a replacement.
//!
//! The hosts' records say which nodes exist. They only identify the node on a host that the inventory lists, and never
//! make the run log in elsewhere.

use ticketing_node::config::Origin;

use super::{Freshness, missed_record, records};
use crate::goal::{Goal, Target};
use crate::plan::{Cluster, Hosts};
use crate::state::{Member, State};

/// A copy of `state` in which each slot has the recorded node that is on its listed host, and counts as placed. Returns
/// `None` if `state` is current, or the run needs it as it is. No step writes the result.
pub(in crate::plan) fn with_later_nodes(
    goal: &Goal,
    state: &State,
    hosts: &Hosts,
) -> Option<State> {
    if goal.deploys_secrets() {
        return None;
    }
    let placements = &missed_record(state, hosts)?.placements;
    let mut updated = state.clone();
    for node in &mut updated.slots {
        if let Some(Ok(facts)) = hosts.get(&Target::Node(node.slot))
            && let Some(origin) = facts.origin()
            && origin.cluster_id == node.origin.cluster_id
        {
            let found = Member::added(node.slot, origin);
            if placements.contains_key(&found.dir) {
                *node = found;
            }
        }
        if let Some(placement) = placements.get(&node.dir) {
            updated
                .files
                .insert(node.path("placed"), placement.to_string().into());
        }
    }
    Some(updated)
}

/// The host of the node that now has this slot, if a missed replacement has put it elsewhere than the inventory says.
pub(in crate::plan) fn unlisted_successor(cluster: &Cluster<'_>, slot: usize) -> Option<String> {
    if cluster.freshness != Freshness::Outdated {
        return None;
    }
    let listed = cluster.state.slots[slot].origin;
    // Any node that serves knows the members, and the successor may be the leader.
    let mut reports = cluster
        .hosts
        .keys()
        .filter_map(|&target| cluster.health.report(target));
    let members = &reports.find(|report| report.is_serving)?.peers;
    let voter = members.iter().find(|member| member.slot == Some(slot))?;
    if voter.id == listed.node_id {
        return None;
    }
    let successor = Member::added(
        slot,
        Origin {
            node_id: voter.id,
            ..listed
        },
    );
    let records = records(cluster.state, cluster.hosts);
    let placement = records
        .iter()
        .find_map(|record| record.placements.get(&successor.dir))?;
    let is_listed = placement.is_at(cluster.goal.login(Target::Node(slot)));
    (!is_listed).then(|| placement.host.clone())
}

/// Whether the inventory has missed a replacement too, so that the run cannot reach a member.
pub(in crate::plan) fn has_old_inventory(cluster: &Cluster<'_>) -> bool {
    (0..cluster.state.slots.len()).any(|slot| unlisted_successor(cluster, slot).is_some())
}
