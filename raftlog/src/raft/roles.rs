//! Stepping down and reporting role changes.

use super::core::Core;
use super::message::Body;
use super::types::{Output, Role};
use crate::types::{HardState, LogIndex, NodeId, Term};

impl Core {
    /// `term` must be at least the current term.
    pub(super) fn become_follower(
        &mut self,
        term: Term,
        leader: Option<NodeId>,
        outputs: &mut Vec<Output>,
    ) {
        if self.role == Role::Leader {
            self.fail_reads(outputs);
            self.end_transfer(outputs);
        }
        if term > self.hard.term {
            self.term_ended(outputs);
            self.set_hard(HardState {
                term,
                voted_for: None,
            });
            self.vote_due = None;
            // Only committed entries are known to match a new leader's log (paper 5.4).
            self.verified = self.commit;
            self.acknowledged = LogIndex(0);
            self.ack_due = false;
        }
        self.role = Role::Follower;
        self.leader = leader;
        self.by_transfer = false;
        self.campaign_since_ms = None;
    }

    pub(super) fn set_quarantined(&mut self, active: bool, outputs: &mut Vec<Output>) {
        if std::mem::replace(&mut self.is_quarantined, active) == active {
            return;
        }
        self.vote_due = None;
        self.reset_election_timer();
        match self.role {
            Role::Leader => self.step_down(outputs),
            _ => self.become_follower(self.hard.term, None, outputs),
        }
    }

    /// Steps down and notifies the peers, so they need not wait for an election timeout.
    pub(super) fn step_down(&mut self, outputs: &mut Vec<Output>) {
        self.become_follower(self.hard.term, None, outputs);
        self.reset_election_timer();
        for pos in 0..self.peers.len() {
            let to = self.peers[pos].id;
            self.send(to, Body::NotLeading, outputs);
        }
    }

    pub(super) fn set_hard(&mut self, hard: HardState) {
        self.hard = hard;
        self.hard_persisted = false;
        self.hard_dirty = true;
        self.disk_write_started();
    }

    /// Emits pending changes to the hard state and role.
    pub(super) fn emit_state_changes(&mut self, outputs: &mut Vec<Output>) {
        if self.hard_dirty {
            self.hard_dirty = false;
            outputs.push(Output::PersistHardState(self.hard));
        }
        let now = (self.role, self.hard.term, self.leader);
        if now != self.reported_role {
            self.reported_role = now;
            let (role, term, leader) = now;
            outputs.push(Output::RoleChanged { role, term, leader });
        }
    }
}
