//! Checks that the inventory lists the hosts where the nodes are. Otherwise every later message would blame the wrong
//! thing.

use crate::bug;
use crate::goal::{Goal, Operation, Target};
use crate::plan::serial::Freshness;
use crate::plan::{Cluster, Host, PlanBuilder, Refusal};
use crate::state::{Member, Placement, State};

/// Each `name` is a target's, and each `placed` is the host to which the slot's node was deployed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WrongHost {
    #[error(
        "{name}: the host already has the node of slot {slot}; list the hosts in slot order, one node per host"
    )]
    OtherSlot { name: String, slot: usize },
    #[error("{name} and {other_name} are on the same host")]
    SameMachine { name: String, other_name: String },
    #[error("{name}: {error}\n{name}: the slot's node was deployed to {placed}; check the edit")]
    Unreachable {
        name: String,
        error: String,
        placed: String,
    },
    #[error(
        "{name}: the slot's node was deployed to {placed}, and no listed host has started a node; restore the line. If \
         the cluster never ran, you can instead start over: delete the state directory here and /etc/ticketing on each \
         host"
    )]
    NeverStarted { name: String, placed: String },
    #[error(
        "{name}: the slot's node was deployed to {placed}, and this host does not have it; an edit cannot move a node, \
         so restore the line, and use make replace-node SLOT={slot} HOST=..."
    )]
    Moved {
        name: String,
        placed: String,
        slot: usize,
    },
}

/// Refuses an inventory with another number of nodes than the cluster, and a command that needs a cluster without one.
pub(in crate::plan) fn check_cluster_size(goal: &Goal, state: &State) -> Result<(), Refusal> {
    let listed = goal.inventory.nodes.len();
    let needs_cluster = !matches!(goal.operation, Operation::Deploy { .. } | Operation::Status);
    match state.slots.len() {
        0 if needs_cluster => Err(Refusal::NoCluster(goal.inventory.state_dir.clone())),
        0 => Ok(()),
        size if size == listed => Ok(()),
        size => Err(Refusal::ClusterSize { listed, size }),
    }
}

/// Refuses a host that is listed for the wrong slot, in place of the slot's real host, or twice.
pub(in crate::plan) fn check_hosts(
    cluster: &Cluster<'_>,
    plan: &mut PlanBuilder<'_>,
) -> Result<(), Refusal> {
    let mut problems = Vec::new();
    for node in &cluster.state.slots {
        // An old copy does not know where the nodes are now, and its run installs none.
        let is_expected_in_place = cluster.goal.replaced_slot() != Some(node.slot)
            && cluster.freshness != Freshness::Outdated;
        if let Some(problem) = node_of_other_slot(cluster, node.slot) {
            problems.push(problem);
        } else if is_expected_in_place {
            warn_of_unfinished_replacement(cluster, plan, node.slot);
            problems.extend(node_elsewhere(cluster, node));
        }
    }
    problems.extend(shared_machines(&cluster.active_nodes()));
    problems.extend(shared_machines(&cluster.active_gateways()));
    Refusal::if_any(problems.into_iter().map(Refusal::from).collect())
}

/// The problem if the slot's listed host has the current node of another slot.
fn node_of_other_slot(cluster: &Cluster<'_>, slot: usize) -> Option<WrongHost> {
    let host = cluster.host(Target::Node(slot))?;
    let current = cluster
        .state
        .slots
        .iter()
        .find(|node| Some(node.origin) == host.origin());
    // The state directory may not know of a voter, after an interrupted replacement or a restore.
    let found_slot = cluster
        .health
        .voting_slot(host)
        .or(current.map(|node| node.slot))?;
    (found_slot != slot).then(|| WrongHost::OtherSlot {
        name: host.to_string(),
        slot: found_slot,
    })
}

fn warn_of_unfinished_replacement(cluster: &Cluster<'_>, plan: &mut PlanBuilder<'_>, slot: usize) {
    if let Some(pending) = cluster.state.pending(slot) {
        plan.warn(format!(
            "warning: the replacement of slot {slot} is unfinished; to resume it, run {} SLOT={slot} HOST={}",
            cluster.goal.make("replace-node"),
            pending.host
        ));
    }
}

/// The problem if the node was deployed to another host than the listed one, and the listed one does not have it.
fn node_elsewhere(cluster: &Cluster<'_>, node: &Member) -> Option<WrongHost> {
    let slot = node.slot;
    let target = Target::Node(slot);
    let placement = cluster.state.placement(&node.dir)?;
    if placement.is_at(cluster.goal.login(target)) || bug::IgnoresPlacement.injected() {
        return None;
    }
    // The host may only have got a new name.
    if cluster
        .host(target)
        .is_some_and(|host| may_have_node(cluster.state, host, node))
    {
        return None;
    }
    let name = cluster.goal.name(target);
    let placed = describe(&placement);
    Some(match &cluster.hosts[&target] {
        Err(error) => {
            let error = error.to_string();
            WrongHost::Unreachable {
                name,
                error,
                placed,
            }
        }
        Ok(_) if has_never_started(&cluster.active_nodes()) => {
            WrongHost::NeverStarted { name, placed }
        }
        Ok(_) => WrongHost::Moved { name, placed, slot },
    })
}

/// Whether the host has this node, or a node of the same cluster that a restored state directory does not know.
fn may_have_node(state: &State, host: Host<'_>, node: &Member) -> bool {
    let is_own_cluster = host
        .origin()
        .is_some_and(|found| found.cluster_id == node.origin.cluster_id);
    is_own_cluster
        && state
            .node_of(host.origin())
            .is_none_or(|known| known == node)
}

/// Whether a first deployment has reached these hosts, but has started no node.
fn has_never_started(nodes: &[Host<'_>]) -> bool {
    nodes.iter().any(|host| host.record.is_some())
        && nodes.iter().all(|host| host.started.is_none())
}

/// The host, with its port if the inventory named an unusual one.
fn describe(placement: &Placement) -> String {
    match placement.login().unusual_port() {
        Some(port) => format!("{} (port {port})", placement.host),
        None => placement.host.clone(),
    }
}

/// A problem for each host that is the same machine as an earlier one, under another name.
fn shared_machines(hosts: &[Host<'_>]) -> Vec<WrongHost> {
    let mut problems = Vec::new();
    for (index, host) in hosts.iter().enumerate() {
        if let Some(earlier) = hosts[..index]
            .iter()
            .find(|earlier| earlier.machine.id == host.machine.id)
        {
            problems.push(WrongHost::SameMachine {
                name: host.to_string(),
                other_name: earlier.to_string(),
            });
        }
    }
    problems
}
