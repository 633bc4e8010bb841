//! The simulator: whole clusters of the real pure code, in virtual time.
//!
//! One `u64` seed decides everything: sizes, faults, what clients do and when. A run of the same
//! seed is the same run, in every build, so a failure is told by its seed. What decides in the
//! server (the Raft core, the log's planning and recovery, the lock tables) is the code that ships;
//! the network, disks, clocks and processes are made up ([`world`]); `docs/internals/testing.md` has how to
//! use it.

mod checkers;
mod clients;
mod cluster;
mod memlog;
mod mutants;
mod node;
mod plan;
mod world;

pub use checkers::Failure;
pub use cluster::host::DiskBug;
pub use cluster::sim::{Coverage, Outcome, run, run_without_bug};
pub use mutants::Mutant;
pub use node::bugs::NodeBug;
pub use world::event_log::Keep;
