//! The reasons for which the planner refuses to go on. Each message has the cause and a remedy.

use std::path::PathBuf;

use super::MAJORITY_DOWN;
use super::preflight::compatibility::{DataMismatch, ProtocolMismatch};
use super::preflight::edits::UnsafeEdit;
use super::preflight::endpoints::EndpointChange;
use super::preflight::identity::WrongHost;
use super::preflight::requirements::Unmet;
use super::serial::check::Outdated;
use super::serial::revoked::RevokedToken;
use crate::error::Lines;
use crate::host::HostError;
use crate::state::REVOKED_FILE;

const NAME_BINARY: &str = "rerun the command with BINARY=FILE, naming the release archive, package or binary that was \
                           installed. Do not take it from a host that you cannot trust";

/// Each `host` is a target's name, and each `deploy` the command line of `make deploy`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Refusal {
    /// One run reports all that it finds.
    #[error("{0}")]
    Several(Lines<Self>),
    #[error("{host}: {cause}")]
    OnHost { host: String, cause: Box<Self> },

    // The hosts and the inventory
    #[error("no cluster in {}; restore that directory, or run make deploy to create one", .0.display())]
    NoCluster(PathBuf),
    #[error(
        "the inventory lists {listed} nodes, but the cluster has {size} and cannot change its size; see \
         docs/guide/maintenance.md#move-to-a-new-cluster"
    )]
    ClusterSize { listed: usize, size: usize },
    #[error(transparent)]
    Unreachable(HostError),
    #[error(transparent)]
    WrongHost(#[from] WrongHost),
    #[error(transparent)]
    Unmet(#[from] Unmet),
    #[error(transparent)]
    UnsafeEdit(#[from] UnsafeEdit),
    #[error(
        "{0}\ncallers that rely on the old form would fail, and make rollback would not undo that. Prepare them, and \
         rerun the command with CHANGE_ADDRESSES=1; or undo any edit of the inventory or the settings that caused this"
    )]
    Endpoints(Lines<EndpointChange>),
    #[error(
        "a majority of the nodes must be reachable and intact. If most are lost, see {MAJORITY_DOWN}"
    )]
    NoMajority,
    #[error(
        "no majority would be left without slot {slot}; repair or replace the nodes above first. If most are lost, see \
         {MAJORITY_DOWN}"
    )]
    NoMajorityWithout { slot: usize },
    #[error("{0}")]
    NewNodeLost(super::data::Loss),

    // The state directory
    #[error(transparent)]
    Outdated(Box<Outdated>),
    #[error(
        "{tokens}\nsuch files are left when a state directory is copied over an older one; delete or replace them. To \
         accept a token again, delete its line from {}/{REVOKED_FILE}",
        dir.display()
    )]
    RevokedTokens {
        tokens: Lines<RevokedToken>,
        dir: PathBuf,
    },
    #[error(
        "{name} differs between {first_dir} and {other_dir} in the state directory; copy the right version to every \
         current node's directory"
    )]
    TokensDiffer {
        name: String,
        first_dir: String,
        other_dir: String,
    },
    #[error("{path} in the state directory is not valid TOML; correct or delete it")]
    InvalidClientConfig { path: String },

    // Binaries
    #[error(
        "there is no previous version to roll back to; install one with make upgrade BINARY=PATH"
    )]
    NoPreviousVersion,
    #[error(
        "no node has a binary, or shows which one it had; install one with make upgrade BINARY=PATH"
    )]
    NoVersionLeft,
    #[error(
        "BINARY is {named}, but the previous binary is {previous}; name that one, or install another with make upgrade"
    )]
    NotThePreviousBinary { named: String, previous: String },
    #[error(
        "BINARY is {named}, but the nodes run {running}; name that binary, because only make upgrade changes it"
    )]
    NotTheRunningBinary { named: String, running: String },
    #[error(
        "the binary {version} is needed, but the state directory has no checksum with which to verify a host's copy; \
         {NAME_BINARY}"
    )]
    NoChecksum { version: String },
    #[error(
        "no host has an intact copy of the binary {version}, or none that is reachable; {NAME_BINARY}"
    )]
    NoHolder { version: String },
    #[error(
        "{0}\ninstall a release that reads this data: upgrade to each release in turn, and do not go back past a \
         change of format. Otherwise only a new cluster can run this binary; see \
         docs/guide/maintenance.md#move-to-a-new-cluster"
    )]
    CannotReadData(Lines<DataMismatch>),
    #[error(
        "{0}\nto change to this binary anyway, accept an outage, which keeps the locks and the rooms: run systemctl \
         stop ticketing on every host, and rerun this command"
    )]
    CannotShareCluster(Lines<ProtocolMismatch>),

    // Gateways
    #[error("the gateways need the CA; {remedy}")]
    GatewaysLackCa { remedy: String },
    #[error(
        "the host already runs a gateway, and {old_host} is no longer listed. If that is the same host, rename \
         gateway-{old_host} to {new_dir} in the state directory. Otherwise stop the running gateway first"
    )]
    GatewayRenamed { old_host: String, new_dir: String },
    #[error("gateway {host}: there is no credential {name}; add prefix= to create it")]
    NoSuchCredential { host: String, name: String },
    #[error(
        "gateway {host}: the credential {name} has the prefixes {found:?}, not {}; omit prefix=, or edit \
         credentials.toml in every node's directory",
        wanted.join(" ")
    )]
    OtherPrefixes {
        host: String,
        name: String,
        found: Vec<String>,
        wanted: Vec<String>,
    },
    #[error("gateway {host}: put its gateway.pem and gateway.key in {dir} of the state directory")]
    NoGatewayCertificate { host: String, dir: String },
    #[error(
        "{host} lacks the new {file} of its credential {name}; first run {deploy}, or undo that change until the \
         replacement is done"
    )]
    GatewayLacksSecret {
        host: String,
        file: String,
        name: String,
        deploy: String,
    },
    #[error(
        "the upgrade has to give the gateways a credential of their own, but {host} has other tokens than the state \
         directory; first run {deploy}"
    )]
    SwitchWithOtherTokens { host: String, deploy: String },
    #[error(
        "this upgrade has to give the gateways a credential of their own, and so needs a current copy of the state \
         directory"
    )]
    SwitchFromOldCopy,
}

impl Refusal {
    /// Starts the message with a target's name.
    pub(super) fn on(host: impl ToString, cause: impl Into<Self>) -> Self {
        Self::OnHost {
            host: host.to_string(),
            cause: Box::new(cause.into()),
        }
    }

    /// Refuses with all of these at once, unless there are none.
    pub(super) fn if_any(refusals: Vec<Self>) -> Result<(), Self> {
        match refusals.is_empty() {
            true => Ok(()),
            false => Err(Self::Several(Lines(refusals))),
        }
    }
}
