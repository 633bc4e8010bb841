//! A node's durable term never decreases, and its vote within a term never changes (Raft paper,
//! figure 2 and section 5.2).

use std::collections::BTreeMap;

use ticketing_raftlog::HardState;

use super::Check;

#[derive(Clone, Debug, Default)]
pub struct OneVote {
    seen: BTreeMap<usize, HardState>,
}

impl OneVote {
    /// Called when `node` persists or recovers its hard state.
    pub fn durable(&mut self, node: usize, hard: HardState) -> Check {
        let before = self.seen.insert(node, hard).unwrap_or_default();
        let changed = hard.term == before.term
            && before.voted_for.is_some()
            && hard.voted_for != before.voted_for;
        if hard.term < before.term || changed {
            return Err(format!(
                "node {node} lowered its term or changed its vote: from {before:?} to {hard:?}"
            ));
        }
        Ok(())
    }
}
