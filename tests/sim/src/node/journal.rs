//! The replica's interface to the log.

use std::rc::Rc;

use ticketing_raftlog::raft::{AppendKind, EntryId, Epoch};
use ticketing_raftlog::{LogIndex, Term};

pub type Payload = Rc<[u8]>;

#[derive(Clone, Debug)]
pub struct Entry {
    pub term: Term,
    pub kind: AppendKind,
    /// Empty unless the entry is a command.
    pub payload: Payload,
}

/// Simulated log storage. Writes complete asynchronously, in call order. Each completion is
/// reported to the Raft loop, tagged with the `epoch` argument of its write.
pub trait Journal {
    fn append(&mut self, term: Term, kind: AppendKind, payloads: &[Payload], epoch: Epoch);
    /// Removes the entries at and after `from`. `previous_term` is the term of the preceding entry.
    fn truncate(&mut self, from: LogIndex, previous_term: Term, epoch: Epoch);
    /// Removes all entries. The log continues after `last`.
    fn reset(&mut self, last: EntryId, epoch: Epoch);
    /// Allows entries up to `last` to be discarded, because a durable snapshot covers them.
    fn compact(&mut self, last: EntryId);
    fn entry(&self, index: LogIndex) -> Option<&Entry>;
    /// The index of the first entry, or of the next one if the log is empty.
    fn first_index(&self) -> LogIndex;
    /// The term of the entry at `index`. Also works for the index just before the log's start.
    fn term_at(&self, index: LogIndex) -> Option<Term>;
}
