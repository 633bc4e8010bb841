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
    Check(Target, Check),
    Change(Target, Change),
    /// Replaces the inventory file with the goal's.
    SaveInventory,
}

/// The paths are relative to the state directory.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Edit {
    /// Fills a temporary directory, and renames it.
    CreateCluster,
    /// Creates a node for a slot from another node's config. It is unused until `slot-K.next` names it.
    AddNode(usize, String),
    /// Issues a certificate in a directory. The planner goes by the list of hosts, which is written last.
    Certify(String, Vec<Host>),
    /// With its name and its prefixes.
    AddCredential(String, Vec<String>),
    /// Writes a random token to a private file.
    CreateToken(String),
    Save(String, Vec<u8>),
    Delete(String),
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Check {
    /// Runs the later edits and checks with this version.
    UseBinary(String, Source),
    /// Prints the node's `ticketing status`, and never fails.
    ShowStatus,
    /// The binary accepts these files, which come from this directory, with these arguments.
    Files(Vec<HostFile>, String, String),
    /// The single node in this data directory has no rooms or live leases that the cluster would lose.
    SingleNode(String),
    /// The node would start with this version, once it has these files.
    Start(String, Vec<HostFile>),
    /// The node would start with this version, which is the operator's binary. The host does not keep it.
    Candidate(String),
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Change {
    AddUser,
    /// Uploads a version. It gets its name only once it has run.
    CopyBinary(String, Source),
    RemoveBinary(String),
    /// Points the first path to the second.
    Link(String, String),
    /// Checks the contents' checksum before the rename, because a dropped connection looks like their end.
    Write(HostFile),
    Remove(String),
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

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Admin {
    Drain,
    TransferTo(usize),
    AddLearner(NodeId, Address),
    Promote(NodeId, usize),
    RemoveLearner(NodeId),
}

impl Step {
    /// Whether a dry run may only print it.
    pub fn is_lasting(&self) -> bool {
        matches!(self, Self::Change(..) | Self::SaveInventory)
    }

    /// The step's line of output. Returns `None` for checks and bookkeeping.
    pub fn describe(&self, goal: &Goal) -> Option<String> {
        let would = if goal.is_dry_run { "would " } else { "" };
        Some(match self {
            Self::Edit(edit) => format!("{would}{}", edit.describe(goal)?),
            Self::Check(..) => return None,
            Self::Change(on, change) => {
                format!("{}: {would}{}", goal.name(*on), change.describe()?)
            }
            Self::SaveInventory => {
                let slot = goal.replaced_slot()?;
                let (path, line) = (goal.inventory.path.display(), goal.inventory.entry(slot));
                format!("{would}update slot {slot} in {path}: {line}")
            }
        })
    }
}

impl Edit {
    fn describe(&self, goal: &Goal) -> Option<String> {
        Some(match self {
            Self::CreateCluster => format!(
                "create a new cluster in {}; keep this directory, it is needed to replace nodes",
                goal.inventory.state_dir.display()
            ),
            Self::AddNode(slot, _) => format!("create a new node for slot {slot}"),
            Self::Certify(dir, _) => format!("issue a certificate in {dir}"),
            Self::AddCredential(name, prefixes) => {
                format!("create the credential {name} for {}", prefixes.join(" "))
            }
            Self::CreateToken(path) if path == SECRET_FILE => {
                format!("create {path}, from which the gateways' own credentials derive")
            }
            Self::CreateToken(path) => {
                format!("create {path}, which the gateways' callers need")
            }
            Self::Save(path, _) if path.starts_with("client") => format!("update {path}"),
            Self::Save(path, _) if path.ends_with(".now") => {
                "record the new node of the slot".into()
            }
            Self::Save(..) | Self::Delete(_) => return None,
        })
    }
}

impl Change {
    fn describe(&self) -> Option<String> {
        Some(match self {
            Self::AddUser => "create the service's user".into(),
            Self::CopyBinary(version, _) => format!("copy the binary {version}"),
            Self::RemoveBinary(version) => format!("remove the unused binary {version}"),
            Self::Link(path, to) => format!("link {path} to {to}"),
            Self::Write(file) if file.path.ends_with("-due") => return None,
            Self::Write(file) => format!("write {}", file.path),
            Self::Remove(path) => format!("remove {path}"),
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
            Self::Admin(Admin::TransferTo(slot)) => format!("make slot {slot} the leader"),
            Self::Admin(Admin::AddLearner(id, _)) => format!("add node {id} as a learner"),
            Self::Admin(Admin::Promote(id, slot)) => format!("give slot {slot} to node {id}"),
            Self::Admin(Admin::RemoveLearner(id)) => format!("remove the abandoned learner {id}"),
        })
    }
}
