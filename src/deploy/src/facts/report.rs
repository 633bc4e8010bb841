//! A node's report on its cluster. The node judges the health; this is the part of its status that the planner needs.

use ticketing_node::admin::NodeStatus;
use ticketing_node::admin::health::HealthProblem;
use ticketing_raftlog::NodeId;

#[derive(Clone)]
pub(crate) struct Report {
    pub role: Role,
    /// Whether the node serves clients.
    pub is_serving: bool,
    /// The voters and the learners, including the node itself.
    pub peers: Vec<Peer>,
    pub problems: Vec<HealthProblem>,
    /// The slots without which the node could still commit. Empty unless it is the leader.
    pub spare_slots: Vec<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Role {
    Leader,
    Follower,
    Leaderless,
}

/// A member, as the reporting node sees it.
#[derive(Clone)]
pub(crate) struct Peer {
    pub id: NodeId,
    /// `None` for a learner.
    pub slot: Option<usize>,
    pub is_connected: bool,
    /// Its address, and why the last attempt to connect to it has failed.
    pub last_error: Option<String>,
}

impl Report {
    /// Reads the output of `ticketing status --json`, of any release. Returns `None` unless it is a cluster's status.
    pub fn parse(json: &str) -> Option<Self> {
        let status: NodeStatus = serde_json::from_str(json).ok()?;
        let cluster = status.cluster.as_ref()?;
        let mut peers = Vec::new();
        for member in &status.members {
            peers.push(Peer {
                id: NodeId::parse(&member.node_id)?,
                slot: member.slot.map(usize::from),
                is_connected: member.is_connected,
                last_error: member.last_error.clone(),
            });
        }
        Some(Self {
            role: match (cluster.is_ready, cluster.leader_slot) {
                (true, _) => Role::Leader,
                (false, Some(_)) => Role::Follower,
                (false, None) => Role::Leaderless,
            },
            is_serving: status.phase == "serving",
            peers,
            problems: status.health(),
            spare_slots: status.spare_slots().into_iter().map(usize::from).collect(),
        })
    }

    /// Returns `None` if the node `id` is not a member.
    pub fn peer(&self, id: NodeId) -> Option<&Peer> {
        self.peers.iter().find(|peer| peer.id == id)
    }

    pub fn problems_of(&self, slot: usize) -> impl Iterator<Item = &HealthProblem> {
        let problems = self.problems.iter();
        problems.filter(move |problem| problem.subject.slot.map(usize::from) == Some(slot))
    }
}
