//! A Ticketing node: runs the state machines of [`ticketing_core`] on their own threads, and adds
//! the configuration, TLS and the admin server.
//!
//! Start reading at [`server::serve`].

// `eprintln!` and `println!` can block or panic; use `ticketing_console`.
#![deny(clippy::print_stderr)]
#![cfg_attr(not(test), deny(clippy::print_stdout))]

pub mod admin;
pub mod config;
pub mod limits;
#[cfg(test)]
mod released_json;
pub mod runtime;
pub mod security;
pub mod server;
