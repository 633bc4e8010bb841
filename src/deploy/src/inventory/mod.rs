//! The operator's inventory file, which `deploy/example.inventory` describes.

mod conflicts;
mod error;
mod gateway;
mod login;
mod node;
mod options;
mod words;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use ticketing_console::redact;
use ticketing_core::address::Address;
use ticketing_input::file;
use ticketing_input::toml::SyntaxError;
use ticketing_node::config::NodeConfig;
use toml::Table;

use self::error::{Conflict, InvalidLine};
pub(crate) use self::error::{EntryError, InventoryError};
pub(crate) use self::gateway::Gateway;
pub(crate) use self::login::Login;
pub(crate) use self::node::Node;
use crate::error::Lines;
use crate::facts::Tls;

/// A file with more invalid lines is probably no inventory.
const ERRORS_MAX: usize = 20;

#[derive(Clone, Default)]
pub(crate) struct Inventory {
    pub path: PathBuf,
    pub text: String,
    /// In slot order.
    pub nodes: Vec<Node>,
    pub gateways: Vec<Gateway>,
    pub state_dir: PathBuf,
    pub settings: Table,
    pub ssh_config: Option<PathBuf>,
    pub is_cleartext: bool,
}

/// An address on which a node or a gateway listens.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Listener<'a> {
    /// The name of its option, such as `client`.
    pub name: &'static str,
    pub address: &'a Address,
}

impl<'a> Listener<'a> {
    pub fn new(name: &'static str, address: &'a Address) -> Self {
        Self { name, address }
    }
}

impl Inventory {
    /// Also reads the files that `text` names. The error lists the invalid lines.
    pub fn parse(path: &Path, text: &str) -> Result<Self, InventoryError> {
        let mut inventory = Self {
            path: path.to_owned(),
            text: text.to_owned(),
            state_dir: path.with_added_extension("cluster"),
            ..Self::default()
        };
        let mut errors = Vec::new();
        let mut single_values = BTreeMap::new();
        for (index, line) in text.lines().enumerate() {
            if let Err(error) = inventory.add_line(index, line, &mut single_values) {
                errors.push(InvalidLine {
                    path: path.to_owned(),
                    number: index + 1,
                    error,
                });
            }
            if errors.len() == ERRORS_MAX {
                break;
            }
        }
        if !errors.is_empty() {
            return Err(InventoryError::Lines(Lines(errors)));
        }
        let path = path.to_owned();
        let count = inventory.nodes.len();
        if count != 3 && count != 5 {
            return Err(InventoryError::NodeCount { path, count });
        }
        conflicts::check(&inventory)
            .map_err(|conflict| InventoryError::Conflict { path, conflict })?;
        Ok(inventory)
    }

    /// `single_values` has the values of the earlier lines that may not be given a second, different one, by key.
    fn add_line(
        &mut self,
        index: usize,
        line: &str,
        single_values: &mut BTreeMap<String, String>,
    ) -> Result<(), EntryError> {
        let words = words::split(line)?.words;
        let Some((key, values)) = words.split_first() else {
            return Ok(());
        };
        match (&*key.to_ascii_lowercase(), values) {
            ("node", _) => self.nodes.push(Node::parse(index, values)?),
            ("gateway", _) => self.gateways.push(Gateway::parse(self.dir(), values)?),
            (key @ ("state" | "settings" | "ssh_config" | "tls"), [value]) => {
                match single_values.insert(key.to_owned(), value.clone()) {
                    None => self.set(key, value)?,
                    Some(earlier) if earlier == *value => {}
                    Some(_) => return Err(EntryError::RepeatedEntry(key.to_owned())),
                }
            }
            _ => return Err(EntryError::UnknownEntry),
        }
        Ok(())
    }

    /// Applies a line that has one value.
    fn set(&mut self, key: &str, value: &str) -> Result<(), EntryError> {
        match key {
            "tls" if value.eq_ignore_ascii_case("on") => self.is_cleartext = false,
            "tls" if value.eq_ignore_ascii_case("off") => self.is_cleartext = true,
            "tls" => return Err(EntryError::NotOnOrOff),
            // Collecting the components drops a final slash.
            "state" => self.state_dir = self.resolve(key, value)?.components().collect(),
            "settings" => self.settings = read_settings(&self.resolve(key, value)?)?,
            _ => {
                let path = self.resolve(key, value)?;
                // Otherwise ssh would report a missing file once for each host.
                read_file(&path)?;
                self.ssh_config = Some(path);
            }
        }
        Ok(())
    }

