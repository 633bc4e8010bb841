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

/// Log storage. Writes complete asynchronously and in call order. The driver then reports them to
/// the replica with the `epoch` passed here.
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
    /// The term at `index`, which may be the index just before the first entry.
    fn term_at(&self, index: LogIndex) -> Option<Term>;
}
