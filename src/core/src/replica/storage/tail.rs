//! The in-memory tail of the log: changes waiting to be written, and a cache of recent entries.
//! Peers and shards read both without waiting for the disk (`docs/adr/0011-direct-writes.md`).

use std::collections::VecDeque;

use bytes::Bytes;
use ticketing_raftlog::format::{PAYLOAD_PREFIX_BYTES, RUN_HEADER_BYTES};
use ticketing_raftlog::raft::Epoch;
use ticketing_raftlog::{
    BatchBuilder, Control, Log, LogIndex, RecordKind, RecordRef, RunRef, Term, encode_payload,
};

use crate::limits::RECENT_OVERHEAD_BYTES;

/// A change of the log.
#[derive(Debug)]
pub(crate) enum Op {
    /// A truncation, reset or index gap.
    Control(Control),
    Entries(Entries),
}

/// Consecutive entries of one term and kind.
#[derive(Debug)]
pub(crate) struct Entries {
    pub kind: RecordKind,
    pub term: Term,
    pub first: LogIndex,
    pub count: u32,
    /// Encoded as in the log.
    pub payloads: Bytes,
}

impl Entries {
    /// A single entry, such as a no-op or a configuration.
    pub(crate) fn one(kind: RecordKind, term: Term, first: LogIndex, payload: &[u8]) -> Self {
        let mut payloads = Vec::new();
        encode_payload(&mut payloads, |out| out.extend_from_slice(payload));
        Self {
            kind,
            term,
            first,
            count: 1,
            payloads: payloads.into(),
        }
    }

    /// Copies `records` into as few runs as possible.
    pub(crate) fn collect<'a>(records: impl Iterator<Item = RecordRef<'a>>) -> Vec<Self> {
        let (mut records, mut runs) = (records.peekable(), Vec::new());
        while let Some(&RecordRef {
            kind, term, index, ..
        }) = records.peek()
        {
            let (mut count, mut payloads) = (0, Vec::new());
            while let Some(record) = records.next_if(|it| {
                (it.kind, it.term, it.index) == (kind, term, index.plus(u64::from(count)))
            }) {
                record.encode(&mut payloads);
                count += 1;
            }
            runs.push(Self {
                kind,
                term,
                first: index,
                count,
                payloads: payloads.into_boxed_slice().into(),
            });
        }
        runs
    }

    pub(crate) fn run(&self) -> RunRef<'_> {
        RunRef {
            kind: self.kind,
            term: self.term,
            first: self.first,
            payloads: &self.payloads,
        }
    }

    pub(crate) fn last(&self) -> LogIndex {
        self.first.plus(u64::from(self.count)).previous()
    }

    /// The encoded entries in `first..=last`.
    pub(crate) fn slice(&self, first: LogIndex, last: LogIndex) -> Bytes {
        self.payloads
            .slice(self.offset_of(first)..self.offset_of(last.next()))
    }

    /// The byte offset of entry `index`, or the total length if it follows the last.
    fn offset_of(&self, index: LogIndex) -> usize {
        match index > self.last() {
            true => self.payloads.len(),
            false => offset_after(&self.payloads, index.0 - self.first.0),
        }
    }

    /// Removes and returns the first `count` entries, which take `bytes`.
    fn split_to(&mut self, count: u32, bytes: usize) -> Self {
        let first = self.first;
        (self.first, self.count) = (first.plus(count.into()), self.count - count);
        Self {
            first,
            count,
            payloads: self.payloads.split_to(bytes),
            ..*self
        }
    }

    /// Drops the entries starting at `from`, which must be in range.
    fn truncate(&mut self, from: LogIndex) {
        let end = self.offset_of(from);
        self.payloads.truncate(end);
        self.count = u32::try_from(from.0 - self.first.0).unwrap_or(self.count);
    }

    /// The size charged against the cache limit.
    fn kept_bytes(&self) -> usize {
        self.payloads.len() + RECENT_OVERHEAD_BYTES
    }
}

/// The size of the first `count` encoded `payloads`.
pub(crate) fn offset_after(payloads: &[u8], count: u64) -> usize {
    let payloads = ticketing_raftlog::payloads(payloads).take(count as usize);
    payloads.map(|it| PAYLOAD_PREFIX_BYTES + it.len()).sum()
}

