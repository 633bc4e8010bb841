//! A write-ahead log on a simulated disk, using the production batch planner and recovery scan.

mod recovery;

use std::collections::VecDeque;

use ticketing_raftlog::limits::{MIN_SEGMENT_BYTES, SEGMENT_HEADER_BYTES};
use ticketing_raftlog::raft::{AppendKind, EntryId, Epoch};
use ticketing_raftlog::{
    BatchBuilder, BatchSummary, ClusterId, Control, EntryKind, Full, LogIndex, Planner,
    PlannerStart, Position, SegmentId, SegmentInfo, Term,
};

pub use self::recovery::RecoveryBugs;
use crate::node::journal::{Entry, Journal, Payload};
use crate::world::disk::{Disk, NoSpace};

pub const CLUSTER: ClusterId = ClusterId([7; 16]);
/// Entries kept before the snapshot index, so that slightly lagging followers need no snapshot.
const TRAILING_ENTRIES: u64 = 40;
/// Maximum number of compacted segments kept for recycling.
const RETIRED_MAX: usize = 2;

/// An encoded batch that is ready to be written.
#[derive(Debug)]
pub struct Write {
    pub segment_id: SegmentId,
    pub offset: u32,
    pub bytes: Vec<u8>,
    pub summary: BatchSummary,
    pub epoch: Epoch,
    /// The last log index once this batch is written.
    pub up_to: LogIndex,
    /// The snapshot index, if this batch resets the log.
    pub reset: Option<LogIndex>,
}

/// The log of one process. It is rebuilt from the disk at each start.
#[derive(Debug)]
pub struct MemLog {
    planner: Planner,
    active: SegmentInfo,
    base: EntryId,
    entries: VecDeque<Entry>,
    writes: VecDeque<Write>,
    /// The highest index written to each live segment.
    max_indexes: VecDeque<(SegmentId, LogIndex)>,
    /// Compacted segments that await recycling, oldest first.
    retired: VecDeque<SegmentId>,
    spare: Option<SegmentInfo>,
    pending: VecDeque<PendingWrite>,
    /// A batch that is waiting for the next segment to be allocated.
    blocked: Option<Batch>,
    compacted: LogIndex,
    forgets_truncations: bool,
    newest: Option<BatchSummary>,
}

#[derive(Debug)]
enum PendingWrite {
    Entries {
        term: Term,
        kind: AppendKind,
        payloads: VecDeque<Payload>,
        epoch: Epoch,
    },
    Control {
        control: Control,
        epoch: Epoch,
        reset: Option<LogIndex>,
    },
}

#[derive(Debug)]
struct Batch {
    builder: BatchBuilder,
    epoch: Epoch,
    reset: Option<LogIndex>,
}

impl MemLog {
    /// Replaces any log on `disk` with an empty one that continues after `base`. The caller must
    /// write the first batch, from [`MemLog::take_write`].
    #[must_use]
    pub fn create(disk: &mut Disk, base: EntryId) -> Self {
        let active = SegmentInfo {
            segment_id: next_segment_id(disk),
            segment_bytes: MIN_SEGMENT_BYTES,
        };
        while !disk.segments().is_empty() {
            disk.remove_oldest();
        }
        let added = disk.add(active.segment_id, active.segment_bytes);
        assert_eq!(
            added,
            Ok(()),
            "removing the old log should free space for one segment"
        );
        let planner = Planner::new(PlannerStart {
            cluster_id: CLUSTER,
            active,
            offset: SEGMENT_HEADER_BYTES as u32,
            previous_crc: 0,
            next_index: base.index.next(),
            last_term: base.term,
            carried: Position::ZERO,
            ceiling: None,
        });
        let mut log = Self {
            planner,
            active,
            base,
            entries: VecDeque::new(),
            writes: VecDeque::new(),
            max_indexes: VecDeque::from([(active.segment_id, LogIndex(0))]),
            retired: VecDeque::new(),
            spare: None,
            pending: VecDeque::new(),
            blocked: None,
            compacted: LogIndex(0),
            forgets_truncations: false,
            newest: None,
        };
        let control = Control::Reset {
            index: base.index,
            term: base.term,
        };
        log.enqueue(PendingWrite::Control {
            control,
            epoch: Epoch(0),
            reset: Some(base.index),
        });
        log
    }

    /// Enables the injected bug that omits truncation records.
    pub fn forgets_truncations(&mut self, forgets: bool) {
        self.forgets_truncations = forgets;
    }

