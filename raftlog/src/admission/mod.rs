//! Peer admission: detects nodes that have lost or duplicated their state. No I/O.
//!
//! A node that lost state must not rejoin under its old id: it could vote twice in a term or forget
//! acknowledged entries. Each node therefore persists its peers' incarnations, start counters and
//! acknowledged indexes, and refuses wiped, copied, restored and removed nodes. Detection requires
//! a reachable peer that saw the earlier state.
//!
//! Both ends of a connection run [`Admission::check`]. [`RefusalTracker`] runs on the refused node,
//! and decides whether it must stay out of Raft or exit.

mod refusals;
mod registry;

pub use refusals::{Outcome, RefusalTracker};
pub use registry::{PeerHistory, PeerRegistry};

use crate::bug;
use crate::limits::{MAX_RECORDS_PER_BATCH, PEER_SILENT_MS, REMEMBERED_STARTS};
use crate::raft::Config;
use crate::types::{ClusterId, LogIndex, NodeId, Term};

/// A random id chosen at a data directory's first start. Distinguishes directories with the same
/// node id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Incarnation(pub [u8; 16]);

/// A random id chosen at every start. Distinguishes processes with the same node id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ProcessId(pub [u8; 16]);

/// The first four bytes of the process ids of a data directory's last starts, newest first.
///
/// A restored backup lacks the starts that came after it. Restarting it raises its start counter,
/// but cannot bring back their random ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StartHistory(pub [[u8; 4]; REMEMBERED_STARTS]);

impl StartHistory {
    /// Records a start, and forgets the oldest.
    pub fn push(&mut self, process: ProcessId) {
        self.0.rotate_right(1);
        self.0[0].copy_from_slice(&process.0[..4]);
    }

    /// Whether `process` may have run `starts_ago` starts before the newest.
    fn may_include(&self, process: ProcessId, starts_ago: u64) -> bool {
        let prefix = usize::try_from(starts_ago)
            .ok()
            .and_then(|at| self.0.get(at));
        prefix.is_none_or(|prefix| process.0.starts_with(prefix))
    }
}

/// The identity and progress that a peer reports in its handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerIdentity {
    pub cluster_id: ClusterId,
    pub node_id: NodeId,
    /// The random id of the peer's data directory. It changes if the directory is wiped.
    pub incarnation: Incarnation,
    /// How many times the peer has started, including this time. Persisted before it is sent.
    pub starts: u64,
    /// The random id that the peer's process chose at startup.
    pub process: ProcessId,
    /// The peer's last starts, including this one.
    pub start_history: StartHistory,
    pub term: Term,
    /// The last index of the peer's log or snapshot, whichever is higher.
    pub last_index: LogIndex,
    /// Whether the peer knows that it may have lost its last entries.
    pub tail_uncertain: bool,
}

/// A connection that is already open to the node now attempting a handshake.
///
/// If the handshake is from a new process and is accepted, this connection is closed, and later
/// handshakes from the old process are refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LiveConnection {
    /// The random id that the peer's process chose at startup.
    pub process: ProcessId,
    /// Milliseconds since data was last received.
    pub silent_ms: u64,
}

impl LiveConnection {
    /// Whether the peer process is presumed alive.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        self.silent_ms < PEER_SILENT_MS
    }
}

/// The local state against which a peer's [`PeerIdentity`] is checked.
#[derive(Debug, Clone, Copy)]
pub struct Admission<'a> {
    pub cluster_id: ClusterId,
    /// The latest configuration in this node's log.
    pub config: &'a Config,
    /// Whether this node is the leader, and so has the latest configuration.
    pub leads: bool,
    /// Whether this node has never taken part in an election. It then has no evidence against the
    /// peer: either the cluster is new, or this node itself has lost state.
    pub is_unused: bool,
    /// What this node has recorded about each peer, used to detect peers that lost data.
    pub registry: &'a PeerRegistry,
}

