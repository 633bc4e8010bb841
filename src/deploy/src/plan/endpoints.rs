//! Requires consent before a deployment changes an address or a scheme that callers use.
//!
//! The cause can be an edit of the inventory or the settings, or a release that writes other files. So this compares
//! the files that a host would get with those that it has.

use std::collections::BTreeMap;

use super::{Host, Planner, refuse_if_any};
use crate::facts::{Config, flag_value};
use crate::goal::{Replacement, Target};
use crate::inventory::Inventory;
use crate::{Result, layout};

/// How callers reach a service, such as `https://10.0.0.4:8225`, by the option's name in the inventory.
type Endpoints = BTreeMap<&'static str, String>;

impl Planner<'_> {
    /// Checks the hosts whose files the run may change.
    pub(super) fn check_endpoints(&mut self) -> Result {
        let mut changes = Vec::new();
        for host in self.nodes() {
            changes.extend(self.node_endpoint_changes(host));
        }
        if let Some(replacement) = self.goal.replacement() {
            // A replacement leaves the gateways' units as they are.
            changes.extend(self.replaced_endpoint_changes(replacement));
        } else {
            for host in self.gateways() {
                changes.extend(self.gateway_endpoint_changes(host));
            }
        }
        if self.goal.may_change_addresses {
            for change in changes {
                self.warn(format!("warning: {change}"));
            }
            return Ok(());
        }
        if !changes.is_empty() {
            changes.push(
                "callers that rely on the old form would fail, and make rollback would not undo that. \
                 Prepare them, and rerun the command with CHANGE_ADDRESSES=1; or undo any edit of the \
                 inventory or the settings that caused this"
                    .to_owned(),
            );
        }
        refuse_if_any(changes)
    }

    fn node_endpoint_changes(&self, host: Host<'_>) -> Vec<String> {
        describe_changes(
            host,
            &node_endpoints(host.live_config()),
            &node_endpoints(host.config.as_ref()),
            &self.planned_endpoints(&self.goal.inventory, host.index),
        )
    }

    /// The command itself is the consent to a move to another host, and to the addresses that `HOST=` names.
    fn replaced_endpoint_changes(&self, replacement: &Replacement) -> Vec<String> {
        let target = Target::Node(replacement.slot);
        let stays = replacement.old.login.is_at(self.goal.login(target));
        let Some(host) = self.host(target).filter(|_| stays) else {
            return Vec::new();
        };
        let listed = self.planned_endpoints(&replacement.before, replacement.slot);
        let wanted = self.planned_endpoints(&self.goal.inventory, replacement.slot);
        let mut live = node_endpoints(host.live_config());
        live.retain(|name, _| wanted.get(name) == listed.get(name));
        describe_changes(host, &live, &node_endpoints(host.config.as_ref()), &wanted)
    }

    fn planned_endpoints(&self, inventory: &Inventory, slot: usize) -> Endpoints {
        let config = layout::node_config(inventory, self.state, &self.state.slots[slot]);
        node_endpoints(Some(&Config::parse(&config)))
    }

    fn gateway_endpoint_changes(&self, host: Host<'_>) -> Vec<String> {
        // Without a config, any unit file is left from another cluster's gateway.
        if host.client_config.is_none() {
            return Vec::new();
        }
        let line = &self.goal.inventory.gateways[host.index];
        let flags = layout::gateway_flags(self.goal, self.state, line);
        let wanted = Vec::from_iter(flags.split(' ').map(str::to_owned));
        let installed = &host.unit_args;
        let live = (host.process.as_ref()).map_or(installed, |process| &process.args);
        describe_changes(
            host,
            &gateway_endpoints(live),
            &gateway_endpoints(installed),
            &gateway_endpoints(&wanted),
        )
    }
}

/// An endpoint that is already `installed` had its consent in an earlier run, and only awaits a restart.
fn describe_changes(
    host: Host<'_>,
    live: &Endpoints,
    installed: &Endpoints,
    wanted: &Endpoints,
) -> Vec<String> {
    let mut changes = Vec::new();
    for (name, old) in live {
        let new = wanted.get(name);
        if new == Some(old) || new == installed.get(name) {
            continue;
        }
        let new = new.map_or("off", String::as_str);
        changes.push(format!("{host}: {name}= would change from {old} to {new}"));
    }
    changes
}

fn node_endpoints(config: Option<&Config>) -> Endpoints {
    let mut endpoints = Endpoints::new();
    let Some(config) = config else {
        return endpoints;
    };
    if let (Some(address), Some([has_tls, _])) = (&config.client, config.tls) {
        let security = if has_tls { "with" } else { "without" };
        endpoints.insert("client", format!("{address} {security} TLS"));
    }
    if let Some(address) = &config.admin {
        let scheme = scheme(config.has_admin_tls);
        endpoints.insert("admin", format!("{scheme}://{address}"));
    }
    endpoints
}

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
