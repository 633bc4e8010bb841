//! Takes a slot from the old node, and gives it to the new one.

use super::is_promoted;
use crate::facts::Peer;
use crate::plan::health::Health;
use crate::plan::{Cluster, Host, PlanBuilder, require_none, safety};
use crate::state::Member;
use crate::step::{Admin, Change};

/// Waits until the leader can commit without the slot, unless the new node already serves in it.
pub(super) fn await_majority(cluster: &Cluster<'_>, plan: &mut PlanBuilder<'_>, slot: usize) {
    safety::reach_leader(cluster, plan);
    if !is_promoted(cluster) {
        let refusal = format!("no majority would be left without slot {slot}");
        plan.gate(safety::can_spare(&cluster.health, slot, &refusal));
    }
}

/// Moves leadership off the old node, and stops any earlier node on the host of the new `node`. A drained node stays
/// drained, so this follows all checks that can refuse the replacement.
pub(super) fn make_way(
    cluster: &Cluster<'_>,
    plan: &mut PlanBuilder<'_>,
    node: &Member,
    host: Host<'_>,
) {
    let has_earlier_node = |host: Host<'_>| host.live_origin() != Some(node.origin);
    plan.require_fresh_facts();
    if let Some(leader) = cluster.health.leader()
        && leader.host.index == node.slot
        && has_earlier_node(leader.host)
    {
        await_majority(cluster, plan, node.slot);
        plan.change(leader.host, Change::Admin(Admin::Drain));
    }
    // A node without its data keeps restarting, and would start on the new node's partial files.
    if host.is_active && has_earlier_node(host) {
        plan.gate(safety::may_stop(cluster, host));
        plan.change(host, Change::Stop);
    }
    plan.require_fresh_facts();
}

/// Once the new `node` runs on `host`, adds it as a learner and gives it its slot.
pub(super) fn promote(
    cluster: &Cluster<'_>,
    plan: &mut PlanBuilder<'_>,
    node: &Member,
    host: Host<'_>,
) {
    let health = &cluster.health;
    let slot = node.slot;
    let id = node.origin.node_id;
    let promotion = Change::Admin(Admin::Promote { id, slot });
    if cluster
        .progress
        .done
        .iter()
        .any(|step| step.as_change() == Some(&promotion))
    {
        return;
    }
    if health.report(host.target).is_none() {
        let conclusion = "the new node did not start; see journalctl -u ticketing on its host";
        plan.gate(require_none(
            health.reasons_not_healthy(&[host.target]),
            cluster.goal.healthy_timeout,
            conclusion,
        ));
    }
    await_majority(cluster, plan, slot);
    // Any node relays the commands to the leader.
    let serving = cluster
        .active_nodes()
        .into_iter()
        .find(|&other| health.is_serving(other));
    let relay = serving.unwrap_or(host);
    remove_abandoned_learners(cluster, plan, node, relay);
    if membership_of(health, node).is_none() {
        let peer_address = cluster.goal.inventory.nodes[slot].peer.clone();
        plan.change(relay, Change::Admin(Admin::AddLearner { id, peer_address }));
        plan.require_fresh_facts();
    }
    plan.change(relay, promotion);
}

/// Removes the learners that earlier replacements of the new node's slot have left, because their number is limited.
fn remove_abandoned_learners(
    cluster: &Cluster<'_>,
    plan: &mut PlanBuilder<'_>,
    new: &Member,
    relay: Host<'_>,
) {
    let new_login = &cluster.goal.inventory.nodes[new.slot].login;
    for other in &cluster.state.nodes {
        let is_learner =
            membership_of(&cluster.health, other).is_some_and(|peer| peer.slot.is_none());
        if other == new || other.slot != new.slot || !is_learner {
            continue;
        }
        if let Some(placement) = cluster.state.placement(&other.dir)
            && !placement.is_at(new_login)
        {
            let host = placement.host;
            plan.warn(format!(
                "warning: {host} has an abandoned node with the cluster's secrets; erase it"
            ));
        }
        let id = other.origin.node_id;
        plan.change(relay, Change::Admin(Admin::RemoveLearner { id }));
    }
}

/// The node as the leader sees it. `None` if it is no member, or the leader is unknown.
fn membership_of<'a>(health: &Health<'a>, node: &Member) -> Option<&'a Peer> {
    health.leader()?.report.peer(node.origin.node_id)
}
