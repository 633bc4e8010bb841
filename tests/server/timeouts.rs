//! The `[raft]` settings take effect.

use std::time::{Duration, Instant};

use ticketing_harness::{Cluster, Result};

#[test]
#[ignore = "slow: make slow-tests"]
fn no_election_starts_before_the_configured_timeout() -> Result {
    let mut cluster = Cluster::create()?;
    cluster.add_settings("raft.election_timeout_ms = 2000")?;
    let started = Instant::now();
    cluster.start_all()?;
    cluster.leader()?;
    // A slow machine can only make this longer.
    assert!(started.elapsed() >= Duration::from_secs(2));
    Ok(())
}
