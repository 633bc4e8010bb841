//! State machine safety: all nodes commit and apply the same entry at each index (Raft paper,
//! figure 3 and section 5.4.3). Their lock state also matches the reference model.

use super::Check;
use super::history::History;
use super::logs::ShadowLog;
use crate::host::GENESIS;

/// Compares the log of `node` up to a committed index with the history.
pub fn committed(node: usize, index: u64, log: &ShadowLog, history: &History) -> Check {
    // A single node that has lost its log starts a new one at a later index.
    if index != GENESIS.0 && log.chain(index) != history.chain(index) {
        return Err(format!(
            "node {node} committed a conflicting entry at or before index {index}"
        ));
    }
    Ok(())
}

pub fn applied(node: usize, index: u64, payload: &[u8], history: &History) -> Check {
    match history.at(index) {
        Some(entry) if *entry.payload == *payload => Ok(()),
        _ => Err(format!(
            "node {node} applied an uncommitted entry at index {index}"
        )),
    }
}

/// Compares the state hash of `node` at `index` with the model's.
pub fn state(node: usize, index: u64, sum: u128, history: &History) -> Check {
    match history.sum(index) {
        Some(expected) if expected != sum => Err(format!(
            "the lock state of node {node} differs from the model at index {index}"
        )),
        _ => Ok(()),
    }
}
