//! Thrifty replication: under load, the leader sends each append at once only to the fastest quorum
//! (Moraru et al., "There Is More Consensus in Egalitarian Parliaments", SOSP 2013, section 7.2).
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
    /// If the next commit takes this long, the leader sends to all peers, so that a stalled or dead
    /// member of the quorum does not hold it up.
    pub hedge_ms: u64,
}

impl Core {
    /// The time until which the entries that `peer` lacks are held back, if they are.
    pub(super) fn delayed_until_ms(&self, peer: &Progress) -> Option<u64> {
        let last = self.last().index;
        let is_streaming = matches!(peer.state, State::Stream);
        if !peer.is_spare || !is_streaming || peer.next > last || self.transfer.is_some() {
            return None;
        }
        let Thrifty {
            interval_ms,
            hedge_ms,
        } = self.thrifty;
        let mut until_ms = peer.sent_ms.saturating_add(interval_ms);
        if self.commit < last {
            until_ms = until_ms.min(self.awaiting_commit_ms.saturating_add(hedge_ms));
        }
        (until_ms > self.now_ms).then_some(until_ms)
    }

    /// Sends the delayed appends that are due.
    pub(super) fn send_delayed(&mut self, outputs: &mut Vec<Output>) {
        for pos in 0..self.peers.len() {
            if matches!(self.peers[pos].state, State::Stream) {
                self.send_entries(pos, outputs);
            }
        }
    }

    /// Marks the voters that the commit index has just advanced without.
    pub(super) fn mark_spares(&mut self) {
        self.awaiting_commit_ms = self.now_ms;
        let config = *self.current_config();
        for peer in &mut self.peers {
            // Learners are not delayed, because they must catch up to be promoted.
            peer.is_spare = peer.matched < self.commit && config.is_voter(peer.id);
        }
    }
}
