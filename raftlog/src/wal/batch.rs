//! Builds and encodes a batch of records. No I/O.

use crate::bug;
use crate::format::{
    BATCH_HEADER_BYTES, BATCH_MAGIC, BatchHeader, RECORD_HEADER_BYTES, RecordHeader, RecordKind,
    TRAILER_BYTES, batch_crc, padded_batch_bytes, padded_record_bytes, read, trailer,
};
use crate::limits::{BLOCK_BYTES, MAX_BATCH_BYTES, MAX_PAYLOAD_BYTES, MAX_RECORDS_PER_BATCH};
use crate::raft::Config;
use crate::types::{BootTime, LogIndex, Position, Term};
use crate::wal::parse::RecordRef;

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

    fn header(self) -> RecordHeader {
        let (kind, index) = match self {
            Self::Truncate { from, .. } => (RecordKind::Truncate, from),
            Self::Reset { index, .. } => (RecordKind::Reset, index),
            Self::Gap { next, .. } => (RecordKind::Gap, next),
        };
        RecordHeader::new(kind, self.last_term(), index)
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
                batch
                    .bytes
                    .extend_from_slice(bytemuck::bytes_of(&control.header()));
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
    /// If the payload exceeds [`MAX_PAYLOAD_BYTES`], a configuration is invalid, or the term is
    /// below the previous entry's.
    pub fn push(&mut self, kind: EntryKind, term: Term, payload: &[u8]) -> Result<LogIndex, Full> {
        assert!(
            payload.len() <= MAX_PAYLOAD_BYTES,
            "payload of {} bytes exceeds the limit",
            payload.len()
        );
        let kind = match kind {
            EntryKind::Noop => RecordKind::Noop,
            EntryKind::Command => RecordKind::Command,
            EntryKind::Config => RecordKind::Config,
        };
        assert!(
            kind != RecordKind::Config || Config::decode_members(payload).is_ok(),
            "invalid configuration payload"
        );
        if !self.has_capacity_for(1, payload.len()) {
            return Err(Full);
        }
        let header = RecordHeader::new(kind, term, self.next_index);
        encode_record(header, &mut self.bytes, |out| {
            out.extend_from_slice(payload)
        });
        self.count_entries(1, kind, term);
        Ok(self.next_index.previous())
    }

    /// Copies as many of `count` encoded `records` as fit, and returns their number and size. They must be
    /// valid, consecutive entries of one term and kind.
    ///
    /// # Panics
    /// If they do not continue the log.
    pub fn extend(&mut self, records: &[u8], mut count: u32) -> (u32, usize) {
        let Some((first, _)) = RecordRef::read(records) else {
            return (0, 0);
        };
        assert_eq!(
            first.index, self.next_index,
            "entries must be appended at their own indexes, with no gap or overlap"
        );
        let mut bytes = records.len();
        if !self.fits(count, bytes) {
            (count, bytes) = (0, 0);
            while let Some((_, size)) = RecordRef::read(&records[bytes..])
                && self.fits(count + 1, bytes + size)
            {
                (count, bytes) = (count + 1, bytes + size);
            }
        }
        if count > 0 {
            self.bytes.extend_from_slice(&records[..bytes]);
            self.count_entries(count, first.kind, first.term);
        }
        (count, bytes)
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

    /// Whether `entries` more entries of up to `payload_bytes` each would fit.
    #[must_use]
    pub fn has_capacity_for(&self, entries: u32, payload_bytes: usize) -> bool {
        self.fits(
            entries,
            entries as usize * padded_record_bytes(payload_bytes),
        )
    }

    fn fits(&self, records: u32, bytes: usize) -> bool {
        self.records + records <= MAX_RECORDS_PER_BATCH
            && padded_batch_bytes(self.bytes.len() + bytes - BATCH_HEADER_BYTES) <= self.limit_bytes
    }

    /// The current size of the header and records, without the final padding.
    #[must_use]
    pub fn byte_len(&self) -> usize {
        self.bytes.len()
    }

    /// The records added so far, in their on-disk encoding.
    #[must_use]
    pub fn record_bytes(&self) -> &[u8] {
        &self.bytes[BATCH_HEADER_BYTES..]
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
            .copy_from_slice(&trailer(placement.position).to_le_bytes());
        let mut header = BatchHeader {
            magic: BATCH_MAGIC,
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

impl RecordHeader {
    /// The header of a record without a payload.
    pub(crate) fn new(kind: RecordKind, term: Term, index: LogIndex) -> Self {
        Self {
            payload_bytes: 0,
            kind: kind as u8,
            reserved: [0; 3],
            term: term.0,
            index: index.0,
        }
    }
}

/// Appends a record whose payload `write` appends.
#[inline]
pub(crate) fn encode_record(
    header: RecordHeader,
    out: &mut Vec<u8>,
    write: impl FnOnce(&mut Vec<u8>),
) {
    let start = out.len();
    out.extend_from_slice(bytemuck::bytes_of(&header));
    write(out);
    let payload_bytes = out.len() - start - RECORD_HEADER_BYTES;
    // The cast is safe: payloads are far smaller than 4 GiB.
    out[start..start + 4].copy_from_slice(&(payload_bytes as u32).to_le_bytes());
    out.resize(start + padded_record_bytes(payload_bytes), 0);
}

/// Appends a command record whose payload `write` appends. [`stamp`] later gives it a term and index.
pub fn encode_command(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    let header = RecordHeader::new(RecordKind::Command, Term(0), LogIndex(0));
    encode_record(header, out, write);
}

/// Sets the term of encoded `records`, and numbers them from `first`.
pub fn stamp(mut records: &mut [u8], term: Term, first: LogIndex) {
    let mut index = first.0;
    while let Some(mut header) = read::<RecordHeader>(records) {
        (header.term, header.index, index) = (term.0, index, index + 1);
        records[..RECORD_HEADER_BYTES].copy_from_slice(bytemuck::bytes_of(&header));
        records = &mut records[padded_record_bytes(header.payload_bytes as usize)..];
    }
}
