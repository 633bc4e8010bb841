//! Builds and encodes a batch of records. No I/O.

use crate::bug;
use crate::format::{
    BATCH_HEADER_BYTES, BATCH_MAGIC, BatchHeader, PAYLOAD_PREFIX_BYTES, RUN_HEADER_BYTES,
    RecordKind, RunHeader, TRAILER_BYTES, batch_crc, padded_batch_bytes, read, trailer,
};
use crate::limits::{BLOCK_BYTES, MAX_BATCH_BYTES, MAX_RECORDS_PER_BATCH};
use crate::raft::Config;
use crate::types::{BootTime, LogIndex, Position, Term};
use crate::wal::run::{RecordRef, RunRef, encode_payload, payloads};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryKind {
    /// A new leader's first entry; its payload is empty.
    Noop,
    /// A command of the state machine.
    Command,
    /// A cluster configuration, encoded by [`Config::encode`].
    Config,
}

/// A control record, which truncates, resets or skips part of the log. Always first in its batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Control {
    /// Drops the entries from `from` on.
    Truncate {
        /// The index of the first entry to drop. The next appended entry reuses this index.
        from: LogIndex,
        /// The term of the entry before `from`.
        previous_term: Term,
    },
    /// Drops all entries; the log continues after `index`.
    Reset {
        /// The snapshot's last index or, in a new log, the index before the first entry.
        index: LogIndex,
        /// The term of the entry at that index.
        term: Term,
    },
    /// Skips a range of log indexes, which will never have entries.
    Gap {
        next: LogIndex,
        /// The term of the last entry before the gap.
        last_term: Term,
    },
}

impl Control {
    /// The log's next index after this record is applied.
    #[must_use]
    pub fn next_index(self) -> LogIndex {
        match self {
            Self::Truncate { from, .. } => from,
            Self::Reset { index, .. } => index.next(),
            Self::Gap { next, .. } => next,
        }
    }

    /// The log's last term after this record is applied.
    #[must_use]
    pub fn last_term(self) -> Term {
        match self {
            Self::Truncate {
                previous_term: term,
                ..
            }
            | Self::Reset { term, .. }
            | Self::Gap {
                last_term: term, ..
            } => term,
        }
    }

    fn run(self) -> RunRef<'static> {
        let (kind, first) = match self {
            Self::Truncate { from, .. } => (RecordKind::Truncate, from),
            Self::Reset { index, .. } => (RecordKind::Reset, index),
            Self::Gap { next, .. } => (RecordKind::Gap, next),
        };
        RunRef {
            kind,
            term: self.last_term(),
            first,
            payloads: &[0; PAYLOAD_PREFIX_BYTES],
        }
    }

    /// Returns `None` if the record is an entry.
    pub(crate) fn from_record(record: &RecordRef<'_>) -> Option<Self> {
        let (index, term) = (record.index, record.term);
        match record.kind {
            RecordKind::Truncate => Some(Self::Truncate {
                from: index,
                previous_term: term,
            }),
            RecordKind::Reset => Some(Self::Reset { index, term }),
            RecordKind::Gap => Some(Self::Gap {
                next: index,
                last_term: term,
            }),
            RecordKind::Noop | RecordKind::Command | RecordKind::Config => None,
        }
    }
}

/// The most padding that a batch can need, including the space for its trailer.
static ZEROS: [u8; BLOCK_BYTES + TRAILER_BYTES] = [0; _];

/// The batch reached its size or record limit, so the record was not added.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Full;

/// A batch under construction. Created by [`crate::Log::begin`], consumed by
/// [`crate::Log::finish`].
#[derive(Debug)]
pub struct BatchBuilder {
    bytes: Vec<u8>,
    /// The offset of the last run, which further records may join.
    last_run_at: u32,
    control: Option<Control>,
    start_index: LogIndex,
    first_index: LogIndex,
    next_index: LogIndex,
    first_term: Term,
    last_term: Term,
    records: u32,
    entries: u32,
    configs: u32,
    limit_bytes: usize,
}

