//! Rebuilds a [`MemLog`] from a simulated disk with the production recovery scan.

use std::collections::VecDeque;

use ticketing_raftlog::limits::{MIN_SEGMENT_BYTES, SEGMENT_HEADER_BYTES};
use ticketing_raftlog::raft::{AppendKind, ConfigEntry, EntryId, Extent, ExtentKind};
use ticketing_raftlog::{
    LogIndex, Planner, PlannerStart, RecordKind, Scan, SegmentBytes, SegmentId, SegmentInfo,
    SnapshotMeta, Verdict,
};

use super::{CLUSTER, MemLog};
use crate::node::journal::{Entry, Payload};
use crate::world::disk::Disk;

/// Bugs that can be injected into recovery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecoveryBugs {
    /// Injected bug: recovery mistakes any corruption for an unfinished write and truncates the
    /// log.
    pub trims_below_mark: bool,
    /// Injected bug: recovery accepts old batches left over in a recycled segment file.
    #[cfg(feature = "bugs")]
    pub accepts_stale_bytes: bool,
}

#[derive(Debug)]
pub struct Recovered {
    pub log: MemLog,
    /// A summary of the recovered entries, grouped by term, from which the Raft core starts.
    pub extents: Vec<Extent>,
    pub configs: Vec<ConfigEntry>,
    /// Whether recovery discarded a partially written end of the log.
    pub trimmed: bool,
}

struct ScannedLog {
    scan: Scan,
    entries: VecDeque<(LogIndex, Entry)>,
    /// The highest index written to each segment.
    max_indexes: VecDeque<(SegmentId, LogIndex)>,
}

impl ScannedLog {
    fn of(disk: &Disk, snapshot: Option<SnapshotMeta>, bugs: RecoveryBugs) -> Self {
        #[cfg(not(feature = "bugs"))]
        let _ = bugs;
        let mut scan = match snapshot {
            Some(covered) => Scan::after_snapshot(CLUSTER, covered),
            None => Scan::new(CLUSTER),
        };
        let mut entries: VecDeque<(LogIndex, Entry)> = VecDeque::new();
        let mut max_indexes = VecDeque::new();
        for file in disk.segments() {
            let mut max_index = LogIndex(0);
            let segment = SegmentBytes {
                segment_id: file.segment_id,
                recycled_from: file.recycled_from,
                bytes: &file.bytes,
            };
            #[cfg(feature = "bugs")]
            scan.ignore_segment_id(bugs.accepts_stale_bytes);
            scan.segment(&segment, |batch| {
                for (_, record) in batch.records() {
                    let kind = match record.kind {
                        RecordKind::Truncate => {
                            while entries
                                .back()
                                .is_some_and(|(index, _)| *index >= record.index)
                            {
                                entries.pop_back();
                            }
                            continue;
                        }
                        RecordKind::Reset => {
                            entries.clear();
                            continue;
                        }
                        RecordKind::Gap => continue,
                        RecordKind::Noop => AppendKind::Noop,
                        RecordKind::Command => AppendKind::Commands,
                        RecordKind::Config => match record.config() {
                            Some(entry) => AppendKind::Config(entry.config),
                            None => unreachable!(
                                "the scan should have validated this configuration record"
                            ),
                        },
                    };
                    let payload = match kind {
                        AppendKind::Commands => Payload::from(record.payload),
                        AppendKind::Noop | AppendKind::Config(_) => Payload::from(&b""[..]),
                    };
                    max_index = max_index.max(record.index);
                    let term = record.term;
                    let entry = Entry {
                        term,
                        kind,
                        payload,
                    };
                    entries.push_back((record.index, entry));
                }
            });
            max_indexes.push_back((file.segment_id, max_index));
        }
        Self {
            scan,
            entries,
            max_indexes,
        }
    }
}

