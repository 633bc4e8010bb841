//! Peers refuse a node that runs on the wrong data directory, and give the right reason. It never
//! becomes a candidate (docs/internals/raft.md, "Peer admission").
//!
//! Throughout this module, `kind` is `None` for a node on its own directory.

use ticketing_raftlog::admission::Reason;
use ticketing_raftlog::raft::Role;

use super::Check;
use crate::host::WrongDir;

/// Checks the decision of `acceptor` on a connection from `host`.
pub fn admission(
    acceptor: usize,
    host: usize,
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
        // A node restored from a backup must be caught by its starts, or as a duplicate if its
        // previous process still appears connected. `LogLost` is not enough, because an idle node
        // loses no entries.
        Some(WrongDir::Stale) => &[Reason::StaleStartCounter, Reason::DuplicateProcess],
        Some(WrongDir::Behind) => &[
            Reason::LogLost,
            Reason::StaleStartCounter,
            Reason::DuplicateProcess,
        ],
        Some(WrongDir::Copy) => &[Reason::DuplicateProcess],
        Some(WrongDir::Foreign) => &[Reason::OtherCluster],
    };
    match verdict {
        Ok(()) if kind.is_none() => Ok(()),
        Err(reason) if expected.contains(&reason) => Ok(()),
        _ => Err(format!(
            "node {acceptor} gave the unexpected handshake result {verdict:?} to host {host} \
             (injected data directory fault: {kind:?})"
        )),
    }
}

pub fn role_changed(host: usize, role: Role, kind: Option<WrongDir>) -> Check {
    match (role, kind) {
        (Role::Candidate | Role::Leader, Some(kind)) => Err(format!(
            "host {host} became {role:?} with a wrong data directory ({kind:?})"
        )),
        _ => Ok(()),
    }
}
