//! The certificates, token files and access checks that a node and the gateway share.

// `eprintln!` and `println!` can block or panic; use `ticketing_console`.
#![deny(clippy::print_stderr, clippy::print_stdout)]

pub mod auth_log;
pub mod certificate;
pub mod files;
mod identity;
pub mod rebinding;
pub mod renewal;
pub mod tls;