    pub fn take_write(&mut self) -> Option<Write> {
        self.writes.pop_front()
    }

    #[cfg(test)]
    pub fn has_writes(&self) -> bool {
        !self.writes.is_empty()
    }

    /// Records that a batch has reached the page cache.
    pub fn written(&mut self, summary: &BatchSummary) {
        if summary.position >= self.planner.written_end() {
            self.planner.written(summary);
        }
    }

    /// Records that all bytes before `end` are durable.
    pub fn synced(&mut self, end: Position) {
        self.planner.synced(end);
    }

    #[cfg(test)]
    pub fn written_end(&self) -> Position {
        self.planner.written_end()
    }

    #[must_use]
    pub fn synced_end(&self) -> Position {
        self.planner.synced_end()
    }

    /// Queues an empty batch that records the synced position, if the log is idle and needs one.
    pub fn mark_if_needed(&mut self, epoch: Epoch) {
        if self.planner.needs_mark() && self.writes.is_empty() && self.blocked.is_none() {
            let mark = Batch {
                builder: self.planner.begin(Vec::new(), None),
                epoch,
                reset: None,
            };
            // If no segment is available, drop the batch. A later call builds a new one.
            drop(self.plan(mark));
        }
    }

    /// The entry just before the first one in the log.
    #[must_use]
    pub fn base(&self) -> EntryId {
        self.base
    }

    /// The term and index of the last entry. An empty log returns its base, the entry that precedes
    /// its first index.
    #[must_use]
    pub fn last(&self) -> EntryId {
        EntryId {
            term: self
                .entries
                .back()
                .map_or(self.base.term, |entry| entry.term),
            index: self.last_index(),
        }
    }

    #[must_use]
    pub fn wants_spare(&self) -> bool {
        self.spare.is_none()
    }

    /// Whether a snapshot of the whole log would free a segment.
    #[must_use]
    pub fn could_recycle(&self) -> bool {
        self.max_indexes.len() > 1
    }

    /// Prepares the next segment, recycling a compacted one if possible, and resumes blocked
    /// writes. The caller should retry after [`NoSpace`].
    pub fn make_spare(&mut self, disk: &mut Disk) -> Result<(), NoSpace> {
        while self.max_indexes.len() > 1
            && self.max_indexes[0].1 <= self.compacted
            && self.max_indexes[0].0 < self.synced_end().segment_id()
        {
            self.retired
                .extend(self.max_indexes.pop_front().map(|(number, _)| number));
        }
        while self.retired.len() > RETIRED_MAX {
            self.retired.pop_front();
            disk.remove_oldest();
        }
        let spare = SegmentInfo {
            segment_id: next_segment_id(disk),
            segment_bytes: MIN_SEGMENT_BYTES,
        };
        match self.retired.pop_front() {
            Some(_) => disk.reuse_oldest(spare.segment_id),
            None => disk.add(spare.segment_id, spare.segment_bytes)?,
        }
        self.spare = Some(spare);
        self.plan_pending();
        Ok(())
    }

    /// Injected bug: rewinds the log to index `from` without writing a truncation record.
    fn rewind(&mut self, from: LogIndex, previous_term: Term) {
        let Some(last) = self.newest else {
            return;
        };
        self.pending.clear();
        self.blocked = None;
        self.planner = Planner::new(PlannerStart {
            cluster_id: CLUSTER,
            active: self.active,
            offset: last.end().offset(),
            previous_crc: last.crc,
            next_index: from,
            last_term: previous_term,
            carried: Position::ZERO,
            ceiling: None,
        });
    }

    fn last_index(&self) -> LogIndex {
        self.base.index.plus(self.entries.len() as u64)
    }

    fn enqueue(&mut self, pending: PendingWrite) {
        self.pending.push_back(pending);
        self.plan_pending();
    }

    /// Encodes pending writes into batches until segment space runs out.
    fn plan_pending(&mut self) {
        while let Some(batch) = self.blocked.take().or_else(|| self.next_batch()) {
            self.blocked = self.plan(batch);
            if self.blocked.is_some() {
                return;
            }
        }
    }

