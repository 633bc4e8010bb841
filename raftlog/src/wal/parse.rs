//! Zero-copy parsing and validation of batches. No I/O.

use crate::format::{
    BATCH_HEADER_BYTES, BATCH_MAGIC, BatchHeader, FLAG_CLEAN_STOP, FLAG_MARK, RecordKind,
    TRAILER_BYTES, batch_crc, is_end_marker, padded_batch_bytes, read, trailer,
};
use crate::limits::{BLOCK_BYTES, MAX_BATCH_BYTES, MAX_INDEX, MAX_RECORDS_PER_BATCH};
use crate::raft::{Config, ConfigEntry};
use crate::types::{LogIndex, Position, Term};
use crate::wal::batch::{BatchSummary, Control};
use crate::wal::run::{RecordRef, RunRef};

/// A borrowed view of a complete batch.
#[derive(Debug, Clone, Copy)]
pub struct BatchRef<'a> {
    header: BatchHeader,
    bytes: &'a [u8],
}

impl<'a> BatchRef<'a> {
    /// Parses the batch at the start of `bytes` without verifying its checksum.
    pub fn trusted(bytes: &'a [u8]) -> Option<Self> {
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

    /// The write time on the boot clock.
    #[must_use]
    pub fn written(&self) -> crate::BootTime {
        crate::BootTime {
            clock_id: self.header.boot_clock_id,
            ms: self.header.written_boot_ms,
        }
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

    /// The batch's records, in order.
    pub fn records(&self) -> impl Iterator<Item = RecordRef<'a>> + use<'a> {
        // Batches are validated before iteration, so parsing fails only at the end of the body.
        let mut rest = self.body();
        std::iter::from_fn(move || RunRef::take(&mut rest)).flat_map(RunRef::records)
    }

    fn body(&self) -> &'a [u8] {
        &self.bytes[BATCH_HEADER_BYTES..][..self.header.body_bytes as usize]
    }

    pub(crate) fn configs(&self) -> impl Iterator<Item = ConfigEntry> + use<'a> {
        self.records().filter_map(|record| record.config())
    }

    /// Validates the batch's structure and returns its summary. `last_term` is the preceding
    /// entry's term.
    pub fn summarize(&self, last_term: Term) -> Result<BatchSummary, &'static str> {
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
        let (mut rest, mut records) = (self.body(), 0);
        while !rest.is_empty() {
            let run = RunRef::take(&mut rest).ok_or("run is truncated or of an unknown kind")?;
            if run.checked_len().is_none_or(|count| count == 0) {
                return Err("run is empty, or has a truncated or overlong record");
            }
            for record in run.records() {
                add_record(&mut summary, &record, records)?;
                records += 1;
            }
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

/// The classification of a block, independent of its neighbors.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Block<'a> {
    /// A valid batch of this segment starts here.
    Batch(BatchRef<'a>),
    /// An incomplete or corrupt batch starts here. Holds its declared size, if plausible.
    Started(Option<usize>),
    /// This segment's end marker.
    End,
    /// No batch of this segment starts here.
    Other,
}

/// Classifies the first block of `bytes`, which extend to the end of the segment.
pub(crate) fn inspect(bytes: &[u8], position: Position, seed: u32, salt: u32) -> Block<'_> {
    if is_end_marker(bytes, position, salt) {
        return Block::End;
    }
    let Some(header) = read::<BatchHeader>(bytes) else {
        return Block::Other;
    };
    if (header.magic, header.salt, header.position) != (BATCH_MAGIC, salt, position.as_u64()) {
        return Block::Other;
    }
    let size = padded_batch_bytes(header.body_bytes as usize);
    if size > MAX_BATCH_BYTES || size > bytes.len() {
        return Block::Started(None);
    }
    let batch = &bytes[..size];
    let trailer_matches = trailer_of(&batch[size - BLOCK_BYTES..], salt) == position;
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
pub(crate) fn trailer_of(block: &[u8], salt: u32) -> Position {
    debug_assert_eq!(block.len(), BLOCK_BYTES);
    let raw = read::<u64>(&block[BLOCK_BYTES - TRAILER_BYTES..]).unwrap_or(0);
    Position::from_u64(trailer(raw, salt))
}

pub(crate) fn is_zero(block: &[u8]) -> bool {
    // Comparing slices calls memcmp, which is fast in an unoptimized build too.
    static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    block.chunks(BLOCK_BYTES).all(|it| it == &ZEROS[..it.len()])
}
