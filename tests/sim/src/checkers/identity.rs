//! A folder that is not the node's gets nobody's ear: who remembers better refuses it with the right
//! reason, so that none of its votes and acknowledgements counts, and it never stands for election; the
//! node's own folder is never refused for good (behaviour, section 7).

use std::collections::BTreeMap;

use ticketing_raftlog::NodeId;
use ticketing_raftlog::peers::{Claim, Incarnation, Reason};
use ticketing_raftlog::raft::Role;

use super::Check;
use crate::cluster::wrong_dirs::Kind;

/// What was let in, by whom.
#[derive(Debug, Default)]
pub struct Identity {
    admitted: BTreeMap<(usize, NodeId), (Incarnation, u64)>,
    /// Folders that were out, refusals, and processes that ended because of them.
    counts: [u64; 3],
}

impl Identity {
    /// A folder is put where it does not belong.
    pub fn injected(&mut self) {
        self.counts[0] += 1;
    }

    /// How many folders were out, were refused, and ended their process.
    #[must_use]
    pub fn counts(&self) -> [u64; 3] {
        self.counts
    }

    /// Whether `acceptor` has let `node` in with that folder, at that start or a later one.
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

    /// A machine judges the claim of another, whose folder is `kind`, or its node's own.
    pub fn admission_checked(
        &mut self,
        (acceptor, node): (usize, usize),
        claim: &Claim,
        kind: Option<Kind>,
        verdict: Result<(), Reason>,
    ) -> Check {
        let expected: &[Reason] = match kind {
            None => &[
                Reason::DuplicateProcess,
                Reason::NotAMember,
                Reason::Replaced,
            ],
            Some(Kind::Empty) => &[Reason::IncarnationMismatch],
            // For a moment the process before may seem to be there. What its log lacks does not matter: it
            // would go unseen by who has never led.
            Some(Kind::Stale) => &[Reason::StaleStartCounter, Reason::DuplicateProcess],
            Some(Kind::Copy) => &[Reason::DuplicateProcess],
            Some(Kind::Foreign) => &[Reason::OtherCluster],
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
                "node {acceptor} judges machine {node}, with a folder that is {kind:?}: {verdict:?}"
            )),
        }
    }

    /// A process ends because a majority told it so.
    pub fn exits(&mut self, node: usize, kind: Option<Kind>) -> Check {
        self.counts[2] += 1;
        match kind {
            Some(_) => Ok(()),
            None => Err(format!("node {node} exits, and its folder is its own")),
        }
    }
}

/// A frame of `from`, whose folder is `kind`, gets to the core of `to`.
pub fn frame_delivered(from: usize, to: usize, kind: Option<Kind>) -> Check {
    match kind {
        None => Ok(()),
        Some(kind) => Err(format!(
            "node {to} hears machine {from}, whose folder is {kind:?}"
        )),
    }
}

/// A process with a folder that is not its node's has come to that role.
pub fn role_changed(machine: usize, role: Role, kind: Kind) -> Check {
    match role {
        Role::Follower | Role::PreCandidate => Ok(()),
        Role::Candidate | Role::Leader => Err(format!(
            "machine {machine}, whose folder is {kind:?}, is {role:?}"
        )),
    }
}
