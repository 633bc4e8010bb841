//! Maps log indexes to the batches that contain them. No I/O.

use crate::types::{LogIndex, Position, Term};
use crate::wal::batch::{BatchSummary, Control};

/// The entries of one batch that have not been truncated or compacted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Span {
    pub first: LogIndex,
    pub last: LogIndex,
    pub position: Position,
}

/// An in-memory index of the log, built by applying batches in write order.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct BatchIndex {
    // The entry range and disk position of each batch, in log order and without overlap.
    spans: Vec<Span>,
    base: LogIndex,
    base_term: Term,
    next: LogIndex,
    last_term: Term,
    initialized: bool,
    // True until a batch with records is seen. Until then `last_term` is 0 or just the snapshot's
    // term, so the next batch's term cannot be checked against it.
    only_marks: bool,
    // The snapshot's last index and term, if any. Entries up to there may be missing from the log.
    covered: Option<(LogIndex, Term)>,
}

impl BatchIndex {
    /// An empty index for a log with a snapshot at `index` and `term`. The first batch may start
    /// anywhere up to `index + 1`.
    #[must_use]
    pub fn after_snapshot(index: LogIndex, term: Term) -> Self {
        Self {
            covered: Some((index, term)),
            ..Self::default()
        }
    }

    /// Applies the next batch.
    ///
    /// # Errors
    /// The reason, if the batch does not continue the log. `self` is then unchanged.
    pub fn apply(&mut self, batch: &BatchSummary) -> Result<(), &'static str> {
        self.check(batch)?;
        if !self.initialized {
            self.begin(batch);
        }
        if self.only_marks && (batch.entries > 0 || batch.control.is_some()) {
            self.only_marks = false;
            if batch.first_term < self.last_term {
                self.base_term = Term::default();
                self.last_term = Term::default();
            }
        }
        match batch.control {
            Some(Control::Reset { index, term }) => {
                self.spans.clear();
                self.base = index;
                self.base_term = term;
            }
            // The truncation starts in the compacted part of the log, so no entry remains.
            Some(Control::Truncate {
                from,
                previous_term,
            }) if from <= self.base => {
                self.spans.clear();
                self.base = from.previous();
                self.base_term = previous_term;
            }
            Some(Control::Truncate { from, .. }) => self.truncate(from),
            Some(Control::Gap { .. }) | None => {}
        }
        if batch.entries > 0 {
            self.spans.push(Span {
                first: batch.first_index,
                last: batch.next_index().previous(),
                position: batch.position,
            });
        }
        self.next = batch.next_index();
        // An empty batch at the start of the log has term 0. `max` keeps the snapshot's term
        // instead.
        self.last_term = self.last_term.max(batch.last_term);
        if batch.control.is_some() {
            self.last_term = batch.last_term;
        }
        Ok(())
    }

    /// Drops the entries up to `index`, whose term is `term`. Does nothing if they are already
    /// compacted.
    ///
    /// # Panics
    /// If `index` is past the end of the log.
    pub fn compact(&mut self, index: LogIndex, term: Term) {
        if index <= self.base {
            return;
        }
        assert!(
            index < self.next,
            "snapshot index is past the end of the log"
        );
        let compacted = self.spans.partition_point(|span| span.last <= index);
        self.spans.drain(..compacted);
        if let Some(first) = self.spans.first_mut() {
            first.first = first.first.max(index.next());
        }
        // Release the memory allocated during a load peak.
        if self.spans.capacity() / 4 > self.spans.len() {
            self.spans.shrink_to(self.spans.len() * 2);
        }
        self.base = index;
        self.base_term = term;
        self.last_term = self.last_term.max(term);
    }

    /// The batch that holds the entry at `index`, or `None` when there is no such entry.
    #[must_use]
    pub fn locate(&self, index: LogIndex) -> Option<Span> {
        let at = self.spans.partition_point(|span| span.last < index);
        self.spans
            .get(at)
            .copied()
            .filter(|span| span.first <= index)
    }

    /// The first batch with an entry at `index` or above.
    #[must_use]
    pub fn at_or_after(&self, index: LogIndex) -> Option<Span> {
        let at = self.spans.partition_point(|span| span.last < index);
        self.spans.get(at).copied()
    }

    /// All batches with entries, in order.
    #[must_use]
    pub fn spans(&self) -> &[Span] {
        &self.spans
    }

    /// The index just before the log's first entry.
    #[must_use]
    pub fn base(&self) -> LogIndex {
        self.base
    }

    /// The term of the entry at [`BatchIndex::base`].
    #[must_use]
    pub fn base_term(&self) -> Term {
        self.base_term
    }

    #[must_use]
    pub fn next_index(&self) -> LogIndex {
        self.next
    }

    /// The last entry's term. For an empty log, the term of the entry just before its start.
    #[must_use]
    pub fn last_term(&self) -> Term {
        self.last_term
    }

    /// The lowest valid term for the next entry: the term of the last entry written, if any. It may
    /// be below the snapshot's term.
    #[must_use]
    pub fn min_next_term(&self) -> Term {
        if self.only_marks {
            Term::default()
        } else {
            self.last_term
        }
    }

    /// The number of entries, excluding skipped indexes.
    #[must_use]
    pub fn entries(&self) -> u64 {
        self.spans
            .iter()
            .map(|span| span.last.0 - span.first.0 + 1)
            .sum()
    }

    fn check(&self, batch: &BatchSummary) -> Result<(), &'static str> {
        match batch.control {
            Some(Control::Reset { .. }) => return Ok(()),
            _ if !self.initialized => {
                let Some((index, _)) = self.covered else {
                    return Err(
                        "the log's first batch was not found: an earlier segment is missing",
                    );
                };
                if batch.first_index > index.next() {
                    return Err("gap between the snapshot and the log: a segment is missing");
                }
            }
            Some(Control::Truncate {
                from,
                previous_term,
            }) => {
                if from > self.next || (from <= self.base && !self.covers(from.previous())) {
                    return Err("truncation index is outside the log");
                }
                if from <= self.base {
                    return Ok(());
                }
                let out_of_place = previous_term > self.last_term || previous_term < self.base_term;
                if out_of_place && !self.only_marks {
                    return Err("truncation term is inconsistent with the log");
                }
            }
            Some(Control::Gap { next, last_term }) => {
                if next <= self.next || last_term != self.last_term && !self.only_marks {
                    return Err("gap record does not continue the previous entry");
                }
            }
            None => {
                if batch.first_index != self.next {
                    return Err("batch's first index does not continue the previous entry");
                }
                if batch.first_term < self.min_next_term() {
                    return Err("batch's first term is below the previous entry's");
                }
            }
        }
        Ok(())
    }

    /// Whether the snapshot includes the entry at `index`.
    fn covers(&self, index: LogIndex) -> bool {
        self.covered.is_some_and(|(covered, _)| index <= covered)
    }

    /// Sets the log's starting index and term from the oldest batch on disk.
    fn begin(&mut self, batch: &BatchSummary) {
        self.initialized = true;
        self.base = batch.first_index.previous();
        if let Some((_, term)) = self
            .covered
            .filter(|(index, _)| index.next() == batch.first_index)
            // Do not adopt the snapshot's term if this batch has a lower term. Such entries are
            // stale, and a later batch truncates them.
            .filter(|(_, term)| batch.entries == 0 || batch.first_term >= *term)
        {
            self.base_term = term;
            self.last_term = term;
        }
        self.only_marks = batch.entries == 0 && batch.control.is_none();
    }

    fn truncate(&mut self, from: LogIndex) {
        while let Some(span) = self.spans.last_mut() {
            if span.first < from {
                span.last = span.last.min(from.previous());
                return;
            }
            self.spans.pop();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::SegmentId;

    fn batch(control: Option<Control>, first: u64, entries: u32, term: u64) -> BatchSummary {
        BatchSummary {
            position: Position::new(SegmentId(1), 4096),
            bytes: 4096,
            crc: 0,
            control,
            first_index: LogIndex(first),
            entries,
            configs: 0,
            first_term: Term(term),
            last_term: Term(term),
        }
    }

    /// A log that starts after index 10 (term 2) and holds entries 11 to 13 of term 5.
    fn index() -> BatchIndex {
        let mut index = BatchIndex::default();
        let reset = Control::Reset {
            index: LogIndex(10),
            term: Term(2),
        };
        index.apply(&batch(Some(reset), 11, 3, 5)).unwrap();
        index
    }

    #[test]
    fn gap_may_follow_a_mark_at_the_start_of_a_compacted_log() {
        let mut index = BatchIndex::after_snapshot(LogIndex(120), Term(4));
        index.apply(&batch(None, 12, 0, 0)).unwrap();
        let gap = Control::Gap {
            next: LogIndex(100),
            last_term: Term(3),
        };
        assert_eq!(index.apply(&batch(Some(gap), 100, 0, 3)), Ok(()));
    }

    #[test]
    fn truncation_may_precede_oldest_batch() {
        let truncate = |from| {
            let control = Control::Truncate {
                from: LogIndex(from),
                previous_term: Term(4),
            };
            batch(Some(control), from, 0, 4)
        };
        // The oldest batch on disk holds entries 12 and 13. Each case gives the snapshot's last
        // index, the index at which a later batch truncates the log, and whether that log is valid.
        for (covered, from, fits) in [
            (15, 11, true),
            (15, 12, true),
            (11, 11, true),
            (9, 11, false),
        ] {
            let mut index = BatchIndex::after_snapshot(LogIndex(covered), Term(6));
            let oldest = batch(None, 12, 2, 5);
            if index.apply(&oldest).is_err() {
                assert!(
                    !fits,
                    "the batch should be accepted unless entries are missing after the snapshot"
                );
                continue;
            }
            assert_eq!(
                index.apply(&truncate(from)).is_ok(),
                fits,
                "truncation was wrongly accepted or rejected: snapshot at {covered}, \
                 truncation from {from}"
            );
            let base = LogIndex(from - 1);
            assert_eq!((index.base(), index.next_index()), (base, LogIndex(from)));
            assert!(index.spans().is_empty());
            index.apply(&batch(None, from, 5, 6)).unwrap();
            assert_eq!(index.entries(), 5);
        }
        let mut without = index();
        assert!(
            without.apply(&truncate(10)).is_err(),
            "without a snapshot, truncating before the first entry should be rejected"
        );
    }

    #[test]
    fn oldest_batches_may_predate_snapshot_term() {
        let mut index = BatchIndex::after_snapshot(LogIndex(10), Term(6));
        index.apply(&batch(None, 11, 2, 4)).unwrap();
        index.apply(&batch(None, 13, 2, 4)).unwrap();
        let control = Control::Truncate {
            from: LogIndex(9),
            previous_term: Term(3),
        };
        index.apply(&batch(Some(control), 9, 0, 3)).unwrap();
        index.apply(&batch(None, 9, 3, 6)).unwrap();
        assert_eq!(
            (index.last_term(), index.next_index()),
            (Term(6), LogIndex(12))
        );
    }

    #[test]
    fn earlier_term_may_follow_leading_mark() {
        // The snapshot ends at index 10, term 6. The files still hold a stale entry 11 of term 4.
        let after_snapshot = || BatchIndex::after_snapshot(LogIndex(10), Term(6));
        let mut index = after_snapshot();
        index.apply(&batch(None, 11, 0, 0)).unwrap();
        assert_eq!(
            (index.last_term(), index.min_next_term()),
            (Term(6), Term(0))
        );
        index.apply(&batch(None, 11, 1, 4)).unwrap();
        assert_eq!(index.min_next_term(), Term(4));
        let truncate = Control::Truncate {
            from: LogIndex(10),
            previous_term: Term(3),
        };
        index.apply(&batch(Some(truncate), 10, 2, 6)).unwrap();
        assert_eq!((index.last_term(), index.entries()), (Term(6), 2));
        assert!(
            index.apply(&batch(None, 12, 1, 5)).is_err(),
            "a batch with a lower term should be rejected"
        );

        let mut index = after_snapshot();
        index.apply(&batch(None, 11, 0, 0)).unwrap();
        index.apply(&batch(None, 11, 1, 6)).unwrap();
        assert_eq!((index.base_term(), index.last_term()), (Term(6), Term(6)));
        assert!(
            index.apply(&batch(None, 12, 1, 5)).is_err(),
            "a batch with a lower term should be rejected"
        );
    }

    #[test]
    fn rejects_discontinuous_batches() {
        let truncate = |from, term| {
            let control = Control::Truncate {
                from: LogIndex(from),
                previous_term: Term(term),
            };
            batch(Some(control), from, 0, term)
        };
        let gap = |next, term| {
            let control = Control::Gap {
                next: LogIndex(next),
                last_term: Term(term),
            };
            batch(Some(control), next, 0, term)
        };
        for valid in [
            batch(None, 14, 1, 5),
            batch(None, 14, 0, 5),
            truncate(11, 2),
            truncate(14, 5),
            gap(15, 5),
        ] {
            assert_eq!(index().apply(&valid), Ok(()), "{valid:?}");
        }
        for invalid in [
            batch(None, 13, 1, 5),
            batch(None, 15, 1, 5),
            batch(None, 14, 1, 4),
            truncate(10, 2),
            truncate(15, 5),
            truncate(12, 6),
            truncate(12, 1),
            gap(14, 5),
            gap(15, 4),
        ] {
            let mut index = index();
            let before = index.clone();
            assert!(index.apply(&invalid).is_err(), "{invalid:?}");
            assert_eq!(index, before);
        }
        assert!(BatchIndex::default().apply(&batch(None, 0, 1, 1)).is_err());
    }
}
