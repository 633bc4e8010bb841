//! Exchanges the members' health in keepalives.

use ticketing_raftlog::NodeId;

use super::{ConnectionId, Peers};
use crate::metrics::health::Problems;
use crate::peers::wire::Body;

/// The latest state of a connected peer.
#[derive(Clone, Copy, Debug)]
pub struct HealthReport {
    /// When the peer last sent anything.
    pub heard_ms: u64,
    /// The problems that the peer knows it has.
    pub problems: Problems,
    /// Whether the peer leads, and this node is far behind it.
    pub receiver_lags: bool,
}

impl Peers {
    /// Sets what the next keepalives report: this node's problems, and the members that lag it.
    pub fn set_health(&mut self, problems: Problems, lagging: Vec<NodeId>) {
        (self.problems, self.lagging) = (problems, lagging);
    }

    /// `None` if there is no connection with that node.
    #[must_use]
    pub fn report_of(&self, node: NodeId) -> Option<HealthReport> {
        let all = self.connections.values();
        let connections = all.filter(|it| it.admitted() == Some(node));
        let latest = connections.max_by_key(|it| it.heard_ms)?;
        let (problems, receiver_lags) = latest.received_health;
        Some(HealthReport {
            heard_ms: latest.heard_ms,
            problems,
            receiver_lags,
        })
    }

    pub(super) fn send_keepalive(&mut self, id: ConnectionId, to: NodeId) {
        let body = Body::Alive {
            problems: self.problems.bits(),
            receiver_lags: self.lagging.contains(&to),
            durable_commit: self.raft.durable_commit.0,
        };
        self.send_on(id, self.raft.term, body);
    }
}
