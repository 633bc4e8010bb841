//! Zero-copy parsing and validation of batches and records. No I/O.

use crate::format::{
    BATCH_HEADER_BYTES, BATCH_MAGIC, BatchHeader, FLAG_CLEAN_STOP, FLAG_MARK, RECORD_HEADER_BYTES,
    RecordHeader, RecordKind, TRAILER_BYTES, batch_crc, padded_batch_bytes, padded_record_bytes,
    read, trailer,
};
use crate::limits::{BLOCK_BYTES, MAX_BATCH_BYTES, MAX_INDEX, MAX_RECORDS_PER_BATCH};
use crate::raft::{Config, ConfigEntry};
use crate::types::{LogIndex, Position, Term};
use crate::wal::batch::{BatchSummary, Control, encode_record};

/// A borrowed view of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordRef<'a> {
    pub kind: RecordKind,
    /// A Raft term, whose meaning depends on the [`RecordKind`].
    pub term: Term,
    /// A log index, whose meaning depends on the [`RecordKind`].
    pub index: LogIndex,
    /// The entry's payload; empty for control records.
    pub payload: &'a [u8],
}

impl<'a> RecordRef<'a> {
    /// Parses the record at the start of `bytes` and returns it with its padded size.
    ///
    /// Returns `None` if the record is truncated or of an unknown kind.
    #[inline]
    #[must_use]
    pub fn read(bytes: &'a [u8]) -> Option<(Self, usize)> {
        let header: RecordHeader = read(bytes)?;
        let size = padded_record_bytes(header.payload_bytes as usize);
        let body = bytes.get(RECORD_HEADER_BYTES..size)?;
        let record = Self {
            kind: RecordKind::from_u8(header.kind)?,
            term: Term(header.term),
            index: LogIndex(header.index),
            payload: &body[..header.payload_bytes as usize],
        };
        Some((record, size))
    }

    /// Parses consecutive records, up to the first that [`RecordRef::read`] rejects.
    pub fn read_all(mut bytes: &'a [u8]) -> impl Iterator<Item = Self> {
        std::iter::from_fn(move || {
            let (record, size) = Self::read(bytes)?;
            bytes = &bytes[size..];
            Some(record)
        })
    }

    /// The record's size on disk, including padding.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        padded_record_bytes(self.payload.len())
    }

    /// Appends the record's on-disk encoding, including padding.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let header = RecordHeader::new(self.kind, self.term, self.index);
        encode_record(header, out, |out| out.extend_from_slice(self.payload));
    }

    /// Decodes the record if it is a configuration entry.
    #[must_use]
    pub fn config(&self) -> Option<ConfigEntry> {
        if self.kind != RecordKind::Config {
            return None;
        }
        let config = Config::decode_members(self.payload).ok()?;
        let index = self.index;
        Some(ConfigEntry { index, config })
    }
}

/// A borrowed view of a complete batch.
#[derive(Debug, Clone, Copy)]
pub struct BatchRef<'a> {
    header: BatchHeader,
    bytes: &'a [u8],
}

impl<'a> BatchRef<'a> {
    /// Parses the batch at the start of `bytes` without verifying its checksum.
    pub(crate) fn trusted(bytes: &'a [u8]) -> Option<Self> {
        let header: BatchHeader = read(bytes)?;
        let bytes = bytes.get(..padded_batch_bytes(header.body_bytes as usize))?;
        (header.magic == BATCH_MAGIC).then_some(Self { header, bytes })
    }

    #[must_use]
    pub fn header(&self) -> &BatchHeader {
        &self.header
    }

    #[must_use]
    pub fn position(&self) -> Position {
        Position::from_u64(self.header.position)
    }

    /// The log's synced position when the batch was written.
    #[must_use]
    pub fn synced(&self) -> Position {
        Position::from_u64(self.header.synced)
    }

    /// The wall-clock write time in Unix milliseconds, if recorded.
    #[must_use]
    pub fn written_unix_ms(&self) -> Option<u64> {
        (self.header.written_unix_ms != 0).then_some(self.header.written_unix_ms)
    }

    /// The batch's size on disk.
    #[must_use]
    pub fn padded_bytes(&self) -> u32 {
        // The cast is safe: a batch is smaller than a segment.
        self.bytes.len() as u32
    }

    /// Whether this is the last batch of a graceful shutdown.
    #[must_use]
    pub fn is_clean_stop(&self) -> bool {
        self.header.flags & FLAG_CLEAN_STOP != 0
    }

