//! Election safety: at most one leader in a term (Raft paper, figure 3 and section 5.2).

use std::collections::BTreeMap;

use super::Check;

#[derive(Clone, Debug, Default)]
pub struct ElectionSafety {
    led: BTreeMap<u64, usize>,
}

impl ElectionSafety {
    pub fn leads(&mut self, node: usize, term: u64) -> Check {
        let leader = *self.led.entry(term).or_insert(node);
        if leader == node {
            return Ok(());
        }
        Err(format!(
            "nodes {leader} and {node} both lead in term {term}"
        ))
    }

    pub fn leader(&self, term: u64) -> Option<usize> {
        self.led.get(&term).copied()
    }
}
