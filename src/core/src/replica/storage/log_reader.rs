//! Reads the entries that are no longer in memory, for the shards or a peer.
//!
//! Direct writes leave the log's mapping cold, so any access to it can wait for the disk. A disk
//! operation therefore verifies the batches and copies their entries. Only touching the pages would
//! not do, because the kernel can evict them again before the replica gets to them.

use ticketing_raftlog::{Location, Log, LogIndex, NodeId, Term};

use super::tail::{Entries, Tail};
use crate::limits::LOG_READ_BYTES;

/// The receiver of the entries.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Reader {
    Shards,
    /// `term` is the one in which this node leads.
    Peer {
        peer: NodeId,
        term: Term,
    },
}

/// The blocking part of a read.
#[derive(Clone, Debug)]
pub(crate) struct ReadLog {
    pub reader: Reader,
    first: LogIndex,
    last: LogIndex,
    /// All in one segment, which they keep from being overwritten.
    batches: Vec<Location>,
}

/// The result of [`ReadLog::run`].
#[derive(Debug)]
pub(crate) struct LogRead {
    pub reader: Reader,
    /// The index that was requested. After a gap in the log, the entries start later.
    pub first: LogIndex,
    pub entries: Vec<Entries>,
    /// The damaged batch that ended the read, if any.
    pub damaged: Option<Location>,
}

impl ReadLog {
    /// Plans to read the written entries in `first..=last`, as far as their batches start within
    /// [`LOG_READ_BYTES`] on disk.
    pub(crate) fn new(
        reader: Reader,
        first: LogIndex,
        last: LogIndex,
        log: &Log,
        tail: &Tail,
    ) -> Self {
        let last = last.min(tail.stale_from().previous());
        let mut batches: Vec<Location> = Vec::new();
        for batch in log.batches_from(first) {
            let is_near = batches.first().is_none_or(|start| {
                start.segment.segment_id() == batch.segment.segment_id()
                    && batch.batch_offset - start.batch_offset < LOG_READ_BYTES
            });
            if !is_near || batch.first_index.max(first) > last {
                break;
            }
            batches.push(batch);
        }
        Self {
            reader,
            first,
            last,
            batches,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// Blocks.
    pub(crate) fn run(self) -> LogRead {
        if let (Some(first), Some(last)) = (self.batches.first(), self.batches.last()) {
            first
                .segment
                .prefetch(first.batch_offset, last.batch_offset);
        }
        let intact = self.batches.iter().take_while(|it| it.is_intact()).count();
        let records = self.batches[..intact].iter().flat_map(Location::entries);
        let wanted = self.first..=self.last;
        LogRead {
            reader: self.reader,
            first: self.first,
            entries: Entries::collect(records.filter(|it| wanted.contains(&it.index))),
            damaged: self.batches.get(intact).cloned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use ticketing_raftlog::fs::MemFs;
    use ticketing_raftlog::limits::BLOCK_BYTES;
    use ticketing_raftlog::raft::Epoch;
    use ticketing_raftlog::{Control, DataDir, EntryKind, OpenOptions, blocking};

    use super::*;
    use crate::replica::storage::tail::Op;

    const BATCHES_PER_READ: u64 = LOG_READ_BYTES as u64 / BLOCK_BYTES as u64;

    /// A log of small batches with two entries each, and its first index. Terms change every 100 batches.
    fn log(disk: &MemFs) -> (Log, LogIndex) {
        let options = OpenOptions {
            fs: disk.fs(),
            segment_bytes: 4 * LOG_READ_BYTES,
            ..OpenOptions::default()
        };
        let opened = DataDir::open_single("/data".as_ref(), &options);
        let mut log = opened.expect("opened").log;
        let first = log.next_index();
        for number in 0..2 * BATCHES_PER_READ {
            let mut batch = log.begin(Vec::new());
            for _ in 0..2 {
                let payload = batch.next_index().0.to_le_bytes();
                let pushed = batch.push(EntryKind::Command, Term(1 + number / 100), &payload);
                pushed.expect("fits");
            }
            let write = log.finish(batch).expect("fits");
            blocking::append(&mut log, write).expect("appended");
        }
        (log, first)
    }

    /// The number of entries in each run that a read returns, and the damaged batch's first index.
    fn read(log: &Log, tail: &Tail, first: LogIndex, count: u64) -> (Vec<u32>, Option<LogIndex>) {
        let last = first.plus(count).previous();
        let read = ReadLog::new(Reader::Shards, first, last, log, tail).run();
        let records = read.entries.iter().flat_map(|it| it.run().records());
        for (record, index) in records.zip(first.0..) {
            assert_eq!(record.index.0, index);
            assert_eq!(record.payload, index.to_le_bytes());
        }
        let counts = read.entries.iter().map(|it| it.count).collect();
        (counts, read.damaged.map(|it| it.first_index))
    }

    #[test]
    fn is_bounded_by_bytes_on_disk_and_plans_without_reading() {
        let disk = MemFs::new();
        let ((log, first), tail) = (log(&disk), Tail::new(0, LogIndex(0)));
        let (operations, read_bytes) = (disk.operations(), disk.read_bytes());
        ReadLog::new(Reader::Shards, first, first.plus(1_000), &log, &tail);
        assert_eq!(disk.operations(), operations);
        let rest = 2 * BATCHES_PER_READ as u32 - 200;
        assert_eq!(read(&log, &tail, first, 1_000), (vec![200, rest], None));
        assert_eq!(disk.read_bytes() - read_bytes, u64::from(LOG_READ_BYTES));
        assert_eq!(read(&log, &tail, first.plus(3), 4), (vec![4], None));
    }

    #[test]
    fn stops_at_damage_and_at_a_pending_truncation() {
        let disk = MemFs::new();
        let ((log, first), mut tail) = (log(&disk), Tail::new(0, LogIndex(0)));
        let batch = log.locate(first.plus(10)).expect("written");
        disk.flip_bit(batch.segment.path(), 8 * u64::from(batch.batch_offset + 99));
        let damaged = Some(first.plus(10));
        assert_eq!(read(&log, &tail, first, 20), (vec![10], damaged));
        let (from, previous_term) = (first.plus(5), Term(1));
        let control = Control::Truncate {
            from,
            previous_term,
        };
        tail.push(Op::Control(control), Epoch(1));
        assert_eq!(read(&log, &tail, first, 20), (vec![5], None));
        assert_eq!(read(&log, &tail, from, 20), (vec![], None));
    }
}
