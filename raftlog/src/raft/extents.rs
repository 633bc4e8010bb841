//! A run-length summary of the log: the terms, kinds and sizes of its entries.

use std::collections::VecDeque;

use super::message::EntryId;
use super::start::{Extent, ExtentKind, StartError};
use crate::limits::{MAX_APPEND_BYTES, MAX_INDEX};
use crate::types::{LogIndex, Term};

/// Adjacent runs of command entries are merged into one run of at most this many entries.
const MERGE_ENTRIES: u64 = 4 << 10;
/// Adjacent runs of command entries are tracked as one run, up to this many payload bytes.
const MERGE_BYTES: u64 = 64 << 10;
/// Most lookups are for recent entries, so scan this many items at the end of the list before
/// falling back to a binary search.
const NEAR_END: usize = 4;

/// The uncompacted log as a list of extents: consecutive entries of the same term and kind.
#[derive(Debug)]
pub(super) struct Extents {
    base: EntryId,
    list: VecDeque<StoredExtent>,
    /// The total payload size of the entries that were compacted away.
    base_bytes: u64,
}

#[derive(Debug, Clone, Copy)]
struct StoredExtent {
    last: LogIndex,
    term: Term,
    kind: ExtentKind,
    /// The log's total payload bytes up to and including this run of entries.
    end_bytes: u64,
}

/// Describes the entries for one AppendEntries message. Unlike [`super::message::Run`], it omits
/// the member list of a configuration entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Piece {
    pub(super) term: Term,
    pub(super) count: u32,
    pub(super) bytes: u64,
    pub(super) kind: ExtentKind,
}

impl Extents {
    pub(super) fn new(base: EntryId, extents: &[Extent]) -> Result<Self, StartError> {
        let mut this = Self {
            base,
            list: VecDeque::with_capacity(extents.len().max(64)),
            base_bytes: 0,
        };
        for extent in extents {
            let before = this.last();
            let index = extent.last_index;
            if index <= before.index
                || index.0 > MAX_INDEX
                || extent.term < before.term
                || extent.bytes > MAX_APPEND_BYTES
                || (extent.kind == ExtentKind::Config && index != before.index.next())
            {
                return Err(StartError::LogOutOfOrder(index));
            }
            let count = index.0 - before.index.0;
            this.push(count, extent.term, extent.kind, extent.bytes);
        }
        Ok(this)
    }

    /// The entry just before the log's first.
    pub(super) fn base(&self) -> EntryId {
        self.base
    }

    /// The ID of the last entry or, if the log is empty, of the entry just before the log's start.
    pub(super) fn last(&self) -> EntryId {
        self.list.back().map_or(self.base, |extent| EntryId {
            term: extent.term,
            index: extent.last,
        })
    }

    pub(super) fn term_at(&self, index: LogIndex) -> Option<Term> {
        if index == self.base.index {
            return Some(self.base.term);
        }
        Some(self.list[self.position_of(index)?].term)
    }

    pub(super) fn has(&self, entry: EntryId) -> bool {
        self.term_at(entry.index) == Some(entry.term)
    }

    /// Returns the last entry whose index is at most `index` and whose term is at most `term`. If
    /// there is none, returns `self.base`, the entry that precedes the log.
    pub(super) fn floor(&self, index: LogIndex, term: Term) -> EntryId {
        let in_term = self.list.partition_point(|extent| extent.term <= term);
        let Some(extent) = in_term.checked_sub(1).map(|pos| self.list[pos]) else {
            return self.base;
        };
        let index = index.min(extent.last).max(self.base.index);
        match self.term_at(index) {
            Some(term) => EntryId { term, index },
            None => self.base,
        }
    }

    /// Given `count` entries of `term` after `previous`, returns the index of the first one missing
    /// from the log.
    pub(super) fn first_unknown(&self, previous: LogIndex, count: u32, term: Term) -> LogIndex {
        let end = previous.plus(u64::from(count));
        let mut index = previous.next();
        let Some(pos) = self.position_of(index) else {
            return index;
        };
        for extent in self.list.range(pos..) {
            if extent.term != term || index > end {
                break;
            }
            index = extent.last.next();
        }
        index.min(end.next())
    }

    pub(super) fn push(&mut self, count: u64, term: Term, kind: ExtentKind, bytes: u64) {
        let last = self.last().index.plus(count);
        let end_bytes = self.total_bytes() + bytes;
        let start = self.start_of(self.list.len().wrapping_sub(1));
        if let (Some(extent), Some((first, start_bytes))) = (self.list.back_mut(), start)
            && extent.term == term
            && extent.kind == ExtentKind::Commands
            && kind == ExtentKind::Commands
            && last.0 - first.0 <= MERGE_ENTRIES
            && end_bytes - start_bytes <= MERGE_BYTES
        {
            extent.last = last;
            extent.end_bytes = end_bytes;
            return;
        }
        self.list.push_back(StoredExtent {
            last,
            term,
            kind,
            end_bytes,
        });
    }