#[derive(Debug)]
pub(crate) struct Tail {
    recent_bytes_max: usize,
    // The entries after this one are in memory.
    evicted: LogIndex,
    // A cache of the most recently written log entries, in index order.
    recent: VecDeque<Entries>,
    recent_bytes: usize,
    queue: VecDeque<(Op, Epoch)>,
    // The entries of the batch that is being written or is waiting for a segment.
    writing: Vec<Entries>,
    // The truncation, reset or index gap, if any, that starts the batch being written.
    writing_control: Option<Control>,
    writing_epoch: Epoch,
}

impl Tail {
    /// Creates the empty tail of a log that ends at `last`.
    pub(crate) fn new(recent_bytes_max: usize, last: LogIndex) -> Self {
        Self {
            recent_bytes_max,
            evicted: last,
            recent: VecDeque::new(),
            recent_bytes: 0,
            queue: VecDeque::new(),
            writing: Vec::new(),
            writing_control: None,
            writing_epoch: Epoch::default(),
        }
    }

    /// Whether no changes are queued.
    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// The entries after this index are in memory. So are those after a pending truncation.
    pub(crate) fn evicted(&self) -> LogIndex {
        self.evicted
    }

    /// The number of log changes waiting to be written.
    pub(crate) fn len(&self) -> usize {
        self.queue.len()
    }

    /// Queues a change to the log. `epoch` is passed back to the Raft core after the write, so that
    /// the core can ignore writes issued before a truncation.
    pub(crate) fn push(&mut self, op: Op, epoch: Epoch) {
        self.queue.push_back((op, epoch));
    }

    /// Queues a reset of the log to an installed snapshot, and discards all queued changes. The
    /// current batch is discarded too, unless `is_written` says that its write has already started.
    pub(crate) fn reset(&mut self, index: LogIndex, term: Term, epoch: Epoch, is_written: bool) {
        self.queue.clear();
        if !is_written {
            self.writing.clear();
            self.writing_control = None;
        }
        let control = Control::Reset { index, term };
        self.queue.push_back((Op::Control(control), epoch));
    }

    /// If the log is about to be replaced by a snapshot, returns that snapshot's last index.
    pub(crate) fn pending_reset(&self) -> Option<LogIndex> {
        let next = self.queue.front().and_then(|(op, _)| match op {
            Op::Control(control) => Some(*control),
            Op::Entries(_) => None,
        });
        match self.writing_control.or(next) {
            Some(Control::Reset { index, .. }) => Some(index),
            _ => None,
        }
    }

    /// Whether all queued log writes are certain to fit in the segment files already allocated.
    pub(crate) fn has_space(&self, log: &Log) -> bool {
        if self.queue.is_empty() {
            return true;
        }
        let (mut bytes, mut changes) = (0, 0);
        for (op, _) in &self.queue {
            match op {
                Op::Control(_) => changes += 1,
                Op::Entries(entries) => bytes += RUN_HEADER_BYTES + entries.payloads.len(),
            }
        }
        log.has_capacity_for(bytes, changes)
    }

    /// Discards all unwritten changes.
    pub(crate) fn discard(&mut self) {
        self.queue.clear();
        self.writing.clear();
        self.writing_control = None;
    }

    /// Builds a batch from queued changes, up to its capacity or the next control record.
    ///
    /// # Panics
    /// If the entries do not continue the log. They would get different indexes than on other
    /// nodes.
    pub(crate) fn next_batch(&mut self, log: &Log, buffer: &mut Vec<u8>) -> Option<BatchBuilder> {
        let (first, epoch) = self.queue.front()?;
        let mut epoch = *epoch;
        let buffer = std::mem::take(buffer);
        let mut batch = match first {
            Op::Control(control) => {
                let batch = log.begin_with(buffer, *control);
                self.writing_control = Some(*control);
                let is_reset = matches!(control, Control::Reset { .. });
                self.queue.pop_front();
                if is_reset {
                    // Write the log reset record in a batch by itself, so that it is more likely to
                    // fit on a nearly full disk. Once written, it frees all older segments.
                    self.writing_epoch = epoch;
                    return Some(batch);
                }
                batch
            }
            Op::Entries(_) => log.begin(buffer),
        };
        while let Some((Op::Entries(entries), op_epoch)) = self.queue.front_mut() {
            let (count, bytes) = batch.extend(entries.run(), entries.count);
            if count > 0 {
                epoch = *op_epoch;
                self.writing.push(entries.split_to(count, bytes));
            }
            if entries.count > 0 {
                break;
            }
            self.queue.pop_front();
        }
        self.writing_epoch = epoch;
        Some(batch)
    }

