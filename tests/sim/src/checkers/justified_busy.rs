//! An acquire gets Busy only if a documented limit was really reached while the node had it
//! (docs/reference/metrics.md, "Refusals"). A shard's internal buffers are not such a limit.

use std::collections::{BTreeMap, BTreeSet};

use ticketing_core::shard::{Shard, ShardLimits};

use super::Check;
use crate::host::{Process, SocketId};
use crate::messages::{Request, Verdict, keys_of};
use crate::plan::{MS, SECOND};
use crate::world::events::Us;

/// How long after a slow reply a shard may still shed.
const SHEDDING_US: Us = 2 * SECOND;

#[derive(Debug, Default)]
pub struct JustifiedBusy {
    limits: ShardLimits,
    /// The requests that await their final reply on each connection.
    in_flight: BTreeMap<SocketId, BTreeSet<u64>>,
    /// The requests that arrived on a connection that was at its limit.
    excess: BTreeSet<u64>,
    /// By node, the last time at which one of its limits applied to every acquire.
    full_us: BTreeMap<usize, Us>,
    /// By node, the last time at which each key was in use.
    used_us: BTreeMap<usize, BTreeMap<Box<[u8]>, Us>>,
}

impl JustifiedBusy {
    pub fn new(limits: ShardLimits) -> Self {
        Self {
            limits,
            ..Self::default()
        }
    }

    pub fn arrived(&mut self, socket: SocketId, request: &Request) {
        let in_flight = self.in_flight.entry(socket).or_default();
        if in_flight.len() >= self.limits.in_flight as usize {
            self.excess.insert(request.id);
        }
        in_flight.insert(request.id);
    }

    /// Records the limits that a shard is at. Call it before and after everything that the shard does.
    pub fn observe(&mut self, node: usize, process: &Process, shard: &Shard, now_us: Us) {
        let (table, used_us) = (shard.table(), self.used_us.entry(node).or_default());
        let (stats, limits) = (table.stats(), table.limits());
        let mut is_full = stats.locks >= limits.locks_total as u64
            || stats.requests >= limits.waiters_total as u64
            || process.flags.log_refusal().is_some();
        for lock in table.locks(0) {
            is_full |= lock.waiters >= limits.waiters_per_key;
            match used_us.get_mut(lock.key) {
                Some(at_us) => *at_us = now_us,
                None => drop(used_us.insert(lock.key.into(), now_us)),
            }
        }
        if is_full {
            self.full_until(node, now_us);
        }
    }

    /// Called when a turn ends with proposals that the replica has not taken.
    pub fn proposals_blocked(&mut self, node: usize, now_us: Us) {
        self.full_until(node, now_us + SHEDDING_US);
    }

    pub fn replied(
        &mut self,
        node: usize,
        request: &Request,
        verdict: Verdict,
        arrived_us: Us,
        now_us: Us,
    ) -> Check {
        self.in_flight.values_mut().any(|it| it.remove(&request.id));
        if now_us - arrived_us > u64::from(self.limits.queue_delay_ms) * MS
            && verdict != Verdict::Busy
        {
            self.full_until(node, now_us + SHEDDING_US);
        }
        let Some((_, waiter)) = request.acquires().filter(|_| verdict == Verdict::Busy) else {
            return Ok(());
        };
        let applied = |at_us: Option<&Us>| at_us.is_some_and(|&at_us| at_us >= arrived_us);
        let was_used = |key: &[u8]| applied(self.used_us.get(&node).and_then(|it| it.get(key)));
        let cannot_wait = waiter.tries_once()
            && (keys_of(&request.name).iter().any(|key| was_used(key))
                || now_us - arrived_us > 4 * SECOND);
        match cannot_wait || self.excess.contains(&request.id) || applied(self.full_us.get(&node)) {
            true => Ok(()),
            false => Err(format!(
                "{request} got Busy from node {node}, which had reached no limit"
            )),
        }
    }

    fn full_until(&mut self, node: usize, until_us: Us) {
        let full_us = self.full_us.entry(node).or_default();
        *full_us = until_us.max(*full_us);
    }
}
