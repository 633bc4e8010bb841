//! The simulated cluster: hosts, processes, faults and the event loop.

pub mod admission;
mod disk;
mod dispatch;
pub mod faults;
mod members;
pub mod operator;
mod processes;
mod scenarios;
pub mod sim;
mod transport;
pub mod wrong_dirs;
