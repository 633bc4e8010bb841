//! Writes a node's directory.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use ticketing_core::address::{Address, Host};
use ticketing_raftlog::NewMember;
use ticketing_security::files;

use super::certificates::{Authority, TLS_SETTINGS};
use super::credential::CREDENTIALS_FILE;
use super::inherited::Inherited;
use super::origin::Origin;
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
        let origin = Origin {
            cluster_id: member.cluster_id,
            node_id: member.node_id,
        };
        let mut config = origin.stamp(&self.config());
        if let Some(authority) = self.authority {
            authority.issue_first(&self.dir, &self.listen.host)?;
            config += TLS_SETTINGS;
        }
        write_file(
            &self.dir,
            CONFIG_FILE,
            config + &self.inherited.sections,
            0o644,
        )
    }

    fn config(&self) -> String {
        let peers: Vec<String> = self
            .peers
            .iter()
            .map(|peer| format!("\"{peer}\""))
            .collect();
        let options = [
            (
                self.allow_cleartext && self.authority.is_none(),
                "allow_cleartext = true\n",
            ),
            (self.authority.is_some(), "admin_tls = true\n"),
            (
                self.inherited.requires_read_token(&self.listen),
                "require_read_token = true\n",
            ),
            (
                !self.inherited.credentials.0.is_empty(),
                "credentials_file = \"credentials.toml\"\n",
            ),
        ];
        let options = String::from_iter(
            options
                .into_iter()
                .filter_map(|(is_on, line)| is_on.then_some(line)),
        );
        format!(
            "# `ticketing check-config --reference` describes every setting.\nmode = \
             \"cluster\"\n# This node's position in the clients' address list.\nslot = \
             {}\nlisten = \"{}\"\ndata_dir = \"data\"\ndurability = \"sync\"\nadmin = \
             \"{}\"\nclient_token_file = \"client.token\"\nadmin_token_file = \
             \"admin.token\"\nread_token_file = \"read.token\"\n{options}\n\
             [peers]\nlisten = \"{}\"\n# In slot order.\naddresses = \
             [{}]\ntoken_file = \"peer.token\"\n",
            self.slot,
            self.listen,
            self.admin,
            self.peers[self.slot],
            peers.join(", "),
        )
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
    let (path, temporary) = (dir.join(name), dir.join(format!("{name}.new")));
    // An interrupted run may have left the temporary file behind.
    let _ = fs::remove_file(&temporary);
    let write = || {
        let mut file = File::options()
            .write(true)
            .create_new(true)
            .mode(mode)
            .open(&temporary)?;
        file.write_all(bytes.as_ref())?;
        file.sync_all()?;
        fs::rename(&temporary, &path)?;
        File::open(dir)?.sync_all()
    };
    write().map_err(|error| Failure::at(&path, error))
}
