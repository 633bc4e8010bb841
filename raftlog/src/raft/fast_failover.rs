//! Detects a dead leader from connection events, before the election timeout.
//!
//! When a process dies, the kernel closes its sockets. A follower that loses its leader connection
//! reconnects. If the connection is refused or the peer is no longer the leader, the follower
//! campaigns after a short, staggered delay. PreVote makes false alarms harmless.

use super::core::Core;
use super::message::Body;
use super::types::{Output, Role};
use crate::types::NodeId;

/// Extra election delay for each follower that is ranked ahead of this one, so that the most
/// up-to-date follower campaigns first.
const RANK_STEP_MS: u64 = 5;
/// The maximum random delay added before the first pre-vote after the leader dies.
const FIRST_JITTER_MS: u64 = 5;
/// Delay range between pre-vote rounds.
const PRE_VOTE_RETRY_MS: (u64, u64) = (5, 10);
/// The range of the random delay before campaigning, after a split vote or after granting another
/// node's pre-vote.
const SPLIT_VOTE_RETRY_MS: (u64, u64) = (10, 30);

#[derive(Debug, Default)]
pub(super) struct FastFailover {
    /// The leader whose connection closed and is being probed.
    suspect: Option<NodeId>,
    /// The end of the period with shortened election delays.
    until_ms: Option<u64>,
    /// This node's rank among the followers (0 is the most up to date), from the last heartbeat.
    pub(super) rank: u8,
}

impl FastFailover {
    /// Stops suspecting that the leader has died. Called on every message from a leader.
    pub(super) fn clear(&mut self) {
        self.suspect = None;
        self.until_ms = None;
    }
}

impl Core {
    pub(super) fn peer_lost(&mut self, peer: NodeId, outputs: &mut Vec<Output>) {
        if self.role() == Role::Leader {
            // Appends in flight may be lost, so find out again where the peer's log matches the
            // leader's.
            if let Some(pos) = self.peer_position(peer) {
                self.state.peer_mut(pos).connection_changed();
            }
            self.peer_is_down(peer, outputs);
        } else if self.leader == Some(peer) {
            self.failover.suspect = Some(peer);
        }
    }

    pub(super) fn peer_connected(&mut self, peer: NodeId, outputs: &mut Vec<Output>) {
        if self.role() == Role::Leader {
            if let Some(pos) = self.peer_position(peer) {
                self.state.peer_mut(pos).connection_changed();
                self.send_entries(pos, outputs);
                self.resume_snapshot(pos, outputs);
                self.state.peer_mut(pos).connected(self.now_ms);
            }
        } else if self.is_suspected(peer) {
            self.send(peer, Body::LeaderProbe, outputs);
        }
    }

    pub(super) fn peer_refused(&mut self, peer: NodeId, outputs: &mut Vec<Output>) {
        self.peer_is_down(peer, outputs);
        if self.is_suspected(peer) {
            self.backoff.excuse_term();
            self.leader_is_gone();
        }
    }

    pub(super) fn handle_leader_probe(&mut self, from: NodeId, outputs: &mut Vec<Output>) {
        if self.role() != Role::Leader {
            return self.send(from, Body::NotLeading, outputs);
        }
        if let Some(pos) = self.peer_position(from) {
            self.send_heartbeat(pos, outputs);
        }
    }

    pub(super) fn handle_not_leading(&mut self, from: NodeId) {
        if self.role() == Role::Follower && self.leader == Some(from) {
            self.leader_is_gone();
        }
    }

    fn is_suspected(&self, peer: NodeId) -> bool {
        self.role() == Role::Follower
            && self.leader == Some(peer)
            && self.failover.suspect == Some(peer)
    }

    fn leader_is_gone(&mut self) {
        self.leader = None;
        self.failover.suspect = None;
        self.failover.until_ms = Some(self.now_ms.saturating_add(self.timing.election_ms));
        let rank_ms = u64::from(self.failover.rank) * RANK_STEP_MS;
        let wait_ms = rank_ms + self.jitter.between(0, FIRST_JITTER_MS);
        self.election_at_ms = self.now_ms.saturating_add(wait_ms);
    }

    fn in_fast_failover(&self) -> bool {
        self.failover
            .until_ms
            .is_some_and(|until_ms| self.now_ms < until_ms)
    }

    pub(super) fn pre_vote_retry_ms(&mut self) -> u64 {
        let heartbeat_ms = self.timing.heartbeat_ms;
        let (from_ms, to_ms) = match self.in_fast_failover() {
            true => PRE_VOTE_RETRY_MS,
            // Pre-votes are not disruptive, so retry well before the election timeout.
            false => (heartbeat_ms, 2 * heartbeat_ms),
        };
        self.jitter.between(from_ms, to_ms + 1)
    }

    pub(super) fn split_vote_retry_ms(&mut self) -> u64 {
        let election_ms = self.timing.election_ms;
        let (from_ms, to_ms) = match self.in_fast_failover() {
            true => SPLIT_VOTE_RETRY_MS,
            false => (election_ms / 4, election_ms / 2),
        };
        self.jitter.between(from_ms, to_ms + 1)
    }

    /// Delays this node's campaign after it granted a pre-vote.
    pub(super) fn defer_election(&mut self) {
        let (from_ms, to_ms) = SPLIT_VOTE_RETRY_MS;
        let wait_ms = self.jitter.between(from_ms, to_ms + 1);
        let at_ms = self.now_ms.saturating_add(wait_ms);
        self.election_at_ms = self.election_at_ms.max(at_ms);
    }
}
