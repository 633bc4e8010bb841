//! The client directories in the state directory: `client`, and a `client-NAME` for each credential.

use std::collections::BTreeSet;

use super::{PlanBuilder, Refusal};
use crate::inventory::Inventory;
use crate::layout;
use crate::state::{Member, State};

/// Updates the addresses in each client directory, and copies its token from the directory of `node`.
pub(super) fn update(
    inventory: &Inventory,
    state: &State,
    plan: &mut PlanBuilder<'_>,
    node: &Member,
) -> Result<(), Refusal> {
    for dir in directories(state) {
        let token_name = match dir.strip_prefix("client-") {
            Some(credential) => format!("credential-{credential}.token"),
            None => "client.token".to_owned(),
        };
        if let Some(token) = state.files.get(&node.path(&token_name)) {
            plan.save(format!("{dir}/client.token"), token.clone());
        }
        let path = format!("{dir}/client.toml");
        match layout::client_config(state.text(&path), inventory, state) {
            Some(config) => plan.save(path, config),
            None => return Err(Refusal::InvalidClientConfig { path }),
        }
    }
    Ok(())
}

/// The names of the client directories, including `client` even if it does not exist yet.
fn directories(state: &State) -> BTreeSet<&str> {
    let mut dirs = BTreeSet::from(["client"]);
    for path in state.files.keys() {
        if let Some((dir, _)) = path.split_once('/')
            && dir.starts_with("client-")
        {
            dirs.insert(dir);
        }
    }
    dirs
}

/// If the nodes have the operator's certificates, but clients have no CA for them, says how to add it.
pub(super) fn advice_on_missing_ca(inventory: &Inventory, state: &State) -> Option<String> {
    let mut lines = state.text("client/client.toml").lines();
    let has_ca = lines.any(|line| line.starts_with("tls_ca"));
    if has_ca || !inventory.settings.contains_key("tls") {
        return None;
    }
    let dir = inventory.state_dir.display();
    Some(format!(
        "add tls_ca = \"FILE\" to {dir}/client/client.toml, naming the CA certificate"
    ))
}
