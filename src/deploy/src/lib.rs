//! Installs, upgrades and repairs a cluster over ssh. `deploy/Makefile` calls it as `ticketing deploy`.
//!
//! A run that may change the hosts first takes their lock. It then repeats three phases until nothing is left to do:
//!
//! 1. **Observe.** `host` collects each host's `facts`, in parallel.
//! 2. **Plan.** `plan`, a pure function, compares them with the `inventory` and the `state` directory. It returns the
//!    remaining `step`s, or a refusal. The rule for stopping a node is `may_stop` in `plan/safety.rs`.
//! 3. **Act.** The `driver` has the `world` run the steps up to the first one that needs fresh facts.
//!
//! Everything that runs on a host is in `host/host.sh`, and everything on the operator's machine in `local`. `tests`
//! runs the same driver and planner against model hosts. ADR 0032 has the reasons for the design.

mod args;
mod bug;
mod driver;
mod error;
mod facts;
mod formats;
mod gateway_credentials;
mod goal;
mod host;
mod inventory;
mod layout;
mod local;
mod plan;
mod state;
mod step;
#[cfg(test)]
mod tests;
mod world;

pub use args::Args;
pub use formats::{Formats, Supported};
pub use layout::STARTED_CONFIG;
use world::RealWorld;

/// Why a run has failed. It displays as a message for the operator, with the cause and a remedy.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct Failure(#[from] error::Error);

/// Prints the steps as it takes them.
///
/// # Errors
///
/// Fails if the run is refused, stops halfway, or has had to skip a host.
pub fn run(args: &Args) -> Result<(), Failure> {
    let (goal, operator) = args.load()?;
    driver::run(&goal, &mut RealWorld::connect(&goal, operator))?;
    Ok(())
}
