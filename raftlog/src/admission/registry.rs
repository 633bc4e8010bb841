//! The peer registry: each peer's last known identity and progress, removed nodes, and refusals.

use super::{Incarnation, PeerIdentity, ProcessId, refusals};
use crate::format::{PeerRecord, RefusalRecord, read};
use crate::limits::{MAX_REMEMBERED_NODES, MAX_REMOVED_NODES};
use crate::raft::{Config, EntryId};
use crate::types::{LogIndex, NodeId, Term};

const RECORD_BYTES: usize = size_of::<PeerRecord>();
const ID_BYTES: usize = size_of::<NodeId>();

/// A peer's last known identity and acknowledged log position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerHistory {
    pub(super) incarnation: Incarnation,
    pub(super) starts: u64,
    pub(super) process: ProcessId,
    /// The latest term and index that the peer acknowledged to this node.
    pub(super) acknowledged: (Term, LogIndex),
    /// The highest committed index that the peer is known to have persisted.
    pub(super) committed: LogIndex,
}

impl PeerHistory {
    /// The history of a peer seen for the first time.
    #[must_use]
    pub fn first(claim: &PeerIdentity) -> Self {
        Self {
            incarnation: claim.incarnation,
            starts: claim.starts,
            process: claim.process,
            acknowledged: (Term(0), LogIndex(0)),
            committed: LogIndex(0),
        }
    }

    /// The peer's latest process.
    #[must_use]
    pub fn process(&self) -> ProcessId {
        self.process
    }

    /// Records that the peer acknowledged entries through `up_to` while this node led in `term`.
    pub fn record_ack(&mut self, term: Term, up_to: LogIndex) {
        let (newest, last) = self.acknowledged;
        if term > newest {
            self.acknowledged = (term, up_to);
        } else if term == newest {
            self.acknowledged.1 = last.max(up_to);
        }
    }

    /// Records the peer's own report that it has persisted the committed entries through `up_to`.
    pub fn record_durable_commit(&mut self, up_to: EntryId) {
        self.record_ack(up_to.term, up_to.index);
        self.committed = self.committed.max(up_to.index);
    }

    /// Records this node's commit index as leader of `term`.
    pub fn record_commit(&mut self, term: Term, commit: LogIndex) {
        let (newest, last) = self.acknowledged;
        if term == newest {
            self.committed = self.committed.max(last.min(commit));
        }
    }
}

/// What this node remembers about each peer, to detect peers that have lost their data.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PeerRegistry {
    /// The known peers, in order of first contact.
    nodes: Vec<(NodeId, PeerHistory)>,
    /// Nodes removed from the cluster, oldest first.
    removed: Vec<NodeId>,
    /// The peers' refusals of this node, kept current by [`super::RefusalTracker::save_to`].
    pub(crate) refusals: Vec<RefusalRecord>,
}

impl PeerRegistry {
    /// A peer's history, if known.
    #[must_use]
    pub fn of(&self, node: NodeId) -> Option<&PeerHistory> {
        let found = self.nodes.iter().find(|(other, _)| *other == node);
        found.map(|(_, history)| history)
    }

    /// A peer's mutable history, if known.
    pub fn of_mut(&mut self, node: NodeId) -> Option<&mut PeerHistory> {
        let found = self.nodes.iter_mut().find(|(other, _)| *other == node);
        found.map(|(_, history)| history)
    }

    /// Whether the node is known to have been removed from the cluster.
    #[must_use]
    pub fn was_removed(&self, node: NodeId) -> bool {
        self.removed.contains(&node)
    }

    /// Stores an admitted peer's history. At [`MAX_REMEMBERED_NODES`], evicts the oldest node that
    /// is not in `config`.
    pub fn remember(&mut self, config: &Config, node: NodeId, history: PeerHistory) {
        if let Some(known) = self.of_mut(node) {
            *known = history;
            return;
        }
        if self.nodes.len() == MAX_REMEMBERED_NODES {
            let non_member = self.nodes.iter().position(|(n, _)| !config.is_member(*n));
            // Evict a non-member. One always exists, because the registry is larger than any
            // cluster.
            self.nodes.remove(non_member.unwrap_or(0));
        }
        self.nodes.push((node, history));
    }

