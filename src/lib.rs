//! The command line of Ticketing, a distributed lock server for ticket-sale spikes.
//! `ticketing serve` runs [`ticketing_node`], and `ticketing gateway` runs [`ticketing_gateway`].

// `eprintln!` can block or panic; use `ticketing_console`.
#![deny(clippy::print_stderr)]
// `println!` panics if the write fails; use `cli::write_stdout`.
#![cfg_attr(not(test), deny(clippy::print_stdout))]

pub mod cli;