    /// Marks the current batch as written. Returns the batch's epoch, which lets the Raft core
    /// ignore writes that were issued before a truncation.
    pub(crate) fn written(&mut self) -> Epoch {
        match self.writing_control.take() {
            Some(Control::Truncate { from, .. }) => self.drop_recent(from),
            Some(Control::Reset { .. } | Control::Gap { .. }) => self.drop_recent(LogIndex(0)),
            None => {}
        }
        for entries in self.writing.drain(..) {
            self.recent_bytes += entries.kept_bytes();
            self.recent.push_back(entries);
        }
        while self.recent_bytes > self.recent_bytes_max
            && let Some(oldest) = self.recent.pop_front()
        {
            self.recent_bytes -= oldest.kept_bytes();
            self.evicted = oldest.last();
        }
        self.writing_epoch
    }

    /// The size that is charged against the cache's limit.
    pub(crate) fn cached_bytes(&self) -> usize {
        self.recent_bytes
    }

    /// Removes the entries starting at `from` from the cache.
    fn drop_recent(&mut self, from: LogIndex) {
        self.evicted = self.evicted.min(from.previous());
        while let Some(mut entries) = self.recent.pop_back() {
            self.recent_bytes -= entries.kept_bytes();
            if entries.first < from {
                if entries.last() >= from {
                    entries.truncate(from);
                }
                self.recent_bytes += entries.kept_bytes();
                self.recent.push_back(entries);
                return;
            }
        }
    }

    /// The first log index that a pending truncation or reset will discard. From this index on, the
    /// entries on disk are stale.
    pub(crate) fn stale_from(&self) -> LogIndex {
        let queued = self.queue.iter().filter_map(|(op, _)| match op {
            Op::Control(control) => Some(*control),
            Op::Entries(_) => None,
        });
        let stale_from = |control| match control {
            Control::Truncate { from, .. } => from,
            Control::Reset { .. } | Control::Gap { .. } => LogIndex(0),
        };
        let pending = queued.chain(self.writing_control);
        let first = pending.map(stale_from).min();
        first.unwrap_or(LogIndex(u64::MAX))
    }

    /// Finds the in-memory batch that contains `index`. Also returns the batch's last valid index,
    /// since a pending truncation may cut the batch short.
    fn find_run(&self, index: LogIndex) -> Option<(&Entries, LogIndex)> {
        let mut last = LogIndex(u64::MAX);
        let holds = |entries: &Entries, last: LogIndex| index >= entries.first && index <= last;
        for (op, _) in self.queue.iter().rev() {
            match op {
                Op::Control(control) => last = last.min(control.next_index().previous()),
                Op::Entries(entries) => {
                    let last = last.min(entries.last());
                    if holds(entries, last) {
                        return Some((entries, last));
                    }
                }
            }
        }
        for entries in self.writing.iter().rev() {
            let last = last.min(entries.last());
            if holds(entries, last) {
                return Some((entries, last));
            }
        }
        if let Some(control) = self.writing_control {
            last = last.min(control.next_index().previous());
        }
        if self.is_resetting() {
            // Ignore the cache: its entries predate the installed snapshot, even if their indexes
            // match.
            return None;
        }
        let position = self
            .recent
            .partition_point(|entries| entries.first <= index);
        let entries = self.recent.get(position.checked_sub(1)?)?;
        let last = last.min(entries.last());
        holds(entries, last).then_some((entries, last))
    }

    /// Whether the record that discards the log after a snapshot install is still unwritten.
    pub(crate) fn is_resetting(&self) -> bool {
        self.stale_from() == LogIndex(0)
    }

    /// Returns contiguous records of `first..=last`, if `first` is in memory.
    pub(crate) fn held(&self, first: LogIndex, last: LogIndex) -> Option<RunRef<'_>> {
        let (entries, last_valid) = self.find_run(first)?;
        let end = entries.offset_of(last.min(last_valid).next());
        let payloads = &entries.payloads[entries.offset_of(first)..end];
        Some(RunRef {
            first,
            payloads,
            ..entries.run()
        })
    }

    /// The `count` encoded entries from `first` on, if all of them are in memory. Entries that were
    /// appended together are not copied.
    pub(crate) fn records(&self, first: LogIndex, count: u32) -> Option<Bytes> {
        let (mut next, end) = (first, first.plus(count.into()));
        let mut joined = Vec::new();
        while next < end {
            let (entries, last_valid) = self.find_run(next)?;
            let last = last_valid.min(end.previous());
            let part = entries.slice(next, last);
            if (next, last.next()) == (first, end) {
                return Some(part);
            }
            joined.extend_from_slice(&part);
            next = last.next();
        }
        Some(joined.into())
    }
}

#[cfg(test)]
mod tests;
