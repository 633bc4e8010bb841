//! Finds the lines of an inventory that contradict each other.

use std::collections::BTreeSet;

use ticketing_core::address::Host;

use super::{Conflict, Gateway, Inventory, Login, Node};

pub(super) fn check(inventory: &Inventory) -> Result<(), Conflict> {
    check_dialed_addresses(&inventory.nodes)?;
    check_one_per_host("node", inventory.nodes.iter().map(|node| &node.login))?;
    check_one_per_host(
        "gateway",
        inventory.gateways.iter().map(|gateway| &gateway.login),
    )?;
    for node in &inventory.nodes {
        for gateway in &inventory.gateways {
            if gateway.login.is_at(&node.login) {
                check_different_ports(node, gateway)?;
            }
        }
    }
    Ok(())
}

/// The nodes' client and peer addresses must differ. They may be on loopback only if all nodes are on this machine.
fn check_dialed_addresses(nodes: &[Node]) -> Result<(), Conflict> {
    let is_local = |node: &Node| {
        node.login
            .host
            .parse()
            .is_ok_and(|host: Host| host.is_loopback())
    };
    let are_all_local = nodes.iter().all(is_local);
    let mut seen = BTreeSet::new();
    for address in nodes.iter().flat_map(|node| [&node.client, &node.peer]) {
        if !seen.insert(address) {
            return Err(Conflict::SameAddress(address.clone()));
        }
        if address.host.is_loopback() && !are_all_local {
            return Err(Conflict::Loopback(address.clone()));
        }
    }
    Ok(())
}

/// `kind` is the first word of the logins' lines.
fn check_one_per_host<'a>(
    kind: &'static str,
    logins: impl Iterator<Item = &'a Login>,
) -> Result<(), Conflict> {
    let mut seen = BTreeSet::new();
    for login in logins {
        if !seen.insert((login.host.to_ascii_lowercase(), login.unusual_port())) {
            let host = login.host.clone();
            return Err(Conflict::SameHost { host, kind });
        }
    }
    Ok(())
}

/// For a node and a gateway on one host.
fn check_different_ports(node: &Node, gateway: &Gateway) -> Result<(), Conflict> {
    let node_ports = Vec::from_iter(
        node.listeners()
            .iter()
            .map(|listener| listener.address.port),
    );
    for listener in gateway.listeners() {
        let port = listener.address.port;
        if node_ports.contains(&port) {
            let host = node.login.host.clone();
            return Err(Conflict::SamePort { host, port });
        }
    }
    Ok(())
}
