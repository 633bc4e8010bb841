//! Integration tests of the benchmark tools.

mod allocations;
mod ceiling;
mod cli;
