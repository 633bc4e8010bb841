//! Tracks the outcomes of this node's proposals.
//!
//! A proposal succeeds if an entry with the same index and term commits. It is dropped once an
//! entry of a later term commits at or before its index, because terms never decrease along a log.
//! Truncation alone proves nothing: another node may still commit the entry.

use std::collections::VecDeque;

use ticketing_raftlog::{LogIndex, Term};

use super::journal::Payload;

/// An appended command whose outcome is not yet known.
#[derive(Clone, Debug)]
pub struct Pending {
    pub index: LogIndex,
    pub term: Term,
    /// The shard that proposed it.
    pub shard: u16,
    pub payload: Payload,
}

/// Unresolved proposals, ordered by term and then by index.
#[derive(Debug, Default)]
pub struct PendingOutcomes {
    pending: VecDeque<Pending>,
}

impl PendingOutcomes {
    /// Tracks a new proposal. Panics if it is out of order.
    pub fn appended(&mut self, pending: Pending) {
        let position = |p: &Pending| (p.term, p.index);
        assert!(
            self.pending
                .back()
                .is_none_or(|last| position(last) < position(&pending))
        );
        self.pending.push_back(pending);
    }

    /// Handles a committed entry. Calls `dropped` for each proposal that can no longer commit.
    /// Returns the proposing shard if the entry is one of this node's proposals.
    pub fn committed(
        &mut self,
        index: LogIndex,
        term: Term,
        mut dropped: impl FnMut(Pending),
    ) -> Option<u16> {
        while self.pending.front().is_some_and(|first| first.term < term) {
            self.pending.pop_front().map(&mut dropped);
        }
        let own = |first: &Pending| first.term == term && first.index == index;
        if self.pending.front().is_some_and(own) {
            return self.pending.pop_front().map(|own| own.shard);
        }
        None
    }

    /// Resolves pending proposals after installing a snapshot that ends at `index` and `term`.
    ///
    /// Calls `decided(proposal, true)` if the proposal can never commit. Calls `decided(proposal,
    /// false)` if the snapshot covers its index, so its outcome is unknown.
    pub fn covered(&mut self, index: LogIndex, term: Term, mut decided: impl FnMut(Pending, bool)) {
        let all = std::mem::take(&mut self.pending);
        for pending in all {
            if pending.index <= index {
                decided(pending, false);
            } else if pending.term < term {
                decided(pending, true);
            } else {
                self.pending.push_back(pending);
            }
        }
    }

    /// Injected bug: treats proposals at and after `from` as dropped.
    pub fn truncated(&mut self, from: LogIndex, mut dropped: impl FnMut(Pending)) {
        while self.pending.back().is_some_and(|last| last.index >= from) {
            self.pending.pop_back().map(&mut dropped);
        }
    }

    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcomes(of: &[(u64, u64)]) -> PendingOutcomes {
        let mut outcomes = PendingOutcomes::default();
        for &(term, index) in of {
            outcomes.appended(Pending {
                index: LogIndex(index),
                term: Term(term),
                shard: index as u16,
                payload: Payload::from(&b""[..]),
            });
        }
        outcomes
    }

    fn commit(outcomes: &mut PendingOutcomes, index: u64, term: u64) -> (Option<u16>, Vec<u64>) {
        let mut dropped = Vec::new();
        let own = outcomes.committed(LogIndex(index), Term(term), |p| dropped.push(p.index.0));
        (own, dropped)
    }

    #[test]
    fn matches_proposals_by_index_and_term() {
        let mut outcomes = outcomes(&[(3, 10), (3, 11), (3, 12), (5, 11)]);
        assert_eq!(commit(&mut outcomes, 9, 2), (None, vec![]));
        assert_eq!(commit(&mut outcomes, 10, 3), (Some(10), vec![]));
        // Once an entry of term 4 commits, the pending proposals of term 3 can never commit.
        assert_eq!(commit(&mut outcomes, 11, 4), (None, vec![11, 12]));
        assert!(!outcomes.is_empty());
        assert_eq!(commit(&mut outcomes, 12, 6), (None, vec![11]));
        assert!(outcomes.is_empty());
    }

    #[test]
    fn snapshot_resolves_covered_and_stale_proposals() {
        let mut outcomes = outcomes(&[(3, 10), (3, 20), (4, 21)]);
        let mut seen = Vec::new();
        outcomes.covered(LogIndex(15), Term(4), |p, dropped| {
            seen.push((p.index.0, dropped))
        });
        assert_eq!(seen, [(10, false), (20, true)]);
        assert_eq!(commit(&mut outcomes, 21, 4), (Some(21), vec![]));
    }
}
