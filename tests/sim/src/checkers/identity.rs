//! Peers refuse a node that runs on the wrong data directory, and give the right reason. Its
//! messages never reach a Raft core and it never becomes a candidate. A node on its own directory
//! is never forced to exit (docs/internals/raft.md, "Peer admission").
//!
//! Throughout this module, `kind` is `None` for a node on its own directory.

use std::collections::BTreeMap;

use ticketing_raftlog::NodeId;
use ticketing_raftlog::peers::{Claim, Incarnation, Reason};
use ticketing_raftlog::raft::Role;

use super::Check;
use crate::host::WrongDir;

/// Tracks, per node, the data directory id and start count of each peer when it was last admitted.
#[derive(Debug, Default)]
pub struct Identity {
    admitted: BTreeMap<(usize, NodeId), (Incarnation, u64)>,
    counts: [u64; 3],
}

impl Identity {
    pub fn injected(&mut self) {
        self.counts[0] += 1;
    }

    /// Returns the numbers of invalid data directories injected, of handshakes refused because of
    /// them, and of processes that exited as a result.
    #[must_use]
    pub fn counts(&self) -> [u64; 3] {
        self.counts
    }

    /// Whether `acceptor` has accepted a connection from `node` running on this data directory
    /// (`incarnation`), on the node's `starts`-th start or later.
    #[must_use]
    pub fn has_admitted(
        &self,
        acceptor: usize,
        node: NodeId,
        incarnation: Option<Incarnation>,
        starts: u64,
    ) -> bool {
        let admitted = self.admitted.get(&(acceptor, node));
        admitted.is_some_and(|admitted| Some(admitted.0) == incarnation && admitted.1 >= starts)
    }

    /// Checks the result of a peer admission.
    pub fn admission_checked(
        &mut self,
        (acceptor, node): (usize, usize),
        claim: &Claim,
        kind: Option<WrongDir>,
        verdict: Result<(), Reason>,
    ) -> Check {
        let expected: &[Reason] = match kind {
            None => &[
                Reason::DuplicateProcess,
                Reason::NotAMember,
                Reason::Replaced,
            ],
            Some(WrongDir::Empty) => &[Reason::IncarnationMismatch],
            // A node restored from a backup must be caught by its start counter, or as a duplicate
            // if its previous process still appears connected. `LogLost` is not enough, because
            // only a former leader can detect missing entries.
            Some(WrongDir::Stale) => &[Reason::StaleStartCounter, Reason::DuplicateProcess],
            Some(WrongDir::Copy) => &[Reason::DuplicateProcess],
            Some(WrongDir::Foreign) => &[Reason::OtherCluster],
        };
        match verdict {
            Ok(()) if kind.is_none() => {
                let known = (claim.incarnation, claim.starts);
                self.admitted.insert((acceptor, claim.node_id), known);
                Ok(())
            }
            Err(reason) if expected.contains(&reason) => {
                self.counts[1] += u64::from(kind.is_some());
                Ok(())
            }
            verdict => Err(format!(
                "node {acceptor} gave the unexpected handshake result {verdict:?} to host \
                 {node} (injected data directory fault: {kind:?})"
            )),
        }
    }

    /// Called when a node exits because most of its peers rejected its handshake. Fails unless the
    /// simulator gave the node a wrong data directory.
    pub fn exits(&mut self, node: usize, kind: Option<WrongDir>) -> Check {
        self.counts[2] += 1;
        match kind {
            Some(_) => Ok(()),
            None => Err(format!(
                "node {node} exited because its peers rejected it, although its data directory \
                 is valid"
            )),
        }
    }
}

/// Fails if node `to` accepted a Raft message from a node with the wrong data directory.
pub fn frame_delivered(from: usize, to: usize, kind: Option<WrongDir>) -> Check {
    match kind {
        None => Ok(()),
        Some(kind) => Err(format!(
            "node {to} accepted a frame from host {from}, which has a wrong data directory \
             ({kind:?})"
        )),
    }
}

/// Fails if a node started on the wrong data directory becomes candidate or leader.
pub fn role_changed(machine: usize, role: Role, kind: WrongDir) -> Check {
    match role {
        Role::Follower | Role::PreCandidate => Ok(()),
        Role::Candidate | Role::Leader => Err(format!(
            "host {machine} became {role:?} with a wrong data directory ({kind:?})"
        )),
    }
}
