//! How ssh reaches a host.

use std::net::Ipv6Addr;

use ticketing_console::redact;

use super::{EntryError, is_name};

/// The operator's ssh config decides a port or a user that the inventory does not name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Login {
    pub host: String,
    pub port: Option<u16>,
    pub user: Option<String>,
}

impl Login {
    pub const DEFAULT_PORT: u16 = 22;

    /// Checks the values, none of which may look like an option of `ssh`.
    pub fn new(host: &str, port: Option<&str>, user: Option<&str>) -> Result<Self, EntryError> {
        let host = without_brackets(host)?;
        if !is_name(host, "._:-") {
            return Err(EntryError::Host);
        }
        if let Some(user) = user
            && !is_name(user, "._-")
        {
            return Err(EntryError::User(redact::value(user).to_string()));
        }
        Ok(Self {
            host: host.to_owned(),
            port: port.map(parse_port).transpose()?,
            user: user.map(str::to_owned),
        })
    }

    /// Whether both have the same ssh server, as far as the inventory shows.
    pub fn is_at(&self, other: &Self) -> bool {
        self.host.eq_ignore_ascii_case(&other.host) && self.unusual_port() == other.unusual_port()
    }

    /// The port that the inventory names, unless that is 22.
    pub fn unusual_port(&self) -> Option<u16> {
        self.port.filter(|&port| port != Self::DEFAULT_PORT)
    }
}

fn parse_port(text: &str) -> Result<u16, EntryError> {
    match text.parse() {
        Ok(port @ 1..) => Ok(port),
        _ => Err(EntryError::Port(redact::value(text).to_string())),
    }
}

/// The host as ssh takes it: an IPv6 address without brackets, or any other name without a port.
fn without_brackets(text: &str) -> Result<&str, EntryError> {
    let inside = text
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    let host = inside.unwrap_or(text);
    if host.contains(':') && host.parse::<Ipv6Addr>().is_err() {
        return Err(EntryError::HostWithPort);
    }
    Ok(host)
}
