//! Neither an election nor a process restart extends a lease, and a reboot does so only if no peer
//! knows the time left (docs/reference/client-protocol.md, "Lock semantics").

use std::collections::BTreeMap;

use super::Check;
use super::history::Granted;
use crate::plan::{Fault, Focus, MS, Plan, SECOND};
use crate::world::events::Us;

/// The longest that a healthy leader may take to commit an Expire after the lease ends.
const LATE_US: Us = 2 * SECOND;

#[derive(Debug, Default)]
pub struct LateExpiry {
    /// When each machine first saw each commit index, by node and index.
    commits: BTreeMap<(usize, u64), Us>,
    /// Whether a restart may find no record of the last process's commits.
    loses_writes: bool,
    /// Whether a leader hears from every running member.
    pub is_connected: bool,
}

impl LateExpiry {
    pub fn new(plan: &Plan) -> Self {
        use Fault::*;
        let occurs = |fault: &Fault| {
            plan.faults.contains(fault) || *fault == DiskHang && plan.focus == Focus::StuckLeader
        };
        let has = |faults: &[Fault]| faults.iter().any(occurs);
        Self {
            commits: BTreeMap::new(),
            loses_writes: has(&[DiskHang, DiskError, Full]),
            is_connected: !has(&[
                PartitionOneWay,
                PartitionBothWays,
                Isolate,
                Split,
                Bridge,
                DiskHang,
                Full,
            ]) && plan.profile.lose_per_mille == 0
                && plan.scenario_interval_us.is_none()
                && plan.wrong_dir_interval_us.is_none()
                && plan.spares == 0,
        }
    }

    pub fn committed(&mut self, node: usize, index: u64, now_us: Us) {
        self.commits.entry((node, index)).or_insert(now_us);
    }

    /// Called when the process on `node` ends with its log written up to `durable`.
    pub fn ended(&mut self, node: usize, durable: u64) {
        self.forget_after(node, if self.loses_writes { 0 } else { durable });
    }

    pub fn forget_after(&mut self, node: usize, index: u64) {
        self.commits
            .retain(|(of, at), _| *of != node || *at <= index);
    }

    /// Checks the timing of a committed Expire. `sources` lists the nodes whose knowledge the leader
    /// could use, each with the time from which it could.
    pub fn expired(
        &self,
        token: u64,
        granted: &Granted,
        now_us: Us,
        sources: impl Iterator<Item = (usize, Us)>,
    ) -> Check {
        for (node, since_us) in sources {
            let commits = self.commits.range((node, granted.index)..=(node, u64::MAX));
            let Some(known_us) = commits.map(|(_, at_us)| *at_us).min() else {
                continue;
            };
            let due_us = (known_us + granted.lease_s * SECOND * 1_002 / 1_000).max(since_us);
            if now_us > due_us + LATE_US {
                return Err(format!(
                    "token {token} with a lease of {} s expired late, at {} ms: node {node} saw \
                     it commit at {} ms, and the leader could use that from {} ms",
                    granted.lease_s,
                    now_us / MS,
                    known_us / MS,
                    since_us / MS
                ));
            }
        }
        Ok(())
    }
}
