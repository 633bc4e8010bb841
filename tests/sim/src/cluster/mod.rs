//! The simulated cluster: the event loop, the drivers of the production code, and the faults.

mod callers;
mod client_driver;
mod damaged_tails;
mod faults;
mod lost_majority;
mod operator;
mod processes;
mod replica_driver;
mod rollbacks;
mod scenarios;
mod shard_driver;
pub mod sim;
mod slow_disks;
mod slowness;
mod stuck_leader;
mod transport;
mod visitors;
mod wrong_dirs;
