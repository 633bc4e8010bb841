//! Ticketing's benchmarks.
//!
//! Three programs share this library. `bench` puts the published client's load on a server and on
//! the *ceiling*, by turns within one run, and compares. `ceiling` is a responder that does the
//! least a server can do: its figure is the most that client can be shown on a machine, so a
//! server's figure is told as a part of it and means the same on a fast machine and a slow one.
//!
//! `growth` has a load of its own, and finds what becomes of throughput and latency as everything grows.

pub mod baseline;
pub mod ceiling;
pub mod cluster;
pub mod growth;
pub mod hot_key;
pub mod load;
pub mod machine;
pub mod physical;
pub mod raft_step;
pub mod report;
pub mod servers;