    fn next_batch(&mut self) -> Option<Batch> {
        match self.pending.front_mut()? {
            &mut PendingWrite::Control {
                control,
                epoch,
                reset,
            } => {
                self.pending.pop_front();
                Some(Batch {
                    builder: self.planner.begin(Vec::new(), Some(control)),
                    epoch,
                    reset,
                })
            }
            PendingWrite::Entries {
                term,
                kind,
                payloads,
                epoch,
            } => {
                let mut builder = self.planner.begin(Vec::new(), None);
                while let Some(payload) = payloads.front() {
                    let mut members = Vec::new();
                    if let AppendKind::Config(config) = kind {
                        config.encode(&mut members);
                    }
                    let (entry, bytes) = match kind {
                        AppendKind::Noop => (EntryKind::Noop, &payload[..]),
                        AppendKind::Commands => (EntryKind::Command, &payload[..]),
                        AppendKind::Config(_) => (EntryKind::Config, &members[..]),
                    };
                    if builder.push(entry, *term, bytes) == Err(Full) {
                        assert!(!builder.is_empty(), "an entry must fit in an empty batch");
                        break;
                    }
                    payloads.pop_front();
                }
                let epoch = *epoch;
                if payloads.is_empty() {
                    self.pending.pop_front();
                }
                Some(Batch {
                    builder,
                    epoch,
                    reset: None,
                })
            }
        }
    }

    /// Assigns the batch a position and queues it. Returns the batch if no segment has space for
    /// it.
    fn plan(&mut self, batch: Batch) -> Option<Batch> {
        let Batch {
            builder,
            epoch,
            reset,
        } = batch;
        let planned = match self.planner.plan(builder, self.spare, false) {
            Ok(planned) => planned,
            Err(builder) => {
                return Some(Batch {
                    builder,
                    epoch,
                    reset,
                });
            }
        };
        if planned.rolled
            && let Some(spare) = self.spare.take()
        {
            self.active = spare;
            self.max_indexes.push_back((spare.segment_id, LogIndex(0)));
        }
        let summary = planned.summary;
        self.newest = Some(summary);
        let up_to = summary.next_index().previous();
        if let Some(last) = self.max_indexes.back_mut() {
            last.1 = last.1.max(up_to);
        }
        self.writes.push_back(Write {
            segment_id: summary.position.segment_id(),
            offset: summary.position.offset(),
            bytes: planned.bytes,
            summary,
            epoch,
            up_to,
            reset,
        });
        None
    }
}

fn next_segment_id(disk: &Disk) -> SegmentId {
    let last = disk.segments().last().map_or(0, |file| file.segment_id.0);
    SegmentId(last + 1)
}

impl Journal for MemLog {
    fn append(&mut self, term: Term, kind: AppendKind, payloads: &[Payload], epoch: Epoch) {
        self.entries.extend(payloads.iter().map(|payload| Entry {
            term,
            kind,
            payload: payload.clone(),
        }));
        self.enqueue(PendingWrite::Entries {
            term,
            kind,
            payloads: payloads.iter().cloned().collect(),
            epoch,
        });
    }

    fn truncate(&mut self, from: LogIndex, previous_term: Term, epoch: Epoch) {
        let kept = from.0 - self.base.index.0 - 1;
        self.entries.truncate(kept as usize);
        if self.forgets_truncations {
            return self.rewind(from, previous_term);
        }
        let control = Control::Truncate {
            from,
            previous_term,
        };
        self.enqueue(PendingWrite::Control {
            control,
            epoch,
            reset: None,
        });
    }

    fn reset(&mut self, last: EntryId, epoch: Epoch) {
        self.entries.clear();
        self.base = last;
        let control = Control::Reset {
            index: last.index,
            term: last.term,
        };
        self.enqueue(PendingWrite::Control {
            control,
            epoch,
            reset: Some(last.index),
        });
    }

    fn compact(&mut self, last: EntryId) {
        self.compacted = self.compacted.max(last.index);
        while self.base.index.0 + TRAILING_ENTRIES < last.index.0 {
            let Some(entry) = self.entries.pop_front() else {
                break;
            };
            self.base = EntryId {
                term: entry.term,
                index: self.base.index.next(),
            };
        }
    }

    fn entry(&self, index: LogIndex) -> Option<&Entry> {
        let at = index.0.checked_sub(self.base.index.0 + 1)?;
        self.entries.get(at as usize)
    }

    fn first_index(&self) -> LogIndex {
        self.base.index.next()
    }

    fn term_at(&self, index: LogIndex) -> Option<Term> {
        if index == self.base.index {
            return Some(self.base.term);
        }
        self.entry(index).map(|entry| entry.term)
    }
}

#[cfg(test)]
pub fn empty_payload() -> Payload {
    Payload::from(&b""[..])
}

#[cfg(test)]
mod tests;
