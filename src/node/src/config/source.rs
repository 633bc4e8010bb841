//! A TOML file of the node's, and the places of the mistakes in it.

use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use ticketing_console::redact;
use ticketing_input::file::line_at;
use ticketing_security::files;
use toml::Table;

use super::{Problems, reference};

/// A config or a credentials file.
pub struct Source {
    path: PathBuf,
    text: String,
}

impl Source {
    /// # Errors
    /// The file is unreadable, too large, or not UTF-8.
    pub fn read(path: &Path) -> Result<Self, Problems> {
        let text = files::read_text("configuration file", path).map_err(Problems::one)?;
        if let Ok(table) = text.parse() {
            redact::watch_settings(&table, path.parent().unwrap_or(Path::new(".")));
        }
        let path = path.to_owned();
        Ok(Self { path, text })
    }

    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }

    /// # Errors
    /// The first mistake. It quotes neither the offending line nor a value that might be a secret.
    pub fn parse<T: DeserializeOwned>(&self) -> Result<T, Problems> {
        ticketing_input::toml::parse(&self.text)
            .map_err(|error| Problems::one(format!("{}, {error}", self.path.display())))
    }

    /// Fails if a node's setting is under another table than its own, as when a line is appended to the file.
    pub(super) fn check_tables(&self) -> Result<(), Problems> {
        let mut problems = Vec::new();
        find_misplaced(&self.parse()?, None, &reference::all_keys(), &mut problems);
        let path = self.path.display();
        match problems.is_empty() {
            true => Ok(()),
            false => Err(Problems(
                (problems.iter().map(|problem| format!("{path}: {problem}"))).collect(),
            )),
        }
    }

    /// Names the file, and the line of a byte offset.
    pub(super) fn locate(&self, offset: usize) -> String {
        let line = line_at(self.text.as_bytes(), offset);
        format!("{}, line {line}", self.path.display())
    }
}

/// `name` is the dotted name of `table`, or `None` for the top level. `known` pairs such names with keys.
fn find_misplaced(
    table: &Table,
    name: Option<&str>,
    known: &[(Option<&str>, &str)],
    problems: &mut Vec<String>,
) {
    let place = |table: Option<&str>| match table {
        Some(table) => format!("under [{table}]"),
        None => "above the first [table]".to_owned(),
    };
    for (key, value) in table {
        if let Some(inner) = value.as_table() {
            let inner_name = name.map_or(key.clone(), |name| format!("{name}.{key}"));
            if known.iter().any(|(own, _)| *own == Some(&inner_name)) {
                find_misplaced(inner, Some(&inner_name), known, problems);
            }
        } else if !known.contains(&(name, key)) {
            let homes = known.iter().filter(|(_, own)| own == key);
            let homes = Vec::from_iter(homes.map(|(table, _)| place(*table)));
            if !homes.is_empty() {
                let (found, homes) = (place(name), homes.join(" or "));
                problems.push(format!("{key} is {found}; move it {homes}"));
            }
        }
    }
}
