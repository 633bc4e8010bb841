//! Decides which hosts a run does without.

use super::serial::old_copy;
use super::{Cluster, Host, PlanBuilder, Refusal, data, gateways, replace};
use crate::goal::{Operation, Target};

/// Why a run fails although it has done all that it could.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Incomplete {
    #[error(
        "incomplete: skipped {targets}, which keeps its files and tokens. Once the host is back, rerun the command. If \
         it is lost, use make replace-node for a node, or delete the line of a gateway"
    )]
    Skipped { targets: String },
    #[error(
        "incomplete: the inventory lists a host whose node was replaced; update it as above, and rerun the command"
    )]
    OldInventory,
}

/// Skips the targets that are unreachable or lost, and those that are not installed unless this run installs them.
/// Refuses if it has to install an unreachable one, or if no majority of the nodes remains.
pub(super) fn skip_failed_hosts(
    cluster: &mut Cluster<'_>,
    plan: &mut PlanBuilder<'_>,
) -> Result<(), Refusal> {
    let goal = cluster.goal;
    let mut refusals = Vec::new();
    for (&target, facts) in cluster.hosts {
        if let Some(reason) = reason_to_skip(cluster, target) {
            plan.warn(format!("{} is skipped: {reason}", goal.name(target)));
            cluster.skipped.insert(target);
        } else if let Err(error) = facts
            && target != Target::OldNode
        {
            refusals.push(Refusal::on(
                goal.name(target),
                Refusal::Unreachable(error.clone()),
            ));
        }
    }
    Refusal::if_any(refusals)?;
    require_majority(cluster)?;

    let is_repair = matches!(goal.operation, Operation::Rollback | Operation::Replace(_));
    if old_copy::has_old_inventory(cluster) {
        plan.fail_at_end(Incomplete::OldInventory);
    } else if !cluster.skipped.is_empty() && !is_repair {
        let targets = describe_skipped(cluster);
        plan.fail_at_end(Incomplete::Skipped { targets });
    }
    Ok(())
}

/// Returns `None` for a target that works, and for one that the run has to install and so cannot do without.
fn reason_to_skip(cluster: &Cluster<'_>, target: Target) -> Option<String> {
    if target == Target::OldNode {
        return None;
    }
    if let Some(reason) = permanent_failure(cluster, target) {
        return Some(reason);
    }
    if must_install(cluster, target) {
        return None;
    }
    if let Err(error) = &cluster.hosts[&target] {
        return Some(error.to_string());
    }
    let can_install = matches!(cluster.goal.operation, Operation::Deploy { .. });
    if can_install || is_installed(cluster, cluster.host(target)?) {
        return None;
    }
    Some("it is not installed; run make deploy".to_owned())
}

/// Why the target can never run again: a deployed node's data is lost, or a gateway's credential is revoked.
fn permanent_failure(cluster: &Cluster<'_>, target: Target) -> Option<String> {
    match target {
        Target::Node(slot) if Some(slot) != cluster.goal.replaced_slot() => {
            let node = cluster.state.slots.get(slot)?;
            let loss = data::loss(cluster, node).filter(|_| cluster.state.is_placed(&node.dir))?;
            Some(loss.to_string())
        }
        Target::Gateway(index) => {
            gateways::revocation(cluster, &cluster.goal.inventory.gateways[index])
        }
        _ => None,
    }
}

/// Whether the target is the new node of a replacement, or this is a deployment and no earlier one has installed it.
fn must_install(cluster: &Cluster<'_>, target: Target) -> bool {
    let Cluster { goal, state, .. } = cluster;
    let is_deployment = matches!(goal.operation, Operation::Deploy { .. });
    match target {
        Target::Node(slot) if Some(slot) == goal.replaced_slot() => true,
        Target::Node(slot) => {
            is_deployment
                && state
                    .slots
                    .get(slot)
                    .is_none_or(|node| !state.is_placed(&node.dir))
        }
        Target::Gateway(index) => {
            is_deployment && !state.is_placed(&goal.inventory.gateways[index].dir())
        }
        Target::OldNode => false,
    }
}

/// Whether the host has something to restart: this cluster's gateway or its slot's node, with its unit.
pub(super) fn is_installed(cluster: &Cluster<'_>, host: Host<'_>) -> bool {
    let is_own =
        gateways::is_own(cluster.state, host) == Some(true) || data::has_slots_data(cluster, host);
    is_own && host.files.contains_key(&host.target.service().unit_path())
}

/// Two majorities share a host, whose lock and serial then keep two operators apart.
fn require_majority(cluster: &Cluster<'_>) -> Result<(), Refusal> {
    let usable = cluster.active_nodes().len() + usize::from(replace::is_promoted(cluster));
    if 2 * usable > cluster.goal.inventory.nodes.len() {
        return Ok(());
    }
    Err(match cluster.goal.replaced_slot() {
        Some(slot) => Refusal::NoMajorityWithout { slot },
        None => Refusal::NoMajority,
    })
}

/// Lists the skipped targets, as in `slot 1, gateway a`.
fn describe_skipped(cluster: &Cluster<'_>) -> String {
    let names = cluster.skipped.iter().map(|&target| match target {
        Target::Node(slot) => format!("slot {slot}"),
        _ => cluster.goal.name(target),
    });
    Vec::from_iter(names).join(", ")
}
