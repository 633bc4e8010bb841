//! The paths on a host, and the files that it should have.

mod client;
mod gateway;
mod node;

use sha2::{Digest as _, Sha256};

pub(crate) use self::client::client_config;
pub(crate) use self::gateway::{gateway_args, gateway_files};
pub(crate) use self::node::{node_config, node_files, trial_files};
use crate::facts::{Facts, Signature};
use crate::inventory::consists_of;
use crate::state::is_token;

/// Has the directory `versions`, with a subdirectory for each installed binary, and the links to those.
pub(crate) const OPT_DIR: &str = "/opt/ticketing";
/// The link to the version that `make rollback` installs.
pub(crate) const PREVIOUS: &str = "/opt/ticketing/previous";
/// Stays on the host once it is unpacked, and so shows which files are installed.
pub(crate) const SHARED_ARCHIVE: &str = "/opt/ticketing/shared.tar";
pub(crate) const CONFIG: &str = "/etc/ticketing/ticketing.toml";
/// The copy of its config that a deployed node's unit makes at each start. It has the addresses in use.
pub const STARTED_CONFIG: &str = "/etc/ticketing/started.toml";
pub(crate) const RECORD: &str = "/etc/ticketing/deployed.json";
pub(crate) const CLIENT_CONFIG: &str = "/etc/ticketing-gateway/client.toml";
/// Ends the names of the [`trial_files`].
pub(crate) const TRIAL: &str = ".deploy-trial";
/// How many hex digits of a binary's SHA-256 end the name of its version.
const VERSION_DIGITS: usize = 12;

#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Service {
    /// The name of the unit, its user and its directory in `/etc`.
    pub name: &'static str,
    /// The link to its binary's directory. A node and a gateway on one host each have their own.
    pub link: &'static str,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct HostFile {
    pub path: String,
    pub bytes: Vec<u8>,
    /// Anyone may read root's files. The others are private.
    pub owner: &'static str,
}

impl Service {
    pub const NODE: Self = Self {
        name: "ticketing",
        link: "/opt/ticketing/current",
    };
    pub const GATEWAY: Self = Self {
        name: "ticketing-gateway",
        link: "/opt/ticketing/gateway",
    };

    pub fn config_dir(self) -> String {
        format!("/etc/{}", self.name)
    }

    /// The path of a file in its config directory.
    pub fn path(self, file: &str) -> String {
        format!("{}/{file}", self.config_dir())
    }

    pub fn unit_path(self) -> String {
        format!("/etc/systemd/system/{}.service", self.name)
    }

    /// The path of its binary, through its link.
    pub fn linked_binary(self) -> String {
        format!("{}/ticketing", self.link)
    }

    /// Exists from before the first change that needs a reload until that reload, so a rerun knows of it.
    pub fn reload_marker(self) -> String {
        self.path("reload-due")
    }

    /// Exists from before the first change that needs a restart until that restart, so a rerun knows of it.
    pub fn restart_marker(self) -> String {
        self.path("restart-due")
    }

    /// A file in its config directory that only its user may read.
    pub fn private_file(self, name: &str, bytes: &[u8]) -> HostFile {
        HostFile {
            path: self.path(name),
            bytes: bytes.to_vec(),
            owner: self.name,
        }
    }
}

impl HostFile {
    pub fn public(path: impl Into<String>, bytes: impl Into<Vec<u8>>) -> Self {
        Self {
            path: path.into(),
            bytes: bytes.into(),
            owner: "root",
        }
    }

    pub fn mode(&self) -> &'static str {
        if self.owner == "root" { "644" } else { "600" }
    }

    pub fn signature(&self) -> Signature {
        Signature {
            sha256: sha256(&self.bytes),
            mode: self.mode().to_owned(),
            owner: self.owner.to_owned(),
        }
    }

    /// Whether the host has this file, with the same contents, mode and owner.
    pub fn is_on(&self, host: &Facts) -> bool {
        host.files.get(&self.path) == Some(&self.signature())
    }
}

pub(crate) fn sha256(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

pub(crate) fn is_sha256(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// The name of a binary on the hosts: `RELEASE-CHECKSUM`.
pub(crate) fn version_name(release: &str, sha256: &str) -> String {
    format!("{release}-{sha256:.VERSION_DIGITS$}")
}

/// Whether a binary with this SHA-256 deserves the name `version`.
pub(crate) fn version_has_checksum(version: &str, sha256: &str) -> bool {
    let (release, _) = version.rsplit_once('-').unwrap_or_default();
    version_name(release, sha256) == version
}

/// Whether `name` can be a version's directory. The names that one host reports become links on the others.
pub(crate) fn is_version(name: &str) -> bool {
    consists_of(name, "._+-") && !name.starts_with('.')
}

/// The target of a link in [`OPT_DIR`] that points to this version.
pub(crate) fn link_target(version: &str) -> String {
    format!("versions/{version}")
}

pub(crate) fn version_dir(version: &str) -> String {
    format!("{OPT_DIR}/{}", link_target(version))
}

pub(crate) fn binary_path(version: &str) -> String {
    format!("{}/ticketing", version_dir(version))
}

/// Whether a running node applies the file's new contents without a restart.
pub(crate) fn is_reloadable(path: &str) -> bool {
    is_token(path) || matches!(path.rsplit_once('.'), Some((_, "pem" | "crt" | "key")))
}

/// The host's secrets that are not among the `wanted` files. Other files that the operator may have added are kept.
pub(crate) fn revoked_files(host: &Facts, wanted: &[HostFile]) -> Vec<String> {
    let mut paths = Vec::from_iter(host.files.keys().cloned());
    paths.retain(|path| is_token(path) || path.ends_with("/gateway.key"));
    paths.retain(|path| wanted.iter().all(|file| file.path != *path));
    paths
}