    /// The batch's records with their file offsets.
    #[must_use]
    pub fn records(&self) -> Records<'a> {
        let body = BATCH_HEADER_BYTES..BATCH_HEADER_BYTES + self.header.body_bytes as usize;
        Records {
            rest: &self.bytes[body],
            offset: self.position().offset() + BATCH_HEADER_BYTES as u32,
        }
    }

    pub(crate) fn configs(&self) -> impl Iterator<Item = ConfigEntry> + use<'a> {
        self.records().filter_map(|(_, record)| record.config())
    }

    /// Validates the batch's structure and returns its summary. `last_term` is the preceding
    /// entry's term.
    pub(crate) fn summarize(&self, last_term: Term) -> Result<BatchSummary, &'static str> {
        let header = &self.header;
        if header.flags & !(FLAG_MARK | FLAG_CLEAN_STOP) != 0 {
            return Err("batch has unknown flags");
        }
        if (header.records == 0) != (header.flags & FLAG_MARK != 0) {
            return Err(
                "batch's sync mark flag does not match its record count: it must be set exactly on \
             empty batches",
            );
        }
        if header.first_index > MAX_INDEX - u64::from(MAX_RECORDS_PER_BATCH) {
            return Err("batch's first index is out of range");
        }
        let mut summary = BatchSummary {
            position: self.position(),
            bytes: self.padded_bytes(),
            crc: header.crc,
            control: None,
            first_index: LogIndex(header.first_index),
            entries: 0,
            configs: 0,
            first_term: last_term,
            last_term,
        };
        let (mut rest, mut records) = (self.records().rest, 0);
        while !rest.is_empty() {
            let Some((record, size)) = RecordRef::read(rest) else {
                return Err("record is truncated or of an unknown kind");
            };
            add_record(&mut summary, &record, records)?;
            records += 1;
            rest = &rest[size..];
        }
        if records != header.records || summary.entries != header.entries {
            return Err("batch header counts do not match the records");
        }
        Ok(summary)
    }
}

fn add_record(
    summary: &mut BatchSummary,
    record: &RecordRef<'_>,
    ordinal: u32,
) -> Result<(), &'static str> {
    if let Some(control) = Control::from_record(record) {
        if ordinal != 0 || !record.payload.is_empty() {
            return Err("control record is not first in its batch or has a payload");
        }
        if record.index.0 >= MAX_INDEX || control.next_index() != summary.first_index {
            return Err("a control record and its batch disagree on the next index");
        }
        summary.control = Some(control);
        summary.first_term = control.last_term();
        summary.last_term = control.last_term();
        return Ok(());
    }
    if record.index.0 >= MAX_INDEX || record.index != summary.next_index() {
        return Err("entry index is not consecutive");
    }
    if record.term < summary.last_term {
        return Err("entry term is below the previous entry's");
    }
    if record.kind == RecordKind::Config {
        if Config::decode_members(record.payload).is_err() {
            return Err("invalid configuration entry");
        }
        summary.configs += 1;
    }
    if summary.entries == 0 {
        summary.first_term = record.term;
    }
    summary.last_term = record.term;
    summary.entries += 1;
    Ok(())
}

/// Iterator over a batch's records and their offsets in the segment's file.
#[derive(Debug, Clone)]
pub struct Records<'a> {
    rest: &'a [u8],
    offset: u32,
}

impl<'a> Iterator for Records<'a> {
    type Item = (u32, RecordRef<'a>);

    fn next(&mut self) -> Option<Self::Item> {
        // Batches are validated before iteration, so parsing fails only at the end of the body.
        let (record, size) = RecordRef::read(self.rest)?;
        let offset = self.offset;
        self.rest = &self.rest[size..];
        self.offset += size as u32;
        Some((offset, record))
    }
}

/// The classification of a block, independent of its neighbors.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Block<'a> {
    /// A valid batch of this segment starts here.
    Batch(BatchRef<'a>),
    /// An incomplete or corrupt batch starts here. Holds its declared size, if plausible.
    Started(Option<usize>),
    /// No batch of this segment starts here.
    Other,
}

/// Classifies the first block of `bytes`, which extend to the end of the segment.
pub(crate) fn inspect(bytes: &[u8], position: Position, seed: u32) -> Block<'_> {
    let Some(header) = read::<BatchHeader>(bytes) else {
        return Block::Other;
    };
    if header.magic != BATCH_MAGIC || header.position != position.as_u64() {
        return Block::Other;
    }
    let size = padded_batch_bytes(header.body_bytes as usize);
    if size > MAX_BATCH_BYTES || size > bytes.len() {
        return Block::Started(None);
    }
    let batch = &bytes[..size];
    let trailer_matches = read::<u64>(&batch[size - TRAILER_BYTES..]) == Some(trailer(position));
    if batch_crc(seed, batch) != header.crc || !trailer_matches || header.synced > header.position {
        return Block::Started(Some(size));
    }
    Block::Batch(BatchRef {
        header,
        bytes: batch,
    })
}

/// The position stored in the batch header at the start of `bytes`, unvalidated.
pub(crate) fn claimed_position(bytes: &[u8]) -> Position {
    let header = read::<BatchHeader>(bytes);
    Position::from_u64(header.map_or(0, |header| header.position))
}

/// The size declared by the batch header at the start of `bytes`, unvalidated but bounded.
pub(crate) fn claimed_bytes(bytes: &[u8]) -> usize {
    let body_bytes = read::<BatchHeader>(bytes).map_or(0, |header| header.body_bytes);
    padded_batch_bytes(body_bytes as usize).min(MAX_BATCH_BYTES)
}

/// Interprets the end of `block` as a trailer and returns the batch position that it encodes.
pub(crate) fn trailer_of(block: &[u8]) -> Position {
    debug_assert_eq!(block.len(), BLOCK_BYTES);
    let raw = read::<u64>(&block[BLOCK_BYTES - TRAILER_BYTES..]).unwrap_or(0);
    Position::from_u64(!raw)
}

pub(crate) fn is_zero(block: &[u8]) -> bool {
    // Deliberately no early exit: this form vectorizes, and most blocks are all zero anyway.
    block.iter().fold(0, |all, byte| all | byte) == 0
}
