//! The steps of a replacement after the new node has its slot.

use crate::goal::{Replacement, Target};
use crate::inventory::Node;
use crate::layout::{self, PREVIOUS, Service};
use crate::plan::install::{self, Install, Scope};
use crate::plan::{Cluster, Host, PlanBuilder, Refusal, binaries, clients, safety};
use crate::state::Member;
use crate::step::{Change, Step};

/// Puts the new `node` into the state directory, the inventory, the client directories and the other nodes' configs.
/// The clients' tokens come from the directory of `template_node`.
pub(super) fn spread_new_address(
    cluster: &Cluster<'_>,
    plan: &mut PlanBuilder<'_>,
    replacement: &Replacement,
    node: &Member,
    template_node: &Member,
) -> Result<(), Refusal> {
    let inventory = &cluster.goal.inventory;
    plan.save(format!("slot-{}.now", node.slot), format!("{}\n", node.dir));
    if replacement.before.text != inventory.text {
        plan.step_once(Step::SaveInventory);
    }
    clients::update(inventory, cluster.state, plan, template_node)?;
    // Once the state directory names the new node, `install_and_promote` gives the others its address.
    if cluster.state.slots[node.slot] == *node {
        return Ok(());
    }
    // The running nodes know the new address. Their configs need it for a restart of them all.
    plan.require_fresh_facts();
    install::update(
        cluster,
        plan,
        &Install::all(cluster, inventory),
        Scope::FilesOnly,
    )
}

/// Prepares the new `host` for a rollback, waits until it is healthy, retires the old node and updates the gateways.
pub(super) fn clean_up(cluster: &Cluster<'_>, plan: &mut PlanBuilder<'_>, host: Host<'_>) {
    link_previous_binary(cluster, plan, host);
    safety::reach_leader(cluster, plan);
    plan.gate(cluster.health.are_healthy(&[host]));
    if let Some(old) = old_host(cluster)
        && (old.is_enabled || old.is_active)
    {
        plan.change(old, Change::Retire);
    }
    for gateway in cluster.active_gateways() {
        update_addresses(cluster, plan, gateway);
    }
}

/// Gives the new host the others' previous binary, if there is a trusted copy. Otherwise it gets no such link, because
/// its own may be left from another cluster.
fn link_previous_binary(cluster: &Cluster<'_>, plan: &mut PlanBuilder<'_>, host: Host<'_>) {
    if let Some(previous) = binaries::previous_version(&cluster.active_nodes())
        && let Ok(changes) = binaries::link_changes(cluster, host, PREVIOUS, previous)
    {
        plan.changes(host, changes);
    } else if host.links.contains_key(PREVIOUS) {
        let path = PREVIOUS.to_owned();
        plan.change(host, Change::Remove { path });
    }
}

/// Writes the nodes' current addresses into the gateway's `client.toml`, for its next start.
fn update_addresses(cluster: &Cluster<'_>, plan: &mut PlanBuilder<'_>, gateway: Host<'_>) {
    if let Some(old_text) = &gateway.client_config
        && let Some(text) = layout::client_config(old_text, &cluster.goal.inventory, cluster.state)
    {
        let file = Service::GATEWAY.private_file("client.toml", text.as_bytes());
        if !file.is_on(&gateway) {
            plan.change(gateway, Change::Write(file));
        }
    }
}

/// The old host, if it is reachable and still has an earlier node of the slot. It may have the new one instead.
fn old_host<'a>(cluster: &Cluster<'a>) -> Option<Host<'a>> {
    let state = cluster.state;
    let host = cluster.host(Target::OldNode)?;
    let slot = host.index;
    let found = state.node_of(host.origin())?;
    let new = state
        .pending(slot)
        .map_or(&state.slots[slot], |pending| pending.node);
    (found.slot == slot && found != new).then_some(host)
}

/// Says how the old node was left, and what the operator has to update or do next.
pub(super) fn advise(cluster: &Cluster<'_>, plan: &mut PlanBuilder<'_>, replacement: &Replacement) {
    let inventory = &cluster.goal.inventory;
    let old_name = &replacement.old.login.host;
    if old_host(cluster).is_some() {
        plan.advise(format!(
            "{old_name}: the old node is stopped and disabled; its data directory can be removed"
        ));
    } else if cluster.host(Target::OldNode).is_none() {
        plan.advise(format!(
            "{old_name}: unreachable; if the old node comes back, it will exit with code 18"
        ));
    }
    let dir = inventory.state_dir.display();
    plan.advise(format!(
        "clients: each {dir}/client*/client.toml has the new list of addresses"
    ));
    if let Some(advice) = advice_on_scraping(&replacement.old, &inventory.nodes[replacement.slot]) {
        plan.advise(advice);
    }
    install::advise_restart(cluster, plan);
    for target in &cluster.skipped {
        if let Target::Node(slot) = target {
            plan.advise(format!(
                "next, replace slot {slot}, or run make deploy once its host is back"
            ));
        }
    }
}

/// The new address for Prometheus, unless the new node has the old one's host and admin address.
fn advice_on_scraping(old: &Node, new: &Node) -> Option<String> {
    if old.login.is_at(&new.login) && old.admin == new.admin {
        return None;
    }
    let mut admin = new.admin.clone();
    if admin.host.is_wildcard() {
        admin.host = new.peer.host.clone();
    }
    Some(match admin.host.is_loopback() {
        true => format!("Prometheus: only its own host can scrape the new node, at {admin}"),
        false => format!("Prometheus: scrape {admin} instead of {}", old.login.host),
    })
}
