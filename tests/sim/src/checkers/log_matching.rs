//! Log matching: logs that agree on an index and its term agree on everything before (Raft paper,
//! figure 3 and section 5.3).

use std::collections::BTreeMap;

use super::Check;
use crate::world::events::Us;

/// Maps each (index, term) to the first node that appended it, that node's log hash, and the time.
#[derive(Clone, Debug, Default)]
pub struct LogMatching {
    seen: BTreeMap<(u64, u64), (usize, u64, Us)>,
}

impl LogMatching {
    pub fn appended(
        &mut self,
        node: usize,
        index: u64,
        term: u64,
        chain: u64,
        now_us: Us,
    ) -> Check {
        let entry = self.seen.entry((index, term));
        let (first, seen, _) = *entry.or_insert((node, chain, now_us));
        if seen == chain {
            return Ok(());
        }
        Err(format!(
            "log matching violated: nodes {first} and {node} both have entry {index} of term \
             {term}, but their logs differ up to that entry"
        ))
    }
    /// When the leader appended the entry.
    pub fn proposed_us(&self, index: u64, term: u64) -> Option<Us> {
        self.seen.get(&(index, term)).map(|(_, _, at_us)| *at_us)
    }
}
