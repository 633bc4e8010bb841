//! The command line and the HTTP gateway of Ticketing, a distributed lock server for ticket-sale
//! spikes. `ticketing serve` runs [`ticketing_node`].

// `eprintln!` can block or panic; use `ticketing_diagnostics`.
#![deny(clippy::print_stderr)]
// `println!` panics if the write fails; use `cli::write_stdout`.
#![cfg_attr(not(test), deny(clippy::print_stdout))]

pub mod cli;
pub mod gateway;
