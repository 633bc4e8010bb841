//! The `mixed` workload: random modes, key sets and dismissals in a closed loop.

use std::sync::Arc;

use fastrand::Rng;
use ticketing_client::MaxHolders;
use tokio::task::JoinSet;

use crate::engine::{Engine, LockClient, Observer, Terms, pause};

/// Few enough that a deadlock soon blocks every task, and that key names sort like their numbers.
const KEYS: u32 = 4;

pub fn start(engine: &Arc<Engine<impl LockClient, impl Observer>>, tasks: usize) -> JoinSet<()> {
    (0..tasks)
        .map(|task| run(Arc::clone(engine), task))
        .collect()
}

async fn run(engine: Arc<Engine<impl LockClient, impl Observer>>, task: usize) {
    let mut rng = Rng::with_seed(task as u64);
    while !engine.is_stopping() {
        let count = if rng.bool() { 1 } else { 3 };
        let mut keys = Vec::from_iter((0..count).map(|_| rng.u32(..KEYS)));
        keys.sort_unstable();
        keys.dedup();
        let mode = |_| MaxHolders::permits(rng.u32(..4)).unwrap_or(MaxHolders::SHARED);
        let terms = Terms {
            modes: keys.iter().map(mode).collect(),
            dismissible: rng.bool(),
        };
        let dismisses = terms.mode(keys.len() - 1).is_exclusive() && rng.u8(..4) == 0;
        let work = async |_, _| {
            pause(engine.params.hold).await;
            dismisses
        };
        engine.pair_with(task, keys, terms, None, work).await;
        // An acquire that fails at once would otherwise never yield.
        tokio::task::yield_now().await;
    }
}
