//! The state of each role, stepping down, and reporting role changes.

use std::collections::VecDeque;

use super::core::Core;
use super::disk_probe::{Probe, Prober};
use super::message::{Ballot, Body};
use super::progress::Progress;
use super::read_index::PendingRead;
use super::transfer::Transfer;
use super::types::{Output, Role, TransferResult};
use crate::types::{HardState, LogIndex, NodeId, Term};

/// The state that ends with the role or with the term.
#[derive(Debug)]
pub(super) enum RoleState {
    /// Includes pre-candidates: a pre-vote changes neither the term nor the replies that are due.
    Follower(Follower),
    Candidate {
        campaign: Campaign,
        by_transfer: bool,
    },
    Leader(Leader),
}

#[derive(Debug, Default)]
pub(super) struct Follower {
    /// The last index acknowledged to the leader.
    pub(super) acknowledged: LogIndex,
    pub(super) ack_due: bool,
    /// The candidate to reply to once the vote is persisted.
    pub(super) vote_due: Option<(NodeId, Ballot)>,
    /// During a pre-vote, the peers that have granted it.
    pub(super) pre_votes: Option<Vec<(NodeId, Ballot)>>,
    /// This node's campaign in the current term, which late votes can still win.
    pub(super) timed_out_campaign: Option<Campaign>,
    /// An uncertain tail is repaired once the leader's log is persisted through this index.
    pub(super) repair_index: Option<LogIndex>,
    pub(super) probe: Option<Probe>,
}

#[derive(Debug, Default)]
pub(super) struct Campaign {
    pub(super) since_ms: u64,
    /// The peers that have granted their vote.
    pub(super) votes: Vec<(NodeId, Ballot)>,
}

#[derive(Debug, Default)]
pub(super) struct Leader {
    pub(super) peers: Vec<Progress>,
    /// The index of the leader's no-op. Only entries from here on commit by counting replicas
    /// (paper 5.4.2).
    pub(super) term_start: LogIndex,
    /// The number of heartbeat rounds begun in this term.
    pub(super) round: u64,
    pub(super) heartbeat_at_ms: u64,
    /// When this node last resumed after a stall of its own.
    pub(super) resumed_ms: u64,
    /// Oldest first, so rounds and indexes are non-decreasing.
    pub(super) reads: VecDeque<PendingRead>,
    pub(super) transfer: Option<Transfer>,
    pub(super) snapshot_wanted: bool,
    pub(super) prober: Prober,
    /// See [`super::Input::Replaceable`].
    pub(super) is_irreplaceable: bool,
}

impl RoleState {
    pub(super) fn as_leader(&self) -> Option<&Leader> {
        match self {
            Self::Leader(leader) => Some(leader),
            _ => None,
        }
    }

    /// Panics in any other role.
    #[track_caller]
    pub(super) fn leader(&self) -> &Leader {
        self.as_leader().expect("this node should be the leader")
    }

    /// Panics in any other role.
    #[track_caller]
    pub(super) fn leader_mut(&mut self) -> &mut Leader {
        match self {
            Self::Leader(leader) => leader,
            _ => panic!("this node should be the leader"),
        }
    }

    /// Empty unless this node is the leader.
    pub(super) fn peers(&self) -> &[Progress] {
        self.as_leader().map_or(&[], |leader| &leader.peers)
    }

    pub(super) fn peer_mut(&mut self, pos: usize) -> &mut Progress {
        &mut self.leader_mut().peers[pos]
    }
}

impl Core {
    /// `term` must be at least the current term.
    pub(super) fn become_follower(
        &mut self,
        term: Term,
        leader: Option<NodeId>,
        outputs: &mut Vec<Output>,
    ) {
        match std::mem::replace(&mut self.state, RoleState::Follower(Follower::default())) {
            RoleState::Leader(old) => {
                for PendingRead { request, .. } in old.reads {
                    outputs.push(Output::ReadIndexFailed { request });
                }
                if old.transfer.is_some() {
                    let result = TransferResult::SteppedDown;
                    outputs.push(Output::TransferEnded { result });
                }
            }
            RoleState::Follower(old) if term == self.hard.term => {
                self.state = RoleState::Follower(Follower {
                    pre_votes: None,
                    timed_out_campaign: None,
                    ..old
                });
            }
            _ => {}
        }
        if term > self.hard.term {
            self.term_ended(outputs);
            self.set_hard(HardState {
                term,
                voted_for: None,
            });
            // Only committed entries are known to match a new leader's log (paper 5.4).
            self.verified = self.commit;
        }
        self.leader = leader;
    }

    pub(super) fn set_quarantined(&mut self, active: bool, outputs: &mut Vec<Output>) {
        if std::mem::replace(&mut self.is_quarantined, active) == active {
            return;
        }
        if let RoleState::Follower(follower) = &mut self.state {
            follower.vote_due = None;
        }
        self.reset_election_timer();
        match self.role() {
            Role::Leader => self.step_down(outputs),
            _ => self.become_follower(self.hard.term, None, outputs),
        }
    }

    /// Steps down and notifies the peers, so they need not wait for an election timeout.
    pub(super) fn step_down(&mut self, outputs: &mut Vec<Output>) {
        let peers = std::mem::take(&mut self.state.leader_mut().peers);
        self.become_follower(self.hard.term, None, outputs);
        self.reset_election_timer();
        for peer in peers {
            self.send(peer.id, Body::NotLeading, outputs);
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
        let now = (self.role(), self.hard.term, self.leader);
        if now != self.reported_role {
            self.reported_role = now;
            let (role, term, leader) = now;
            outputs.push(Output::RoleChanged { role, term, leader });
        }
    }
}
