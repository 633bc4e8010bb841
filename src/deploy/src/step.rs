//! The steps of a plan. Each takes effect completely or not at all, or says why a rerun completes it.

use ticketing_core::address::{Address, Host};
use ticketing_raftlog::NodeId;

use crate::gateway_credentials::SECRET_FILE;
use crate::goal::{Goal, Target};
use crate::layout::HostFile;
use crate::state::Member;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Step {
    /// Changes the state directory. A dry run makes the change in a copy.
    Edit(Edit),
    /// Changes nothing, and ends the run if it fails.
    Check { target: Target, check: Check },
    /// Changes a host.
    Change { target: Target, change: Change },
    /// Replaces the inventory file with the goal's.
    SaveInventory,
}

/// The paths are relative to the state directory.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Edit {
    /// Fills a temporary directory, and renames it.
    CreateCluster,
    /// Creates a node for a slot from another node's config. It is unused until `slot-K.next` names it.
    AddNode {
        slot: usize,
        template_config: String,
    },
    /// Issues a certificate in a directory. The planner goes by the list of hosts, which is written last.
    Certify {
        dir: String,
        hosts: Vec<Host>,
    },
    AddCredential {
        name: String,
        prefixes: Vec<String>,
    },
    /// Writes a random token to a private file.
    CreateToken {
        path: String,
    },
    Save {
        path: String,
        bytes: Vec<u8>,
    },
    Delete {
        path: String,
    },
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Check {
    /// Runs the later edits and checks with this version.
    UseBinary { version: String, source: Source },
    /// Prints the node's `ticketing status`, and never fails.
    ShowStatus,
    /// The binary accepts the host's files when it runs with `args` on this machine.
    Files {
        files: Vec<HostFile>,
        /// The subdirectory of the state directory from which the files come.
        source_dir: String,
        args: Vec<String>,
    },
    /// The single node in this data directory has no rooms or live leases that the cluster would lose.
    SingleNode {
        dir: String,
        /// Empty until the cluster exists.
        cluster_id: String,
    },
    /// The node would start with this installed version, once it has the new files.
    Start {
        version: String,
        new_files: Vec<HostFile>,
    },
    /// The node would start with this version, which is the operator's binary. The host does not keep it.
    Candidate { version: String },
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Change {
    AddUser,
    /// Uploads a version. It gets its name only once it has run.
    CopyBinary {
        version: String,
        source: Source,
    },
    RemoveBinary {
        version: String,
    },
    /// Makes `path` a symbolic link.
    Link {
        path: String,
        to: String,
    },
    /// Checks the contents' checksum before the rename, because a dropped connection looks like their end.
    Write(HostFile),
    Remove {
        path: String,
    },
    /// Unpacks the goal's shared files, and only then gives the archive its name.
    Unpack,
    DaemonReload,
    /// Uploads a node's data to its staging directory, in place of any partial upload.
    StageData(Member),
    /// Renames the staging directory, unless the data directory exists.
    CommitData(Member),
    Enable,
    /// Starts a node, which makes a reload unnecessary.
    Start,
    /// Removes the reload marker afterwards.
    Reload,
    /// Switches to the version first, and removes the markers afterwards. `was_down` is only for later plans.
    Restart {
        version: String,
        was_down: bool,
    },
    Stop,
    /// Stops a replaced node, and keeps it from starting at boot.
    Retire,
    /// Repeating a command is harmless. One that fails, as it may during an election, is planned again.
    Admin(Admin),
}

/// Where the bytes of a binary come from.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Source {
    Operator,
    /// The first of the `holders` whose copy has this checksum, which the state directory has recorded.
    Hosts {
        holders: Vec<Target>,
        sha256: String,
    },
}

/// A command for a running node.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Admin {
    /// Makes the node give up any leadership, and not take it again before its restart.
    Drain,
    TransferTo {
        slot: usize,
    },
    AddLearner {
        id: NodeId,
        peer_address: Address,
    },
    /// Makes a learner the voter of the slot.
    Promote {
        id: NodeId,
        slot: usize,
    },
    RemoveLearner {
        id: NodeId,
    },
}