/// The reason for refusing a peer, with details for the refusing node's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AdmissionError {
    #[error("node {0} belongs to another cluster; check the peer addresses")]
    OtherCluster(NodeId),
    /// The peer is not in the leader's configuration.
    #[error("node {0} is not a member of this cluster; add it first")]
    NotAMember(NodeId),
    /// The peer was permanently removed.
    #[error("node {0} was replaced or removed, and its id cannot be reused; add a new node")]
    Replaced(NodeId),
    /// The peer's data directory was recreated.
    #[error(
        "node {0} reconnected with a different data directory, so its state is lost; replace it \
         with a new node"
    )]
    IncarnationMismatch(NodeId),
    /// The peer's starts do not include the last one that this node saw.
    #[error(
        "node {node} has no record of a start that this node saw (number {seen}): its data \
         directory is a copy or a restored backup; replace it with a new node"
    )]
    StaleStartCounter {
        node: NodeId,
        /// The number of times that the peer says it has started.
        claimed: u64,
        /// The highest start count that this peer has reported before.
        seen: u64,
    },
    /// Another live process is connected with the same node id.
    #[error(
        "another process is still connected as node {0}; after a restart this resolves itself, \
         otherwise a copy of its data directory is running: find and stop the copy"
    )]
    DuplicateProcess(NodeId),
    #[error(
        "the log of node {node} ends at {has}, but it acknowledged {needs}: entries are lost; \
         replace it with a new node"
    )]
    LogLost {
        node: NodeId,
        /// The peer's last index.
        has: LogIndex,
        /// The index that the peer's log must reach.
        needs: LogIndex,
    },
    /// The peer's last entry is from another leader of a term that this node has also seen.
    #[error("node {0} followed another leader of term {1} than this node: {forked}", forked = Reason::Forked)]
    Forked(NodeId, Term),
}

/// The refusal reason, as sent to the refused node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Reason {
    /// The two nodes belong to different clusters; see [`AdmissionError::OtherCluster`].
    #[error("the node at that address belongs to another cluster; correct the address")]
    OtherCluster,
    /// This node is not a cluster member; see [`AdmissionError::NotAMember`].
    #[error(
        "this node has not been added to the cluster yet; it will join automatically once added"
    )]
    NotAMember,
    #[error(
        "another process is running with this node's id, from a copy of the data directory; \
         find, stop and delete the copy"
    )]
    DuplicateProcess,
    #[error(
        "this node was replaced or removed, and its id cannot be reused; its data directory can be \
         deleted"
    )]
    Replaced,
    /// The node's data directory was wiped or swapped ([`AdmissionError::IncarnationMismatch`]).
    #[error(
        "the peer knows this node id with a different data directory; replace this node with \
         a new one"
    )]
    IncarnationMismatch,
    /// A peer has seen a start that this data directory has no record of.
    #[error(
        "the peer has seen a later start of this data directory: this is a copy or a restored \
         backup; replace this node with a new one"
    )]
    StaleStartCounter,
    /// This node has lost log entries that it acknowledged; see [`AdmissionError::LogLost`].
    #[error(
        "this node's log lacks entries that it acknowledged: state is lost; replace this node \
         with a new one"
    )]
    LogLost,
    /// One term has had two leaders; see [`AdmissionError::Forked`].
    #[error(
        "the logs have forked, because a node that had lost state took part in an election; create \
         a new cluster"
    )]
    Forked,
}

/// What a node does after a peer rejects its handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consequence {
    /// Retry indefinitely, since the refusal may be temporary: the peer's member list may be stale,
    /// its address may be wrong, or this node may be about to join.
    Retry,
    /// Retry for [`crate::limits::DUPLICATE_PROCESS_RETRY_MS`], then treat the refusal as
    /// [`Self::Exit`].
    RetryForAWhile,
    /// Stay out of Raft while the refusal stands, and exit once a majority of voters agrees.
    Exit,
}

impl Reason {
    /// What a node should do when a peer rejects its handshake for this reason.
    #[must_use]
    pub fn consequence(self) -> Consequence {
        match self {
            Self::OtherCluster | Self::NotAMember => Consequence::Retry,
            Self::DuplicateProcess => Consequence::RetryForAWhile,
            Self::Replaced
            | Self::IncarnationMismatch
            | Self::StaleStartCounter
            | Self::LogLost
            | Self::Forked => Consequence::Exit,
        }
    }
}