    /// Records the members removed between two committed configurations. Returns true if there were
    /// any.
    pub fn committed(&mut self, before: &Config, now: &Config) -> bool {
        let mut changed = false;
        for node in before.members().filter(|node| !now.is_member(*node)) {
            self.nodes.retain(|(other, _)| *other != node);
            self.record_removed(&[node]);
            changed = true;
        }
        changed
    }

    /// The former members, oldest first.
    #[must_use]
    pub fn removed(&self) -> &[NodeId] {
        &self.removed
    }

    /// Records committed removals, oldest first. Returns true if any was unknown. The nodes' histories
    /// are kept, because this node's configuration may still include them.
    pub fn record_removed(&mut self, nodes: &[NodeId]) -> bool {
        let has_unknown = nodes.iter().any(|node| !self.was_removed(*node));
        for &node in nodes {
            self.removed.retain(|other| *other != node);
            if self.removed.len() == MAX_REMOVED_NODES {
                self.removed.remove(0);
            }
            self.removed.push(node);
        }
        has_unknown
    }

    /// Whether this registry has a refusal that `other` lacks.
    #[must_use]
    pub fn has_refusal_beyond(&self, other: &Self) -> bool {
        self.refusals.iter().any(|it| !other.refusals.contains(it))
    }

    /// The highest index that any peer is known to have committed.
    pub(crate) fn highest_commit(&self) -> LogIndex {
        let commits = self.nodes.iter().map(|(_, history)| history.committed);
        commits.max().unwrap_or_default()
    }

    /// The number of known peers and the number of removed nodes.
    #[must_use]
    pub fn counts(&self) -> (usize, usize) {
        (self.nodes.len(), self.removed.len())
    }

    /// Encodes one [`PeerRecord`] per peer, followed by the removed nodes' ids and the refusals.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(body_bytes(self.nodes.len(), self.removed.len()));
        for (node, history) in &self.nodes {
            let record = PeerRecord {
                node_id: node.0,
                incarnation: history.incarnation.0,
                process: history.process.0,
                starts: history.starts,
                acknowledged_term: history.acknowledged.0.0,
                acknowledged_index: history.acknowledged.1.0,
                committed: history.committed.0,
            };
            bytes.extend_from_slice(bytemuck::bytes_of(&record));
        }
        for node in &self.removed {
            bytes.extend_from_slice(&node.0);
        }
        bytes.extend_from_slice(bytemuck::cast_slice(&self.refusals));
        bytes
    }

    /// Decodes the output of [`PeerRegistry::encode`], given its counts. Returns `None` if it is
    /// invalid.
    #[must_use]
    pub fn decode(nodes: usize, removed: usize, bytes: &[u8]) -> Option<Self> {
        if nodes > MAX_REMEMBERED_NODES || removed > MAX_REMOVED_NODES {
            return None;
        }
        let (bytes, rest) = bytes.split_at_checked(body_bytes(nodes, removed))?;
        let mut registry = Self::default();
        let (records, ids) = bytes.split_at_checked(nodes * RECORD_BYTES)?;
        for record in records.chunks(RECORD_BYTES) {
            let record: PeerRecord = read(record)?;
            let node = NodeId(record.node_id);
            if registry.of(node).is_some() {
                return None;
            }
            let history = PeerHistory {
                incarnation: Incarnation(record.incarnation),
                starts: record.starts,
                process: ProcessId(record.process),
                acknowledged: (
                    Term(record.acknowledged_term),
                    LogIndex(record.acknowledged_index),
                ),
                committed: LogIndex(record.committed),
            };
            registry.nodes.push((node, history));
        }
        let (ids, _) = ids.as_chunks::<ID_BYTES>();
        for node in ids.iter().map(|id| NodeId(*id)) {
            if registry.was_removed(node) {
                return None;
            }
            registry.removed.push(node);
        }
        for record in bytemuck::try_cast_slice(rest).ok()? {
            refusals::decode(record)?;
            registry.refusals.push(*record);
        }
        (registry.refusals.len() <= MAX_REMEMBERED_NODES).then_some(registry)
    }
}

const fn body_bytes(nodes: usize, removed: usize) -> usize {
    nodes * RECORD_BYTES + removed * ID_BYTES
}
