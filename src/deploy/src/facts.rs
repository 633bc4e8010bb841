//! The observed state of one host.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use ticketing_core::address::Address;
use ticketing_node::config::Origin;
use ticketing_raftlog::NodeId;

use crate::formats::Formats;
use crate::inventory::Login;
use crate::layout::is_version;
use crate::{Result, bail};

/// The facts about a host's node, or about its gateway.
#[derive(Clone, Default)]
pub(crate) struct Facts {
    pub machine: Machine,
    pub has_user: bool,
    pub is_enabled: bool,
    /// Whether the service runs, or systemd is about to start it again.
    pub is_active: bool,
    pub needs_daemon_reload: bool,
    pub process: Option<Process>,
    /// The installed binaries.
    pub versions: BTreeSet<String>,
    /// The targets of symbolic links, by path.
    pub links: BTreeMap<String, String>,
    /// `SHA256 MODE OWNER` for each of the service's files, by path.
    pub files: BTreeMap<String, String>,
    /// The node's config file, and the one with which it was last started.
    pub config: Option<Config>,
    pub started: Option<Config>,
    /// Whether the unit file has changed since that start.
    pub has_newer_unit: bool,
    pub record: Option<Record>,
    /// The data directories, including staged ones, by path.
    pub data: BTreeMap<String, Data>,
    /// The gateway's `client.toml`.
    pub client_config: Option<String>,
    /// The words of `ExecStart` in the gateway's unit file. Empty if there is none.
    pub unit_args: Vec<String>,
}

/// The properties of a host that no step changes. They are collected once.
#[derive(Clone, Default)]
pub(crate) struct Machine {
    /// The same under each of the host's names.
    pub id: String,
    pub has_systemd: bool,
    pub has_io_uring: bool,
    pub has_package: bool,
    pub open_files: u64,
    /// The type and the free space of the file system for the data.
    pub file_system: String,
    pub data_free_mib: u64,
    pub binary_free_mib: u64,
    /// A lower bound on how far the host's clock is ahead of this machine's.
    pub clock_skew_ms: i64,
    /// The inventory's addresses that are not the host's, and those that another program uses.
    pub foreign_addresses: Vec<Address>,
    pub taken_addresses: Vec<Address>,
    pub missing_tools: Vec<String>,
    /// Where the `ticketing` command belongs, and any such command that was installed in another way.
    pub command_path: String,
    pub other_command: Option<String>,
    /// A drop-in that sets `OPTIONS`.
    pub options_file: Option<String>,
    /// The data directories of single nodes that have run here.
    pub single_nodes: Vec<String>,
    /// For an upgrade or a rollback, the formats of the binaries that were installed before it, by version.
    pub formats: BTreeMap<String, Formats>,
}

#[derive(Clone)]
pub(crate) struct Process {
    /// `None` if it does not run an installed binary.
    pub version: Option<String>,
    pub args: Vec<String>,
    /// The error says why the process could not be queried.
    pub reply: Result<Reply>,
}

#[derive(Clone)]
pub(crate) enum Reply {
    Node(Verdicts),
    /// The error says why the gateway is not ready.
    Gateway(Result),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Data {
    Present,
    NoIdentity,
    Retired,
    Damaged,
    /// The machine crashed while the log was in memory only.
    MemoryLost,
}

/// A node's config file. If it is malformed, the fields say nothing.
#[derive(Clone, Default)]
pub(crate) struct Config {
    pub text: String,
    /// `None` unless `make deploy` wrote the file.
    pub origin: Option<Origin>,
    pub data_dir: Option<String>,
    pub client: Option<Address>,
    pub peer: Option<Address>,
    pub admin: Option<Address>,
    /// Whether the client port and the peer port use TLS.
    pub tls: Option<[bool; 2]>,
    pub has_admin_tls: bool,
}

/// The last deployment that reached a host.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub cluster_id: String,
    pub serial: u64,
    /// Names the run, which tells two deployments with the same serial apart.
    pub id: String,
    /// A checksum of the tokens and the credentials, so that an edit during a run gets its own serial.
    pub tokens: String,
    /// The host that has each node's data, by the node's subdirectory of the state directory.
    pub placements: BTreeMap<String, Login>,
}

/// The output of `ticketing status --verdicts`; see `docs/reference/cli.md`.
#[derive(Clone)]
pub(crate) struct Verdicts {
    pub role: Role,
    /// Each has a verdict, a slot and a detail.
    lines: Vec<(String, Option<usize>, String)>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Role {
    Leader,
    Follower,
    Leaderless,
}

/// A voter or a learner, as another node sees it.
pub(crate) struct Peer {
    /// `None` for a learner.
    pub slot: Option<usize>,
    pub is_connected: bool,
}

impl Facts {
    /// The version to which a link in `/opt/ticketing` points.
    pub fn linked_version(&self, link: &str) -> Option<&str> {
        let version = self.links.get(link)?.strip_prefix("versions/")?;
        is_version(version).then_some(version)
    }

