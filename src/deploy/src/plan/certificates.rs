//! Issues certificates from the cluster's CA in the state directory. No step here changes a host.

use std::collections::BTreeSet;

use ticketing_core::address;

use super::{Cluster, Host, PlanBuilder, Refusal};
use crate::inventory::{Gateway, Inventory};
use crate::state::{Member, State};
use crate::step::Edit;

/// The name that the shipped proxy configs expect in every gateway's certificate.
const GATEWAY_SERVER_NAME: &str = "gateway.internal";

/// Issues a node's certificate if that lacks one of its addresses. Until its restart, it needs the old ones too.
pub(super) fn certify_node(
    cluster: &Cluster<'_>,
    plan: &mut PlanBuilder<'_>,
    node: &Member,
    host: Host<'_>,
) {
    if !cluster.goal.inventory.uses_cluster_ca() {
        return;
    }
    let listeners = cluster.goal.listeners(host.target);
    let mut names = BTreeSet::from_iter(
        listeners
            .iter()
            .map(|listener| listener.address.host.clone()),
    );
    if host.runs(node)
        && let Some(live) = host.live_config()
    {
        // The host must not be able to order a certificate for a name of its choice.
        let certified = certified_names(cluster.state, &node.dir);
        for address in [&live.client, &live.peer, &live.admin]
            .into_iter()
            .flatten()
        {
            if certified.contains(&address.host) {
                names.insert(address.host.clone());
            }
        }
    }
    certify(cluster.state, plan, &node.dir, names);
}

/// Issues a gateway's certificate if it needs one, unless the operator has supplied it.
pub(super) fn certify_gateway(
    inventory: &Inventory,
    state: &State,
    plan: &mut PlanBuilder<'_>,
    gateway: &Gateway,
) -> Result<(), Refusal> {
    let dir = gateway.dir();
    // The operator's own certificate has no list of hosts.
    let has_own =
        state.has(&format!("{dir}/gateway.pem")) && !state.has(&format!("{dir}/certified-hosts"));
    if inventory.is_cleartext || has_own {
        return Ok(());
    }
    let host = &gateway.login.host;
    if !inventory.uses_cluster_ca() {
        let host = host.clone();
        return Err(Refusal::NoGatewayCertificate { host, dir });
    }
    let mut names =
        BTreeSet::from_iter([GATEWAY_SERVER_NAME, host].into_iter().flat_map(str::parse));
    names.extend(
        gateway
            .listeners()
            .iter()
            .map(|listener| listener.address.host.clone()),
    );
    certify(state, plan, &dir, names);
    Ok(())
}

/// Issues a certificate for `names` in the subdirectory `dir`, unless that has one which covers them all.
fn certify(
    state: &State,
    plan: &mut PlanBuilder<'_>,
    dir: &str,
    mut names: BTreeSet<address::Host>,
) {
    names.retain(|name| !name.is_wildcard());
    let has_certificate =
        state.has(&format!("{dir}/node.pem")) || state.has(&format!("{dir}/gateway.pem"));
    if !has_certificate || !names.is_subset(&certified_names(state, dir)) {
        plan.edit(Edit::Certify {
            dir: dir.to_owned(),
            hosts: Vec::from_iter(names),
        });
    }
}

/// The names and addresses for which the certificate in the subdirectory `dir` was issued.
fn certified_names(state: &State, dir: &str) -> BTreeSet<address::Host> {
    let list = state.text(&format!("{dir}/certified-hosts"));
    list.trim().split(',').flat_map(str::parse).collect()
}
