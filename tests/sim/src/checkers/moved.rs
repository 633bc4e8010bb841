//! A follower that knows the leader redirects clients to it. A redirect never names the node's own
//! slot or a slot that does not exist. A stalled shard may still name the slot that its node has taken
//! over meanwhile.

use std::collections::BTreeMap;

use ticketing_raftlog::NodeId;

use super::Check;
use super::logs::ShadowLog;
use crate::host::node_id;
use crate::messages::Verdict;
use crate::plan::SECOND;
use crate::world::events::Us;

/// Time allowed for all of a node's shards to learn of a leader change.
const KNOWN_US: Us = SECOND;

/// Tracks when each node's leader or configuration last changed.
#[derive(Debug, Default)]
pub struct Moved {
    since_us: BTreeMap<usize, Us>,
}

impl Moved {
    pub fn changed(&mut self, node: usize, now_us: Us) {
        self.since_us.insert(node, now_us);
    }

    /// Checks a reply from `node`, whose Raft core follows `leader`. `is_delayed` if it was stalled lately.
    pub fn replied(
        &self,
        node: usize,
        log: &ShadowLog,
        leader: Option<NodeId>,
        verdict: Verdict,
        is_delayed: bool,
        now_us: Us,
    ) -> Check {
        let Some(config) = log.config().map(|entry| entry.config) else {
            return Ok(());
        };
        let own = config.slot_of(node_id(node));
        match verdict {
            Verdict::Moved(Some(slot)) => {
                let other = is_delayed || own.is_none_or(|own| own.0 != slot);
                if other && usize::from(slot) < config.voters().len() {
                    return Ok(());
                }
                Err(format!(
                    "node {node} (slot {own:?}) redirected a client to invalid slot {slot}"
                ))
            }
            Verdict::NoLeader => {
                let slot = leader.and_then(|leader| config.slot_of(leader));
                let since_us = self.since_us.get(&node).copied().unwrap_or(now_us);
                if is_delayed || slot.is_none() || slot == own || now_us < since_us + KNOWN_US {
                    return Ok(());
                }
                Err(format!(
                    "node {node} replied NoLeader while following the leader in slot {slot:?}"
                ))
            }
            _ => Ok(()),
        }
    }
}
