//! `make deploy`: installs a cluster, or brings its hosts' files up to date. It never stops a node.

use std::collections::BTreeSet;

use super::install::{self, Install, Scope};
use super::preflight::{edits, endpoints, requirements};
use super::{
    Cluster, Host, PlanBuilder, Refusal, binaries, certificates, clients, gateways, safety, serial,
};
use crate::step::{Edit, Step};

/// `version` is the operator's binary. Each phase needs the results of the one before, so the plan ends with the first
/// that has steps.
pub(super) fn plan(
    cluster: &Cluster<'_>,
    plan: &mut PlanBuilder<'_>,
    version: &str,
) -> Result<(), Refusal> {
    for host in cluster.active_nodes() {
        requirements::check_single_nodes(cluster, plan, host);
    }
    if plan.has_steps() {
        return Ok(());
    }
    let mut refusals = requirements::unmet(cluster, &cluster.active_hosts());
    refusals.extend(edits::unsafe_edits(cluster));
    Refusal::if_any(refusals)?;
    complete_state_dir(cluster, plan)?;
    if plan.has_steps() {
        return Ok(());
    }
    install_on_hosts(cluster, plan, version)?;
    advise(cluster, plan, version);
    Ok(())
}

/// Creates the cluster, or checks the state directory and adds the certificates, client files and credentials that the
/// inventory needs. No host is changed.
fn complete_state_dir(cluster: &Cluster<'_>, plan: &mut PlanBuilder<'_>) -> Result<(), Refusal> {
    let Cluster { goal, state, .. } = cluster;
    if state.slots.is_empty() {
        plan.edit(Edit::CreateCluster);
        return Ok(());
    }
    endpoints::require_consent(cluster, plan)?;
    serial::revoked::refuse_revived_tokens(goal, state)?;
    install::check_same_tokens(state, &Vec::from_iter(&state.slots))?;
    for host in cluster.active_nodes() {
        certificates::certify_node(cluster, plan, &state.slots[host.index], host);
    }
    clients::update(&goal.inventory, state, plan, &state.slots[0])?;
    if plan.has_steps() {
        return Ok(());
    }
    gateways::secrets::prepare(cluster, plan)
}

/// Checks all files, installs and starts the nodes and then the gateways, and waits until they are healthy.
fn install_on_hosts(
    cluster: &Cluster<'_>,
    plan: &mut PlanBuilder<'_>,
    version: &str,
) -> Result<(), Refusal> {
    let installs = Install::all(cluster, &cluster.goal.inventory);
    for install in &installs {
        install::check_files(plan, install);
    }
    gateways::install::check_files(cluster, plan);
    for install in &installs {
        install::check_on_host(cluster, plan, install)?;
    }
    binaries::record_checksum(cluster.goal, plan, version);
    for install in &installs {
        install::place(cluster, plan, install);
    }
    plan.require_fresh_facts();

    let node_version = binaries::cluster_version(cluster).unwrap_or(version);
    install::update(
        cluster,
        plan,
        &installs,
        Scope::Everything {
            version: node_version,
        },
    )?;
    install::start(cluster, plan, &installs, node_version);
    safety::reach_leader(cluster, plan);
    gateways::install::update(cluster, plan, installs[0].host.version().unwrap_or(version))?;
    serial::record::spread_last_serial(cluster, plan);
    plan.gate(cluster.health.are_healthy(&cluster.active_hosts()));
    Ok(())
}

/// Says where the clients' files are, and which other commands are due. `version` is the operator's binary.
fn advise(cluster: &Cluster<'_>, plan: &mut PlanBuilder<'_>, version: &str) {
    let inventory = &cluster.goal.inventory;
    let dir = inventory.state_dir.display();
    if cluster.progress.done.iter().any(Step::is_lasting) {
        plan.advise(format!("clients: {dir}/client/client.toml"));
        if !inventory.gateways.is_empty() {
            plan.advise(format!(
                "callers of a gateway: {dir}/client-CREDENTIAL/bearer.token, and its ca.pem for HTTPS"
            ));
        }
    }
    if let Some(advice) = clients::advice_on_missing_ca(inventory, cluster.state) {
        plan.advise(advice);
    }
    install::advise_restart(cluster, plan);
    let versions =
        BTreeSet::from_iter(cluster.active_hosts().into_iter().filter_map(Host::version));
    if versions.len() > 1 {
        plan.advise("the hosts have different binaries; run make upgrade or make rollback".into());
    } else if !versions.contains(version) {
        plan.advise(format!(
            "{version} was not installed; only make upgrade changes the binary"
        ));
    }
}
