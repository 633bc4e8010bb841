//! Determines the log's valid prefix from the bytes of its segments. No I/O.
//!
//! Segments are scanned one at a time, oldest first, so only one needs to be in memory.

use crate::bug;
use crate::format::{crc_seed, is_end_marker, retains_end_marker};
use crate::limits::{BLOCK_BYTES, SEGMENT_HEADER_BYTES};
use crate::raft::ConfigEntry;
use crate::snapshot::SnapshotMeta;
use crate::types::{ClusterId, Position, SegmentId, Term};
use crate::wal::batch::{BatchSummary, Control};
use crate::wal::index::BatchIndex;
use crate::wal::parse::{BatchRef, Block, claimed_position, inspect, is_zero, trailer_of};

/// A segment's bytes, header block included.
#[derive(Debug, Clone, Copy)]
pub struct SegmentBytes<'a> {
    pub segment_id: SegmentId,
    /// If this file was reused from an older segment, that segment's id; 0 for a new file.
    pub recycled_from: SegmentId,
    /// See [`crate::format::SegmentHeader::salt`].
    pub salt: u32,
    /// The whole file.
    pub bytes: &'a [u8],
}

/// The valid prefix of one segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Kept {
    pub segment_id: SegmentId,
    /// The end offset of the last valid batch.
    pub end: u32,
}

/// The condition of a scanned log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The log is intact.
    Clean,
    /// The data after the last valid batch is incomplete, and nothing proves that it was synced.
    /// A crash interrupted its write, or it was acknowledged and then damaged.
    TornTail {
        /// The position of the first invalid data.
        at: Position,
        /// A description of the invalid data.
        reason: &'static str,
    },
    /// Data that may have been acknowledged is corrupt.
    Corrupt {
        /// The position of the first invalid data.
        at: Position,
        /// A description of the invalid data.
        reason: &'static str,
    },
}

