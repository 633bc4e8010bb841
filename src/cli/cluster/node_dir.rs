//! Writes a node's directory.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use ticketing_core::address::{Address, Host};
use ticketing_node::config::Source;
use ticketing_node::config::{NodeConfig, Origin};
use ticketing_raftlog::NewMember;
use ticketing_security::files;
use toml_edit::DocumentMut;

use super::certificates::Authority;
use super::credential::CREDENTIALS_FILE;
use super::inherited::Inherited;
use crate::Failure;

pub(super) const CONFIG_FILE: &str = "ticketing.toml";
pub(super) const TOKENS: [&str; 4] = ["client.token", "peer.token", "admin.token", "read.token"];

/// The contents of a founding node's directory.
pub(super) struct NodeDir<'a> {
    pub(super) dir: PathBuf,
    pub(super) slot: usize,
    pub(super) listen: Address,
    pub(super) admin: Address,
    pub(super) peers: &'a [Address],
    /// The contents of the token files, by name.
    pub(super) tokens: &'a BTreeMap<String, Vec<u8>>,
    pub(super) inherited: &'a Inherited,
    pub(super) authority: Option<&'a Authority>,
    pub(super) allow_cleartext: bool,
}

impl NodeDir<'_> {
    /// Writes all but the data directory.
    pub(super) fn make(&self, member: &NewMember) -> Result<(), Failure> {
        make_secret_dir(&self.dir)?;
        for (name, token) in self.tokens {
            write_file(&self.dir, name, token, 0o600)?;
        }
        if !self.inherited.credentials.0.is_empty() {
            let text = toml::to_string(&self.inherited.credentials).map_err(Failure::failed)?;
            write_file(&self.dir, CREDENTIALS_FILE, text, 0o644)?;
        }
        if let Some(authority) = self.authority {
            authority.issue_first(&self.dir, &self.listen.host)?;
        }
        write_file(&self.dir, CONFIG_FILE, self.config(member), 0o644)
    }

    fn config(&self, member: &NewMember) -> String {
        let has_tls = self.authority.is_some();
        let requires_read_token = self.inherited.requires_read_token(&self.listen);
        let mut settings = self.inherited.sections.clone();
        settings.insert("durability".to_owned(), "sync".into());
        for (key, is_on) in [
            ("allow_cleartext", self.allow_cleartext && !has_tls),
            ("admin_tls", has_tls),
            ("require_read_token", requires_read_token),
        ] {
            if is_on {
                settings.insert(key.to_owned(), true.into());
            }
        }
        let config = NodeConfig {
            origin: Origin {
                cluster_id: member.cluster_id,
                node_id: member.node_id,
            },
            slot: self.slot,
            listen: &self.listen,
            admin: &self.admin,
            peers: self.peers,
            data_dir: "data",
            has_file: &|name| self.dir.join(name).exists(),
            uses_cluster_ca: has_tls,
            settings,
        };
        config.to_string()
    }
}

/// Prints how to start these nodes, each given by its directory and its host.
pub(super) fn print_start_commands(nodes: &[(PathBuf, Host)]) {
    if nodes.iter().any(|(_, host)| !host.is_loopback()) {
        outln!(
            "# On a host with the ticketing service, copy the contents of its node's directory to /etc/ticketing,"
        );
        outln!("# and run `systemctl restart ticketing`. To start a node by hand:");
    }
    for (dir, host) in nodes {
        outln!("ticketing serve {}", config_flag(dir, host));
    }
}

/// The end of a shell command that uses the config in `dir`, and must run on `host`.
pub(super) fn config_flag(dir: &Path, host: &Host) -> String {
    let mut path = dir.join(CONFIG_FILE).display().to_string();
    if !path
        .chars()
        .all(|c| c.is_alphanumeric() || "/._-".contains(c))
    {
        path = format!("'{}'", path.replace('\'', r"'\''"));
    }
    if host.is_loopback() {
        format!("--config {path}")
    } else {
        format!("--config {path}  # on {host}")
    }
}

/// Creates a private directory that Git ignores, also after it is copied elsewhere. An existing
/// directory must be empty.
pub(super) fn make_secret_dir(dir: &Path) -> Result<(), Failure> {
    make_empty(dir)?;
    ignore_in_git(dir)
}

pub(super) fn ignore_in_git(dir: &Path) -> Result<(), Failure> {
    write_file(
        dir,
        ".gitignore",
        "# This directory holds secrets.\n*\n",
        0o644,
    )
}

pub(super) fn make_empty(dir: &Path) -> Result<(), Failure> {
    let failed = |error: io::Error| Failure::at(dir, error);
    let made = fs::DirBuilder::new().mode(0o700).create(dir);
    match made {
        Ok(()) => match File::open(parent(dir)) {
            Ok(parent) => parent.sync_all().map_err(failed),
            // The user may be allowed to write there, but not to read.
            Err(_) => Ok(()),
        },
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            if fs::read_dir(dir).map_err(failed)?.next().is_none() {
                return Ok(());
            }
            Err(Failure::failed(format!(
                "{} is not empty; choose a new directory (nothing was changed)",
                dir.display()
            )))
        }
        Err(error) => Err(failed(error)),
    }
}

/// Keeps other `ticketing cluster` commands out of `dir` until the result is dropped.
pub(super) fn lock(dir: &Path) -> Result<File, Failure> {
    File::open(dir)
        .and_then(|dir| dir.lock().map(|()| dir))
        .map_err(|error| Failure::at(dir, error))
}

pub(super) fn read(path: &Path) -> Result<Vec<u8>, Failure> {
    files::read("file", path).map_err(Failure::failed)
}

/// Reads a TOML file's settings.
pub(super) fn read_table(path: &Path) -> Result<toml::Table, Failure> {
    let source = Source::read(path).map_err(Failure::failed)?;
    source.parse().map_err(Failure::failed)
}

/// Reads a TOML file in order to edit it, which keeps the operator's comments.
pub(super) fn read_document(path: &Path) -> Result<DocumentMut, Failure> {
    let source = Source::read(path).map_err(Failure::failed)?;
    // The error of `toml_edit` would quote a line, which might contain a secret.
    source.parse::<toml::Table>().map_err(Failure::failed)?;
    (source.text().parse()).map_err(|_| Failure::at(path, "not valid TOML"))
}

pub(super) fn parent(path: &Path) -> &Path {
    path.parent()
        .filter(|it| !it.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}

/// Creates or replaces a file atomically and durably.
pub(super) fn write_file(
    dir: &Path,
    name: &str,
    bytes: impl AsRef<[u8]>,
    mode: u32,
) -> Result<(), Failure> {
    let path = dir.join(name);
    files::write(&path, bytes.as_ref(), mode).map_err(|error| Failure::at(&path, error))
}
