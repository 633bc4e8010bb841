//! Integration tests of the benchmark tools.

mod allocations;
#[path = "../../benches/micro/raft_step.rs"]
mod raft_step;
mod throughput;
