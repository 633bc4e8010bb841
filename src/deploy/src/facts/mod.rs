//! The observed state of one host.

mod config;
mod record;
mod report;

use std::collections::{BTreeMap, BTreeSet};

use ticketing_core::address::Address;
use ticketing_node::config::Origin;

pub(crate) use self::config::{Config, Tls};
pub(crate) use self::record::{Deployment, Record};
pub(crate) use self::report::{Peer, Report, Role};
use crate::formats::Formats;
use crate::host::HostError;
use crate::layout::is_version;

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
    /// The installed binaries that are intact.
    pub versions: BTreeSet<String>,
    /// The targets of symbolic links, by path.
    pub links: BTreeMap<String, String>,
    /// The service's files, by path.
    pub files: BTreeMap<String, Signature>,
    /// The node's config file.
    pub config: Option<Config>,
    /// The config with which the node was last started.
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

/// The properties of a host that a run collects once.
#[derive(Clone, Default)]
pub(crate) struct Machine {
    /// The same under each of the host's names.
    pub id: String,
    pub has_systemd: bool,
    pub has_io_uring: bool,
    pub has_package: bool,
    pub open_files: u64,
    pub data_file_system: FileSystem,
    pub binary_file_system: FileSystem,
    /// A lower bound on how far the host's clock is ahead of this machine's.
    pub clock_skew_ms: i64,
    /// The inventory's addresses that are not the host's.
    pub foreign_addresses: Vec<Address>,
    /// The inventory's addresses that another program uses.
    pub taken_addresses: Vec<Address>,
    pub missing_tools: Vec<String>,
    /// Where the `ticketing` command belongs.
    pub command_path: String,
    /// Any such command that was installed in another way.
    pub other_command: Option<String>,
    /// A drop-in that sets `OPTIONS`.
    pub options_file: Option<String>,
    /// The data directories of single nodes that have run here.
    pub single_nodes: Vec<String>,
    /// The installed binaries that cannot run or lack the checksum in their name, until this run replaces them.
    pub damaged_versions: BTreeSet<String>,
    /// For an upgrade or a rollback, the formats of the binaries that were installed before it, by version.
    pub formats: BTreeMap<String, Formats>,
}

#[derive(Clone, Default)]
pub(crate) struct FileSystem {
    pub name: String,
    pub is_ext4_or_xfs: bool,
    pub free_mib: u64,
}

/// Enough about a file to tell whether it must be written again.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Signature {
    pub sha256: String,
    /// In octal.
    pub mode: String,
    pub owner: String,
}

#[derive(Clone)]
pub(crate) struct Process {
    /// `None` if it does not run an installed binary.
    pub version: Option<String>,
    pub args: Vec<String>,
    /// The error says why the process could not be queried.
    pub response: Result<Response, HostError>,
}

/// How a process says that it is.
#[derive(Clone)]
pub(crate) enum Response {
    Node(Report),
    GatewayReady,
    /// With the reason.
    GatewayNotReady(String),
}

/// The state of a data directory.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Data {
    Present,
    NoIdentity,
    Retired,
    Damaged,
    /// The machine crashed while the log was in memory only.
    MemoryLost,
}

/// A token file on a host.
#[derive(Clone, Copy)]
pub(crate) struct Token<'a> {
    pub path: &'a str,
    pub sha256: &'a str,
}

impl Facts {
    /// The version to which a link in `/opt/ticketing` points.
    pub fn linked_version(&self, link: &str) -> Option<&str> {
        let version = self.links.get(link)?.strip_prefix("versions/")?;
        is_version(version).then_some(version)
    }

    pub fn tokens(&self) -> impl Iterator<Item = Token<'_>> {
        let files = (self.files.iter()).filter(|(path, _)| path.ends_with(".token"));
        files.map(|(path, signature)| Token {
            path,
            sha256: &signature.sha256,
        })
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

    /// Returns `None` unless a node runs and has replied.
    pub fn report(&self) -> Option<&Report> {
        match &self.process.as_ref()?.response {
            Ok(Response::Node(report)) => Some(report),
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
    let position = args.iter().position(|arg| arg == name)?;
    args.get(position + 1).map(String::as_str)
}