impl MemLog {
    /// Recovers the log as the server does at startup. Fails if acknowledged data is corrupt.
    pub fn recover(
        disk: &mut Disk,
        snapshot: Option<SnapshotMeta>,
        same_boot: bool,
        bugs: RecoveryBugs,
    ) -> Result<Recovered, Verdict> {
        let mut read = ScannedLog::of(disk, snapshot, bugs);
        if let Some(covered) = snapshot
            && read.scan.is_superseded(same_boot)
        {
            let last = EntryId {
                term: covered.term,
                index: covered.index,
            };
            let mut log = Self::create(disk, last);
            while let Some(write) = log.take_write() {
                disk.write(write.segment_id, write.offset, &write.bytes);
            }
            let sync = disk.begin_sync();
            disk.end_sync(&sync);
            read = ScannedLog::of(disk, snapshot, bugs);
        }
        let ScannedLog {
            scan,
            entries,
            mut max_indexes,
        } = read;
        let verdict = scan.verdict(same_boot);
        let trimmed = match verdict {
            Verdict::Clean => false,
            Verdict::TornTail { .. } => true,
            Verdict::Corrupt { .. } if bugs.trims_below_mark && scan.batches() > 0 => true,
            Verdict::Corrupt { .. } => return Err(verdict),
        };
        let (end, mark) = (scan.end(), scan.mark());
        max_indexes.retain(|(number, _)| *number <= end.segment_id());
        let next_id = SegmentId(end.segment_id().0 + 1);
        let is_spare = !trimmed && disk.segments().iter().any(|f| f.segment_id == next_id);
        disk.drop_above(if is_spare { next_id } else { end.segment_id() });
        if trimmed {
            let zeroes = vec![0; MIN_SEGMENT_BYTES as usize - end.offset() as usize];
            disk.write(end.segment_id(), end.offset(), &zeroes);
        }
        // Data after the last recorded sync position may not be durable, so rewrite and sync it.
        for kept in scan.kept() {
            let from = SEGMENT_HEADER_BYTES.max(if kept.segment_id == mark.segment_id() {
                mark.offset() as usize
            } else {
                0
            });
            if kept.segment_id >= mark.segment_id() && from < kept.end as usize {
                let file = disk
                    .segments()
                    .iter()
                    .find(|f| f.segment_id == kept.segment_id);
                let copy = file.map(|file| file.bytes[from..kept.end as usize].to_vec());
                disk.write(kept.segment_id, from as u32, &copy.unwrap_or_default());
            }
        }
        let sync = disk.begin_sync();
        disk.end_sync(&sync);

        let active = SegmentInfo {
            segment_id: end.segment_id(),
            segment_bytes: MIN_SEGMENT_BYTES,
        };
        let planner = Planner::new(PlannerStart {
            cluster_id: CLUSTER,
            active,
            offset: end.offset(),
            previous_crc: scan.last_crc(),
            next_index: scan.index().next_index(),
            last_term: scan.index().last_term(),
            carried: mark.min(end),
            ceiling: None,
        });
        let base = EntryId {
            term: scan.index().base_term(),
            index: scan.index().base(),
        };
        let mut log = Self {
            planner,
            active,
            base,
            entries: entries.into_iter().map(|(_, entry)| entry).collect(),
            writes: VecDeque::new(),
            max_indexes,
            retired: VecDeque::new(),
            spare: is_spare.then_some(SegmentInfo {
                segment_id: next_id,
                segment_bytes: MIN_SEGMENT_BYTES,
            }),
            pending: VecDeque::new(),
            blocked: None,
            compacted: LogIndex(0),
            forgets_truncations: false,
            newest: None,
        };
        if let Some(covered) = snapshot
            && covered.index > base.index
        {
            // Drop the entries that the snapshot covers. Raft needs the term that precedes the
            // log's first entry, and only the snapshot records such a term.
            log.forget(EntryId {
                term: covered.term,
                index: covered.index,
            });
        }
        let (extents, configs) = log.extents();
        Ok(Recovered {
            log,
            extents,
            configs,
            trimmed,
        })
    }

    fn forget(&mut self, last: EntryId) {
        while self.base.index < last.index && !self.entries.is_empty() {
            self.entries.pop_front();
            self.base.index = self.base.index.next();
        }
        self.base = last;
        self.compacted = self.compacted.max(last.index);
    }

    fn extents(&self) -> (Vec<Extent>, Vec<ConfigEntry>) {
        let (mut extents, mut configs): (Vec<Extent>, Vec<ConfigEntry>) = (Vec::new(), Vec::new());
        for (at, entry) in self.entries.iter().enumerate() {
            let index = self.base.index.plus(at as u64 + 1);
            let kind = match entry.kind {
                AppendKind::Noop => ExtentKind::Noop,
                AppendKind::Commands => ExtentKind::Commands,
                AppendKind::Config(config) => {
                    configs.push(ConfigEntry { index, config });
                    ExtentKind::Config
                }
            };
            extents.push(Extent {
                last_index: index,
                term: entry.term,
                bytes: entry.payload.len() as u64,
                kind,
            });
        }
        (extents, configs)
    }
}
