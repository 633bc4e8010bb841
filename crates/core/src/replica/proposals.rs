//! Queues the shards' proposals and groups them into batches.

use std::collections::VecDeque;

use ticketing_raftlog::{LogIndex, RecordKind, RecordRef, Term};

use crate::limits::PROPOSAL_BATCH_BYTES;
use crate::locks::Proposals;
use crate::metrics::counters::{DurationHistogram, between_us};

/// One shard's proposals from one term.
#[derive(Debug)]
struct Message {
    shard: u16,
    term: Term,
    proposals: Proposals,
    // When the shard made these proposals.
    since_us: u32,
}

/// Proposals that have not been appended yet.
#[derive(Debug, Default)]
pub(super) struct ProposalQueue {
    messages: VecDeque<Message>,
    // How many units of the first message are already appended. A unit is one command, or two that
    // must be appended together.
    units_done: usize,
    bytes: usize,
}

/// How much of the proposal queue fit into a log batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Filled {
    messages: usize,
    units: usize,
}

impl ProposalQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    pub(super) fn byte_len(&self) -> usize {
        self.bytes
    }

    pub(super) fn add(&mut self, shard: u16, term: Term, proposals: Proposals, since_us: u32) {
        if !proposals.is_empty() {
            self.bytes += proposals.byte_len();
            self.messages.push_back(Message {
                shard,
                term,
                proposals,
                since_us,
            });
        }
    }

    /// Encodes about [`PROPOSAL_BATCH_BYTES`] of proposals from `term` as log records starting at
    /// index `first`. Returns the records, their count, and how much of the queue they cover; pass
    /// that to [`ProposalQueue::taken`] to dequeue them.
    pub(super) fn encode(&self, first: LogIndex, term: Term) -> (Vec<u8>, u32, Filled) {
        let mut records = Vec::new();
        let mut count = 0;
        let mut filled = Filled {
            messages: 0,
            units: self.units_done,
        };
        for message in self.messages.iter().take_while(|m| m.term == term) {
            for unit in message.proposals.units().skip(filled.units) {
                if records.len() >= PROPOSAL_BATCH_BYTES {
                    return (records, count, filled);
                }
                for payload in unit.payloads() {
                    RecordRef {
                        kind: RecordKind::Command,
                        term,
                        index: first.plus(u64::from(count)),
                        payload,
                    }
                    .encode(&mut records);
                    count += 1;
                }
                filled.units += 1;
            }
            filled = Filled {
                messages: filled.messages + 1,
                units: 0,
            };
        }
        (records, count, filled)
    }

    /// Removes appended proposals and records their queueing time in `waited_us`.
    pub(super) fn taken(&mut self, filled: Filled, now_us: u32, waited_us: &DurationHistogram) {
        for message in self.messages.drain(..filled.messages) {
            self.bytes -= message.proposals.byte_len();
            waited_us.record(between_us(message.since_us, now_us));
        }
        self.units_done = filled.units;
    }

    /// Removes the proposals that were queued before the current `term`, and returns each with the
    /// shard that made it.
    pub(super) fn drop_stale(&mut self, term: Option<Term>) -> Vec<(u16, Proposals)> {
        let mut stale = Vec::new();
        while let Some(message) = self.messages.pop_front_if(|m| Some(m.term) != term) {
            self.bytes -= message.proposals.byte_len();
            let mut rest = Proposals::new();
            for unit in message.proposals.units().skip(self.units_done) {
                rest.push_unit(unit);
            }
            self.units_done = 0;
            stale.push((message.shard, rest));
        }
        stale
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::locks::Command;

    const TERM: Term = Term(3);
    const FIRST: LogIndex = LogIndex(70);

    fn handoffs(count: u64) -> Proposals {
        let mut proposals = Proposals::new();
        for token in 1..=count {
            let key = b"seat";
            let lease_ms = 1_000;
            proposals.push_pair(
                Command::Release { key, token },
                Command::Grant {
                    key,
                    lease_ms,
                    attempt: None,
                    max_holders: Default::default(),
                    credential: 0,
                },
            );
        }
        proposals
    }

    fn indexes_and_payloads(records: &[u8]) -> Vec<(LogIndex, Vec<u8>)> {
        let mut rest = records;
        let mut found = Vec::new();
        while let Some((record, bytes)) = RecordRef::read(rest) {
            assert_eq!((record.kind, record.term), (RecordKind::Command, TERM));
            found.push((record.index, record.payload.to_vec()));
            rest = &rest[bytes..];
        }
        assert!(rest.is_empty(), "trailing bytes after the records");
        found
    }

    #[test]
    fn encodes_each_proposal_once_in_order() {
        let mut queue = ProposalQueue::default();
        let (one, other) = (handoffs(2), handoffs(1));
        let expected: Vec<Vec<u8>> = one
            .payloads()
            .chain(other.payloads())
            .map(<[u8]>::to_vec)
            .collect();
        queue.add(0, TERM, one, 0);
        queue.add(1, TERM, other, 0);
        let (records, count, filled) = queue.encode(FIRST, TERM);
        let found = indexes_and_payloads(&records);
        assert_eq!(count as usize, found.len());
        let indexes = (0..6).map(|at| FIRST.plus(at));
        assert!(found.iter().map(|(index, _)| *index).eq(indexes));
        assert!(found.into_iter().map(|(_, payload)| payload).eq(expected));
        queue.taken(filled, 0, &DurationHistogram::default());
        assert!(queue.is_empty() && queue.bytes == 0);
    }

    #[test]
    fn queueing_time_is_never_negative() {
        let (mut queue, waited_us) = (ProposalQueue::default(), DurationHistogram::default());
        for (since_us, sum) in [(101, 0), (60, 40)] {
            queue.add(0, TERM, handoffs(1), since_us);
            let (_, _, filled) = queue.encode(FIRST, TERM);
            queue.taken(filled, 100, &waited_us);
            assert_eq!(waited_us.sum(), sum);
        }
    }

    #[test]
    fn stale_proposals_are_not_encoded() {
        let mut queue = ProposalQueue::default();
        queue.add(0, Term(2), handoffs(1), 0);
        queue.add(0, TERM, handoffs(1), 0);
        let (records, count, _) = queue.encode(FIRST, TERM);
        assert!(
            records.is_empty() && count == 0,
            "nothing should be encoded until the stale proposal is dropped"
        );
        assert_eq!(queue.drop_stale(Some(TERM)).len(), 1);
        assert_eq!(queue.encode(FIRST, TERM).1, 2);
    }

    #[test]
    fn batch_ends_with_the_unit_that_reaches_the_limit() {
        let (records, _, _) = {
            let mut one = ProposalQueue::default();
            one.add(0, TERM, handoffs(1), 0);
            one.encode(FIRST, TERM)
        };
        let units = PROPOSAL_BATCH_BYTES.div_ceil(records.len()) as u64;
        // A batch holds exactly `units` Release and Grant pairs, so an extra pair must stay queued.
        for more in [0, 1] {
            let mut queue = ProposalQueue::default();
            queue.add(0, TERM, handoffs(units + more), 0);
            let (encoded, count, filled) = queue.encode(FIRST, TERM);
            assert_eq!(
                u64::from(count),
                2 * units,
                "a batch should never separate a Release from the Grant that follows it"
            );
            assert!(encoded.len() < PROPOSAL_BATCH_BYTES + records.len());
            queue.taken(filled, 0, &DurationHistogram::default());
            assert_eq!(queue.is_empty(), more == 0);
            let (_, rest, filled) = queue.encode(FIRST, TERM);
            assert_eq!(u64::from(rest), 2 * more);
            queue.taken(filled, 0, &DurationHistogram::default());
            assert!(queue.is_empty());
        }
    }
}