    /// Drops all entries with an index of `from` or higher. `from` must not be compacted yet.
    pub(super) fn truncate(&mut self, from: LogIndex) {
        let Some(pos) = self.position_of(from) else {
            return;
        };
        let first = self.start_of(pos).map(|(before, _)| before.next());
        if first == Some(from) {
            self.list.truncate(pos);
        } else {
            // Shorten this run of entries. Its byte count stays as an overestimate, because the
            // sizes of individual entries are not tracked.
            self.list.truncate(pos + 1);
            self.list[pos].last = from.previous();
        }
    }

    /// Drops all entries; the log continues after `base`.
    pub(super) fn reset(&mut self, base: EntryId) {
        self.base_bytes = self.total_bytes();
        self.list.clear();
        self.base = base;
    }

    /// Drops the entries up to and including `index`.
    pub(super) fn compact(&mut self, index: LogIndex) {
        let Some(term) = self.term_at(index) else {
            return;
        };
        while let Some(extent) = self.list.front().copied()
            && extent.last <= index
        {
            self.base_bytes = extent.end_bytes;
            self.list.pop_front();
        }
        self.base = EntryId { term, index };
    }

    /// The entries after `previous` that fit in one message; `None` if there are none.
    pub(super) fn piece_after(&self, previous: LogIndex, max_entries: u64) -> Option<Piece> {
        let pos = self.position_of(previous.next())?;
        let (_, start_bytes) = self.start_of(pos)?;
        let first = self.list[pos];
        let mut end = first;
        for extent in self.list.range(pos + 1..) {
            if first.kind != ExtentKind::Commands
                || extent.kind != ExtentKind::Commands
                || extent.term != first.term
                || extent.last.0 - previous.0 > max_entries
                || extent.end_bytes - start_bytes > MAX_APPEND_BYTES
            {
                break;
            }
            end = *extent;
        }
        Some(Piece {
            term: first.term,
            count: (end.last.0 - previous.0).min(max_entries) as u32,
            bytes: end.end_bytes - start_bytes,
            kind: first.kind,
        })
    }

    /// The cumulative payload size of the log up to `index`, rounded down to a whole run of
    /// entries.
    pub(super) fn bytes_through(&self, index: LogIndex) -> u64 {
        if index >= self.last().index {
            return self.total_bytes();
        }
        match self.position_of(index) {
            Some(pos) if self.list[pos].last == index => self.list[pos].end_bytes,
            Some(pos) => self.start_of(pos).map_or(0, |(_, bytes)| bytes),
            None => self.base_bytes,
        }
    }

    pub(super) fn total_bytes(&self) -> u64 {
        self.list
            .back()
            .map_or(self.base_bytes, |extent| extent.end_bytes)
    }

    /// Returns the position in `list` of the run of entries that contains log index `index`.
    fn position_of(&self, index: LogIndex) -> Option<usize> {
        if index <= self.base.index || index > self.last().index {
            return None;
        }
        let mut pos = self.list.len() - 1;
        for _ in 0..NEAR_END {
            if pos == 0 || self.list[pos - 1].last < index {
                return Some(pos);
            }
            pos -= 1;
        }
        Some(self.list.partition_point(|extent| extent.last < index))
    }

