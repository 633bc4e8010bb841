//! A node's config file, as far as the planner reads it.

use ticketing_core::address::Address;
use ticketing_node::config::Origin;
use toml::{Table, Value};

/// If the file is malformed, only `text` and `origin` are set.
#[derive(Clone, Default)]
pub(crate) struct Config {
    pub text: String,
    /// The node and its cluster. `None` unless `make deploy` wrote the file.
    pub origin: Option<Origin>,
    pub data_dir: Option<String>,
    pub client: Option<Address>,
    pub peer: Option<Address>,
    pub admin: Option<Address>,
    pub tls: Option<Tls>,
    pub has_admin_tls: bool,
}

/// The ports of a node that use TLS.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Tls {
    pub on_client_port: bool,
    pub on_peer_port: bool,
}

impl Config {
    /// The comment that tells the deployment's configs from those that were copied by hand.
    pub const NOTICE: &str = "Written by make deploy: change the inventory, not this.";

    pub fn parse(text: &str) -> Self {
        let is_deployed = text.contains(Self::NOTICE);
        let unparsed = Self {
            text: text.to_owned(),
            origin: text.lines().find_map(Origin::parse).filter(|_| is_deployed),
            ..Self::default()
        };
        let Ok(table) = text.parse::<Table>() else {
            return unparsed;
        };
        let of_peers = |key: &str| table.get("peers")?.get(key);
        Self {
            data_dir: table
                .get("data_dir")
                .and_then(Value::as_str)
                .map(str::to_owned),
            client: parse_address(table.get("listen")),
            peer: parse_address(of_peers("listen")),
            admin: parse_address(table.get("admin")),
            tls: Some(Tls {
                on_client_port: table.contains_key("tls"),
                on_peer_port: of_peers("tls").is_some(),
            }),
            has_admin_tls: table.get("admin_tls") == Some(&Value::Boolean(true)),
            ..unparsed
        }
    }

    /// The lines of a config whose change needs a restart. A reload applies the tokens and the credentials, and a
    /// running node learns its peers' addresses from them.
    pub fn restart_settings(text: &str) -> Vec<&str> {
        const OTHER_LINES: [&str; 4] = ["#", "previous_", "credentials_file", "addresses"];
        let needs_restart = |line: &&str| !OTHER_LINES.iter().any(|start| line.starts_with(start));
        text.lines().filter(needs_restart).collect()
    }
}

fn parse_address(value: Option<&Value>) -> Option<Address> {
    value?.as_str()?.parse().ok()
}
