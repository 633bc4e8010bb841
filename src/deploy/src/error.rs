//! The ways in which a run can fail, and their messages. [`Refusal`] has the planner's.

use std::fmt;
use std::path::PathBuf;

use crate::host::HostError;
use crate::inventory::{EntryError, InventoryError};
use crate::local::LocalError;
use crate::plan::{Incomplete, Refusal};
use crate::state::StateError;

const RESUME: &str = "fix the cause, then rerun the command to resume";
/// A run without the lock does not know of a colleague's rollback, for example.
pub(crate) const CHECK_BEFORE_REPEATING: &str = "a colleague may have changed the cluster since, and repeating this \
                                                 command could undo that; first see make cluster-status, and ask your \
                                                 team";

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Usage(#[from] UsageError),
    #[error(transparent)]
    Inventory(#[from] InventoryError),
    #[error(transparent)]
    Local(#[from] LocalError),
    #[error(transparent)]
    Step(#[from] StepError),
    #[error(transparent)]
    Refusal(Box<Refusal>),
    #[error(transparent)]
    Incomplete(#[from] Incomplete),
    #[error("the state directory {} {cause}", dir.display())]
    State { dir: PathBuf, cause: StateError },

    #[error("{0}\nrefused: nothing was changed on any host")]
    BeforeAnyChange(Box<Self>),
    #[error("{0}\nstopped: {RESUME}")]
    AfterChanges(Box<Self>),
    #[error("{cause}\nfailed: {step}; {RESUME}")]
    StepFailed { step: String, cause: Box<StepError> },
    #[error("failed: {step}; it had no effect in {attempts} attempts")]
    NoEffect { step: String, attempts: usize },
    #[error("{0}\nstopped: {CHECK_BEFORE_REPEATING}")]
    Interrupted(StepError),
    /// The result of `make cluster-status`.
    #[error("{0}")]
    Unhealthy(Lines<String>),
    #[error("{problems}\nstopped: {conclusion}")]
    WaitedInVain {
        problems: Lines<String>,
        conclusion: String,
    },
    #[error("{problems}\ndry run: would first wait up to {limit_s} s, and then stop: {conclusion}")]
    WouldWait {
        problems: Lines<String>,
        limit_s: u64,
        conclusion: String,
    },
}

/// An invalid command line.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UsageError {
    #[error("cannot read the inventory {cause}; see {} for an example", example.display())]
    NoInventory { cause: LocalError, example: PathBuf },
    #[error("only restart, rollback and replace take --binary")]
    UnusedBinary,
    #[error("invalid operation or arguments; see make help")]
    Arguments,
    #[error("SLOT={given}: this cluster has slots 0 to {last}")]
    Slot { given: String, last: usize },
    #[error("invalid HOST: {0}")]
    Host(#[from] EntryError),
}

/// Why the world could not take the lock, or carry out a step. Each `name` is a target's.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StepError {
    #[error(transparent)]
    Local(#[from] LocalError),
    #[error("{name}: {error}")]
    Host { name: String, error: HostError },
    #[error(
        "{name}: another deployment, restart or replacement is running, by {owner}; wait for it to finish"
    )]
    Locked { name: String, owner: String },
    #[error(
        "{name}: the last step of an interrupted run, such as a gateway's drain, is still in progress; rerun the \
         command once that is done"
    )]
    StepInProgress { name: String },
    #[error("no host has an intact copy of the binary {version}; supply it with BINARY=FILE")]
    NoIntactCopy { version: String },
    #[error(
        "{name}: invalid config, so no node was changed; correct the inventory or the files that it names, or put any \
         missing file in {}, named *.token, *.pem, *.crt or *.key:\n{cause}",
        dir.display()
    )]
    InvalidConfig {
        name: String,
        dir: PathBuf,
        cause: LocalError,
    },
    #[error("{name}: {message}\n{name} would not start again with {version}; correct the above")]
    WouldNotStart {
        name: String,
        version: String,
        message: String,
    },
    #[error(
        "{name}: {error}\ncannot tell whether {name} would start with {version}, because check-config failed"
    )]
    StartUnknown {
        name: String,
        version: String,
        error: HostError,
    },
    #[error(
        "{cause}; the node's data is neither there nor on its host, so run make replace-node SLOT={slot} HOST=..."
    )]
    DataMissing { slot: usize, cause: LocalError },
}

impl Error {
    /// Whether the run has stopped halfway, so that its message may tell the operator to repeat the command.
    pub fn advises_rerun(&self) -> bool {
        matches!(
            self,
            Self::Incomplete(_)
                | Self::AfterChanges(_)
                | Self::StepFailed { .. }
                | Self::WaitedInVain { .. }
        )
    }
}

impl StepError {
    /// Whether the run has lost a host's lock, or its connection and perhaps the lock with it.
    pub fn may_have_lost_lock(&self) -> bool {
        matches!(self, Self::Host { error, .. } if error.may_have_lost_lock())
    }
}

/// Displays each item on a line of its own.
#[derive(Debug)]
pub(crate) struct Lines<T>(pub Vec<T>);

impl<T: fmt::Display> fmt::Display for Lines<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lines = Vec::from_iter(self.0.iter().map(ToString::to_string));
        f.write_str(&lines.join("\n"))
    }
}
