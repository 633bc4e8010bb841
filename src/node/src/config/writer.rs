//! Writes a cluster node's config file, for `ticketing cluster init` and `make deploy`.

use std::fmt;

use ticketing_core::address::Address;
use ticketing_raftlog::{ClusterId, NodeId};
use toml::{Table, Value};

/// The node for which a config was written. A comment in the config names it, because the data directory is usually
/// on another host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    pub cluster_id: ClusterId,
    pub node_id: NodeId,
}

/// A config whose tokens and certificates are beside it, under their usual names. `Display` writes the file.
pub struct NodeConfig<'a> {
    pub origin: Origin,
    pub slot: usize,
    pub listen: &'a Address,
    pub admin: &'a Address,
    /// The peer addresses of all nodes, in slot order.
    pub peers: &'a [Address],
    pub data_dir: &'a str,
    /// Whether the node's directory has a file, such as `credentials.toml`, that the config names only if it exists.
    pub has_file: &'a dyn Fn(&str) -> bool,
    /// Whether both ports use TLS, with certificates from the cluster's own CA.
    pub uses_cluster_ca: bool,
    /// All other settings. [`NodeConfig::reserved_key`] must find nothing in them.
    pub settings: Table,
}

const TLS_SECTIONS: &str = r#"
[tls]
certificate_file = "node.pem"
key_file = "node.key"

[peers.tls]
certificate_file = "node.pem"
key_file = "node.key"
authority_file = "ca.pem"
mutual = true
"#;

impl Origin {
    /// Returns `config` with this origin as its first line, in place of any other.
    #[must_use]
    pub fn stamp(&self, config: &str) -> String {
        let lines = config.split_inclusive('\n');
        let rest = String::from_iter(lines.filter(|line| Self::parse(line).is_none()));
        format!("{self}\n{rest}")
    }

    /// Returns `None` for any other line of a config.
    #[must_use]
    pub fn parse(line: &str) -> Option<Self> {
        let (node, rest) = line.strip_prefix("# Node ")?.split_once(" of cluster ")?;
        Some(Self {
            cluster_id: ClusterId::parse(rest.split('.').next()?.trim())?,
            node_id: NodeId::parse(node)?,
        })
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "# Node {} of cluster {}.", self.node_id, self.cluster_id)
    }
}

impl NodeConfig<'_> {
    /// Returns the dotted name of a setting that the config derives from its other fields, or that cannot be the same
    /// on all nodes.
    #[must_use]
    pub fn reserved_key(settings: &Table) -> Option<String> {
        let is_reserved = |key: &&String| {
            let own = ["mode", "slot", "listen", "advertise", "admin", "data_dir"];
            own.contains(&key.as_str()) || key.ends_with("_file")
        };
        let peers = settings.get("peers").and_then(Value::as_table);
        let mut of_peers = peers.into_iter().flat_map(Table::keys);
        let of_peers = of_peers.find(|key| *key != "tls");
        let top = settings.keys().find(is_reserved).cloned();
        top.or(of_peers.map(|key| format!("peers.{key}")))
    }
}

impl fmt::Display for NodeConfig<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let optional = |key: &str, file: &str| match (self.has_file)(file) {
            true => format!("{key} = \"{file}\"\n"),
            false => String::new(),
        };
        // The top-level keys must precede every table.
        let settings = self.settings.clone().into_iter();
        let (sections, top): (Table, Table) = settings.partition(|(_, value)| value.is_table());
        let peers = Vec::from_iter(self.peers.iter().map(Address::to_string));
        write!(
            f,
            r#"{origin}
# `ticketing check-config --reference` describes every setting.
mode = "cluster"
# This node's position in the clients' address list.
slot = {slot}
listen = "{listen}"
data_dir = "{data_dir}"
admin = "{admin}"
client_token_file = "client.token"
admin_token_file = "admin.token"
read_token_file = "read.token"
{previous_client}{credentials}{top}
[peers]
listen = "{peer}"
# In slot order.
addresses = {peers:?}
token_file = "peer.token"
{previous_peer}"#,
            origin = self.origin,
            slot = self.slot,
            listen = self.listen,
            data_dir = self.data_dir,
            admin = self.admin,
            previous_client = optional("previous_client_token_file", "client-previous.token"),
            credentials = optional("credentials_file", "credentials.toml"),
            peer = self.peers[self.slot],
            previous_peer = optional("previous_token_file", "peer-previous.token"),
        )?;
        if self.uses_cluster_ca {
            f.write_str(TLS_SECTIONS)?;
        }
        if !sections.is_empty() {
            write!(f, "\n{sections}")?;
        }
        Ok(())
    }
}
