//! Carries out the steps that change the state directory or the inventory.

use std::fmt::Display;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use super::executable::Executable;
use super::state_dir::StateDir;
use super::{LocalError, files, process, random_hex};
use crate::inventory::Inventory;
use crate::step::Edit;

const TOKEN_BYTES: usize = 32;

/// `binary` is the one that the hosts get, so the files have its formats. Only steps that run it need one.
pub(crate) fn apply(
    edit: &Edit,
    state_dir: &StateDir,
    inventory: &Inventory,
    binary: Option<&Executable>,
) -> Result<(), LocalError> {
    let ticketing = || binary.expect("the operation has a binary").command();
    match edit {
        Edit::CreateCluster => create_cluster(ticketing(), state_dir, inventory),
        Edit::AddNode {
            slot,
            template_config,
        } => {
            let node = &inventory.nodes[*slot];
            let mut command = ticketing();
            command.args(["cluster", "add-node", "--from", template_config]);
            command.args(["--slot", &slot.to_string()]);
            command.args(["--host", &node.peer.host.to_string()]);
            command.args(["--peer-port", &node.peer.port.to_string()]);
            command.args(["--admin-port", &node.admin.port.to_string()]);
            run_in(state_dir, command)
        }
        Edit::Certify { dir, hosts } => {
            let mut command = ticketing();
            command.args([
                "cluster",
                "renew-certs",
                "--hosts",
                &join_with_commas(hosts),
            ]);
            match dir.strip_prefix("gateway-") {
                Some(name) => command.args(["--gateway", name]),
                None => command.args(["--node", dir]),
            };
            run_in(state_dir, command)
        }
        Edit::AddCredential { name, prefixes } => {
            let mut command = ticketing();
            command.args(["credential", "add", name]);
            command.args(prefixes.iter().map(|prefix| format!("--prefix={prefix}")));
            run_in(state_dir, command)
        }
        Edit::CreateToken { path } => {
            let token = random_hex(TOKEN_BYTES)? + "\n";
            files::write(&state_dir.path.join(path), token.as_bytes(), 0o600)
        }
        Edit::Save { path, bytes } => state_dir.save(path, bytes),
        Edit::Delete { path } => state_dir.delete(path),
    }
}

/// Runs a `ticketing` command on the state directory, and prints its warnings.
fn run_in(state_dir: &StateDir, mut command: Command) -> Result<(), LocalError> {
    let dir = std::path::absolute(&state_dir.path).map_err(LocalError::at(&state_dir.path))?;
    let output = process::run(command.arg("--dir").arg(&dir).current_dir(&dir), &[])?;
    output.stderr.lines().for_each(ticketing_console::report);
    Ok(())
}

/// Has `ticketing` fill a new directory, which becomes the state directory only once it is complete.
fn create_cluster(
    mut ticketing: Command,
    state_dir: &StateDir,
    inventory: &Inventory,
) -> Result<(), LocalError> {
    let hosts = Vec::from_iter(inventory.nodes.iter().map(|node| &node.peer.host));
    let new_dir = state_dir.path.with_added_extension("new");
    let _ = fs::remove_dir_all(&new_dir);
    ticketing.args(["cluster", "init", "--nodes", &hosts.len().to_string()]);
    ticketing.args(["--hosts", &join_with_commas(&hosts)]);
    ticketing.arg(match inventory.uses_cluster_ca() {
        true => "--tls",
        false => "--allow-cleartext",
    });
    process::run(ticketing.arg("--dir").arg(&new_dir), &[])?;
    fs::rename(&new_dir, &state_dir.path).map_err(LocalError::at(&state_dir.path))
}

/// Replaces the inventory file with `new`. Fails if the file no longer has `old_text`.
pub(crate) fn save_inventory(new: &Inventory, old_text: &str) -> Result<(), LocalError> {
    let path = fs::canonicalize(&new.path).map_err(LocalError::at(&new.path))?;
    if files::read_text(&path)? != old_text {
        return Err(LocalError::InventoryEdited(path));
    }
    let metadata = path.metadata().map_err(LocalError::at(&path))?;
    files::write(&path, new.text.as_bytes(), metadata.permissions().mode())
}

fn join_with_commas(items: &[impl Display]) -> String {
    Vec::from_iter(items.iter().map(ToString::to_string)).join(",")
}
