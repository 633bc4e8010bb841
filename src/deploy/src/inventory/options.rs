//! The host and the `NAME=VALUE` options of a `node` line or a `gateway` line.

use ticketing_console::redact;
use ticketing_core::address::Address;

use super::{EntryError, Login};

const LOGIN_OPTIONS: [&str; 2] = ["user", "port"];

/// The names and the values, in the order of the line.
pub(super) struct Options(Vec<(String, String)>);

impl Options {
    /// `words` start with `HOST` or `USER@HOST`. `names` lists the known options other than those of the login.
    pub fn parse(words: &[String], names: &[&str]) -> Result<(Login, Self), EntryError> {
        let (destination, words) = words.split_first().ok_or(EntryError::Host)?;
        let mut options = Self(Vec::new());
        let host = match destination.split_once('@') {
            Some((user, host)) => {
                options.0.push(("user".to_owned(), user.to_owned()));
                host
            }
            None => destination,
        };
        let known = [&LOGIN_OPTIONS, names].concat();
        for word in words {
            options.0.push(parse_option(word, &known)?);
        }
        let login = Login::new(host, options.one("port")?, options.one("user")?)?;
        Ok((login, options))
    }

    /// The values of an option that may repeat.
    pub fn all(&self, name: &str) -> impl Iterator<Item = &str> {
        let named = self.0.iter().filter(move |(found, _)| found == name);
        named.map(|(_, value)| value.as_str())
    }

    /// The value of an option that must not repeat.
    pub fn one(&self, name: &str) -> Result<Option<&str>, EntryError> {
        match self.all(name).count() {
            0 | 1 => Ok(self.all(name).next()),
            _ => Err(EntryError::RepeatedOption(name.to_owned())),
        }
    }

    /// The options as `NAME=VALUE`, without quotes.
    pub fn words(&self) -> Vec<String> {
        let word = |(name, value): &(String, String)| format!("{name}={value}");
        self.0.iter().map(word).collect()
    }
}

/// Splits `NAME=VALUE` into a name that is among the `known` ones, and a value that is not empty.
fn parse_option(word: &str, known: &[&str]) -> Result<(String, String), EntryError> {
    let (name, value) = word.split_once('=').unwrap_or((word, ""));
    if !known.contains(&name) {
        return Err(EntryError::UnknownOption {
            name: redact::value(name).to_string(),
            known: known.join(" "),
        });
    }
    if value.trim().is_empty() {
        return Err(EntryError::EmptyOption {
            word: word.to_owned(),
            name: name.to_owned(),
        });
    }
    Ok((name.to_owned(), value.trim().to_owned()))
}

/// Parses an address on which a service listens.
pub(super) fn parse_listener(text: &str) -> Result<Address, EntryError> {
    match text.parse()? {
        Address { port: 0, .. } => Err(EntryError::PortZero(text.to_owned())),
        address => Ok(address),
    }
}
