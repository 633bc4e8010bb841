//! Requires consent before a deployment changes an address or a scheme that callers use.
//!
//! The cause can be an edit of the inventory or the settings, or a release that writes other files. So this compares
//! the files that a host would get with those that it has.

use std::collections::BTreeMap;

use crate::error::Lines;
use crate::facts::{Config, flag_value};
use crate::goal::{Replacement, Target};
use crate::inventory::Inventory;
use crate::layout;
use crate::plan::{Cluster, Host, PlanBuilder, Refusal};
use crate::state::State;

/// How callers reach a service, such as `https://10.0.0.4:8225`, by the option's name in the inventory.
type Endpoints = BTreeMap<&'static str, String>;

#[derive(Debug, thiserror::Error)]
#[error("{host}: {name}= would change from {old} to {new}")]
pub(crate) struct EndpointChange {
    host: String,
    name: &'static str,
    old: String,
    new: String,
}

/// The endpoints of one service at three times.
struct Timeline {
    /// Those of the running process.
    live: Endpoints,
    /// Those in the host's files, which the next start would use.
    installed: Endpoints,
    /// Those in the files that this run would write.
    wanted: Endpoints,
}

/// Refuses any change on a host whose files the run may write. With consent, it only warns.
pub(in crate::plan) fn require_consent(
    cluster: &Cluster<'_>,
    plan: &mut PlanBuilder<'_>,
) -> Result<(), Refusal> {
    let Cluster { goal, state, .. } = cluster;
    let mut changes = Vec::new();
    for host in cluster.active_nodes() {
        changes.extend(node_timeline(&goal.inventory, state, host).changes(host));
    }
    match goal.replacement() {
        // A replacement leaves the gateways' units as they are.
        Some(replacement) => changes.extend(changes_in_replaced_slot(cluster, replacement)),
        None => {
            // Without a config, any unit file is left from another cluster's gateway.
            for host in cluster
                .active_gateways()
                .into_iter()
                .filter(|host| host.client_config.is_some())
            {
                changes.extend(gateway_timeline(&goal.inventory, state, host).changes(host));
            }
        }
    }
    if !changes.is_empty() && !goal.may_change_addresses {
        return Err(Refusal::Endpoints(Lines(changes)));
    }
    for change in changes {
        plan.warn(format!("warning: {change}"));
    }
    Ok(())
}

/// The command itself is the consent to a move to another host, and to the addresses that `HOST=` changes. This returns
/// any other changes, which come from earlier edits.
fn changes_in_replaced_slot(
    cluster: &Cluster<'_>,
    replacement: &Replacement,
) -> Vec<EndpointChange> {
    let target = Target::Node(replacement.slot);
    let stays_on_host = replacement.old.login.is_at(cluster.goal.login(target));
    let Some(host) = cluster.host(target).filter(|_| stays_on_host) else {
        return Vec::new();
    };
    let listed_before = planned_endpoints(&replacement.before, cluster.state, replacement.slot);
    let mut timeline = node_timeline(&cluster.goal.inventory, cluster.state, host);
    timeline
        .live
        .retain(|name, _| timeline.wanted.get(name) == listed_before.get(name));
    timeline.changes(host)
}

fn node_timeline(inventory: &Inventory, state: &State, host: Host<'_>) -> Timeline {
    Timeline {
        live: host.live_config().map(node_endpoints).unwrap_or_default(),
        installed: host.config.as_ref().map(node_endpoints).unwrap_or_default(),
        wanted: planned_endpoints(inventory, state, host.index),
    }
}

/// A stopped gateway counts as live with its installed flags, because its callers wait for it there.
fn gateway_timeline(inventory: &Inventory, state: &State, host: Host<'_>) -> Timeline {
    let live_args = host
        .process
        .as_ref()
        .map_or(&host.unit_args, |process| &process.args);
    Timeline {
        live: gateway_endpoints(live_args),
        installed: gateway_endpoints(&host.unit_args),
        wanted: gateway_endpoints(&layout::gateway_args(inventory, state, host.gateway_line())),
    }
}

impl Timeline {
    /// The live endpoints that this run would change. One whose new form is installed already had its consent in an
    /// earlier run, and only awaits a restart.
    fn changes(&self, host: Host<'_>) -> Vec<EndpointChange> {
        let mut changes = Vec::new();
        for (&name, old) in &self.live {
            let new = self.wanted.get(name);
            if new != Some(old) && new != self.installed.get(name) {
                changes.push(EndpointChange {
                    host: host.to_string(),
                    name,
                    old: old.clone(),
                    new: new.map_or("off", String::as_str).to_owned(),
                });
            }
        }
        changes
    }
}

/// The endpoints in the config that this inventory gives the slot's node.
fn planned_endpoints(inventory: &Inventory, state: &State, slot: usize) -> Endpoints {
    let config = layout::node_config(inventory, state, &state.slots[slot]);
    node_endpoints(&Config::parse(&config))
}

fn node_endpoints(config: &Config) -> Endpoints {
    let mut endpoints = Endpoints::new();
    if let (Some(address), Some(tls)) = (&config.client, config.tls) {
        let security = if tls.on_client_port {
            "with"
        } else {
            "without"
        };
        endpoints.insert("client", format!("{address} {security} TLS"));
    }
    if let Some(address) = &config.admin {
        let scheme = scheme(config.has_admin_tls);
        endpoints.insert("admin", format!("{scheme}://{address}"));
    }
    endpoints
}

/// The endpoints of a gateway with these arguments.
fn gateway_endpoints(args: &[String]) -> Endpoints {
    let scheme = scheme(flag_value(args, "--tls-cert").is_some());
    let mut endpoints = Endpoints::new();
    for (name, flag) in [("listen", "--listen"), ("rooms", "--rooms-listen")] {
        if let Some(address) = flag_value(args, flag) {
            endpoints.insert(name, format!("{scheme}://{address}"));
        }
    }
    endpoints
}

fn scheme(has_tls: bool) -> &'static str {
    if has_tls { "https" } else { "http" }
}
