//! `make replace-node`: gives a slot to a new node, on the same or another host, without an outage.
//!
//! The new node is created in the state directory, installed and started. It joins as a learner, and takes the slot
//! once it has caught up. The file `slot-K.next` lets an interrupted run resume with the same node.

mod finish;
mod membership;
mod new_node;

use std::slice;

use super::install::{self, Install, Scope};
use super::preflight::{edits, endpoints, requirements};
use super::{Cluster, Host, PlanBuilder, Refusal, binaries, gateways, require_none, serial};
use crate::goal::{Replacement, Target};
use crate::state::Member;
use crate::step::{Check, Edit, Step};

/// Each phase needs the results of the one before, so the plan ends with the first that has steps.
pub(super) fn plan(
    cluster: &Cluster<'_>,
    plan: &mut PlanBuilder<'_>,
    replacement: &Replacement,
) -> Result<(), Refusal> {
    let slot = replacement.slot;
    let host = cluster
        .host(Target::Node(slot))
        .expect("an unreachable new host is refused");
    if cluster.progress.done.contains(&last_step(slot)) {
        finish::advise(cluster, plan, replacement);
        return Ok(());
    }
    let Some(version) = chosen_binary(&cluster.progress.done) else {
        return choose_binary(cluster, plan, slot);
    };
    requirements::check_single_nodes(cluster, plan, host);
    if plan.has_steps() {
        return Ok(());
    }
    let others = Vec::from_iter(cluster.state.slots.iter().filter(|node| node.slot != slot));
    check(cluster, plan, host, &others)?;
    // The new node and the clients get their secrets from the directory of this node.
    let template_node = others[0];
    let Some(node) = new_node::find_or_create(cluster, plan, replacement, template_node)? else {
        return Ok(());
    };
    new_node::update_secrets(cluster, plan, node, host, template_node);
    if plan.has_steps() {
        return Ok(());
    }
    let new = Install::new(cluster, &cluster.goal.inventory, node, host);
    install_and_promote(cluster, plan, replacement, &new, version)?;
    finish::spread_new_address(cluster, plan, replacement, node, template_node)?;
    finish::clean_up(cluster, plan, host);
    plan.step(last_step(slot));
    Ok(())
}

/// Whether the new node already serves in its slot, and so counts toward the majority. False in other operations.
pub(super) fn is_promoted(cluster: &Cluster<'_>) -> bool {
    let Some(slot) = cluster.goal.replaced_slot() else {
        return false;
    };
    if cluster.progress.done.contains(&last_step(slot)) {
        return true;
    }
    let (Some(host), Some(pending)) = (
        cluster.host(Target::Node(slot)),
        cluster.state.pending(slot),
    ) else {
        return false;
    };
    host.runs(pending.node)
        && cluster.health.is_serving(host)
        && cluster.health.voting_slot(host) == Some(slot)
}

/// The version that this run has fetched to this machine, if it has yet.
fn chosen_binary(done: &[Step]) -> Option<&str> {
    done.iter().find_map(|step| match step {
        Step::Check {
            check: Check::UseBinary { version, .. },
            ..
        } => Some(version.as_str()),
        _ => None,
    })
}

/// Plans to fetch the binary of the first serving node for which there is a trusted source. The others' may be broken.
fn choose_binary(
    cluster: &Cluster<'_>,
    plan: &mut PlanBuilder<'_>,
    slot: usize,
) -> Result<(), Refusal> {
    let mut last_refusal = None;
    for host in cluster.active_nodes() {
        let is_serving = host.report().is_some_and(|report| report.is_serving);
        let Some(version) = host.running_version().filter(|_| is_serving) else {
            continue;
        };
        match use_binary(cluster, version) {
            Ok(check) => {
                plan.check(host, check);
                return Ok(());
            }
            Err(refusal) => last_refusal = Some(refusal),
        }
    }
    if let Some(refusal) = last_refusal {
        return Err(refusal);
    }
    membership::await_majority(cluster, plan, slot);
    let problems = vec!["no other node is known to serve with an installed binary".into()];
    let conclusion = "there is no binary for the new node";
    plan.gate(require_none(
        problems,
        cluster.goal.majority_timeout,
        conclusion,
    ));
    Ok(())
}

/// The step that fetches a version that a node runs. Refuses if the operator has named another, or none is trusted.
fn use_binary(cluster: &Cluster<'_>, version: &str) -> Result<Check, Refusal> {
    match binaries::named_version(cluster.goal) {
        Some(named) if named != version => Err(Refusal::NotTheRunningBinary {
            named: named.to_owned(),
            running: version.to_owned(),
        }),
        _ => Ok(Check::UseBinary {
            version: version.to_owned(),
            source: binaries::source(cluster, version)?,
        }),
    }
}

/// Runs a deployment's checks on the new `host`, the inventory and the secrets of the `others`, the nodes that stay.
fn check(
    cluster: &Cluster<'_>,
    plan: &mut PlanBuilder<'_>,
    host: Host<'_>,
    others: &[&Member],
) -> Result<(), Refusal> {
    let mut refusals = requirements::unmet(cluster, &[host]);
    refusals.extend(edits::unsafe_edits(cluster));
    Refusal::if_any(refusals)?;
    endpoints::require_consent(cluster, plan)?;
    serial::revoked::refuse_revived_tokens(cluster.goal, cluster.state)?;
    install::check_same_tokens(cluster.state, others)?;
    gateways::secrets::check_gateways_can_connect(cluster, others[0])
}

/// Installs and starts the `new` node with `version`, and gives it the slot. It gets the state directory's secrets, so
/// the other nodes first get any that they lack.
fn install_and_promote(
    cluster: &Cluster<'_>,
    plan: &mut PlanBuilder<'_>,
    replacement: &Replacement,
    new: &Install<'_>,
    version: &str,
) -> Result<(), Refusal> {
    // This is true only in the plans after the promotion, which merely complete the files.
    let state_names_new_node = cluster.state.slots[replacement.slot] == *new.node;
    // The others' configs name the old node until it has lost the slot.
    let others = match state_names_new_node {
        true => Install::all(cluster, &cluster.goal.inventory),
        false => Install::all(cluster, &replacement.before),
    };
    for install in others.iter().chain([new]) {
        install::check_files(plan, install);
    }
    for install in others.iter().chain([new]) {
        install::check_on_host(cluster, plan, install)?;
    }
    if !state_names_new_node {
        membership::await_majority(cluster, plan, replacement.slot);
    }
    binaries::record_checksum(cluster.goal, plan, version);
    install::place(cluster, plan, new);
    plan.require_fresh_facts();
    match state_names_new_node {
        true => serial::record::spread_last_serial(cluster, plan),
        false => serial::record::record_new_serial(cluster, plan),
    }
    install::update(cluster, plan, &others, Scope::FilesOnly)?;
    membership::make_way(cluster, plan, new.node, new.host);
    install::update(
        cluster,
        plan,
        slice::from_ref(new),
        Scope::Everything { version },
    )?;
    install::start(cluster, plan, slice::from_ref(new), version);
    if !state_names_new_node {
        membership::promote(cluster, plan, new.node, new.host);
    }
    Ok(())
}

/// Deletes the note of the unfinished replacement.
fn last_step(slot: usize) -> Step {
    let path = format!("slot-{slot}.next");
    Step::Edit(Edit::Delete { path })
}