/// An incremental scan over a log's segments.
#[derive(Debug)]
pub struct Scan {
    cluster_id: ClusterId,
    // The snapshot's metadata. A log that ends before this point has lost entries.
    covered: Option<SnapshotMeta>,
    // The term of the log's entry at the snapshot index.
    covered_term: Option<Term>,
    index: BatchIndex,
    configs: Vec<ConfigEntry>,
    kept: Vec<Kept>,
    last_segment_id: Option<SegmentId>,
    end: Position,
    last_crc: Option<u32>,
    mark: Position,
    clean_stop: bool,
    damage: Option<Damage>,
    // The first place after the last valid batch where batches may have vanished without a trace.
    erased: Option<(Position, &'static str)>,
    // Whether an end marker is gone from a place where the next batch could have been written.
    is_marker_gone: bool,
    broken: Option<(Position, &'static str)>,
    batches: u64,
}

/// Invalid data found after the last valid batch.
#[derive(Debug, Clone, Copy)]
struct Damage {
    at: Position,
    reason: &'static str,
    /// Set if a single interrupted write cannot explain the damage.
    beyond_one_batch: Option<&'static str>,
}

impl Scan {
    /// Starts a scan of a log without a snapshot.
    #[must_use]
    pub fn new(cluster_id: ClusterId) -> Self {
        Self {
            cluster_id,
            covered: None,
            covered_term: None,
            index: BatchIndex::default(),
            configs: Vec::new(),
            kept: Vec::new(),
            last_segment_id: None,
            end: Position::ZERO,
            last_crc: None,
            mark: Position::ZERO,
            clean_stop: false,
            damage: None,
            erased: None,
            is_marker_gone: false,
            broken: None,
            batches: 0,
        }
    }

    /// Starts a scan of a log that may be compacted up to `snapshot`.
    #[must_use]
    pub fn after_snapshot(cluster_id: ClusterId, snapshot: SnapshotMeta) -> Self {
        Self {
            covered: Some(snapshot),
            index: BatchIndex::after_snapshot(snapshot.index, snapshot.term),
            mark: snapshot.position,
            ..Self::new(cluster_id)
        }
    }

    /// Scans the next segment, calling `visit` for each valid batch.
    ///
    /// # Panics
    /// If segment ids do not ascend or the size is not a multiple of the block size.
    pub fn segment(&mut self, segment: &SegmentBytes<'_>, mut visit: impl FnMut(&BatchRef<'_>)) {
        assert!(
            self.kept
                .last()
                .is_none_or(|kept| kept.segment_id < segment.segment_id)
        );
        assert!(segment.bytes.len().is_multiple_of(BLOCK_BYTES));
        let mut at = SEGMENT_HEADER_BYTES;
        let previous_id = self.last_segment_id.replace(segment.segment_id);
        if previous_id.is_some_and(|id| id.0 + 1 != segment.segment_id.0) {
            self.erased
                .get_or_insert((self.end, "a later segment file is missing"));
            self.is_marker_gone = true;
        }
        while self.damage.is_none() && self.broken.is_none() && at < segment.bytes.len() {
            let position = Position::new(segment.segment_id, at as u32);
            let Block::Batch(batch) = self.inspect(&segment.bytes[at..], position, segment.salt)
            else {
                break;
            };
            if self
                .last_crc
                .is_some_and(|crc| crc != batch.header().previous_crc)
            {
                break;
            }
            if !self.apply(&batch) {
                return;
            }
            visit(&batch);
            at += batch.padded_bytes() as usize;
        }
        let (rest, position) = (
            &segment.bytes[at..],
            Position::new(segment.segment_id, at as u32),
        );
        if !rest.is_empty() && !is_end_marker(rest, position, segment.salt) {
            self.erased
                .get_or_insert((position, "the end marker is missing"));
            self.is_marker_gone |= !retains_end_marker(rest, position, segment.salt);
        }
        self.scan_tail(segment, at);
    }

    /// The verdict on the segments scanned so far.
    ///
    /// `same_boot` means that the machine has not rebooted since the last recovery, so no completed
    /// write can have been lost.
    #[must_use]
    pub fn verdict(&self, same_boot: bool) -> Verdict {
        self.classify(same_boot, self.ends_before_snapshot())
    }

    /// Like [`Scan::verdict`], given whether the state file records a graceful shutdown. The whole log
    /// was synced before that, so it must still end with the shutdown's mark.
    pub(super) fn verdict_after(&self, clean_stop: bool, same_boot: bool) -> Verdict {
        // Recovery itself may have replaced a superseded log since.
        let is_new =
            self.batches == 1 && self.covered.is_some_and(|it| it.position == Position::ZERO);
        match self.verdict(same_boot) {
            Verdict::Clean | Verdict::TornTail { .. }
                if clean_stop && !self.clean_stop && !is_new =>
            {
                Verdict::Corrupt {
                    at: self.end,
                    reason: "the node shut down gracefully, but the end of its log is damaged or missing",
                }
            }
            verdict => verdict,
        }
    }

    /// Whether a torn tail may be a write that completed, and so was acknowledged. Every write begins by
    /// replacing an end marker, and none follows a graceful shutdown, which `clean_stop` reports.
    pub(crate) fn may_have_lost_write(&self, clean_stop: bool) -> bool {
        self.is_marker_gone && !clean_stop
    }

    /// Whether this log is valid but obsolete, because it lacks the last entry of a snapshot
    /// received from the leader. A crash between installing the snapshot and resetting the log
    /// causes this. A snapshot from the leader is recognized by its log position of zero.
    #[must_use]
    pub fn is_superseded(&self, same_boot: bool) -> bool {
        let overtaken = self.covered.is_some_and(|covered| {
            covered.position == Position::ZERO
                && self.index.base() < covered.index
                && self.covered_term != Some(covered.term)
        });
        overtaken && !matches!(self.classify(same_boot, None), Verdict::Corrupt { .. })
    }

    pub(super) fn classify(
        &self,
        same_boot: bool,
        ends_before_snapshot: Option<Verdict>,
    ) -> Verdict {
        if let Some((at, reason)) = self.broken {
            return Verdict::Corrupt { at, reason };
        }
        let Some(damage) = self.damage else {
            if self.batches == 0 {
                return Verdict::Corrupt {
                    at: self.end,
                    reason: "the log's first batch is missing",
                };
            }
            let erased = self.erased.filter(|_| !bug::IgnoresEndMarker.injected());
            let erased = erased.map(|(at, reason)| Verdict::TornTail { at, reason });
            return ends_before_snapshot.or(erased).unwrap_or(Verdict::Clean);
        };
        let at = damage.at;
        if self.batches == 0 {
            return Verdict::Corrupt {
                at,
                reason: "the log's first batch is corrupt",
            };
        }
        if self.end < self.mark {
            return Verdict::Corrupt {
                at,
                reason: "corruption in data that was already synced",
            };
        }
        match damage.beyond_one_batch {
            Some(reason) if same_boot && !bug::TrimsBelowMark.injected() => {
                Verdict::Corrupt { at, reason }
            }
            _ => ends_before_snapshot.unwrap_or(Verdict::TornTail {
                at,
                reason: damage.reason,
            }),
        }
    }

    /// Reports corruption if the log ends before the point at which the snapshot was taken.
    fn ends_before_snapshot(&self) -> Option<Verdict> {
        let covered = self.covered?;
        (self.end < covered.position || self.index.next_index() <= covered.index).then_some(
            Verdict::Corrupt {
                at: self.end,
                reason: "the log ends before its snapshot",
            },
        )
    }

    /// The lookup table from log indexes to valid batches.
    #[must_use]
    pub fn index(&self) -> &BatchIndex {
        &self.index
    }

    /// The membership entries that have not been truncated, in log order.
    #[must_use]
    pub fn configs(&self) -> &[ConfigEntry] {
        &self.configs
    }

    #[must_use]
    pub fn into_index(self) -> BatchIndex {
        self.index
    }

    /// Lists the segments that contain valid batches, and where the valid data ends in each.
    #[must_use]
    pub fn kept(&self) -> &[Kept] {
        &self.kept
    }

    /// The end position of the last valid batch.
    #[must_use]
    pub fn end(&self) -> Position {
        self.end
    }

    /// The last valid batch's checksum, or 0 if there is none.
    #[must_use]
    pub fn last_crc(&self) -> u32 {
        self.last_crc.unwrap_or(0)
    }

    /// How far the log is known to have been synced, according to batch headers and the snapshot.
    #[must_use]
    pub fn mark(&self) -> Position {
        self.mark
    }

    #[must_use]
    pub fn batches(&self) -> u64 {
        self.batches
    }

    /// Whether the last valid batch marks a graceful shutdown.
    #[must_use]
    pub fn ends_in_clean_stop(&self) -> bool {
        self.clean_stop
    }

    /// Applies a batch that continues the checksum chain. Returns `false` if its content is
    /// invalid.
    fn apply(&mut self, batch: &BatchRef<'_>) -> bool {
        let applied = batch
            .summarize(self.index.min_next_term())
            .and_then(|summary| self.index.apply(&summary).map(|()| summary));
        match applied {
            Ok(summary) => {
                self.track_configs(&summary, batch);
                self.track_snapshot_term(&summary, batch);
                self.end = summary.end();
                (self.erased, self.is_marker_gone) = (None, false);
                self.last_crc = Some(summary.crc);
                self.mark = self.mark.max(batch.synced());
                self.clean_stop = batch.is_clean_stop();
                self.batches += 1;
                let kept = Kept {
                    segment_id: self.end.segment_id(),
                    end: self.end.offset(),
                };
                match self.kept.last_mut() {
                    Some(last) if last.segment_id == kept.segment_id => *last = kept,
                    _ => self.kept.push(kept),
                }
                true
            }
            // The batch is invalid despite a correct checksum, so this is corruption, not a torn
            // write.
            Err(reason) => {
                self.broken = Some((batch.position(), reason));
                false
            }
        }
    }

    fn track_configs(&mut self, summary: &BatchSummary, batch: &BatchRef<'_>) {
        match summary.control {
            Some(Control::Reset { .. }) => self.configs.clear(),
            Some(Control::Truncate { from, .. }) => {
                self.configs.retain(|entry| entry.index < from);
            }
            Some(Control::Gap { .. }) | None => {}
        }
        if summary.configs > 0 {
            self.configs.extend(batch.configs());
        }
    }

    /// Tracks the term of the entry at the snapshot index.
    fn track_snapshot_term(&mut self, summary: &BatchSummary, batch: &BatchRef<'_>) {
        let Some(covered) = self.covered.map(|covered| covered.index) else {
            return;
        };
        match summary.control {
            Some(Control::Reset { .. }) => self.covered_term = None,
            Some(Control::Truncate { from, .. }) if from <= covered => self.covered_term = None,
            Some(Control::Truncate { .. } | Control::Gap { .. }) | None => {}
        }
        if (summary.first_index..summary.next_index()).contains(&covered) {
            let mut entries = batch.records().filter(|record| record.kind.is_entry());
            let entry = entries.find(|record| record.index == covered);
            self.covered_term = entry.map(|record| record.term);
        }
    }

    /// Searches the rest of a segment for batch fragments.
    fn scan_tail(&mut self, segment: &SegmentBytes<'_>, from: usize) {
        let zero_filled = segment.recycled_from == SegmentId(0);
        let earlier_damage = self.damage.is_some();
        // If a batch write starting at `from` was interrupted, its bytes end at or before `reach`.
        let mut reach = from + BLOCK_BYTES;
        let mut at = from;
        while at < segment.bytes.len() {
            let block = &segment.bytes[at..at + BLOCK_BYTES];
            if is_zero(block) {
                at += BLOCK_BYTES;
                continue;
            }
            let position = Position::new(segment.segment_id, at as u32);
            match self.inspect(&segment.bytes[at..], position, segment.salt) {
                Block::Batch(batch) => {
                    if !bug::TrimsBelowMark.injected() {
                        self.mark = self.mark.max(batch.synced());
                    }
                    self.record_damage(
                        position,
                        "found an intact batch that does not continue the log from the last valid \
                     batch",
                    );
                    self.rule_out_torn_write("intact batches follow the end of the valid log");
                    at += batch.padded_bytes() as usize;
                    continue;
                }
                Block::Started(size) => {
                    self.record_damage(position, "an incomplete batch");
                    if at != from || earlier_damage {
                        self.rule_out_torn_write("more than one batch is corrupt");
                    }
                    match size {
                        None => self.rule_out_torn_write("invalid batch length"),
                        // The file began as zeros and the batch's last byte is nonzero, so the
                        // write completed. The damage is therefore corruption.
                        Some(size) if zero_filled && segment.bytes[at + size - 1] != 0 => {
                            self.rule_out_torn_write(COMPLETE_BUT_CORRUPT);
                        }
                        Some(size) if at == from => reach = from + size,
                        Some(_) => {}
                    }
                }
                Block::End if at == from => {}
                Block::End => {
                    let start = Position::new(segment.segment_id, from as u32);
                    self.record_damage(start, "a batch before the end marker is missing");
                    self.rule_out_torn_write(COMPLETE_BUT_CORRUPT);
                }
                Block::Other if zero_filled => {
                    self.record_damage(position, "stray bytes outside any batch");
                    if at >= reach || earlier_damage {
                        self.rule_out_torn_write("stray bytes after the end of the log");
                    }
                }
                // Not damage: a reused segment file still contains bytes from its previous use.
                Block::Other => {}
            }
            let batch_start = trailer_of(block, segment.salt);
            let start_offset = batch_start.offset() as usize;
            if batch_start.segment_id() == segment.segment_id
                && start_offset.is_multiple_of(BLOCK_BYTES)
                && (from..=at).contains(&start_offset)
            {
                self.record_damage(position, "the trailer of an incomplete batch");
                self.rule_out_torn_write(COMPLETE_BUT_CORRUPT);
            }
            at += BLOCK_BYTES;
        }
    }

    fn inspect<'a>(&self, bytes: &'a [u8], mut position: Position, salt: u32) -> Block<'a> {
        if bug::AcceptsStaleBytes.injected() {
            position = claimed_position(bytes);
        }
        let seed = crc_seed(self.cluster_id, position.segment_id());
        inspect(bytes, position, seed, salt)
    }

    fn record_damage(&mut self, at: Position, reason: &'static str) {
        if self.damage.is_none() {
            self.damage = Some(Damage {
                at,
                reason,
                beyond_one_batch: None,
            });
        }
    }

    fn rule_out_torn_write(&mut self, reason: &'static str) {
        if let Some(damage) = &mut self.damage {
            damage.beyond_one_batch.get_or_insert(reason);
        }
    }
}

const COMPLETE_BUT_CORRUPT: &str = "a completely written batch is corrupt";
