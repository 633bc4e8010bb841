//! The `[raft]` settings take effect.

use std::time::{Duration, Instant};

use ticketing_harness::cluster::extend_config;
use ticketing_harness::{Cluster, Result};

#[test]
fn no_election_starts_before_the_configured_timeout() -> Result {
    let mut cluster = Cluster::create()?;
    (0..3).try_for_each(|slot| {
        extend_config(
            &cluster.node_dir(slot),
            "\n[raft]\nelection_timeout_ms = 2000\n",
        )
    })?;
    let started = Instant::now();
    cluster.start_all()?;
    cluster.leader()?;
    // A slow machine can only make this longer.
    assert!(started.elapsed() >= Duration::from_secs(2));
    Ok(())
}
