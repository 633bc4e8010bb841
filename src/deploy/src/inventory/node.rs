//! A `node` line.

use std::path::Path;

use ticketing_console::redact;
use ticketing_core::address::{Address, Host};

use super::options::{Options, parse_listener};
use super::{EntryError, Listener, Login, consists_of, words};

const OPTIONS: [&str; 4] = ["data", "client", "peer", "admin"];
/// The service's sandbox hides these directories, or does not let it write there.
const FORBIDDEN_DATA: [&str; 9] = [
    "/home", "/root", "/tmp", "/var/tmp", "/run", "/dev", "/proc", "/sys", "/etc",
];

#[derive(Clone)]
pub(crate) struct Node {
    pub login: Login,
    /// The parent of the data directory.
    pub data: String,
    pub client: Address,
    pub peer: Address,
    pub admin: Address,
    /// The `NAME=VALUE` words of its line.
    pub options: Vec<String>,
    /// The position of its line in the file, from 0.
    pub(super) line_index: usize,
}

impl Node {
    /// The ssh host in `entry`, the end of a `node` line.
    pub fn host_in(entry: &str) -> Result<String, EntryError> {
        let node = Self::parse(0, &words::split(entry)?.words)?;
        Ok(node.login.host)
    }

    /// `words` are those after `node`.
    pub(super) fn parse(line_index: usize, words: &[String]) -> Result<Self, EntryError> {
        let (login, options) = Options::parse(words, &OPTIONS)?;
        let dialed_address = |name: &str, default_port: u16| {
            let address = match options.one(name)? {
                Some(text) => Address::dialable(text),
                None => Host::dialable(&login.host).map(|host| host.with_port(default_port)),
            };
            address.map_err(EntryError::Value)
        };
        Ok(Self {
            data: parse_data(options.one("data")?.unwrap_or("/var/lib/ticketing"))?,
            client: dialed_address("client", 5225)?,
            peer: dialed_address("peer", 6225)?,
            admin: parse_listener(options.one("admin")?.unwrap_or("127.0.0.1:7225"))?,
            login,
            line_index,
            options: options.words(),
        })
    }

    /// Adapts one of this node's `NAME=VALUE` options to its replacement `new`: an address of the old host becomes the
    /// new host's, with the same port. Fails if there is no way to tell which address that is.
    pub(super) fn carry_over(&self, option: &str, new: &Self) -> Result<String, EntryError> {
        let mut listeners = self.listeners().into_iter();
        let Some(Listener { name, address }) =
            listeners.find(|found| option.starts_with(found.name))
        else {
            return Ok(option.to_owned());
        };
        let stays_on_host = self.login.host == new.login.host;
        let host = if stays_on_host || address.host.is_loopback() || address.host.is_wildcard() {
            address.host.clone()
        } else if self.login.host.parse().as_ref() == Ok(&address.host) {
            new.login.host.parse()?
        } else if name == "admin" {
            new.peer.host.clone()
        } else {
            let option = option.to_owned();
            return Err(EntryError::AddressOfOldHost { option, name });
        };
        Ok(format!("{name}={}", host.with_port(address.port)))
    }

    pub fn listeners(&self) -> Vec<Listener<'_>> {
        vec![
            Listener::new("client", &self.client),
            Listener::new("peer", &self.peer),
            Listener::new("admin", &self.admin),
        ]
    }
}

/// Checks the value of `data=`, and removes any extra slashes. The path goes into the unit and the config unescaped.
fn parse_data(path: &str) -> Result<String, EntryError> {
    let components = Vec::from_iter(path.split('/').filter(|component| !component.is_empty()));
    let is_plain =
        |component: &&str| consists_of(component, "._-") && !matches!(*component, "." | "..");
    if !path.starts_with('/') || components.is_empty() || !components.iter().all(is_plain) {
        return Err(EntryError::DataPath(redact::value(path).to_string()));
    }
    if FORBIDDEN_DATA
        .iter()
        .any(|dir| Path::new(path).starts_with(dir))
    {
        return Err(EntryError::DataOutsideSandbox(path.to_owned()));
    }
    Ok(format!("/{}", components.join("/")))
}
