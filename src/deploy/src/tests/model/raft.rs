//! A model of the running nodes: which one leads, which have caught up, and each one's report.

use std::collections::BTreeMap;
use std::time::Duration;

use ticketing_node::admin::health::{HealthProblem, Kind, Severity, Subject};
use ticketing_raftlog::NodeId;

use crate::facts::{Peer, Report, Role};

const ELECTION: Duration = Duration::from_millis(900);
const CATCH_UP: Duration = Duration::from_secs(2);

#[derive(Clone, Default)]
pub struct Raft {
    /// By slot.
    pub voters: Vec<NodeId>,
    pub learners: Vec<NodeId>,
    pub leader: Option<NodeId>,
    /// The nodes that run and reach each other, and since when.
    pub connected: BTreeMap<NodeId, Duration>,
    pub drained: Vec<NodeId>,
    /// Every node adds these to its report.
    pub extra_problems: Vec<HealthProblem>,
    election_began: Option<Duration>,
    has_elected: bool,
}

/// A problem of a slot, of a kind that the planner does not know.
pub fn problem(slot: u8, severity: Severity, summary: &str) -> HealthProblem {
    HealthProblem {
        kind: Kind::Other("of_a_newer_release".to_owned()),
        severity,
        subject: Subject {
            node_id: String::new(),
            slot: Some(slot),
            name: format!("slot {slot}"),
        },
        summary: summary.to_owned(),
        remedy: "wait".to_owned(),
    }
}

impl Raft {
    /// Drops a leader that is gone or has lost its majority, and elects one once enough voters have waited for that.
    pub fn tick(&mut self, now: Duration) {
        let present = self.connected_voters();
        // The first election needs every voter.
        let needed = match self.has_elected {
            true => self.voters.len() / 2 + 1,
            false => self.voters.len().max(1),
        };
        let has_quorum = present.len() >= needed;
        self.leader = self
            .leader
            .filter(|leader| has_quorum && present.contains(leader));
        if self.leader.is_some() || !has_quorum {
            self.election_began = None;
        } else if now >= *self.election_began.get_or_insert(now) + ELECTION {
            // The first voter wins, but a drained one only if all are.
            self.leader = present
                .into_iter()
                .min_by_key(|id| self.drained.contains(id));
            self.has_elected = true;
        }
    }

    fn connected_voters(&self) -> Vec<NodeId> {
        let voters = self.voters.iter().copied();
        voters
            .filter(|id| self.connected.contains_key(id))
            .collect()
    }

    fn is_caught_up(&self, id: NodeId, now: Duration) -> bool {
        self.connected
            .get(&id)
            .is_some_and(|&since| now >= since + CATCH_UP)
    }

    /// The voters other than `id` that have caught up.
    fn caught_up_others(&self, id: NodeId, now: Duration) -> Vec<NodeId> {
        let voters = self.voters.iter().copied();
        voters
            .filter(|&other| other != id && self.is_caught_up(other, now))
            .collect()
    }

    /// Whether the other voters that have caught up are a majority.
    fn can_spare(&self, id: NodeId, now: Duration) -> bool {
        2 * self.caught_up_others(id, now).len() > self.voters.len()
    }

    /// Whether a majority serves, or is about to, and could not go on without this node.
    pub fn needs(&self, id: NodeId, now: Duration) -> bool {
        let present = self.connected_voters();
        let has_majority = self.has_elected && 2 * present.len() > self.voters.len();
        has_majority && present.contains(&id) && !self.can_spare(id, now)
    }

    /// Marks the node as drained, and moves leadership off it if it leads.
    pub fn drain(&mut self, id: NodeId, now: Duration) -> Result<(), &'static str> {
        self.drained.push(id);
        if self.leader == Some(id) {
            let successors = self.caught_up_others(id, now);
            self.leader = Some(*successors.first().ok_or("no follower can take over")?);
        }
        Ok(())
    }

    /// Makes a running learner the voter of the slot, and returns the old voter.
    pub fn promote(&mut self, id: NodeId, slot: usize) -> Result<NodeId, &'static str> {
        assert!(self.learners.contains(&id));
        if !self.connected.contains_key(&id) {
            return Err("the learner has not caught up");
        }
        self.learners.retain(|&learner| learner != id);
        Ok(std::mem::replace(&mut self.voters[slot], id))
    }

    /// The report of the node `id`. Only the leader knows which voters are behind, and which it can spare.
    pub fn report(&self, id: NodeId, now: Duration) -> Report {
        let mut report = Report {
            role: self.role(id),
            is_serving: true,
            peers: Vec::new(),
            problems: self.extra_problems.clone(),
            spare_slots: Vec::new(),
        };
        for (slot, &voter) in self.voters.iter().enumerate() {
            report.peers.push(self.peer(id, voter, Some(slot)));
            if report.role != Role::Leader {
                continue;
            }
            if voter != id && !self.is_caught_up(voter, now) {
                report
                    .problems
                    .push(problem(slot as u8, Severity::Unavailable, "is behind"));
            }
            if self.can_spare(voter, now) {
                report.spare_slots.push(slot);
            }
        }
        for &learner in &self.learners {
            report.peers.push(self.peer(id, learner, None));
        }
        report
    }

    /// A node knows the leader only if it is a member and connected to it.
    fn role(&self, id: NodeId) -> Role {
        let is_member = self.voters.contains(&id) || self.learners.contains(&id);
        match self.leader {
            Some(leader) if is_member && leader == id => Role::Leader,
            Some(leader) if is_member && self.are_connected(id, leader) => Role::Follower,
            _ => Role::Leaderless,
        }
    }

    /// The member `id` as the node `observer` sees it.
    fn peer(&self, observer: NodeId, id: NodeId, slot: Option<usize>) -> Peer {
        let is_connected = self.are_connected(observer, id);
        Peer {
            id,
            slot,
            is_connected,
            last_error: (!is_connected).then(|| format!("node {id}: timed out")),
        }
    }

    fn are_connected(&self, one: NodeId, other: NodeId) -> bool {
        one == other || (self.connected.contains_key(&one) && self.connected.contains_key(&other))
    }
}