impl Step {
    /// Whether it changes a host or the inventory, so that a dry run may only print it.
    pub fn is_lasting(&self) -> bool {
        matches!(self, Self::Change { .. } | Self::SaveInventory)
    }

    /// Returns `None` unless it changes a host.
    pub fn as_change(&self) -> Option<&Change> {
        match self {
            Self::Change { change, .. } => Some(change),
            _ => None,
        }
    }

    /// The step's line of output. Returns `None` for checks and bookkeeping.
    pub fn describe(&self, goal: &Goal) -> Option<String> {
        let would = if goal.is_dry_run { "would " } else { "" };
        Some(match self {
            Self::Edit(edit) => format!("{would}{}", edit.describe(goal)?),
            Self::Check { .. } => return None,
            Self::Change { target, change } => {
                format!("{}: {would}{}", goal.name(*target), change.describe()?)
            }
            Self::SaveInventory => {
                let slot = goal.replaced_slot()?;
                let path = goal.inventory.path.display();
                let line = goal.inventory.entry(slot);
                format!("{would}update slot {slot} in {path}: {line}")
            }
        })
    }
}

impl Edit {
    /// A phrase for the step's line of output. Returns `None` for bookkeeping.
    fn describe(&self, goal: &Goal) -> Option<String> {
        Some(match self {
            Self::CreateCluster => format!(
                "create a new cluster in {}; keep this directory, it is needed to replace nodes",
                goal.inventory.state_dir.display()
            ),
            Self::AddNode { slot, .. } => format!("create a new node for slot {slot}"),
            Self::Certify { dir, .. } => format!("issue a certificate in {dir}"),
            Self::AddCredential { name, prefixes } => {
                format!("create the credential {name} for {}", prefixes.join(" "))
            }
            Self::CreateToken { path } if path == SECRET_FILE => {
                format!("create {path}, from which the gateways' own credentials derive")
            }
            Self::CreateToken { path } => {
                format!("create {path}, which the gateways' callers need")
            }
            Self::Save { path, .. } if path.starts_with("client") => format!("update {path}"),
            Self::Save { path, .. } if path.ends_with(".now") => {
                "record the new node of the slot".into()
            }
            Self::Save { .. } | Self::Delete { .. } => return None,
        })
    }
}

impl Change {
    /// A phrase for the step's line of output. Returns `None` for the markers of a due reload or restart.
    fn describe(&self) -> Option<String> {
        Some(match self {
            Self::AddUser => "create the service's user".into(),
            Self::CopyBinary { version, .. } => format!("copy the binary {version}"),
            Self::RemoveBinary { version } => format!("remove the unused binary {version}"),
            Self::Link { path, to } => format!("link {path} to {to}"),
            Self::Write(file) if file.path.ends_with("-due") => return None,
            Self::Write(file) => format!("write {}", file.path),
            Self::Remove { path } => format!("remove {path}"),
            Self::Unpack => "install the files for proxies and monitoring".into(),
            Self::DaemonReload => "reload the systemd unit".into(),
            Self::StageData(_) => "upload the data directory".into(),
            Self::CommitData(_) => "put the data directory in place".into(),
            Self::Enable => "enable the service".into(),
            Self::Start => "start the node".into(),
            Self::Reload => "reload tokens and certificates".into(),
            Self::Restart { version, .. } => format!("restart with {version}"),
            Self::Stop => "stop the old node".into(),
            Self::Retire => "stop and disable the old node".into(),
            Self::Admin(Admin::Drain) => "transfer leadership".into(),
            Self::Admin(Admin::TransferTo { slot }) => format!("make slot {slot} the leader"),
            Self::Admin(Admin::AddLearner { id, .. }) => format!("add node {id} as a learner"),
            Self::Admin(Admin::Promote { id, slot }) => format!("give slot {slot} to node {id}"),
            Self::Admin(Admin::RemoveLearner { id }) => {
                format!("remove the abandoned learner {id}")
            }
        })
    }
}
