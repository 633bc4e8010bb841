//! A model of the running nodes: who leads, who has caught up, and what each one reports.

use std::collections::BTreeMap;
use std::time::Duration;

use ticketing_raftlog::NodeId;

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
    /// Lines that the nodes add to their verdicts.
    pub extra_verdicts: Vec<String>,
    election_began: Option<Duration>,
    has_elected: bool,
}

impl Raft {
    pub fn tick(&mut self, now: Duration) {
        let present = Vec::from_iter(
            self.voters
                .iter()
                .copied()
                .filter(|id| self.connected.contains_key(id)),
        );
        // The first election needs every voter.
        let needed = if self.has_elected {
            self.voters.len() / 2 + 1
        } else {
            self.voters.len().max(1)
        };
        self.leader = self
            .leader
            .filter(|leader| present.contains(leader) && present.len() >= needed);
        if self.leader.is_some() || present.len() < needed {
            self.election_began = None;
        } else if now >= *self.election_began.get_or_insert(now) + ELECTION {
            self.leader = present
                .into_iter()
                .min_by_key(|id| self.drained.contains(id));
            self.has_elected = true;
        }
    }

    fn is_caught_up(&self, id: NodeId, now: Duration) -> bool {
        self.connected
            .get(&id)
            .is_some_and(|&since| now >= since + CATCH_UP)
    }

    fn can_spare(&self, id: NodeId, now: Duration) -> bool {
        let others = self
            .voters
            .iter()
            .filter(|&&other| other != id && self.is_caught_up(other, now));
        2 * others.count() > self.voters.len()
    }

    /// Whether a majority serves, or is about to, and could not go on without this node.
    pub fn needs(&self, id: NodeId, now: Duration) -> bool {
        let present = Vec::from_iter(
            self.voters
                .iter()
                .filter(|id| self.connected.contains_key(id)),
        );
        self.has_elected
            && 2 * present.len() > self.voters.len()
            && present.contains(&&id)
            && !self.can_spare(id, now)
    }

    pub fn drain(&mut self, id: NodeId, now: Duration) -> Result<(), String> {
        self.drained.push(id);
        let mut successors = self
            .voters
            .iter()
            .copied()
            .filter(|&other| other != id && self.is_caught_up(other, now));
        if self.leader == Some(id) {
            self.leader = Some(successors.next().ok_or("no follower can take over")?);
        }
        Ok(())
    }

    pub fn verdicts(&self, id: NodeId, slot: usize, now: Duration) -> String {
        let is_member = self.voters.contains(&id) || self.learners.contains(&id);
        let is_connected = |other| {
            other == id || (self.connected.contains_key(&id) && self.connected.contains_key(&other))
        };
        let role = match self
            .leader
            .filter(|&leader| is_member && is_connected(leader))
        {
            Some(leader) if leader == id => "leader",
            Some(_) => "follower",
            None => "leaderless",
        };
        let mut lines = vec![format!("self {slot} {role}"), format!("serving {slot}")];
        let voters = self
            .voters
            .iter()
            .enumerate()
            .map(|(slot, &voter)| (slot.to_string(), voter));
        for (slot, member) in voters.chain(
            self.learners
                .iter()
                .map(|&learner| ("-".to_owned(), learner)),
        ) {
            lines.push(format!("member {slot} {member}"));
            if !is_connected(member) {
                lines.push(format!("disconnected {slot} slot {slot}: timed out"));
            }
            if role == "leader" && member != id && !self.is_caught_up(member, now) {
                lines.push(format!("unhealthy {slot} slot {slot} is behind"));
            }
        }
        let spare = self
            .voters
            .iter()
            .enumerate()
            .filter(|&(_, &voter)| role == "leader" && self.can_spare(voter, now));
        lines.extend(spare.map(|(slot, _)| format!("spare {slot}")));
        lines.extend(self.extra_verdicts.iter().cloned());
        lines.join("\n")
    }
}
