//! Leadership transfer (thesis 3.10).

use std::cmp::Reverse;

use super::core::Core;
use super::message::Body;
use super::progress::Progress;
use super::types::{Output, Role, TransferResult};
use crate::types::NodeId;

/// A leadership transfer in progress. Proposals are refused until it ends.
#[derive(Debug, Clone, Copy)]
pub(super) struct Transfer {
    to: NodeId,
    /// The deadline for aborting the transfer.
    pub(super) until_ms: u64,
    /// The earliest time for the next TimeoutNow.
    send_at_ms: u64,
    /// This leader was removed from the cluster and steps down even if the transfer fails.
    pub(super) removed: bool,
}

impl Core {
    /// Whether a leadership transfer is in progress, during which proposals are refused.
    #[must_use]
    pub fn is_transferring(&self) -> bool {
        self.state
            .as_leader()
            .is_some_and(|leader| leader.transfer.is_some())
    }

    /// Starts a transfer to `successor`, or reports why it cannot start.
    pub(super) fn start_transfer(&mut self, successor: Option<NodeId>, outputs: &mut Vec<Output>) {
        let end = |result, outputs: &mut Vec<Output>| {
            outputs.push(Output::TransferEnded { result });
        };
        if self.role() != Role::Leader {
            return end(TransferResult::NotLeader, outputs);
        }
        if self.is_transferring() {
            return end(TransferResult::Busy, outputs);
        }
        match successor {
            Some(to) => self.begin_transfer(to, false, outputs),
            None => end(TransferResult::NoTarget, outputs),
        }
    }

    fn begin_transfer(&mut self, to: NodeId, removed: bool, outputs: &mut Vec<Output>) {
        // A removed leader has nothing to gain by waiting, because it steps down either way.
        let timeout_ms = match removed {
            true => self.timing.election_ms,
            false => self.transfer_timeout_ms(),
        };
        self.state.leader_mut().transfer = Some(Transfer {
            to,
            until_ms: self.now_ms.saturating_add(timeout_ms),
            send_at_ms: 0,
            removed,
        });
        self.advance_transfer(outputs);
    }

    /// The best of the `eligible` voters as a successor, provided that it keeps up and reports that it can
    /// accept leadership. A voter with a higher penalty is no substitute: waiting costs less than a bad leader.
    #[must_use]
    pub fn fit_successor(&self, eligible: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let best = self.best_successor(|peer| eligible(peer.id))?;
        (best.is_fit() && self.keeps_up(best)).then_some(best.id)
    }

    /// Whether `peer` would catch up before a transfer times out. Otherwise each attempt would only hold up
    /// proposals.
    pub(super) fn keeps_up(&self, peer: &Progress) -> bool {
        peer.matched == self.last().index || peer.lag_ms(self.now_ms) < self.transfer_timeout_ms()
    }

    /// The best successor, even if it is not ready to lead. A voter that has not replied to a
    /// heartbeat may be down.
    #[must_use]
    pub fn known_successor(&self) -> Option<NodeId> {
        Some(self.best_successor(|peer| peer.report.is_some())?.id)
    }

    fn best_successor(&self, eligible: impl Fn(&Progress) -> bool) -> Option<&Progress> {
        let settled = self.current_config().settled();
        let candidates = self.state.peers().iter().filter(|peer| {
            settled.voters().contains(&peer.id) && self.is_responsive(peer) && eligible(peer)
        });
        // `max_by_key` returns the last maximum, so reverse to prefer the first peer in a tie.
        candidates.rev().max_by_key(|peer| {
            let has_space = peer.report.is_some_and(|report| report.has_space);
            (
                has_space,
                Reverse(peer.penalty),
                peer.is_fit() && self.keeps_up(peer),
                peer.matched,
            )
        })
    }

    pub(super) fn set_penalty(&mut self, peer: NodeId, penalty: u8) {
        if let Some(pos) = self.peer_position(peer) {
            self.state.peer_mut(pos).penalty = penalty;
        }
    }

    /// Sends TimeoutNow once the target has caught up. Repeats it while the timeout is raised, because a
    /// lost one would then block proposals for many seconds.
    pub(super) fn advance_transfer(&mut self, outputs: &mut Vec<Output>) {
        let leader = self.state.leader_mut();
        let Some(transfer) = &mut leader.transfer else {
            return;
        };
        let last = self.log.last().index;
        let peer = leader.peers.iter().find(|peer| peer.id == transfer.to);
        if self.now_ms >= transfer.send_at_ms && peer.is_some_and(|peer| peer.matched == last) {
            transfer.send_at_ms = self.now_ms.saturating_add(self.timing.election_ms);
            let (to, removed) = (transfer.to, transfer.removed);
            self.send(to, Body::TimeoutNow, outputs);
            if removed {
                self.step_down(outputs);
            }
        }
    }

    pub(super) fn tick_transfer(&mut self, outputs: &mut Vec<Output>) {
        match self.state.leader().transfer {
            Some(transfer) if self.now_ms >= transfer.until_ms => {
                if transfer.removed {
                    return self.step_down(outputs);
                }
                self.state.leader_mut().transfer = None;
                let result = TransferResult::TimedOut;
                outputs.push(Output::TransferEnded { result });
                self.advance_membership_change(outputs);
            }
            Some(_) => {}
            None => self.transfer_if_disk_full(outputs),
        }
    }

    /// A leader with a full disk transfers leadership to a voter with free space.
    fn transfer_if_disk_full(&mut self, outputs: &mut Vec<Output>) {
        if self.has_space || self.now_ms < self.disk_full_transfer_at_ms {
            return;
        }
        if let Some(to) = self.fit_successor(|_| true) {
            self.disk_full_transfer_at_ms =
                self.now_ms.saturating_add(2 * self.transfer_timeout_ms());
            self.begin_transfer(to, false, outputs);
        }
    }

    /// Hands leadership to another voter if possible, and steps down. Called once this leader's
    /// removal from the cluster has committed.
    pub(super) fn transfer_and_step_down(&mut self, outputs: &mut Vec<Output>) {
        match self.best_successor(|_| true).map(|peer| peer.id) {
            Some(to) => self.begin_transfer(to, true, outputs),
            None => self.step_down(outputs),
        }
    }

    /// Starts an election at once. Skips the pre-vote, because voters refuse pre-votes while their
    /// leader is alive. A node that is leaving declines, or else two such nodes would pass leadership back and forth.
    pub(super) fn handle_timeout_now(&mut self, from: NodeId, outputs: &mut Vec<Output>) {
        let is_from_leader = self.role() == Role::Follower && self.leader == Some(from);
        if is_from_leader && self.may_campaign() && !self.is_leaving {
            self.campaign(true, outputs);
        }
    }

    /// Whether a majority of voters has free disk space. A peer that has not reported yet counts as
    /// having space. Only the leader knows about its peers.
    #[must_use]
    pub fn quorum_has_space(&self) -> bool {
        let own = u64::from(self.has_space);
        self.quorum_value(own, |peer| u64::from(peer.has_space())) == 1
    }
}