impl AdmissionError {
    /// The reason to send to the refused node.
    #[must_use]
    pub fn reason(&self) -> Reason {
        match self {
            Self::OtherCluster(_) => Reason::OtherCluster,
            Self::NotAMember(_) => Reason::NotAMember,
            Self::Replaced(_) => Reason::Replaced,
            Self::IncarnationMismatch(_) => Reason::IncarnationMismatch,
            Self::StaleStartCounter { .. } => Reason::StaleStartCounter,
            Self::DuplicateProcess(_) => Reason::DuplicateProcess,
            Self::LogLost { .. } => Reason::LogLost,
            Self::Forked(..) => Reason::Forked,
        }
    }
}

impl Admission<'_> {
    /// Checks the identity that a peer claims in its handshake. `live` is the existing connection
    /// with that node id, if any.
    ///
    /// Returns the updated record of the peer, which the caller must persist before accepting the
    /// connection.
    ///
    /// # Errors
    /// The reason for refusing the peer.
    pub fn check(
        &self,
        live: Option<&LiveConnection>,
        claim: &PeerIdentity,
    ) -> Result<PeerHistory, AdmissionError> {
        let node = claim.node_id;
        if claim.cluster_id != self.cluster_id {
            return Err(AdmissionError::OtherCluster(node));
        }
        if !self.config.is_member(node) {
            if self.registry.was_removed(node) {
                return Err(AdmissionError::Replaced(node));
            }
            // Only the leader refuses unknown nodes. A follower's configuration may be stale, and
            // it may have to catch up from a member that it does not know yet.
            if self.leads {
                return Err(AdmissionError::NotAMember(node));
            }
        }
        let Some(history) = self.registry.of(node) else {
            return Ok(PeerHistory::first(claim));
        };
        match history.check(live, claim) {
            // Provisioning a node again is harmless before the first election.
            Err(refusal)
                if self.is_unused && refusal.reason().consequence() == Consequence::Exit =>
            {
                Ok(PeerHistory::first(claim))
            }
            verdict => verdict,
        }
    }
}

impl PeerHistory {
    fn check(
        &self,
        live: Option<&LiveConnection>,
        claim: &PeerIdentity,
    ) -> Result<Self, AdmissionError> {
        let node = claim.node_id;
        if claim.incarnation != self.incarnation {
            return Err(AdmissionError::IncarnationMismatch(node));
        }
        // First check for a second live process with this node id. The start counter check alone
        // would mistake a cloned node for a restarted one.
        if live.is_some_and(|live| live.is_alive() && live.process != claim.process)
            && !bug::AdmitsDuplicateProcess.injected()
        {
            return Err(AdmissionError::DuplicateProcess(node));
        }
        let same_process = claim.process == self.process;
        let continues = match claim.starts.checked_sub(self.starts) {
            None => false,
            Some(0) => same_process,
            Some(ago) => {
                let history = &claim.start_history;
                !same_process
                    && (history.may_include(self.process, ago) || bug::CountsStartsOnly.injected())
            }
        };
        if !continues {
            if bug::AdmitsStaleDataDir.injected() {
                return Ok(Self::first(claim));
            }
            return Err(AdmissionError::StaleStartCounter {
                node,
                claimed: claim.starts,
                seen: self.starts,
            });
        }
        // The peer has not restarted, so it cannot have lost log entries. Checking could wrongly
        // refuse it, because it may have acknowledged more entries since it sent this handshake.
        if same_process {
            return Ok(*self);
        }
        // A peer still in the same term must have every entry that it acknowledged. In a later
        // term, a new leader may have truncated the uncommitted ones.
        let (term, last) = self.acknowledged;
        let needs = match claim.term == term {
            true => last.max(self.committed),
            false => self.committed,
        };
        // A peer that has trimmed its last batch does not vouch for it, and gets it from the leader.
        let trimmed = match claim.tail_uncertain {
            true => u64::from(MAX_RECORDS_PER_BATCH),
            false => 0,
        };
        if claim.term < term || claim.last_index.0.saturating_add(trimmed) < needs.0 {
            return Err(AdmissionError::LogLost {
                node,
                has: claim.last_index,
                needs,
            });
        }
        Ok(Self {
            starts: claim.starts,
            process: claim.process,
            acknowledged: (term, last.min(claim.last_index)),
            committed: self.committed.min(claim.last_index),
            ..*self
        })
    }
}

#[cfg(test)]
mod tests;
