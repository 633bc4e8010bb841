//! Ticketing's state machines. They use no runtime, sockets or clocks, so the server and the
//! simulator run the same code.
//!
//! Each [`shard`] owns some client connections, a [`locks`] table and [`rooms`]. Shards propose commands to
//! the [`replica`], which commits them through Raft ([`ticketing_raftlog`]) and its [`peers`], and
//! sends them back to be applied. The two communicate only over [`channels`].

#![deny(clippy::print_stderr)]
#![cfg_attr(not(test), deny(clippy::print_stdout))]

pub mod auth;
pub mod bug;
pub mod channels;
mod disk;
pub mod fatal;
pub mod fencing;
pub mod limits;
pub mod locks;
pub mod metrics;
pub mod peers;
pub mod replica;
pub mod rooms;
pub mod shard;

pub use ticketing_input::address;
