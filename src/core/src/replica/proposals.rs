//! Queues the shards' proposals and groups them into batches.

use std::collections::VecDeque;

use ticketing_raftlog::{LogIndex, RecordKind, RunRef, Term};

use super::storage::tail::Entries;
use crate::locks::ProposalBatch;
use crate::locks::limits::PROPOSAL_BATCH_BYTES;

/// One shard's commands, on their way through the log and back to that shard.
#[derive(Debug)]
pub(super) struct Proposed {
    pub shard: u16,
    pub term: Term,
    /// The index of the first command, set by [`ProposalQueue::join`].
    pub first: LogIndex,
    pub batch: ProposalBatch,
    /// When the shard proposed the commands.
    pub since_us: u32,
}

impl Proposed {
    pub(super) fn run(&self) -> RunRef<'_> {
        RunRef {
            kind: RecordKind::Command,
            term: self.term,
            first: self.first,
            payloads: &self.batch.bytes,
        }
    }

    pub(super) fn last(&self) -> LogIndex {
        self.first.plus(self.batch.count.into()).previous()
    }
}

/// Proposals that have not been appended yet.
#[derive(Debug, Default)]
pub(super) struct ProposalQueue {
    queue: VecDeque<Proposed>,
    bytes: usize,
}

impl ProposalQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(super) fn byte_len(&self) -> usize {
        self.bytes
    }

    pub(super) fn push(&mut self, proposed: Proposed) {
        self.bytes += proposed.batch.bytes.len();
        self.queue.push_back(proposed);
    }

    /// Joins the next proposals of `term`, up to about [`PROPOSAL_BATCH_BYTES`], as entries from index
    /// `first`. They stay queued, because Raft may refuse them. Also returns how many were joined.
    pub(super) fn join(&mut self, first: LogIndex, term: Term) -> (Entries, usize) {
        let (mut parts, mut count, mut bytes) = (Vec::new(), 0, 0);
        for proposed in self.queue.iter_mut().take_while(|it| it.term == term) {
            bytes += proposed.batch.bytes.len();
            if count > 0 && bytes > PROPOSAL_BATCH_BYTES {
                break;
            }
            proposed.first = first.plus(count.into());
            count += proposed.batch.count;
            parts.push(&proposed.batch.bytes[..]);
        }
        let entries = Entries {
            kind: RecordKind::Command,
            term,
            first,
            count,
            payloads: parts.concat().into(),
        };
        (entries, parts.len())
    }

    /// Removes the oldest proposal, if `is_wanted` accepts it.
    pub(super) fn pop_if(&mut self, is_wanted: impl Fn(&Proposed) -> bool) -> Option<Proposed> {
        let proposed = self.queue.pop_front_if(|it| is_wanted(it))?;
        self.bytes -= proposed.batch.bytes.len();
        Some(proposed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::locks::{Command, Proposals};

    const TERM: Term = Term(3);
    const FIRST: LogIndex = LogIndex(70);

    /// Queues pairs of commands, whose tokens count from 1.
    fn push(queue: &mut ProposalQueue, term: Term, pairs: u64) {
        let mut proposals = Proposals::default();
        for token in (1..=2 * pairs).step_by(2) {
            let pair = [token, token + 1].map(|token| Command::Release {
                key: b"seat",
                token,
            });
            proposals.push(&pair);
        }
        for batch in proposals.batches {
            queue.push(Proposed {
                shard: 0,
                term,
                first: LogIndex(0),
                batch,
                since_us: 0,
            });
        }
    }

    /// The tokens in the next batch, which is removed.
    fn take(queue: &mut ProposalQueue) -> Vec<u64> {
        let (entries, joined) = queue.join(FIRST, TERM);
        (0..joined).for_each(|_| drop(queue.pop_if(|_| true)));
        assert!(entries.payloads.len() < PROPOSAL_BATCH_BYTES + 100);
        let records = entries.run().records().zip(0..);
        let tokens = Vec::from_iter(records.map(|(record, at)| {
            assert_eq!((record.term, record.index), (TERM, FIRST.plus(at)));
            match Command::decode(record.payload) {
                Ok(Command::Release { token, .. }) => token,
                other => panic!("{other:?}"),
            }
        }));
        assert_eq!(tokens.len(), entries.count as usize);
        tokens
    }

    #[test]
    fn joins_the_proposals_of_the_current_term_in_order() {
        let mut queue = ProposalQueue::default();
        for (term, pairs) in [(Term(2), 3), (TERM, 2), (TERM, 1)] {
            push(&mut queue, term, pairs);
        }
        assert_eq!(take(&mut queue), [0; 0], "a stale proposal comes first");
        assert!(queue.pop_if(|it| it.term != TERM).is_some());
        // Raft refuses this attempt.
        queue.join(FIRST.plus(9), TERM);
        assert_eq!(take(&mut queue), [1, 2, 3, 4, 1, 2]);
        assert!(queue.is_empty() && queue.byte_len() == 0);
    }

    #[test]
    fn bounds_a_batch_without_splitting_a_pair() {
        let (mut queue, mut tokens) = (ProposalQueue::default(), Vec::new());
        push(&mut queue, TERM, 10_000);
        while !queue.is_empty() {
            tokens.extend(take(&mut queue));
            assert!(tokens.len().is_multiple_of(2));
        }
        assert!(tokens.into_iter().eq(1..=20_000));
    }
}
