//! The tokens, credentials and settings that a new cluster takes from a single node's config.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use ticketing_core::address::Address;
use ticketing_core::auth::credentials::GATEWAY_NAME;
use ticketing_node::config::{CredentialEntry, CredentialsFile};
use ticketing_security::files;
use toml::{Table, Value};

use super::certificates::LOOPBACK_FILE;
use super::new_token;
use super::node_dir::{parent, read, read_table};
use crate::{Failure, node_config};

/// The sections that mean the same on every node of a cluster.
const SECTIONS: [&str; 3] = ["limits", "log", "raft"];
/// The settings that `cluster init` chooses anyway, and that nobody expects to keep.
const REPLACED: [&str; 3] = ["mode", "allow_cleartext", "admin_tls"];
/// The settings of the packaged node, whose loss needs no warning.
const USUAL: [(&str, &str); 4] = [
    ("listen", "127.0.0.1:5225"),
    ("admin", "127.0.0.1:7225"),
    ("data_dir", "/var/lib/ticketing/data"),
    ("durability", "sync"),
];

#[derive(Default)]
pub(super) struct Inherited {
    /// The contents of token files, by their names in a node's directory.
    pub(super) tokens: BTreeMap<String, Vec<u8>>,
    pub(super) credentials: CredentialsFile,
    pub(super) sections: Table,
    /// Whether reads of the admin address needed a token. `None` without such an address.
    requires_read_token: Option<bool>,
    pub(super) warnings: Vec<String>,
}

impl Inherited {
    /// `from` is a single node's config or data directory. Also returns that data directory.
    pub(super) fn read(from: &Path) -> Result<(PathBuf, Self), Failure> {
        let mut inherited = Self::default();
        if !from.is_file() {
            inherited.warnings.push(
                "a data directory has no settings or tokens, so the cluster has new ones; `ticketing credential \
                 import` copies named credentials"
                    .to_owned(),
            );
            inherited.add_gateway_credential()?;
            return Ok((from.to_owned(), inherited));
        }
        let mut config = read_table(node_config(from)?)?;
        let is_single = config.get("mode").and_then(Value::as_str) == Some("single");
        let data_dir = config.get("data_dir").and_then(Value::as_str);
        let data_dir = data_dir.map(|it| parent(from).join(it));
        let mut take_path = |key: &str| Some(parent(from).join(config.remove(key)?.as_str()?));
        let Some(data_dir) = data_dir.filter(|_| is_single) else {
            return Err(Failure::at(
                from,
                "not a single node's config; if it was overwritten, pass that node's data directory, such as \
                 /var/lib/ticketing/data",
            ));
        };
        for kind in ["client", "admin", "read"] {
            if let Some(path) = take_path(&format!("{kind}_token_file")) {
                inherited.add_token(&format!("{kind}.token"), &path)?;
            }
        }
        match take_path("credentials_file") {
            Some(path) => inherited.add_credentials(&path)?,
            None => inherited.add_gateway_credential()?,
        }
        let is_required = config.remove("require_read_token") == Some(true.into());
        let admin = config
            .get("admin")
            .and_then(|it| it.as_str()?.parse::<Address>().ok());
        inherited.requires_read_token = admin.map(|it| is_required || !it.host.is_loopback());
        let (sections, rest): (Table, Table) = config
            .into_iter()
            .partition(|(key, _)| SECTIONS.contains(&key.as_str()));
        inherited.sections = sections;
        let dropped = rest.iter().filter(|(key, value)| {
            let is_usual = USUAL.contains(&(key, value.as_str().unwrap_or_default()));
            let certificate = value.get("certificate_file").and_then(Value::as_str);
            !REPLACED.contains(&key.as_str()) && !is_usual && certificate != Some(LOOPBACK_FILE)
        });
        inherited.warnings.extend(dropped.map(|(key, _)| {
            format!("the setting `{key}` was not copied; if the nodes need it, set it in each ticketing.toml")
        }));
        Ok((data_dir, inherited))
    }

    /// The `require_read_token` of a node that serves clients at `listen`.
    pub(super) fn requires_read_token(&self, listen: &Address) -> bool {
        self.requires_read_token
            .unwrap_or(!listen.host.is_loopback())
    }

    fn add_credentials(&mut self, path: &Path) -> Result<(), Failure> {
        let file = CredentialsFile::load(path).map_err(Failure::failed)?;
        if let Some(problem) = file.problems().first() {
            return Err(Failure::at(path, problem));
        }
        for (name, mut entry) in file.0 {
            let token_file = format!("credential-{name}.token");
            let paths = entry.token_files().map(|it| parent(path).join(it));
            for path in Vec::from_iter(paths).iter().rev() {
                self.add_token(&token_file, path)?;
            }
            if self.tokens.contains_key(&token_file) {
                (entry.token_file, entry.previous_token_file) = (token_file.into(), None);
                self.credentials.0.insert(name, entry);
            }
        }
        Ok(())
    }

    /// A cluster always needs tokens, so the gateways of a node that needed none could not serve its rooms.
    fn add_gateway_credential(&mut self) -> Result<(), Failure> {
        let token_file = format!("credential-{GATEWAY_NAME}.token");
        self.tokens.insert(token_file.clone(), new_token()?);
        let entry = CredentialEntry {
            token_file: token_file.into(),
            ..CredentialEntry::for_all_keys()
        };
        self.credentials.0.insert(GATEWAY_NAME.to_owned(), entry);
        Ok(())
    }

    /// A token whose file was deleted stays revoked.
    fn add_token(&mut self, name: &str, path: &Path) -> Result<(), Failure> {
        if !files::is_deleted(path) {
            self.tokens.insert(name.to_owned(), read(path)?);
        }
        Ok(())
    }
}
