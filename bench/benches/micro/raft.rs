//! One step of the Raft core.

use std::time::{Duration, Instant};

use criterion::{Criterion, Throughput};

use crate::raft_step::{BATCH, FollowerStep, LeaderStep};

const NS_PER_COMMAND_MAX: f64 = 100.0;

pub fn run(criterion: &mut Criterion) {
    let (mut leader, mut follower) = (LeaderStep::default(), FollowerStep::default());
    measure(criterion, "leader", || leader.batch());
    measure(criterion, "follower", || follower.batch());
}

fn measure(criterion: &mut Criterion, role: &str, mut batch: impl FnMut()) {
    let mut group = criterion.benchmark_group("raft step, 64 commands");
    group.throughput(Throughput::Elements(BATCH.into()));
    let (mut total, mut commands) = (Duration::ZERO, 0);
    group.bench_function(role, |bencher| {
        bencher.iter_custom(|batches| {
            let start = Instant::now();
            (0..batches).for_each(|_| batch());
            let elapsed = start.elapsed();
            total += elapsed;
            commands += batches * u64::from(BATCH);
            elapsed
        });
    });
    group.finish();
    // Check the time limit only after a real measurement. Criterion runs at most one batch if the
    // benchmark is filtered out or only smoke-tested.
    if commands > BATCH.into() && !cfg!(debug_assertions) {
        let ns = total.as_nanos() as f64 / commands as f64;
        assert!(ns < NS_PER_COMMAND_MAX, "{role}: {ns:.1} ns per command");
    }
}
