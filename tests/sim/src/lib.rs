//! A deterministic simulator that runs whole clusters in virtual time.
//!
//! One `u64` seed determines the cluster, workload and faults, so a failure replays identically in
//! every build. Each node is the production replica, shards and peer code, which exchange real wire
//! bytes and write real files. Only their drivers are replaced: sockets, the file system, clocks and
//! the scheduling of cores. See `docs/internals/testing.md` for usage.

mod checkers;
mod clients;
mod cluster;
mod host;
mod lockstep;
mod messages;
mod mutants;
mod plan;
mod world;

pub use checkers::{Coverage, Failure};
pub use cluster::sim::{Outcome, run};
pub use lockstep::loads::{Load, Tally};
pub use lockstep::{Lockstep, Meter, Part};
pub use mutants::{MUTANTS, Mutant};
pub use plan::Focus;
pub use world::event_log::Keep;
