//! Keeps a node that may have lost state out of Raft.
//!
//! Peers that detect lost state refuse the connection, but that alone is not enough: several such
//! nodes could form a majority among themselves. So the node itself stays out while any peer's
//! refusal stands, also after a restart and after that peer has gone.

use ticketing_raftlog::admission::{AdmissionError, Outcome, PeerIdentity, Reason};
use ticketing_raftlog::bug::MajorityBootstraps;
use ticketing_raftlog::{NodeId, Term};

use super::{Event, Peers};
use crate::bug;

/// Why this node neither votes nor accepts entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quarantine {
    /// This peer has evidence that this node lost state or was removed.
    Refused(NodeId, Reason),
    /// The process has just started, and a peer that may be reachable has not checked it yet.
    Starting,
    /// The data directory is unused, and some voter has not admitted this node.
    Unused,
}

impl Peers {
    /// Why this node must stay out of Raft, if it must.
    #[must_use]
    pub fn quarantine(&self) -> Option<Quarantine> {
        let refusal = self.refusals.standing();
        if let Some((by, reason)) = refusal.filter(|_| !bug::OutvotesRefusal.injected()) {
            return Some(Quarantine::Refused(by, reason));
        }
        if self.is_starting {
            return Some(Quarantine::Starting);
        }
        // By the first election, every voter has thus recorded every other voter's incarnation, and
        // can detect a later copy of the same unused directory.
        let is_unused = self.raft.term == Term(0) && !MajorityBootstraps.injected();
        (is_unused && self.absent_voters().next().is_some()).then_some(Quarantine::Unused)
    }

    /// Whether `peer` and this node refuse each other.
    #[must_use]
    pub fn is_refusal_mutual(&self, peer: NodeId) -> bool {
        self.refusals.is_mutual(peer)
    }

    /// The other voters to which this node has no connection.
    pub fn absent_voters(&self) -> impl Iterator<Item = NodeId> {
        let voters = self.raft.config.voters().iter().copied();
        voters.filter(|&node| node != self.setup.node_id && !self.is_connected(node))
    }

    /// Whether enough voters have refused this node that it must exit.
    #[must_use]
    pub fn refusal_outcome(&self) -> Outcome {
        self.refusals.outcome(&self.raft.config)
    }

    /// Ends [`Quarantine::Starting`] once every address has been tried.
    pub(super) fn check_started(&mut self) {
        if self.is_starting && (self.dialer.has_tried_all() || bug::VotesUnchecked.injected()) {
            self.is_starting = false;
            self.setup.doorbell.ring();
        }
    }

    /// Records that the peer and this node have admitted each other.
    pub(super) fn admitted_by(&mut self, peer: NodeId) {
        self.refusals.record_admission(peer);
        self.store.record_refusals(&self.refusals, self.now_ms);
        self.setup.doorbell.ring();
    }

    /// Records that the authenticated peer with the identity `claim` has refused this node.
    pub(super) fn refused_by(&mut self, claim: &PeerIdentity, reason: Reason) {
        // Remember the peer's identity, so that an older copy of it cannot lift the refusal.
        let is_trusted = match self.register(claim) {
            Ok(()) => true,
            // The peer does not speak for a member.
            Err(
                AdmissionError::OtherCluster(_)
                | AdmissionError::Replaced(_)
                | AdmissionError::DuplicateProcess(_),
            ) => {
                return;
            }
            // Each side has evidence against the other. Either may have the only good data.
            Err(_) => false,
        };
        self.store.ensure_saved(claim.node_id);
        self.refusals
            .refused(claim.node_id, reason, is_trusted, self.now_ms);
        self.store.record_refusals(&self.refusals, self.now_ms);
        self.push(Event::Rejected);
    }
}
