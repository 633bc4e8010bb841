//! Writes a client's directory, which is self-contained and holds no secret of a node.

use std::path::{Path, PathBuf};

use ticketing_client::ConfigFile;
use ticketing_input::pem;
use ticketing_security::certificate::CertificateFile;
use ticketing_security::files;

use super::node_dir::{make_secret_dir, write_file};
use crate::Failure;

/// The subdirectory of a cluster's directory for the clients that use the client token.
pub(super) const DEFAULT: &str = "client";
const CA_DESCRIPTION: &str = "CA certificate file";

/// Copies the addresses, identity and CA file of `template`.
pub(super) fn make(dir: &Path, template: &ConfigFile, token: &[u8]) -> Result<(), Failure> {
    let authority = template.tls_ca.as_deref().map(read_authority).transpose()?;
    make_secret_dir(dir)?;
    write_file(dir, "client.token", token, 0o600)?;
    let mut config = format!("connect = {:?}\n", template.connect);
    if let Some(identity) = &template.identity {
        config += &format!("identity = {identity:?}\n");
    }
    config += "token_file = \"client.token\"\nresume = true\n";
    if let Some(authority) = authority {
        write_file(dir, "ca.pem", authority, 0o644)?;
        config += "tls_ca = \"ca.pem\"\n";
    }
    write_file(dir, "client.toml", config, 0o644)
}

fn read_authority(path: &Path) -> Result<Vec<u8>, Failure> {
    let pem = read_public(path)?;
    CertificateFile::read(CA_DESCRIPTION, path).map_err(Failure::failed)?;
    Ok(pem)
}

/// Reads a CA file of which anyone may get a copy, and returns its certificates as clean PEM.
pub(super) fn read_public(path: &Path) -> Result<Vec<u8>, Failure> {
    let bytes = files::read(CA_DESCRIPTION, path).map_err(Failure::failed)?;
    if pem::has_private_key(&bytes) {
        return Err(Failure::at(
            path,
            "it has a private key, which every client would get; use only the CA's certificate",
        ));
    }
    pem::tidy_certificates(&bytes).map_err(|error| Failure::at(path, error))
}

/// The client directories in a cluster's directory.
pub(super) fn all(root: &Path) -> Result<Vec<PathBuf>, Failure> {
    let entries = root.read_dir().map_err(|error| Failure::at(root, error))?;
    let dirs = entries.flatten().map(|entry| entry.path());
    Ok(dirs
        .filter(|dir| dir.join("client.toml").exists())
        .collect())
}
