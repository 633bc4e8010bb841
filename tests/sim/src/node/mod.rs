//! The simulator's sans-IO version of a server node, built on the real Raft core and lock tables.
//!
//! [`replica::Replica`] drives Raft, and each [`shard::Shard`] owns some client connections and
//! keys. They exchange [`messages`] over ordered channels, take time as an argument, and return
//! effects for the driver to execute.

pub mod bugs;
pub mod journal;
pub mod messages;
pub mod outcomes;
pub mod replica;
pub mod shard;