    /// The log index and total payload bytes just before the run of entries in `list[pos]`.
    fn start_of(&self, pos: usize) -> Option<(LogIndex, u64)> {
        if pos >= self.list.len() {
            return None;
        }
        Some(match pos.checked_sub(1) {
            Some(before) => (self.list[before].last, self.list[before].end_bytes),
            None => (self.base.index, self.base_bytes),
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::limits::MAX_APPEND_ENTRIES;

    fn entry(term: u64, index: u64) -> EntryId {
        EntryId {
            term: Term(term),
            index: LogIndex(index),
        }
    }

    fn extents(list: &[(u64, u64)]) -> Extents {
        let mut extents = Extents::new(entry(1, 10), &[]).unwrap();
        for (count, term) in list {
            extents.push(*count, Term(*term), ExtentKind::Commands, 100);
        }
        extents
    }

    #[test]
    fn piece_respects_term_and_size_limits() {
        let mut log = extents(&[(5, 2), (5, 2), (3, 3)]);
        let piece = |log: &Extents, previous| {
            log.piece_after(LogIndex(previous), u64::from(MAX_APPEND_ENTRIES))
        };
        let commands = |term, count, bytes| {
            Some(Piece {
                term: Term(term),
                count,
                bytes,
                kind: ExtentKind::Commands,
            })
        };
        assert_eq!(piece(&log, 10), commands(2, 10, 200));
        assert_eq!(
            piece(&log, 17),
            commands(2, 3, 200),
            "part of an extent should report the whole extent's byte count"
        );
        assert_eq!(piece(&log, 20), commands(3, 3, 100));
        assert_eq!(piece(&log, 23), None);
        assert_eq!(
            piece(&log, 9),
            None,
            "compacted entries should not be returned"
        );
        log.push(1, Term(3), ExtentKind::Config, 7);
        log.push(1, Term(3), ExtentKind::Commands, MAX_APPEND_BYTES);
        log.push(1, Term(3), ExtentKind::Commands, 1);
        assert_eq!(
            piece(&log, 20),
            commands(3, 3, 100),
            "the commands should not be combined with the configuration after them"
        );
        assert_eq!(piece(&log, 23).map(|p| (p.count, p.bytes)), Some((1, 7)));
        assert_eq!(piece(&log, 24), commands(3, 1, MAX_APPEND_BYTES));
        let max_entries = u64::from(MAX_APPEND_ENTRIES);
        let mut log = extents(&[(max_entries - 1, 2)]);
        for _ in 0..2 {
            log.push(1, Term(2), ExtentKind::Commands, MERGE_BYTES);
        }
        let bytes = 100 + MERGE_BYTES;
        assert_eq!(piece(&log, 10), commands(2, MAX_APPEND_ENTRIES, bytes));
        assert_eq!(piece(&log, 10 + max_entries), commands(2, 1, MERGE_BYTES));
    }

    #[test]
    fn rejects_invalid_extents() {
        let extent = |last_index, term, bytes, kind| Extent {
            last_index: LogIndex(last_index),
            term: Term(term),
            bytes,
            kind,
        };
        let of = |extent: Extent| Extents::new(entry(3, 10), &[extent]).map(|log| log.last());
        let kind = ExtentKind::Commands;
        assert_eq!(of(extent(12, 3, MAX_APPEND_BYTES, kind)), Ok(entry(3, 12)));
        for bad in [
            extent(10, 3, 0, kind),
            extent(12, 2, 0, kind),
            extent(12, 3, MAX_APPEND_BYTES + 1, kind),
            extent(12, 3, 0, ExtentKind::Config),
            extent(MAX_INDEX + 1, 3, 0, kind),
        ] {
            assert_eq!(of(bad), Err(StartError::LogOutOfOrder(bad.last_index)));
        }
    }

    proptest! {
        /// Compares against a model that stores each entry's term in a vector.
        #[test]
        fn matches_vector_model(
            pushes in prop::collection::vec((1..6_u64, 0..2_u64, 0..40_000_u64), 1..40),
            truncate_at in any::<prop::sample::Index>(),
            compact in any::<prop::sample::Index>(),
        ) {
            let mut log = Extents::new(entry(1, 0), &[]).unwrap();
            let mut terms = vec![1];
            let add = |log: &mut Extents, terms: &mut Vec<u64>| {
                for (count, step, bytes) in &pushes {
                    let term = terms.last().unwrap() + step;
                    log.push(*count, Term(term), ExtentKind::Commands, *bytes);
                    terms.extend((0..*count).map(|_| term));
                }
            };
            add(&mut log, &mut terms);
            let from = truncate_at.index(terms.len() - 1) + 1;
            log.truncate(LogIndex(from as u64));
            terms.truncate(from);
            add(&mut log, &mut terms);
            let base = compact.index(terms.len());
            log.compact(LogIndex(base as u64));
            let last = terms.len() as u64 - 1;
            prop_assert_eq!(log.last(), entry(terms[last as usize], last));
            prop_assert_eq!(log.base(), entry(terms[base], base as u64));
            for (index, term) in terms.iter().enumerate() {
                let known = (index >= base).then_some(Term(*term));
                prop_assert_eq!(log.term_at(LogIndex(index as u64)), known);
                for bound in 0..terms[last as usize] + 2 {
                    let expected = (base..=index).rev().find(|at| terms[*at] <= bound).unwrap_or(base);
                    if index >= base {
                        let floor = log.floor(LogIndex(index as u64), Term(bound));
                        prop_assert_eq!(floor, entry(terms[expected], expected as u64));
                    }
                }
                if index >= base {
                    for count in 0..8_u32 {
                        let all = index + 1..=index + count as usize;
                        let same = all.take_while(|at| terms.get(*at) == Some(&(term + 1))).count();
                        let unknown = log.first_unknown(LogIndex(index as u64), count, Term(term + 1));
                        prop_assert_eq!(unknown.0 as usize, index + 1 + same);
                    }
                    if (index as u64) < last {
                        let piece = log.piece_after(LogIndex(index as u64), u64::from(MAX_APPEND_ENTRIES)).unwrap();
                        prop_assert!(piece.count >= 1);
                        let ends = index + piece.count as usize;
                        prop_assert!(terms[index + 1..=ends].iter().all(|t| *t == piece.term.0));
                        prop_assert!(piece.bytes <= log.total_bytes());
                    }
                }
            }
            let through: Vec<u64> = (base..terms.len()).map(|at| log.bytes_through(LogIndex(at as u64))).collect();
            prop_assert!(through.is_sorted());
            prop_assert_eq!(through.last().copied(), Some(log.total_bytes()));
        }
    }
}
