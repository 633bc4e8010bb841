//! `ticketing setup`: the steps of the packaged services' scripts that a shell cannot do.

use std::path::{Path, PathBuf};

use ticketing_client::ConfigFile;
use ticketing_core::auth::credentials::Credential;
use ticketing_node::config::Config;
use ticketing_security::files;
use toml_edit::value;

use super::node_dir::{parent, read_document, write_file};
use super::{certificates, credential};
use crate::admin::Nodes;
use crate::{Failure, room};

/// The gateway's former token file may be shared with applications, so its new token gets a file of its own.
const TOKEN_FILE: &str = "gateway-client.token";

/// Prepare the packaged services.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Write loopback.pem and loopback.key, a self-signed certificate for this host's loopback addresses.
    Certificate { dir: PathBuf },
    /// Fail if a restart of the node would cut the gateways off from its rooms. A single node's own gateway gets a
    /// gateway credential instead.
    KeepRoomsServed {
        node_config: PathBuf,
        gateway_config: PathBuf,
    },
}

pub(crate) fn run(command: &Command) -> Result<(), Failure> {
    match command {
        Command::Certificate { dir } => certificates::write_for_loopback(dir),
        Command::KeepRoomsServed {
            node_config,
            gateway_config,
        } => keep_rooms_served(node_config, gateway_config),
    }
}

fn keep_rooms_served(node_config: &Path, gateway_config: &Path) -> Result<(), Failure> {
    // `check-config` reports an invalid config.
    let Ok(config) = Config::from_file(node_config) else {
        return Ok(());
    };
    let mut credentials = config.credentials.0.iter();
    if credentials.any(|credential| credential.may_serve_rooms()) {
        return Ok(());
    }
    let Some(room) = room::first_served(&Nodes::of_config(node_config)) else {
        return Ok(());
    };
    let Some((client, old)) = own_gateway(&config, gateway_config) else {
        return Err(Failure::failed(format!(
            "the gateways would lose the room {room}, because this version serves rooms only to a gateway \
             credential, and the node has none. The node still runs the previous version. Give the gateways such a \
             credential, as in docs/guide/securing.md#gateway-credentials, and then repeat the installation"
        )));
    };
    let token = credential::add_for_gateway(node_config, old, &client)?;
    set_token(gateway_config, &token)
}

/// The config and the credential of the gateway on a single node's host, if that gateway uses the node.
fn own_gateway<'a>(node: &'a Config, path: &Path) -> Option<(ConfigFile, &'a Credential)> {
    // The target of a link belongs to another tool.
    if node.cluster.is_some() || path.is_symlink() {
        return None;
    }
    let client = ConfigFile::load(path).ok()?;
    let token = files::read_token(client.token_file.as_deref()?).ok()?;
    let (credential, _) = node.credentials.tokens().find(|(_, own)| **own == token)?;
    Some((client, credential))
}

fn set_token(gateway_config: &Path, token: &[u8]) -> Result<(), Failure> {
    let mut document = read_document(gateway_config)?;
    document["token_file"] = value(TOKEN_FILE);
    write_file(parent(gateway_config), TOKEN_FILE, token, 0o600)?;
    files::write(gateway_config, document.to_string().as_bytes(), 0o644)
        .map_err(|error| Failure::at(gateway_config, error))?;
    outln!("{} now uses that credential", gateway_config.display());
    Ok(())
}
