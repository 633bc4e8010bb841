//! Installs, upgrades and repairs a cluster over ssh. `deploy/Makefile` calls it as `ticketing deploy`.
//!
//! A run that may change the hosts first takes their lock. It then repeats three phases until nothing is left to do:
//!
//! 1. **Observe.** `ssh` collects each host's `facts`, in parallel.
//! 2. **Plan.** `plan`, a pure function, compares them with the `inventory` and the `state` directory. It returns the
//!    remaining `step`s, or a refusal. The rule for stopping a node is `may_stop` in `plan/safety.rs`.
//! 3. **Act.** The `driver` runs the steps up to the first one that needs fresh facts.
//!
//! `tests` runs the same driver and planner against model hosts. ADR 0032 has the reasons for the design.

mod bug;
mod driver;
mod facts;
mod formats;
mod gateway_credentials;
mod goal;
mod inventory;
mod layout;
mod plan;
mod ssh;
mod state;
mod step;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

pub use formats::{Formats, Supported};
use goal::{Goal, Operation, Supplied};
use inventory::Inventory;
pub use layout::STARTED_CONFIG;
use ssh::local::{self, Local};
use ticketing_console::args::values::{SECONDS, whole};

/// An error is a message for the operator, with the cause and a remedy.
type Result<T = (), E = String> = std::result::Result<T, E>;

/// Returns the formatted error.
macro_rules! bail {
    ($($message:tt)+) => { return Err(format!($($message)+)) };
}
use bail;

/// Run a deployment target of the Makefile.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// apply, status, restart, upgrade, rollback or replace.
    operation: String,
    inventory: PathBuf,
    /// BINARY for apply and upgrade; SLOT and HOST for replace.
    arguments: Vec<String>,
    /// The directory of the Makefile and the units [default: that of this binary's release].
    #[arg(long, value_name = "DIR")]
    files: Option<PathBuf>,
    /// For replace, the binary that the nodes run; for rollback, the previous one. It is needed only if the state
    /// directory lacks its checksum.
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

/// Prints the steps as it takes them.
///
/// # Errors
///
/// Returns a message for the operator, with the cause and a remedy.
pub fn run(args: &Args) -> Result {
    let own_binary = std::env::current_exe().map_err(local::at("/proc/self/exe"))?;
    let released = own_binary.with_file_name("../share/ticketing");
    let files = args.files.as_ref().unwrap_or(&released);
    let text = local::read_text(&args.inventory).map_err(|error| {
        let files = files.display();
        format!("cannot read the inventory {error}; see {files}/example.inventory for an example")
    })?;
    let (operator, nonce) = (ticketing_console::operator(), local::random_hex(4)?);
    let now = ticketing_console::time::rfc3339_seconds(SystemTime::now());
    let mut goal = Goal {
        operation: Operation::Status,
        binary: None,
        inventory: Inventory::parse(&args.inventory, &text)?,
        node_unit: local::read_text(&files.join("ticketing.service"))?,
        gateway_unit: local::read_text(&files.join("ticketing-gateway.service"))?,
        shared_files: local::pack_shared_files(files)?,
        healthy_timeout: Duration::from_secs(args.healthy_s),
        majority_timeout: Duration::from_secs(args.majority_s),
        run_id: format!("{operator} at {now} ({nonce})").replace(char::is_control, "?"),
        restore: args.restore,
        may_change_addresses: args.change_addresses,
        is_dry_run: args.dry_run,
    };
    let local = Local::new(&goal.inventory.state_dir, goal.is_dry_run)?;
    if matches!(&*args.operation, "apply" | "replace") {
        local.check_own_files(&own_binary)?;
    }
    goal.binary = match (&*args.operation, &args.arguments[..], &args.binary) {
        ("apply" | "upgrade", [file], None) => Some(local.unpack(file.as_ref())?),
        ("replace" | "rollback", _, Some(file)) => Some(local.unpack(file)?),
        ("replace", _, None) => Some(Supplied {
            is_default: true,
            ..local.unpack(&own_binary)?
        }),
        (_, _, None) => None,
        (_, _, Some(_)) => bail!("only replace and rollback take --binary"),
    };
    let version = goal.binary.as_ref().map(|binary| binary.version.clone());
    goal.operation = match (&*args.operation, &args.arguments[..], version) {
        ("apply", [_], Some(version)) => Operation::Deploy(version),
        ("status", [], _) => Operation::Status,
        ("restart", [], _) => Operation::Restart,
        ("upgrade", [_], Some(version)) => Operation::Upgrade(version, local.formats()),
        ("rollback", [], _) => Operation::Rollback,
        ("replace", [slot, host @ ..], _) => {
            let state = goal.parse_state(local.read_state()?)?;
            goal.replace(slot, &host.join(" "), &state)?
        }
        _ => bail!("invalid operation or arguments; see make help"),
    };
    driver::run(&goal, &mut ssh::Ssh::connect(&goal, local))
}
