//! Proposals on their way into the next batch.

use std::collections::VecDeque;

use ticketing_raftlog::{BatchBuilder, EntryKind, LogIndex, RecordKind, RecordRef, Term};

use crate::limits::PROPOSAL_AHEAD_BYTES;
use crate::locks::Proposals;
use crate::locks::command::COMMAND_BYTES_MAX;
use crate::metrics::counters::{Times, between_us};

/// What one shard proposes in one leadership.
#[derive(Debug)]
struct Message {
    shard: u16,
    term: Term,
    proposals: Proposals,
    // When it did.
    since_us: u32,
}

/// What the shards propose, until it is in a batch.
#[derive(Debug, Default)]
pub(super) struct Gathering {
    messages: VecDeque<Message>,
    // Units of the first message that are in a batch already.
    units_done: usize,
    pub(super) bytes: usize,
}

/// How much of it was put into a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Filled {
    messages: usize,
    units: usize,
}

impl Gathering {
    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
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

    /// Copies whole units that were proposed in `term` into `batch` as long as it has room; they stay
    /// here until [`Gathering::taken`].
    pub(super) fn fill(&self, batch: &mut BatchBuilder, term: Term) -> Filled {
        let mut filled = Filled {
            messages: 0,
            units: self.units_done,
        };
        for message in self.messages.iter().take_while(|m| m.term == term) {
            for unit in message.proposals.units().skip(filled.units) {
                // Neighbours stay neighbours: a unit goes in whole.
                if !batch.has_capacity_for(2, COMMAND_BYTES_MAX) {
                    return filled;
                }
                for payload in unit.payloads() {
                    let pushed = batch.push(EntryKind::Command, term, payload);
                    assert!(pushed.is_ok(), "there was room for two of the longest");
                }
                filled.units += 1;
            }
            filled = Filled {
                messages: filled.messages + 1,
                units: 0,
            };
        }
        filled
    }

    /// Encodes whole units that were proposed in `term` as records from the entry at `first` on, up to
    /// the unit that reaches [`PROPOSAL_AHEAD_BYTES`]: gives them, how many entries they are, and what to say
    /// to [`Gathering::taken`].
    pub(super) fn encode(&self, first: LogIndex, term: Term) -> (Vec<u8>, u32, Filled) {
        let mut records = Vec::new();
        let mut count = 0;
        let mut filled = Filled {
            messages: 0,
            units: self.units_done,
        };
        for message in self.messages.iter().take_while(|m| m.term == term) {
            for unit in message.proposals.units().skip(filled.units) {
                if records.len() >= PROPOSAL_AHEAD_BYTES {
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

    /// What was filled into a batch, or encoded, is in the log; `waited_us` notes how long it took to get there.
    pub(super) fn taken(&mut self, filled: Filled, now_us: u32, waited_us: &Times) {
        for message in self.messages.drain(..filled.messages) {
            self.bytes -= message.proposals.byte_len();
            waited_us.note(between_us(message.since_us, now_us));
        }
        self.units_done = filled.units;
    }

    /// Takes out what was proposed in another leadership than that of `term`: it never gets into the
    /// log. Gives each shard's.
    pub(super) fn drop_stale(&mut self, term: Option<Term>) -> Vec<(u16, Proposals)> {
        let mut stale = Vec::new();
        while let Some(message) = self.messages.pop_front() {
            if Some(message.term) == term {
                self.messages.push_front(message);
                break;
            }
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

    fn hand_overs(count: u64) -> Proposals {
        let mut proposals = Proposals::new();
        for token in 1..=count {
            let key = b"seat";
            let lease_ms = 1_000;
            proposals.push_pair(
                Command::Release { key, token },
                Command::Grant { key, lease_ms },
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
        assert!(rest.is_empty(), "nothing but records");
        found
    }

    #[test]
    fn what_is_encoded_is_every_proposal_once_and_in_order() {
        let mut gathering = Gathering::default();
        let (one, other) = (hand_overs(2), hand_overs(1));
        let expected: Vec<Vec<u8>> = one
            .payloads()
            .chain(other.payloads())
            .map(<[u8]>::to_vec)
            .collect();
        gathering.add(0, TERM, one, 0);
        gathering.add(1, TERM, other, 0);
        let (records, count, filled) = gathering.encode(FIRST, TERM);
        let found = indexes_and_payloads(&records);
        assert_eq!(count as usize, found.len());
        let indexes = (0..6).map(|at| FIRST.plus(at));
        assert!(found.iter().map(|(index, _)| *index).eq(indexes));
        assert!(found.into_iter().map(|(_, payload)| payload).eq(expected));
        gathering.taken(filled, 0, &Times::default());
        assert!(gathering.is_empty() && gathering.bytes == 0);
    }

    #[test]
    fn what_was_proposed_after_the_round_began_has_not_waited() {
        let (mut gathering, waited_us) = (Gathering::default(), Times::default());
        for (since_us, sum) in [(101, 0), (60, 40)] {
            gathering.add(0, TERM, hand_overs(1), since_us);
            let (_, _, filled) = gathering.encode(FIRST, TERM);
            gathering.taken(filled, 100, &waited_us);
            assert_eq!(waited_us.sum(), sum);
        }
    }

    #[test]
    fn what_another_leadership_proposed_is_not_encoded() {
        let mut gathering = Gathering::default();
        gathering.add(0, Term(2), hand_overs(1), 0);
        gathering.add(0, TERM, hand_overs(1), 0);
        let (records, count, _) = gathering.encode(FIRST, TERM);
        assert!(
            records.is_empty() && count == 0,
            "the stale one comes first"
        );
        assert_eq!(gathering.drop_stale(Some(TERM)).len(), 1);
        assert_eq!(gathering.encode(FIRST, TERM).1, 2);
    }

    #[test]
    fn a_proposal_ahead_ends_behind_the_unit_that_reaches_its_bound() {
        let (records, _, _) = {
            let mut one = Gathering::default();
            one.add(0, TERM, hand_overs(1), 0);
            one.encode(FIRST, TERM)
        };
        let units = PROPOSAL_AHEAD_BYTES.div_ceil(records.len()) as u64;
        // At the bound all of it goes, with one unit more the rest stays.
        for more in [0, 1] {
            let mut gathering = Gathering::default();
            gathering.add(0, TERM, hand_overs(units + more), 0);
            let (encoded, count, filled) = gathering.encode(FIRST, TERM);
            assert_eq!(u64::from(count), 2 * units, "units go in whole");
            assert!(encoded.len() < PROPOSAL_AHEAD_BYTES + records.len());
            gathering.taken(filled, 0, &Times::default());
            assert_eq!(gathering.is_empty(), more == 0);
            let (_, rest, filled) = gathering.encode(FIRST, TERM);
            assert_eq!(u64::from(rest), 2 * more);
            gathering.taken(filled, 0, &Times::default());
            assert!(gathering.is_empty());
        }
    }
}
