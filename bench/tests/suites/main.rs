//! Integration tests of the benchmark tools.

mod allocations;
mod raft_step;
mod throughput;
