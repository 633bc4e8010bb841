//! The command line, and the files that it names.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use ticketing_console::args::values::{SECONDS, whole};

use crate::error::{Error, UsageError};
use crate::goal::{Goal, Operation, Supplied};
use crate::inventory::Inventory;
use crate::local::executable::Executable;
use crate::local::state_dir::StateDir;
use crate::local::{self, LocalError, files, release, work_dir};
use crate::world::OperatorMachine;

/// Run a deployment target of the Makefile.
#[derive(Debug, clap::Args)]
pub struct Args {
    operation: OperationName,
    inventory: PathBuf,
    /// BINARY for apply and upgrade; SLOT and HOST for replace.
    arguments: Vec<String>,
    /// The directory of the Makefile and the units [default: that of this binary's release].
    #[arg(long, value_name = "DIR")]
    files: Option<PathBuf>,
    /// For restart and replace, the binary that the nodes run; for rollback, the previous one. It is needed only if
    /// the command asks for it.
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Print the steps, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Deploy an older state directory, provided that the hosts have this serial.
    #[arg(long, value_name = "SERIAL")]
    restore: Option<u64>,
    /// Consent to a change of an address or a scheme that callers use.
    #[arg(long)]
    change_addresses: bool,
    /// How many seconds a node or a gateway may take to become healthy.
    #[arg(long, env = "HEALTHY_S", hide_env_values = true, default_value_t = 120, value_parser = whole(0..=u32::MAX, SECONDS))]
    healthy_s: u64,
    /// How many seconds to wait for a working majority, or for the last step of an interrupted run.
    #[arg(long, env = "MAJORITY_S", hide_env_values = true, default_value_t = 30, value_parser = whole(0..=u32::MAX, SECONDS))]
    majority_s: u64,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum OperationName {
    Apply,
    Status,
    Restart,
    Upgrade,
    Rollback,
    Replace,
}

impl Args {
    /// Reads the inventory, the release's files and the binary. No host is contacted yet.
    pub(crate) fn load(&self) -> Result<(Goal, OperatorMachine), Error> {
        let own_binary = std::env::current_exe().map_err(LocalError::at("/proc/self/exe"))?;
        let released_files = own_binary.with_file_name("../share/ticketing");
        let mut goal = self.status_goal(self.files.as_ref().unwrap_or(&released_files))?;

        let work_dir = work_dir::create()?;
        let mut state_dir = StateDir {
            path: goal.inventory.state_dir.clone(),
        };
        if self.dry_run {
            state_dir = state_dir.copy_into(work_dir.path())?;
        }
        if matches!(
            self.operation,
            OperationName::Apply | OperationName::Replace
        ) {
            state_dir.check_belongs_to_one_cluster(&own_binary)?;
        }

        let (executable, supplied) = self.unpack_binary(&own_binary)?.unzip();
        goal.binary = supplied;
        let operator = OperatorMachine {
            state_dir,
            supplied: executable,
            work_dir,
        };
        goal.operation = self.operation(&mut goal, &operator)?;
        Ok((goal, operator))
    }

    /// The goal with everything that does not depend on the operation. `files_dir` has the Makefile and the units.
    fn status_goal(&self, files_dir: &Path) -> Result<Goal, Error> {
        let text = files::read_text(&self.inventory).map_err(|cause| UsageError::NoInventory {
            cause,
            example: files_dir.join("example.inventory"),
        })?;
        Ok(Goal {
            operation: Operation::Status,
            binary: None,
            inventory: Inventory::parse(&self.inventory, &text)?,
            node_unit: files::read_text(&files_dir.join("ticketing.service"))?,
            gateway_unit: files::read_text(&files_dir.join("ticketing-gateway.service"))?,
            shared_files: release::pack_shared_files(files_dir)?,
            healthy_timeout: Duration::from_secs(self.healthy_s),
            majority_timeout: Duration::from_secs(self.majority_s),
            run_id: new_run_id()?,
            restore: self.restore,
            may_change_addresses: self.change_addresses,
            is_dry_run: self.dry_run,
        })
    }

    /// The binary that the operator has named. A command that installs no new one has `own_binary` otherwise, in case
    /// a host needs that.
    fn unpack_binary(&self, own_binary: &Path) -> Result<Option<(Executable, Supplied)>, Error> {
        use OperationName::{Apply, Replace, Restart, Rollback, Status, Upgrade};
        let file = match (self.operation, &self.binary, &self.arguments[..]) {
            (Apply | Upgrade | Status, Some(_), _) => return Err(UsageError::UnusedBinary.into()),
            (Apply | Upgrade, None, [file]) => Path::new(file),
            (Apply | Upgrade | Status, None, _) => return Ok(None),
            (Restart | Rollback | Replace, named, _) => named.as_deref().unwrap_or(own_binary),
        };
        let (executable, mut supplied) = release::unpack_binary(file)?;
        supplied.is_default = self.binary.is_none() && !matches!(self.operation, Apply | Upgrade);
        Ok(Some((executable, supplied)))
    }

    /// Checks the positional arguments. A replacement also puts its new node into the goal's inventory.
    fn operation(&self, goal: &mut Goal, operator: &OperatorMachine) -> Result<Operation, Error> {
        let version = goal.binary.as_ref().map(|binary| binary.version.clone());
        match (self.operation, &self.arguments[..], version) {
            (OperationName::Apply, [_], Some(version)) => Ok(Operation::Deploy { version }),
            (OperationName::Status, [], _) => Ok(Operation::Status),
            (OperationName::Restart, [], _) => Ok(Operation::Restart),
            (OperationName::Upgrade, [_], Some(version)) => {
                let formats = operator.supplied.as_ref().and_then(Executable::formats);
                Ok(Operation::Upgrade { version, formats })
            }
            (OperationName::Rollback, [], _) => Ok(Operation::Rollback),
            (OperationName::Replace, [slot, host @ ..], _) => {
                let state = goal.parse_state(operator.state_dir.read()?)?;
                Ok(goal.replace(slot, &host.join(" "), &state)?)
            }
            _ => Err(UsageError::Arguments.into()),
        }
    }
}

/// Names the operator, the time and, by a random number, this run.
fn new_run_id() -> Result<String, LocalError> {
    let operator = ticketing_console::operator().replace(char::is_control, "?");
    let now = ticketing_console::time::rfc3339_seconds(SystemTime::now());
    Ok(format!("{operator} at {now} ({})", local::random_hex(4)?))
}
