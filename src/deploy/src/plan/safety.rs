//! The rules for stopping a node or a gateway. `health.rs` says whether one is serving, down or unknown.

use ticketing_core::address::Address;
use ticketing_node::admin::health::Severity;

use super::cluster::targets_of;
use super::health::{Health, Status, is_unhealthy};
use super::serial::old_copy;
use super::{
    Cluster, Gate, Host, MAJORITY_DOWN, PlanBuilder, block, has_no_majority, require_none,
};
use crate::bug;
use crate::facts::Role;
use crate::goal::{Operation, Target};
use crate::step::{Admin, Change};

/// May this node stop?
pub(super) fn may_stop(cluster: &Cluster<'_>, node: Host<'_>) -> Gate {
    let Cluster { goal, health, .. } = cluster;
    let is_replaced = matches!(goal.operation, Operation::Replace(_));
    let refusal = |reason| format!("{node} was not restarted because {reason}");
    let timeout = goal.healthy_timeout;

    // A node with damaged files still serves, and may repair them. Once stopped, it is lost.
    if !is_replaced {
        let damage = health.reported_problems(node.index, &[node.target], |problem| {
            problem.severity == Severity::Unrestartable
        });
        require_none(damage, timeout, refusal("it would not start again"))?;
    }

    let own_problems = health.reasons_not_healthy(&[node.target]);
    match health.status(node.target) {
        // No majority depends on it, and its restart may be the repair.
        Status::Down(_) => return Ok(()),
        Status::Unknown(_) => {
            let reason = "it may be serving; if a node above hangs, stop it with systemctl";
            return block(own_problems, timeout, refusal(reason));
        }
        Status::Serving => {}
    }

    // There must be a leader, and the other nodes must be healthy. A repair, which replaces this
    // node or restarts an unhealthy one, requires only that no other node is unknown.
    let mut others = targets_of(&cluster.active_nodes());
    others.retain(|&other| other != node.target);
    if is_replaced || !own_problems.is_empty() {
        others.retain(|&other| matches!(health.status(other), Status::Unknown(_)));
    }
    let reason = "another node is unhealthy, or its health is unknown";
    require_none(
        health.reasons_not_healthy(&others),
        timeout,
        refusal(reason),
    )?;

    // A rollback accepts about one second without a majority, because a bad binary is worse.
    if matches!(goal.operation, Operation::Rollback) {
        return Ok(());
    }
    can_spare(health, node.index, &refusal("the majority needs it"))
}

/// Does the leader say that it can commit without this slot? `refusal` starts the error.
pub(super) fn can_spare(health: &Health<'_>, slot: usize, refusal: &str) -> Gate {
    let timeout = health.goal.majority_timeout;
    let other_slots = (0..health.goal.inventory.nodes.len()).filter(|&other| other != slot);
    let Some(leader) = health.leader() else {
        let problems = health.reasons_not_healthy(&Vec::from_iter(other_slots.map(Target::Node)));
        let conclusion = match has_no_majority(health.hosts) {
            true => format!("{refusal}; see {MAJORITY_DOWN}"),
            false => format!("only the leader knows whether the majority needs slot {slot}"),
        };
        return block(problems, timeout, conclusion);
    };
    if leader.report.spare_slots.contains(&slot) || bug::IgnoresMajority.injected() {
        return Ok(());
    }
    let mut problems = vec![format!("the leader cannot commit without slot {slot}:")];
    for other in other_slots {
        problems.extend(health.reported_problems(other, &[leader.host.target], is_unhealthy));
    }
    let conclusion = format!("{refusal}; repair or replace the nodes above first");
    block(problems, timeout, conclusion)
}

/// The rules above need the leader's report. If the leader may be a node that this run cannot query and does without,
/// this moves leadership to a follower that it can query.
pub(super) fn reach_leader(cluster: &Cluster<'_>, plan: &mut PlanBuilder<'_>) {
    plan.require_fresh_facts();
    let health = &cluster.health;
    if health.leader().is_some() {
        return;
    }
    let is_left_out = |node: &Target| *node == Target::OldNode || cluster.host(*node).is_none();
    if !health.hidden_nodes().iter().any(is_left_out) && !old_copy::has_old_inventory(cluster) {
        return;
    }
    let is_follower = |node: &Host<'_>| {
        health
            .report(node.target)
            .is_some_and(|report| report.role == Role::Follower)
    };
    if let Some(follower) = cluster.active_nodes().into_iter().find(is_follower) {
        let slot = follower.index;
        plan.change(follower, Change::Admin(Admin::TransferTo { slot }));
    }
}

/// May this gateway stop? For each of its listeners that has [spares], one of them must be ready.
pub(super) fn may_stop_gateway(
    cluster: &Cluster<'_>,
    plan: &mut PlanBuilder<'_>,
    gateway: Host<'_>,
) -> Gate {
    let Cluster { goal, health, .. } = cluster;
    if matches!(goal.operation, Operation::Rollback) {
        return Ok(());
    }
    let refusal = |reason| format!("{gateway} was not changed because {reason}");
    let timeout = goal.majority_timeout;
    match health.status(gateway.target) {
        Status::Down(_) => return Ok(()),
        Status::Unknown(_) => {
            let reason =
                "it may be serving; if it hangs, run systemctl stop ticketing-gateway on its host";
            return block(
                health.reasons_not_serving(&[gateway.target]),
                timeout,
                refusal(reason),
            );
        }
        Status::Serving => {}
    }
    for flag in ["--listen", "--rooms-listen"] {
        let spares = spares(cluster, gateway.index, flag);
        let unready = health.reasons_not_serving(&spares);
        if !spares.is_empty() && unready.len() == spares.len() {
            let reason = "no other gateway would serve its callers; repair those above, or remove them from the \
                          inventory";
            return block(unready, timeout, refusal(reason));
        }
    }
    if gateway.flag("--rooms-listen").is_some()
        && spares(cluster, gateway.index, "--rooms-listen").is_empty()
    {
        plan.warn(format!(
            "warning: any visitors of {gateway} get 503 while it restarts; give each proxy two gateways whose rooms= \
             is not on loopback, or set rooms=off"
        ));
    }
    Ok(())
}

/// The gateways to which the callers of one listener of the gateway at `index` can fail over. They have the same
/// credential, and neither side listens only on loopback. `flag` names the listener.
fn spares(cluster: &Cluster<'_>, index: usize, flag: &str) -> Vec<Target> {
    let lines = &cluster.goal.inventory.gateways;
    let is_shared = |index: usize| {
        let address = gateway_address(cluster, index, flag);
        address.is_some_and(|address| !address.host.is_loopback())
    };
    if !is_shared(index) {
        return Vec::new();
    }
    let mut others = Vec::from_iter((0..lines.len()).filter(|&other| other != index));
    others.retain(|&other| lines[other].credential == lines[index].credential && is_shared(other));
    others.into_iter().map(Target::Gateway).collect()
}

/// The address of a gateway's listener. Until its restart, a running gateway may have another than the inventory.
fn gateway_address(cluster: &Cluster<'_>, index: usize, flag: &str) -> Option<Address> {
    let line = &cluster.goal.inventory.gateways[index];
    match cluster.host(Target::Gateway(index)) {
        Some(host) if host.process.is_some() => host.flag(flag)?.parse().ok(),
        _ if flag == "--listen" => Some(line.listen.clone()),
        _ => line.rooms.clone(),
    }
}