impl BatchBuilder {
    /// Starts a new batch, reusing `bytes` as its buffer. `limit_bytes` is the maximum batch size,
    /// including padding.
    pub(crate) fn new(
        mut bytes: Vec<u8>,
        next_index: LogIndex,
        last_term: Term,
        control: Option<Control>,
        limit_bytes: usize,
    ) -> Self {
        bytes.clear();
        bytes.resize(BATCH_HEADER_BYTES, 0);
        let mut batch = Self {
            bytes,
            last_run_at: BATCH_HEADER_BYTES as u32,
            control,
            start_index: next_index,
            first_index: next_index,
            next_index,
            first_term: last_term,
            last_term,
            records: 0,
            entries: 0,
            configs: 0,
            limit_bytes: limit_bytes.min(MAX_BATCH_BYTES),
        };
        if let Some(control) = control {
            if !(bug::TruncatesWithoutRecord.injected()
                && matches!(control, Control::Truncate { .. }))
            {
                batch.write(control.run());
                batch.records = 1;
            }
            batch.first_index = control.next_index();
            batch.next_index = batch.first_index;
            batch.first_term = control.last_term();
            batch.last_term = control.last_term();
        }
        batch
    }

    /// Adds an entry and returns its index.
    ///
    /// # Errors
    /// [`Full`] if the entry does not fit; the batch is unchanged.
    ///
    /// # Panics
    /// If the payload exceeds [`crate::limits::MAX_PAYLOAD_BYTES`], a configuration is invalid, or the term is
    /// below the previous entry's.
    pub fn push(&mut self, kind: EntryKind, term: Term, payload: &[u8]) -> Result<LogIndex, Full> {
        let kind = match kind {
            EntryKind::Noop => RecordKind::Noop,
            EntryKind::Command => RecordKind::Command,
            EntryKind::Config => RecordKind::Config,
        };
        assert!(
            kind != RecordKind::Config || Config::decode_members(payload).is_ok(),
            "invalid configuration payload"
        );
        let (first, mut payloads) = (self.next_index, Vec::new());
        encode_payload(&mut payloads, |out| out.extend_from_slice(payload));
        let run = RunRef {
            kind,
            term,
            first,
            payloads: &payloads,
        };
        (self.extend(run, 1).0 == 1).then_some(first).ok_or(Full)
    }

    /// Copies as many of the `count` entries of a valid `run` as fit, and returns their number and size.
    ///
    /// # Panics
    /// If they do not continue the log.
    pub fn extend(&mut self, mut run: RunRef<'_>, mut count: u32) -> (u32, usize) {
        assert_eq!(
            run.first, self.next_index,
            "entries must be appended at their own indexes, with no gap or overlap"
        );
        let header_bytes = self.shared_header(&run).map_or(RUN_HEADER_BYTES, |_| 0);
        let mut bytes = run.payloads.len();
        if !self.fits(count, header_bytes + bytes) {
            (count, bytes) = (0, 0);
            for size in payloads(run.payloads).map(|it| PAYLOAD_PREFIX_BYTES + it.len()) {
                if !self.fits(count + 1, header_bytes + bytes + size) {
                    break;
                }
                (count, bytes) = (count + 1, bytes + size);
            }
        }
        if count > 0 {
            run.payloads = &run.payloads[..bytes];
            self.write(run);
            self.count_entries(count, run.kind, run.term);
        }
        (count, bytes)
    }

    /// The header of the last run, if `run` can share it.
    fn shared_header(&self, run: &RunRef<'_>) -> Option<RunHeader> {
        let last: RunHeader = read(&self.bytes[self.last_run_at as usize..])?;
        ((last.kind, last.term) == (run.kind as u8, run.term.0)).then_some(last)
    }

    // The casts are safe: a batch has at most MAX_BATCH_BYTES.
    fn write(&mut self, run: RunRef<'_>) {
        let mut header = self.shared_header(&run).unwrap_or_else(|| {
            self.last_run_at = self.bytes.len() as u32;
            self.bytes.extend_from_slice(&[0; RUN_HEADER_BYTES]);
            RunHeader {
                payloads_bytes: 0,
                kind: run.kind as u8,
                reserved: [0; 3],
                term: run.term.0,
                first_index: run.first.0,
            }
        });
        header.payloads_bytes += run.payloads.len() as u32;
        self.bytes[self.last_run_at as usize..][..RUN_HEADER_BYTES]
            .copy_from_slice(bytemuck::bytes_of(&header));
        self.bytes.extend_from_slice(run.payloads);
    }

    fn count_entries(&mut self, count: u32, kind: RecordKind, term: Term) {
        assert!(
            term >= self.last_term,
            "term {term} is below the previous term {}",
            self.last_term
        );
        if self.entries == 0 {
            self.first_term = term;
        }
        self.records += count;
        self.entries += count;
        self.configs += u32::from(kind == RecordKind::Config) * count;
        self.last_term = term;
        self.next_index = self.next_index.plus(count.into());
    }