    /// The path and the checksum of each token file.
    pub fn tokens(&self) -> impl Iterator<Item = (&str, &str)> {
        let files = (self.files.iter()).filter(|(path, _)| path.ends_with(".token"));
        files.filter_map(|(path, signature)| Some((&**path, signature.split_once(' ')?.0)))
    }

    pub fn running_version(&self) -> Option<&str> {
        self.process.as_ref()?.version.as_deref()
    }

    /// The node that the config file names.
    pub fn origin(&self) -> Option<Origin> {
        self.config.as_ref()?.origin
    }

    /// The config that the node runs with, or last ran with.
    pub fn live_config(&self) -> Option<&Config> {
        self.started.as_ref().or(self.config.as_ref())
    }

    /// The node that runs, or last ran.
    pub fn live_origin(&self) -> Option<Origin> {
        self.live_config()?.origin
    }

    pub fn verdicts(&self) -> Option<&Verdicts> {
        match &self.process.as_ref()?.reply {
            Ok(Reply::Node(verdicts)) => Some(verdicts),
            _ => None,
        }
    }

    /// The value of a flag with which the process was started.
    pub fn flag(&self, name: &str) -> Option<&str> {
        flag_value(&self.process.as_ref()?.args, name)
    }
}

/// The argument that follows the flag `name`.
pub(crate) fn flag_value<'a>(args: &'a [String], name: &str) -> Option<&'a str> {
    let mut args = args.iter();
    args.find(|arg| *arg == name)?;
    Some(args.next()?)
}

impl Config {
    /// The comment that tells the deployment's configs from those that were copied by hand.
    pub const NOTICE: &str = "# Written by make deploy: change the inventory, not this.";

    pub fn parse(text: &str) -> Self {
        let table = text.parse::<toml::Table>().ok();
        let top = |key: &str| table.as_ref()?.get(key);
        let peers = |key: &str| top("peers")?.get(key);
        let address = |value: Option<&toml::Value>| value?.as_str()?.parse().ok();
        let origin = text.lines().find_map(Origin::parse);
        let tls = [top("tls").is_some(), peers("tls").is_some()];
        Self {
            text: text.to_owned(),
            origin: origin.filter(|_| text.contains(&Self::NOTICE[2..])),
            data_dir: top("data_dir").and_then(|dir| Some(dir.as_str()?.to_owned())),
            client: address(top("listen")),
            peer: address(peers("listen")),
            admin: address(top("admin")),
            tls: table.is_some().then_some(tls),
            has_admin_tls: top("admin_tls") == Some(&true.into()),
        }
    }

    /// The lines of a config whose change needs a restart. A reload applies the tokens and the credentials, and a
    /// running node learns its peers' addresses from them.
    pub fn restart_settings(text: &str) -> Vec<&str> {
        let others = ["#", "previous_", "credentials_file", "addresses"];
        let needs_restart = |line: &&str| !others.iter().any(|start| line.starts_with(start));
        text.lines().filter(needs_restart).collect()
    }
}

impl Verdicts {
    /// Unknown verdicts, from a newer release, are kept but never looked up.
    pub fn parse(text: &str) -> Result<Self> {
        let lines = Vec::from_iter(text.lines().map(|line| {
            let mut words = line.splitn(3, ' ');
            let mut next = || words.next().unwrap_or_default().to_owned();
            (next(), next().parse().ok(), next())
        }));
        let own = lines.first().filter(|(verdict, ..)| verdict == "self");
        let role = match own.map(|(_, _, role)| role.as_str()) {
            Some("leader") => Role::Leader,
            Some("follower") => Role::Follower,
            Some("leaderless") => Role::Leaderless,
            _ => bail!("unexpected reply {text:.80?}"),
        };
        Ok(Self { role, lines })
    }

    /// The details of the lines with this verdict on this slot.
    pub fn details(&self, verdict: &str, slot: usize) -> impl Iterator<Item = &str> {
        let lines = self.lines.iter();
        let lines = lines.filter(move |line| line.0 == verdict && line.1 == Some(slot));
        lines.map(|(_, _, detail)| detail.as_str())
    }

    pub fn has(&self, verdict: &str, slot: usize) -> bool {
        self.details(verdict, slot).next().is_some()
    }

    /// Returns `None` if the node is not a member.
    pub fn peer(&self, id: NodeId) -> Option<Peer> {
        let (id, mut lines) = (id.to_string(), self.lines.iter());
        let &(_, slot, _) = lines.find(|line| line.0 == "member" && line.2 == id)?;
        Some(Peer {
            slot,
            is_connected: lines.next().is_none_or(|line| line.0 != "disconnected"),
        })
    }
}
