//! Thrifty replication: under load, the leader sends each append at once only to the fastest quorum
//! (Moraru et al., "There Is More Consensus in Egalitarian Parliaments", SOSP 2013, section 6.2).
//!
//! The other peers get the same entries later, in fewer and larger appends. Raft tolerates any
//! message delay, so this does not affect safety.

use super::core::Core;
use super::progress::{Progress, State};
use super::types::Output;

/// How long a leader may delay appends to the voters that its last commit did not need. The default
/// delays nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Thrifty {
    /// The interval between the appends to such a voter.
    pub interval_ms: u64,
    /// If a commit is pending for this long, the leader sends to all peers, so that a stalled or dead
    /// member of the quorum does not hold it up.
    pub hedge_ms: u64,
}

impl Core {
    /// When the delayed append to `peer` is due. `None` if nothing is delayed.
    pub(super) fn delayed_until_ms(&self, peer: &Progress) -> Option<u64> {
        let last = self.last().index;
        let is_streaming = matches!(peer.state, State::Stream);
        if !peer.is_outside_quorum || !is_streaming || peer.next > last || self.transfer.is_some() {
            return None;
        }
        let Thrifty {
            interval_ms,
            hedge_ms,
        } = self.thrifty;
        let mut until_ms = peer.sent_all_ms.saturating_add(interval_ms);
        if self.commit < last {
            until_ms = until_ms.min(self.awaiting_commit_since_ms.saturating_add(hedge_ms));
        }
        (until_ms > self.now_ms).then_some(until_ms)
    }

    /// Sends each streaming peer the entries that are no longer delayed.
    pub(super) fn send_due_appends(&mut self, outputs: &mut Vec<Output>) {
        for pos in 0..self.peers.len() {
            if matches!(self.peers[pos].state, State::Stream) {
                self.send_entries(pos, outputs);
            }
        }
    }

    /// Records the voters that the latest commit did not need, and restarts the hedge timer.
    pub(super) fn record_quorum(&mut self) {
        self.awaiting_commit_since_ms = self.now_ms;
        let config = *self.current_config();
        for peer in &mut self.peers {
            // Learners are not delayed, because they must catch up to be promoted.
            peer.is_outside_quorum = peer.matched < self.commit && config.is_voter(peer.id);
        }
    }
}