    /// The path that the line `key` names, which is relative to the inventory's directory.
    fn resolve(&self, key: &str, value: &str) -> Result<PathBuf, EntryError> {
        if value.is_empty() {
            return Err(EntryError::EmptyPath);
        }
        if value.starts_with(['~', '$']) {
            return Err(EntryError::UnexpandedPath);
        }
        let path = self.dir().join(value);
        redact::watch_path(&path, key);
        Ok(path)
    }

    fn dir(&self) -> &Path {
        self.path.parent().unwrap_or(Path::new(""))
    }

    /// The inventory with `entry`, the end of a `node` line, in `slot`. The old line's comment is kept, and so are its
    /// options unless `entry` sets them.
    pub fn with_node(&self, slot: usize, entry: &str) -> Result<Self, EntryError> {
        let old = &self.nodes[slot];
        let given = Node::parse(old.line_index, &words::split(entry)?.words)?;
        // No valid word of a node's line needs quotes.
        let mut new_words = vec![given.login.host.clone()];
        new_words.extend_from_slice(&given.options);
        for option in &old.options {
            let name_and_sign = option.split_inclusive('=').next().unwrap_or_default();
            if !given
                .options
                .iter()
                .any(|word| word.starts_with(name_and_sign))
            {
                new_words.push(old.carry_over(option, &given)?);
            }
        }

        let mut lines = Vec::from_iter(self.text.split('\n').map(str::to_owned));
        let line = &mut lines[old.line_index];
        let old_length = words::split(line)?.length;
        line.replace_range(..old_length, &format!("node {}", new_words.join(" ")));

        let mut new = self.clone();
        new.text = lines.join("\n");
        new.nodes[slot] = Node::parse(old.line_index, &new_words)?;
        conflicts::check(&new)?;
        Ok(new)
    }

    /// The slot's line.
    pub fn entry(&self, slot: usize) -> &str {
        let line = self.text.lines().nth(self.nodes[slot].line_index);
        line.unwrap_or_default()
    }

    /// Whether the nodes' certificates are from the cluster's CA, instead of the operator's or none.
    pub fn uses_cluster_ca(&self) -> bool {
        let has_own_certificates =
            self.settings.contains_key("tls") || self.settings.contains_key("peers");
        !self.is_cleartext && !has_own_certificates
    }

    pub fn tls(&self) -> Tls {
        Tls {
            on_client_port: self.uses_cluster_ca() || self.settings.contains_key("tls"),
            on_peer_port: self.uses_cluster_ca() || self.settings.contains_key("peers"),
        }
    }
}

/// Whether `text` has at least one character, and only ASCII letters, digits and `others`.
pub(crate) fn consists_of(text: &str, others: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || others.contains(c);
    !text.is_empty() && text.chars().all(is_allowed)
}

/// Like [`consists_of`], but refuses a leading dash, which would make the name an option of a command.
fn is_name(text: &str, others: &str) -> bool {
    consists_of(text, others) && !text.starts_with('-')
}

fn read_file(path: &Path) -> Result<Vec<u8>, EntryError> {
    file::read(path).map_err(|source| EntryError::Unreadable {
        path: path.to_owned(),
        source,
    })
}

/// Reads the settings for all nodes, which must not have a key that the deployment sets.
fn read_settings(path: &Path) -> Result<Table, EntryError> {
    let path = path.to_owned();
    let text = match file::read_text(&path) {
        Ok(text) => text,
        Err(source) => return Err(EntryError::Unreadable { path, source }),
    };
    let settings = match ticketing_input::toml::parse(&text) {
        Ok(settings) => settings,
        Err(SyntaxError { line, reason }) => {
            return Err(EntryError::InvalidSettings { path, line, reason });
        }
    };
    match NodeConfig::reserved_key(&settings) {
        Some(key) => Err(EntryError::ReservedSetting(key.to_string())),
        None => Ok(settings),
    }
}
