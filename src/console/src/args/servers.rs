//! `--config`, and the other flags with which a command finds the servers' client ports.
//!
//! `--config` takes a node's config or a client's. A node's config serves every command. A client's
//! serves those that need only the client port.

use std::net::{IpAddr, Ipv6Addr};
use std::path::{Path, PathBuf};

use clap::builder::StringValueParser;
use ticketing_client::ConfigFile;
use ticketing_input::address::{Address, Host};
use ticketing_input::file::read_text;
use ticketing_protocol::handshake::cluster_fingerprint;
use ticketing_raftlog::LogReader;
use ticketing_raftlog::fs::Fs;
use toml::{Table, Value};

use super::values::{List, items, list};

/// Flags that select the servers.
#[derive(Clone, Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("service").args(["config", "connect"]).required(true))]
pub struct Servers {
    /// A config file: a node's ticketing.toml, or a client.toml.
    #[arg(long, value_name = "FILE", conflicts_with = "identity")]
    config: Option<PathBuf>,
    /// The server's address, or any of the cluster's addresses.
    #[arg(long, value_name = "HOST:PORT", value_parser = list(StringValueParser::new()))]
    connect: Vec<List<String>>,
    /// The cluster's fingerprint (`ticketing cluster fingerprint`); omit for a single node.
    #[arg(long, value_name = "HEX")]
    identity: Option<String>,
    /// Use TLS, and trust the certificates in this PEM file.
    #[arg(long, value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// File with the client token; TICKETING_CLIENT_TOKEN takes precedence.
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Fail a waiting acquire as indeterminate if its connection or the leader fails.
    #[arg(long)]
    pub no_resume: bool,
}

/// Whose settings a config file holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConfigKind {
    Node,
    Client,
}

impl Servers {
    /// The client's settings. Flags override the config file.
    ///
    /// # Errors
    /// The config file is unreadable or invalid.
    pub fn settings(&self) -> Result<ConfigFile, String> {
        let file = match &self.config {
            Some(path) => match read(path) {
                Some((ConfigKind::Node, node)) => self
                    .client_of(&node, path.parent().unwrap_or(Path::new("")))
                    .map_err(|problem| format!("{}: {problem}", path.display()))?,
                _ => ConfigFile::load(path).map_err(|error| error.to_string())?,
            },
            None => ConfigFile {
                connect: items(&self.connect),
                identity: self.identity.clone(),
                ..ConfigFile::default()
            },
        };
        for (path, setting) in [(&file.tls_ca, "tls_ca"), (&file.token_file, "token_file")] {
            if let Some(path) = path {
                crate::redact::watch_path(path, setting);
            }
        }
        Ok(ConfigFile {
            tls_ca: self.tls_ca.clone().or(file.tls_ca),
            token_file: self.token_file.clone().or(file.token_file),
            resume: Some(!self.no_resume && file.resume != Some(false)),
            ..file
        })
    }

    /// The settings for a client on the host of the `node`, whose config is in the directory `base`.
    fn client_of(&self, node: &Table, base: &Path) -> Result<ConfigFile, String> {
        crate::redact::watch_settings(node, base);
        let text = |key: &str| node.get(key)?.as_str();
        let path = |value: Option<&Value>| Some(base.join(value?.as_str()?));
        let required =
            |key| text(key).ok_or(format!("{key} is invalid; run `ticketing check-config`"));
        let identity = match required("mode")? {
            "cluster" => Some(fingerprint(&base.join(required("data_dir")?))?),
            _ => None,
        };
        // `cluster init` issues all certificates from the CA that the peers trust.
        let peer_ca = || path(node.get("peers")?.get("tls")?.get("authority_file"));
        // The package's single node has no peers.
        let own_ca = || Some(base.join("ca.pem")).filter(|path| path.exists());
        let tls_ca = node.get("tls").map(|_| {
            let missing = "the node uses TLS, but its config names no CA; pass --tls-ca FILE";
            let found = self.tls_ca.clone().or_else(peer_ca).or_else(own_ca);
            found.ok_or(missing)
        });
        Ok(ConfigFile {
            connect: vec![local_address(required("listen")?)],
            identity,
            tls_ca: tls_ca.transpose()?,
            token_file: path(node.get("client_token_file")),
            resume: None,
        })
    }
}

impl ConfigKind {
    /// `None` if the file is unreadable or has no key of either kind. The caller's parser says why.
    #[must_use]
    pub fn of(path: &Path) -> Option<Self> {
        read(path).map(|(kind, _)| kind)
    }
}

fn read(path: &Path) -> Option<(ConfigKind, Table)> {
    // Reading a pipe would leave nothing for the caller's parser.
    let path = Some(path).filter(|it| it.is_file())?;
    let table: Table = read_text(path).ok()?.parse().ok()?;
    let has_any = |keys: &[&str]| keys.iter().any(|key| table.contains_key(*key));
    if has_any(&["mode", "listen", "data_dir"]) {
        return Some((ConfigKind::Node, table));
    }
    has_any(&["connect", "identity", "tls_ca", "token_file", "resume"])
        .then_some((ConfigKind::Client, table))
}

fn fingerprint(data_dir: &Path) -> Result<String, String> {
    let log = LogReader::open(&Fs::os(), data_dir).map_err(|error| {
        format!("cannot read the cluster's identity: {error}; pass a client.toml instead")
    })?;
    Ok(hex::encode(cluster_fingerprint(
        &log.identity().cluster_id.0,
    )))
}

/// Replaces a wildcard host with loopback.
fn local_address(listen: &str) -> String {
    let Ok(mut address) = listen.parse::<Address>() else {
        return listen.to_owned();
    };
    if address.host.is_wildcard() {
        address.host = match address.host {
            Host::Ip(IpAddr::V6(_)) => Host::Ip(Ipv6Addr::LOCALHOST.into()),
            _ => Host::LOOPBACK,
        };
    }
    address.to_string()
}
