//! Tracks proposals that were in flight when this node stepped down.
//!
//! A proposal has committed if the entry committed at its index has its term. It is lost once an
//! entry of a later term commits at or before its index. Local truncation proves nothing, because
//! another node may still have the entry and commit it.

use std::collections::VecDeque;

use ticketing_raftlog::{LogIndex, Term};

use crate::locks::ProposalOutcome;

/// A proposal whose outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Pending {
    pub index: LogIndex,
    pub term: Term,
    pub payload: Vec<u8>,
}

/// Unresolved proposals, ordered by term and then index.
#[derive(Debug, Default)]
pub(super) struct PendingOutcomes {
    pending: VecDeque<Pending>,
}

impl PendingOutcomes {
    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    pub(super) fn open(&mut self, pending: Pending) {
        self.pending.push_back(pending);
    }

    /// Handles a committed entry and returns the proposals that can no longer commit.
    pub(super) fn committed(&mut self, index: LogIndex, term: Term) -> Vec<Pending> {
        let mut dropped = Vec::new();
        while let Some(first) = self.pending.front() {
            if first.term < term {
                dropped.extend(self.pending.pop_front());
            } else if first.term == term && first.index <= index {
                self.pending.pop_front();
            } else {
                break;
            }
        }
        dropped
    }

    /// Whether an earlier term's proposal is pending, and so is lost if an entry of `term` commits.
    pub(super) fn would_drop(&self, term: Term) -> bool {
        self.pending.front().is_some_and(|first| first.term < term)
    }

    /// Resolves pending proposals after installing a snapshot that ends at `index` and `term`.
    pub(super) fn covered(
        &mut self,
        index: LogIndex,
        term: Term,
    ) -> Vec<(Pending, ProposalOutcome)> {
        let mut decided = Vec::new();
        for pending in std::mem::take(&mut self.pending) {
            if pending.index <= index {
                decided.push((pending, ProposalOutcome::Unknown));
            } else if pending.term < term {
                decided.push((pending, ProposalOutcome::Dropped));
            } else {
                self.pending.push_back(pending);
            }
        }
        decided
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcomes(of: &[(u64, u64)]) -> PendingOutcomes {
        let mut outcomes = PendingOutcomes::default();
        for &(term, index) in of {
            outcomes.open(Pending {
                index: LogIndex(index),
                term: Term(term),
                payload: Vec::new(),
            });
        }
        outcomes
    }

    fn commit(outcomes: &mut PendingOutcomes, index: u64, term: u64) -> Vec<u64> {
        let dropped = outcomes.committed(LogIndex(index), Term(term));
        dropped.into_iter().map(|pending| pending.index.0).collect()
    }

    #[test]
    fn only_a_later_term_drops_proposals() {
        let mut outcomes = outcomes(&[(3, 10), (3, 11), (3, 12), (5, 11)]);
        assert_eq!(commit(&mut outcomes, 9, 2), [0; 0]);
        assert_eq!(
            commit(&mut outcomes, 10, 3),
            [0; 0],
            "a committed proposal should not be reported as dropped"
        );
        assert!(outcomes.would_drop(Term(4)) && !outcomes.would_drop(Term(3)));
        assert_eq!(commit(&mut outcomes, 11, 4), [11, 12]);
        assert_eq!(commit(&mut outcomes, 12, 6), [11]);
        assert!(outcomes.is_empty());
    }

    #[test]
    fn snapshot_hides_covered_outcomes_and_drops_older_terms() {
        let mut outcomes = outcomes(&[(3, 10), (3, 20), (4, 21)]);
        let covered = outcomes.covered(LogIndex(15), Term(4));
        let seen: Vec<_> = covered.iter().map(|(p, d)| (p.index.0, *d)).collect();
        assert_eq!(
            seen,
            [
                (10, ProposalOutcome::Unknown),
                (20, ProposalOutcome::Dropped)
            ]
        );
        assert!(!outcomes.is_empty());
    }
}