    fn fits(&self, records: u32, bytes: usize) -> bool {
        self.records + records <= MAX_RECORDS_PER_BATCH
            && padded_batch_bytes(self.bytes.len() + bytes - BATCH_HEADER_BYTES) <= self.limit_bytes
    }

    #[must_use]
    pub fn entries(&self) -> u32 {
        self.entries
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.records == 0
    }

    #[must_use]
    pub fn first_index(&self) -> LogIndex {
        self.first_index
    }

    /// The index that the next pushed entry will get.
    #[must_use]
    pub fn next_index(&self) -> LogIndex {
        self.next_index
    }

    /// The batch's size on disk.
    pub(crate) fn padded_bytes(&self) -> usize {
        padded_batch_bytes(self.bytes.len() - BATCH_HEADER_BYTES)
    }

    /// The log's next index before this batch.
    pub(crate) fn start_index(&self) -> LogIndex {
        self.start_index
    }

    /// Sets the batch's write time. Only log inspection uses the wall-clock time.
    pub fn set_time(&mut self, unix_ms: u64, boot: BootTime) {
        let header = BatchHeader {
            written_unix_ms: unix_ms,
            boot_clock_id: boot.clock_id,
            written_boot_ms: boot.ms,
            ..bytemuck::Zeroable::zeroed()
        };
        self.bytes[..BATCH_HEADER_BYTES].copy_from_slice(bytemuck::bytes_of(&header));
    }

    /// Pads the batch and fills in its header, trailer and checksum.
    pub(crate) fn seal(mut self, placement: Placement) -> (Vec<u8>, BatchSummary) {
        let body_bytes = self.bytes.len() - BATCH_HEADER_BYTES;
        let total = padded_batch_bytes(body_bytes);
        // Unlike `resize`, a copy is also fast in the dev profile, in which the simulator runs.
        let padding = &ZEROS[..total - self.bytes.len()];
        self.bytes.extend_from_slice(padding);
        self.bytes[total - TRAILER_BYTES..]
            .copy_from_slice(&trailer(placement.position.as_u64(), placement.salt).to_le_bytes());
        let mut header = BatchHeader {
            magic: BATCH_MAGIC,
            salt: placement.salt,
            crc: 0,
            previous_crc: placement.previous_crc,
            position: placement.position.as_u64(),
            synced: placement.synced.as_u64(),
            first_index: self.first_index.0,
            // The cast is safe: the size is at most MAX_BATCH_BYTES.
            body_bytes: body_bytes as u32,
            records: self.records,
            entries: self.entries,
            flags: placement.flags,
            // The times from `set_time`.
            ..bytemuck::pod_read_unaligned(&self.bytes[..BATCH_HEADER_BYTES])
        };
        self.bytes[..BATCH_HEADER_BYTES].copy_from_slice(bytemuck::bytes_of(&header));
        header.crc = batch_crc(placement.seed, &self.bytes);
        self.bytes[8..12].copy_from_slice(&header.crc.to_le_bytes());
        let summary = BatchSummary {
            position: placement.position,
            bytes: total as u32,
            crc: header.crc,
            control: self.control,
            first_index: self.first_index,
            entries: self.entries,
            configs: self.configs,
            first_term: self.first_term,
            last_term: self.last_term,
        };
        (self.bytes, summary)
    }
}

/// The header fields that depend on the batch's position in the log.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Placement {
    pub position: Position,
    pub previous_crc: u32,
    pub synced: Position,
    pub seed: u32,
    pub salt: u32,
    pub flags: u32,
}

/// The metadata of a batch, as needed by the batch index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchSummary {
    pub position: Position,
    /// The batch's size on disk.
    pub bytes: u32,
    /// The batch's checksum, which the next batch stores as `previous_crc`.
    pub crc: u32,
    /// The control record that precedes the entries, if any.
    pub control: Option<Control>,
    /// The first entry's index, or the log's next index if there are no entries.
    pub first_index: LogIndex,
    pub entries: u32,
    pub configs: u32,
    /// The first entry's term, or the log's last term if there are no entries.
    pub first_term: Term,
    /// The last entry's term, or the log's last term if there are no entries.
    pub last_term: Term,
}

impl BatchSummary {
    /// The position just past the batch.
    #[must_use]
    pub fn end(&self) -> Position {
        Position::new(
            self.position.segment_id(),
            self.position.offset() + self.bytes,
        )
    }

    /// The index after the batch's last entry.
    #[must_use]
    pub fn next_index(&self) -> LogIndex {
        self.first_index.plus(u64::from(self.entries))
    }
}
