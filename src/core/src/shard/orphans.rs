//! Orphaned grants: locks that no client is using, found after this node lost leadership.

use std::collections::VecDeque;

use ticketing_raftlog::NodeId;

use crate::bug;
use crate::locks::Orphan;

/// How often a former leader requests the new one to release a lock that no client received.
const ORPHAN_RETRY_MS: u64 = 150;

/// This shard's orphaned grants, and the peers that have requested it to release theirs.
#[derive(Default)]
pub(super) struct Orphans {
    /// Ordered by the time of the next release attempt.
    queue: VecDeque<(u64, Orphan)>,
    peers: Vec<NodeId>,
}

impl Orphans {
    /// Schedules a release. Orphaned grants beyond `limit` are left to expire.
    pub fn push(&mut self, orphan: Orphan, limit: usize) {
        if self.queue.len() < limit && !bug::OrphansForgotten.injected() {
            self.queue.push_front((0, orphan));
        }
    }

    /// Returns a grant whose release is due, and schedules its retry.
    pub fn next_due(&mut self, now_ms: u64) -> Option<Orphan> {
        let (_, orphan) = self.queue.pop_front_if(|(at_ms, _)| *at_ms <= now_ms)?;
        let retry_ms = now_ms + ORPHAN_RETRY_MS;
        self.queue.push_back((retry_ms, orphan.clone()));
        Some(orphan)
    }

    /// Stops retrying, because the grant has ended.
    pub fn done(&mut self, token: u64) {
        self.queue.retain(|(_, orphan)| orphan.token != token);
    }

    pub fn next_deadline_ms(&self) -> Option<u64> {
        self.queue.front().map(|&(at_ms, _)| at_ms)
    }

    /// A number that stands for `peer` in an `Origin`, where a node ID does not fit.
    pub fn peer_number(&mut self, peer: NodeId) -> u32 {
        let known = self.peers.iter().position(|known| *known == peer);
        known.unwrap_or_else(|| {
            self.peers.push(peer);
            self.peers.len() - 1
        }) as u32
    }

    pub fn peer(&self, number: u32) -> NodeId {
        self.peers[number as usize]
    }
}
