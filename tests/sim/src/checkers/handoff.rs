//! A lock handoff is two adjacent log entries. If a request is already waiting when a Release is
//! proposed, and gets the key next in the same term, its Grant must be the very next entry.

use std::collections::BTreeMap;

use super::Check;

/// Tracks how many requests had reached the lock tables when each Release was proposed.
#[derive(Debug, Default)]
pub struct Handoff {
    proposed: BTreeMap<(u64, Vec<u8>), u64>,
    removals: BTreeMap<u64, u64>,
}

impl Handoff {
    pub fn proposed(&mut self, term: u64, payload: &[u8], arrivals: u64) {
        self.proposed
            .entry((term, payload.to_vec()))
            .or_insert(arrivals);
    }

    /// Records that a Release was committed at `index`.
    pub fn removed(&mut self, index: u64, term: u64, payload: &[u8]) {
        if let Some(arrivals) = self.proposed.remove(&(term, payload.to_vec())) {
            self.removals.insert(index, arrivals);
        }
    }

    /// Checks that the Grant at `index` directly follows the key's Release at index
    /// `removal`, if the request was already waiting by then. `arrivals` is the request's position
    /// in arrival order.
    pub fn granted(&self, index: u64, removal: u64, arrivals: u64) -> Check {
        match self.removals.get(&removal) {
            Some(before) if arrivals <= *before && index != removal + 1 => Err(format!(
                "the Grant at index {index} should directly follow the Release at \
                 index {removal}"
            )),
            _ => Ok(()),
        }
    }
}
