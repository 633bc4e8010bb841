//! The `client.toml` of a client directory or a gateway.

use toml_edit::{Array, DocumentMut, value};

use crate::inventory::Inventory;
use crate::state::State;

/// Updates a `client.toml`, and keeps the settings that the operator has added. Returns `None` if it is malformed.
pub(crate) fn client_config(text: &str, inventory: &Inventory, state: &State) -> Option<String> {
    let mut config: DocumentMut = text.parse().ok()?;
    let addresses = inventory.nodes.iter().map(|node| node.client.to_string());
    config["connect"] = value(Array::from_iter(addresses));
    config["identity"] = value(&state.identity);
    config["token_file"] = value("client.token");
    config.entry("resume").or_insert(value(true));
    if inventory.uses_cluster_ca() {
        config.entry("tls_ca").or_insert(value("ca.pem"));
    } else if !inventory.tls().on_client_port {
        config.remove("tls_ca");
    }
    Some(config.to_string())
}
