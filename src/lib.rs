//! Ticketing: a distributed lock server for ticket-sale spikes.
//!
//! Each [`shard`] runs on its own executor and owns some client connections and a [`locks`] table.
//! Shards propose commands to the [`replica`], which commits them through Raft
//! ([`ticketing_raftlog`]) and sends them back to be applied. The two communicate only over
//! [`channels`]. The lock table and the Raft core are pure state machines.
//!
//! Start reading at [`server::serve`].

// `eprintln!` can block or panic; use `ticketing_diagnostics`.
#![deny(clippy::print_stderr)]
// `println!` panics if the write fails; use `cli::write_stdout`.
#![cfg_attr(not(test), deny(clippy::print_stdout))]

pub mod address;
pub mod admin;
pub mod channels;
pub mod cli;
pub mod config;
mod disk;
pub mod fatal;
pub mod gateway;
pub mod limits;
pub mod locks;
pub mod metrics;
pub mod peers;
pub mod replica;
pub mod runtime;
pub mod security;
pub mod server;
pub mod shard;
pub mod tokens;

// Lets the lock table use the switch without importing the log.
use ticketing_raftlog::bug;
