//! Keeps a node that may have lost state out of Raft.
//!
//! Peers that detect lost state refuse the connection, but that alone is not enough: several such
//! nodes could form a majority among themselves. So the node itself stays out while any peer's
//! refusal stands, also after a restart and after that peer has gone.

use std::io;
use std::path::PathBuf;

use ticketing_raftlog::admission::{AdmissionError, Outcome, PeerIdentity, Reason, RefusalTracker};
use ticketing_raftlog::{NodeId, Term, bug};

use crate::fatal::{Fatal, FatalError};

use super::{DiskOp, Event, Peers, Setup};

/// File name in the data directory.
const REFUSALS_FILE: &str = "refusals";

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

/// The peers' refusals of this node, and their file.
pub(super) struct Refusals {
    tracker: RefusalTracker,
    path: PathBuf,
    has_file: bool,
    is_dirty: bool,
    is_saving: bool,
}

impl Refusals {
    pub(super) fn load(setup: &Setup) -> Result<Self, FatalError> {
        let path = setup.data_dir.join(REFUSALS_FILE);
        let unreadable = |cause: &dyn std::fmt::Display| {
            Fatal::DataDir.error(format_args!(
                "{}: {cause}; the file records that a peer refused this node for lost state, so \
                 replace this node",
                path.display()
            ))
        };
        let saved = match setup.fs.read(&path) {
            Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            Err(error) => return Err(unreadable(&error)),
        };
        let tracker = RefusalTracker::decode(setup.node_id, &saved);
        Ok(Self {
            tracker: tracker.ok_or_else(|| unreadable(&"the file is damaged"))?,
            path,
            has_file: !saved.is_empty(),
            is_dirty: false,
            is_saving: false,
        })
    }

    pub(super) fn is_by(&self, peer: NodeId) -> bool {
        self.tracker.is_refused_by(peer)
    }

    /// A standing refusal is compared with the file whenever it is repeated, in case the file has
    /// been deleted.
    pub(super) fn poll_save(&mut self, setup: &Setup) -> Option<DiskOp> {
        if self.is_saving || !std::mem::take(&mut self.is_dirty) {
            return None;
        }
        let text = self.tracker.encode();
        self.is_saving = (self.has_file || !text.is_empty()) && !bug::ForgetsRefusals.injected();
        self.is_saving
            .then(|| DiskOp::SaveRefusals(setup.fs.clone(), self.path.clone(), text))
    }

    /// After a failure, the next handshake retries the save.
    pub(super) fn saved(&mut self, result: io::Result<bool>) {
        self.is_saving = false;
        match result {
            Ok(has_file) => self.has_file = has_file,
            Err(error) => tracing::error!(
                "cannot save {}: {error}; do not restart this node",
                self.path.display()
            ),
        }
    }
}

impl Peers {
    /// Why this node must stay out of Raft, if it must.
    #[must_use]
    pub fn quarantine(&self) -> Option<Quarantine> {
        let refusal = self.refusals.tracker.standing();
        if let Some((by, reason)) = refusal.filter(|_| !bug::OutvotesRefusal.injected()) {
            return Some(Quarantine::Refused(by, reason));
        }
        if self.is_starting {
            return Some(Quarantine::Starting);
        }
        // By the first election, every voter has thus recorded every other voter's incarnation, and
        // can detect a later copy of the same unused directory.
        let is_unused = self.raft.term == Term(0) && !bug::MajorityBootstraps.injected();
        (is_unused && self.absent_voters().next().is_some()).then_some(Quarantine::Unused)
    }

    /// Whether `peer` and this node refuse each other.
    #[must_use]
    pub fn is_refusal_mutual(&self, peer: NodeId) -> bool {
        self.refusals.tracker.is_mutual(peer)
    }

    /// The other voters to which this node has no connection.
    pub fn absent_voters(&self) -> impl Iterator<Item = NodeId> {
        let voters = self.raft.config.voters().iter().copied();
        voters.filter(|&node| node != self.setup.node_id && !self.is_connected(node))
    }

    /// Whether enough voters have refused this node that it must exit.
    #[must_use]
    pub fn refusal_outcome(&self) -> Outcome {
        self.refusals.tracker.outcome(&self.raft.config)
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
        self.refusals.tracker.record_admission(peer);
        self.refusals.is_dirty = true;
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
        let tracker = &mut self.refusals.tracker;
        tracker.refused(claim.node_id, reason, is_trusted, self.now_ms);
        self.refusals.is_dirty = true;
        self.push(Event::Rejected);
    }
}
