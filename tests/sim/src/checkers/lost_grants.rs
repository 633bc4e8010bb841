//! Grants must not leak. If a grant never reaches its client, the node that proposed it must get it
//! released before the lease expires, even after stepping down. A simulation must end with no
//! holders or waiters.

use std::collections::BTreeSet;

use super::Check;
use super::history::{Granted, History};
use crate::host::Process;
use crate::messages::display_name;

/// Tracks the tokens that were sent to clients.
#[derive(Debug, Default)]
pub struct LostGrants {
    replied: BTreeSet<u64>,
}

impl LostGrants {
    pub fn replied(&mut self, token: u64) {
        self.replied.insert(token);
    }

    pub fn was_replied(&self, token: u64) -> bool {
        self.replied.contains(&token)
    }

    /// Fails if a grant that was never sent to its client was left to expire instead of being
    /// released. Applies only if `alive`: the granting node has not restarted, and fault injection
    /// ended long ago.
    pub fn expired(&self, token: u64, granted: &Granted, alive: bool) -> Check {
        if alive && !self.replied.contains(&token) {
            return Err(format!(
                "token {token} of {} was never sent to a client, and expired instead of being \
                 released",
                display_name(&granted.name)
            ));
        }
        Ok(())
    }
}

/// A client resumes or cancels an acquire whose reply it did not get, so a single failure must not
/// block a key for a long lease.
pub fn expired_unused(token: u64, granted: &Granted, was_accepted: bool) -> Check {
    if granted.attempt.is_some() && granted.lease_s >= 10 && !was_accepted {
        return Err(format!(
            "token {token} blocked its key for a whole lease, although no client held it"
        ));
    }
    Ok(())
}

pub fn finish(processes: &[(usize, &Process)], history: &History) -> Check {
    if let Some((key, holders)) = history.held().iter().next() {
        let key = String::from_utf8_lossy(key);
        return Err(format!(
            "{key} is still held by {holders:?} at the end of the run"
        ));
    }
    for (node, process) in processes {
        for shard in &process.shards {
            let stats = shard.table().stats();
            if stats.held + stats.waiting + stats.requests + stats.in_flight > 0 {
                return Err(format!(
                    "a lock table of node {node} is not empty at the end of the run: {stats:?}"
                ));
            }
        }
    }
    Ok(())
}
