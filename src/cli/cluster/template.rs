//! A member's config and the files that it names, from which a replacement node is built.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Component, Path, PathBuf};

use ticketing_core::address::Address;
use ticketing_node::config::CredentialsFile;
use ticketing_security::files;
use toml_edit::DocumentMut;

use super::node_dir::{parent, read, read_document, read_table, write_file};
use crate::Failure;

/// The settings that may differ between the members of a healthy cluster.
const PER_NODE: [&str; 13] = [
    "slot",
    "listen",
    "advertise",
    "admin",
    "data_dir",
    "shards",
    "cores",
    "peers.listen",
    "peers.addresses",
    "tls.certificate_file",
    "tls.key_file",
    "peers.tls.certificate_file",
    "peers.tls.key_file",
];

pub(super) struct Template {
    pub(super) path: PathBuf,
    /// Keeps the operator's comments.
    pub(super) config: DocumentMut,
    /// The files that lie outside the config's directory, such as mounted secrets. A copy would miss
    /// their next rotation.
    pub(super) external: Vec<PathBuf>,
    /// The settings by their dotted names.
    settings: BTreeMap<String, toml::Value>,
    /// The files that all members share, by their paths in the config's directory.
    files: BTreeMap<PathBuf, Vec<u8>>,
}

/// Whether a file that a config names must exist.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Presence {
    Required,
    /// A token that may have been revoked by deleting its file.
    Revocable,
}

impl Template {
    pub(super) fn read(path: &Path) -> Result<Self, Failure> {
        let mut template = Self {
            path: path.to_owned(),
            config: read_document(path)?,
            external: Vec::new(),
            settings: flatten(read_table(path)?),
            files: BTreeMap::new(),
        };
        let named = template
            .shared()
            .filter(|(name, _)| name.ends_with("_file"));
        let named =
            named.filter_map(|(name, it)| Some((name.clone(), PathBuf::from(it.as_str()?))));
        for (name, file) in Vec::from_iter(named) {
            let presence = match name.contains("previous_") {
                true => Presence::Revocable,
                false => Presence::Required,
            };
            let is_copied = template.add_file(&file, presence)?;
            if is_copied && name == "credentials_file" {
                let all = CredentialsFile::load(&parent(path).join(&file));
                let all = all.map_err(Failure::failed)?;
                for token in all.0.values().flat_map(|it| it.token_files()) {
                    template.add_file(&file.with_file_name("").join(token), Presence::Revocable)?;
                }
            }
        }
        Ok(template)
    }

    /// The value of a setting, by its dotted name.
    pub(super) fn get(&self, name: &str) -> Option<&toml::Value> {
        self.settings.get(name)
    }

    pub(super) fn address(&self, name: &str) -> Option<Address> {
        self.get(name)?.as_str()?.parse().ok()
    }

    /// Whether the member's data directory is on this machine, and has this file.
    pub(super) fn has_data_file(&self, name: &str) -> bool {
        let data_dir = self.get("data_dir").and_then(|it| it.as_str());
        data_dir.is_some_and(|it| parent(&self.path).join(it).join(name).exists())
    }

    /// The name of a shared setting or file in which the two members differ.
    pub(super) fn difference(&self, other: &Self) -> Option<String> {
        let mut settings = self.shared().chain(other.shared()).map(|(name, _)| name);
        let setting = settings.find(|name| self.get(name) != other.get(name));
        let mut files = self.files.keys().chain(other.files.keys());
        let file = files.find(|it| self.contents(it) != other.contents(it));
        setting.cloned().or(file.map(|it| it.display().to_string()))
    }

    pub(super) fn copy_files(&self, dir: &Path) -> Result<(), Failure> {
        for (file, bytes) in &self.files {
            let path = dir.join(file);
            fs::create_dir_all(parent(&path)).map_err(|error| Failure::at(&path, error))?;
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            write_file(parent(&path), &name, bytes, 0o600)?;
        }
        Ok(())
    }

    fn shared(&self) -> impl Iterator<Item = (&String, &toml::Value)> {
        let all = self.settings.iter();
        all.filter(|(name, _)| !PER_NODE.contains(&name.as_str()))
    }

    /// A file's contents without the blanks that editors add, which count in no token, PEM or TOML file.
    fn contents(&self, file: &Path) -> Option<Vec<u8>> {
        let bytes = self.files.get(file)?;
        Some(ticketing_input::token::parse(bytes).unwrap_or_else(|_| bytes.clone()))
    }

    /// Returns whether the file will be copied.
    fn add_file(&mut self, file: &Path, presence: Presence) -> Result<bool, Failure> {
        let path = parent(&self.path).join(file);
        let is_inside = |it| matches!(it, Component::Normal(_) | Component::CurDir);
        if !file.components().all(is_inside) {
            self.external.push(file.to_owned());
        } else if !(presence == Presence::Revocable && files::is_deleted(&path)) {
            self.files.insert(file.to_owned(), read(&path)?);
        }
        Ok(self.files.contains_key(file))
    }
}

fn flatten(table: toml::Table) -> BTreeMap<String, toml::Value> {
    let mut flat = BTreeMap::new();
    for (name, value) in table {
        match value {
            toml::Value::Table(inner) => {
                let inner = flatten(inner).into_iter();
                flat.extend(inner.map(|(key, value)| (format!("{name}.{key}"), value)));
            }
            value => drop(flat.insert(name, value)),
        }
    }
    flat
}
