//! A new node must not serve clients until it knows that its promotion to voter has committed.

use super::Check;
use super::history::History;
use crate::host::node_id;

/// Fails if `node` serves clients before its commit index, `known`, includes its promotion.
pub fn serves(node: usize, known: u64, history: &History) -> Check {
    let mut configs = history.configs().iter();
    let had_slot = configs
        .any(|entry| entry.index.0 <= known && entry.config.voters().contains(&node_id(node)));
    // The `replaced` checker covers nodes that were voters but have since been replaced.
    if had_slot {
        return Ok(());
    }
    Err(format!(
        "node {node} served clients before learning that its promotion to voter was committed"
    ))
}
