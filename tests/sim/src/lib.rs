//! A deterministic simulator that runs whole clusters in virtual time.
//!
//! One `u64` seed determines the cluster size, workload and faults, so a failure replays
//! identically in every build. The Raft core, lock tables, log encoding and recovery scan are
//! production code. The network, disks and clocks are simulated, and the `node` module stands in
//! for the server's replica and shards. See `docs/internals/testing.md` for usage.

mod checkers;
mod clients;
mod cluster;
mod host;
mod memlog;
mod mutants;
mod node;
mod plan;
mod world;

pub use checkers::Failure;
pub use cluster::sim::{Coverage, Outcome, run, run_without_bug};
pub use host::DiskBug;
pub use mutants::Mutant;
pub use node::bugs::NodeBug;
pub use world::event_log::Keep;
