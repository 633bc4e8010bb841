//! A lease never expires early, and an election does not restart it
//! (docs/reference/client-protocol.md, "Lock semantics").

use std::collections::BTreeMap;

use super::Check;
use super::history::Granted;
use crate::plan::{MS, SECOND};
use crate::world::events::Us;

/// The longest that a healthy leader may take to commit an Expire after the lease ends.
const LATE_US: Us = 2 * SECOND;

/// Tracks when each running process applied each grant, by node and token.
#[derive(Debug, Default)]
pub struct Leases {
    applied: BTreeMap<(usize, u64), Us>,
}

impl Leases {
    pub fn applied(&mut self, node: usize, token: u64, now_us: Us) {
        self.applied.insert((node, token), now_us);
    }

    /// Forgets when `node` applied its grants. Called when it exits or installs a snapshot.
    pub fn forget(&mut self, node: usize) {
        self.applied.retain(|(of, _), _| *of != node);
    }

    /// Checks the timing of a committed Expire. `leader` gives the leader and when it started
    /// serving, or is `None` if an injected fault may have delayed the expiry.
    pub fn expired(
        &self,
        token: u64,
        granted: &Granted,
        now_us: Us,
        leader: Option<(usize, Us)>,
    ) -> Check {
        let lease_us = granted.lease_s * SECOND;
        let lasted_us = now_us - granted.at_us;
        if lasted_us < lease_us {
            return Err(format!(
                "token {token} with a lease of {} s expired after {} ms",
                granted.lease_s,
                lasted_us / MS
            ));
        }
        let Some((node, ready_us)) = leader else {
            return Ok(());
        };
        let Some(&applied_us) = self.applied.get(&(node, token)) else {
            return Ok(());
        };
        let due_us = (applied_us + lease_us * 1_002 / 1_000).max(ready_us);
        if now_us > due_us + LATE_US {
            return Err(format!(
                "token {token} expired late: leader {node} applied its grant at {} ms with a \
                 {} s lease and expired it at {} ms, although it had been serving since {} ms",
                applied_us / MS,
                granted.lease_s,
                now_us / MS,
                ready_us / MS
            ));
        }
        Ok(())
    }
}
