//! Ticketing: a distributed lock server for the moment a ticket sale opens.
//!
//! Everything that decides is pure, everything that touches the world is thin.
//! The lock table ([`locks`]) and the Raft core with its log
//! ([`ticketing_raftlog`]) are plain functions of state and input; around them,
//! each [`shard`] runs on an executor of its own with the connections that its
//! core accepted, the [`replica`] makes what they propose durable, and
//! [`channels`] carry batches between the two.

// `eprintln!` can block or panic; use `ticketing_diagnostics`.
#![deny(clippy::print_stderr)]

pub mod admin;
pub mod channels;
pub mod cli;
pub mod config;
pub mod limits;
pub mod locks;
pub mod metrics;
pub mod peers;
pub mod replica;
pub mod runtime;
pub mod security;
pub mod server;
pub mod shard;
