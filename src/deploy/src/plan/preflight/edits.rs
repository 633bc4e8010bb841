//! The edits of a live inventory that restarting one node at a time cannot apply.

use crate::facts::Config;
use crate::inventory::Inventory;
use crate::plan::{Cluster, Host, Refusal, data};
use crate::state::State;

#[derive(Debug, thiserror::Error)]
pub(crate) enum UnsafeEdit {
    #[error(
        "{name}: data={listed} was edited, but the node has its data in {dir}; restore the line. To move the node's \
         data, then run make replace-node SLOT={slot} HOST='{host} data={listed}'"
    )]
    DataMoved {
        name: String,
        slot: usize,
        host: String,
        listed: String,
        dir: String,
    },
    #[error(
        "this cluster has no CA; add \"tls off\" to the inventory, or turn TLS on as in \
         docs/reference/deployment.md#tls"
    )]
    NoCa,
    #[error(
        "clients would reject the nodes' certificates, because {path} in the state directory lacks {needed}; append \
         that, and give the file to every client before you deploy these settings"
    )]
    UntrustedCa { path: String, needed: &'static str },
    #[error(
        "TLS cannot be turned on or off while nodes run, because they could not connect; undo the edit, or accept an \
         outage: run systemctl stop ticketing on every host, and deploy again with CHANGE_ADDRESSES=1"
    )]
    TlsSwitched,
    #[error(
        "the client addresses of {count} nodes would change at once, but clients find a moved node through the others; \
         change client= (by default the host) of one node, deploy with CHANGE_ADDRESSES=1, run make rolling-restart, \
         and repeat"
    )]
    MostClientAddresses { count: usize },
}

pub(in crate::plan) fn unsafe_edits(cluster: &Cluster<'_>) -> Vec<Refusal> {
    let state = cluster.state;
    let inventory = &cluster.goal.inventory;
    if state.slots.is_empty() {
        return Vec::new();
    }
    let nodes = cluster.active_nodes();
    let mut edits = Vec::from_iter(
        nodes
            .iter()
            .filter_map(|&host| moved_data(inventory, state, host)),
    );
    if inventory.uses_cluster_ca() && !state.has("ca.pem") {
        edits.push(UnsafeEdit::NoCa);
    }
    for client_dir in state
        .files
        .keys()
        .filter_map(|path| path.strip_suffix("/client.toml"))
    {
        edits.extend(untrusted_ca(inventory, state, client_dir));
    }
    if nodes.iter().any(|&host| switches_tls(inventory, host)) {
        edits.push(UnsafeEdit::TlsSwitched);
    }
    let count = nodes
        .iter()
        .filter(|&&host| changes_client_address(inventory, host))
        .count();
    if 2 * count > inventory.nodes.len() {
        edits.push(UnsafeEdit::MostClientAddresses { count });
    }
    edits.into_iter().map(Refusal::from).collect()
}

/// Finds a `data=` that no longer leads to the node's data. That is fine only if the operator has stopped the node and
/// moved the data, and has left no copy that could go stale.
fn moved_data(inventory: &Inventory, state: &State, host: Host<'_>) -> Option<UnsafeEdit> {
    let node = &state.slots[host.index];
    let line = &inventory.nodes[host.index];
    let dir = data::configured_dir(node, host)?;
    let is_still_there = host.process.is_some() || host.data.contains_key(dir);
    (dir != node.data_dir(&line.data) && is_still_there).then(|| UnsafeEdit::DataMoved {
        name: host.to_string(),
        slot: node.slot,
        host: line.login.host.clone(),
        listed: line.data.clone(),
        dir: dir.to_owned(),
    })
}

/// Finds a client directory that does not trust the CA of the certificates that the nodes would get. Nodes present
/// those as soon as they reload.
fn untrusted_ca(inventory: &Inventory, state: &State, client_dir: &str) -> Option<UnsafeEdit> {
    let config: toml::Table = state
        .text(&format!("{client_dir}/client.toml"))
        .parse()
        .ok()?;
    let path = format!("{client_dir}/{}", config.get("tls_ca")?.as_str()?);
    let trusted = state.text(&path);
    let cluster_cas = state.text("ca.pem");
    if trusted.is_empty() || cluster_cas.is_empty() {
        return None;
    }
    // During a rotation, the cluster has two CAs.
    let mut each_ca = cluster_cas.trim().split_inclusive("END CERTIFICATE-----");
    let trusts_cluster_ca = each_ca.any(|ca| trusted.contains(ca.trim()));
    let needed = if inventory.settings.contains_key("tls") && trusted == cluster_cas {
        "your own CA"
    } else if inventory.uses_cluster_ca() && !trusts_cluster_ca {
        "the cluster's ca.pem"
    } else {
        return None;
    };
    Some(UnsafeEdit::UntrustedCa { path, needed })
}

/// Whether the inventory would turn TLS on or off for a running node.
fn switches_tls(inventory: &Inventory, host: Host<'_>) -> bool {
    let live_tls = running_config(host).and_then(|config| config.tls);
    live_tls.is_some_and(|tls| tls != inventory.tls())
}

/// Whether the inventory has another client address than the running node.
fn changes_client_address(inventory: &Inventory, host: Host<'_>) -> bool {
    let live_address = running_config(host).and_then(|config| config.client.as_ref());
    live_address.is_some_and(|address| *address != inventory.nodes[host.index].client)
}

fn running_config(host: Host<'_>) -> Option<&Config> {
    host.facts.live_config().filter(|_| host.process.is_some())
}
