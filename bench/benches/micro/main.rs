//! Microbenchmarks of the codec, lock table, channels, log and Raft core.
//!
//! `make bench SUITE=micro` runs them. Criterion's options and name filters apply.

mod channels;
mod codec;
mod locks;
mod log;
mod raft;
mod raft_step;

use std::time::Duration;

use criterion::{Criterion, criterion_group, criterion_main};

/// Short runs suffice: these benchmarks look for large regressions.
fn settings() -> Criterion {
    Criterion::default()
        .sample_size(20)
        .warm_up_time(Duration::from_millis(300))
        .measurement_time(Duration::from_secs(1))
        .without_plots()
}

criterion_group! {
    name = parts;
    config = settings();
    targets = codec::run, locks::run, channels::run, log::run, raft::run
}
criterion_main!(parts);
