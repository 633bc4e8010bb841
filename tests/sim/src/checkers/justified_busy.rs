//! An acquire gets Busy only if a documented limit was really reached while the node had it
//! (docs/reference/metrics.md, "Refusals"). A shard's internal buffers are not such a limit.
//! It gets Held only if one of its keys was really in use. Version 3 has Busy for both.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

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
    /// By node and count, the last time at which one of its shards had that many locks to spare. A key set
    /// that needs more is refused and withdrawn within one turn, so `observe` never sees the table full.
    spare_us: BTreeMap<(usize, usize), Us>,
    /// The nodes and shards whose last turn ended with proposals that the replica had not taken.
    blocked: BTreeSet<(usize, usize)>,
    /// By node, the last time at which each key was in use.
    used_us: BTreeMap<usize, BTreeMap<Box<[u8]>, Us>>,
    /// By node and request, the keys of the key sets that await their final reply. A set can reserve a key
    /// and withdraw within one turn, as at the end of a grace period, so `observe` may never see it.
    pending_sets: BTreeMap<(usize, u64), Vec<Rc<[u8]>>>,
}

impl JustifiedBusy {
    pub fn new(limits: ShardLimits) -> Self {
        Self {
            limits,
            ..Self::default()
        }
    }

    pub fn arrived(&mut self, node: usize, socket: SocketId, request: &Request) {
        let keys = keys_of(&request.name);
        if keys.len() > 1 && request.acquires().is_some() {
            self.pending_sets.insert((node, request.id), keys);
        }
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
        let spare = limits.locks_total.saturating_sub(stats.locks as usize);
        self.spare_us.insert((node, spare), now_us);
        let mut is_full = stats.requests >= limits.waiters_total as u64
            || process.flags.log_refusal().is_some()
            || process.counters.grant_wait_ms.get() > 0;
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

    /// Called when a turn ends. If proposals remain, the shard may refuse acquires through its next turn,
    /// however long a stall delays that.
    pub fn turn_ended(&mut self, node: usize, shard: usize, has_proposals: bool, now_us: Us) {
        if self.blocked.remove(&(node, shard)) || has_proposals {
            self.full_until(node, now_us + SHEDDING_US);
        }
        self.blocked.extend(has_proposals.then_some((node, shard)));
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
        let reserved = self.pending_sets.remove(&(node, request.id));
        let check = self.check(node, request, verdict, arrived_us, now_us);
        let keys = reserved.into_iter().flatten();
        let used_us = self.used_us.entry(node).or_default();
        used_us.extend(keys.map(|key| (Box::from(&*key), now_us)));
        if now_us - arrived_us > u64::from(self.limits.queue_delay_ms) * MS
            && !matches!(verdict, Verdict::Busy | Verdict::Held)
        {
            self.full_until(node, now_us + SHEDDING_US);
        }
        check
    }

    fn check(
        &self,
        node: usize,
        request: &Request,
        verdict: Verdict,
        arrived_us: Us,
        now_us: Us,
    ) -> Check {
        let Some((_, waiter)) = request.acquires() else {
            return Ok(());
        };
        let applied = |at_us: Option<&Us>| at_us.is_some_and(|&at_us| at_us >= arrived_us);
        let was_used = |key: &Rc<[u8]>| {
            let mut sets = self.pending_sets.range((node, 0)..(node + 1, 0));
            applied(self.used_us.get(&node).and_then(|it| it.get(&**key)))
                || sets.any(|(_, keys)| keys.contains(key))
        };
        let is_held = || waiter.tries_once() && keys_of(&request.name).iter().any(was_used);
        let too_few = (node, 0)..(node, keys_of(&request.name).len());
        let is_overloaded = (waiter.tries_once() && now_us - arrived_us > 4 * SECOND)
            || self.excess.contains(&request.id)
            || self
                .spare_us
                .range(too_few)
                .any(|(_, at_us)| applied(Some(at_us)))
            || applied(self.full_us.get(&node));
        let problem = match verdict {
            Verdict::Held if !is_held() => "none of its keys was in use",
            Verdict::Busy if !(is_overloaded || (waiter.attempt().is_none() && is_held())) => {
                "it had reached no limit"
            }
            _ => return Ok(()),
        };
        Err(format!(
            "{request} got {verdict:?} from node {node}, but {problem}"
        ))
    }

    fn full_until(&mut self, node: usize, until_us: Us) {
        let full_us = self.full_us.entry(node).or_default();
        *full_us = until_us.max(*full_us);
    }
}
