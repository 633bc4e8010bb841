//! The cluster in the made-up world: machines, processes, and what happens to them.

pub mod admission;
mod disk;
mod dispatch;
pub mod faults;
pub mod host;
mod members;
pub mod operator;
mod processes;
mod scenarios;
pub mod sim;
mod transport;
pub mod wrong_dirs;
