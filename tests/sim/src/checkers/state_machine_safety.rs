//! State machine safety: all nodes commit and apply the same entry at each index (Raft paper,
//! figure 3 and section 5.4.3). Their lock state also matches the reference model.

use ticketing::locks::Applied;

use super::Check;
use super::history::History;

/// Compares `chain`, the log hash of `node` at a committed index, with the history.
pub fn committed(node: usize, index: u64, chain: u64, history: &History) -> Check {
    match history.chain(index) {
        Some(known) if known != chain => Err(format!(
            "node {node} committed a conflicting entry at index {index}"
        )),
        _ => Ok(()),
    }
}

pub fn applied(node: usize, index: u64, applied: Applied, history: &History) -> Check {
    let Some(entry) = history.at(index) else {
        return Err(format!("node {node} applied uncommitted index {index}"));
    };
    if entry.applied != Some(applied) && !entry.is_partial {
        return Err(format!(
            "node {node} applied index {index} with result {applied:?}; the model expects {:?}",
            entry.applied
        ));
    }
    Ok(())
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
