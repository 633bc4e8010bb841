//! Records, and the runs in which they are stored. No I/O.
//!
//! A run's header has the term and the first index, and its records have neither. So a command can be
//! encoded before it is appended, and the leader copies commands without reading them.

use crate::format::{PAYLOAD_PREFIX_BYTES, RUN_HEADER_BYTES, RecordKind, RunHeader, read};
use crate::limits::MAX_PAYLOAD_BYTES;
use crate::raft::{Config, ConfigEntry};
use crate::types::{LogIndex, Term};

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

impl RecordRef<'_> {
    /// The record's size within a run.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        PAYLOAD_PREFIX_BYTES + self.payload.len()
    }

    /// Appends the record to a run's payloads.
    pub fn encode(&self, out: &mut Vec<u8>) {
        encode_payload(out, |out| out.extend_from_slice(self.payload));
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

/// A borrowed view of consecutive records of one kind and term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RunRef<'a> {
    pub kind: RecordKind,
    pub term: Term,
    /// The first record's index.
    pub first: LogIndex,
    /// Written by [`encode_payload`].
    pub payloads: &'a [u8],
}

impl<'a> RunRef<'a> {
    /// Removes the run at the start of `bytes`. Returns `None` if it is truncated or of an unknown kind.
    pub(crate) fn take(bytes: &mut &'a [u8]) -> Option<Self> {
        let header: RunHeader = read(bytes)?;
        let kind = RecordKind::from_u8(header.kind)?;
        let run = bytes.split_off(..RUN_HEADER_BYTES + header.payloads_bytes as usize)?;
        Some(Self {
            kind,
            term: Term(header.term),
            first: LogIndex(header.first_index),
            payloads: &run[RUN_HEADER_BYTES..],
        })
    }

    /// The records, up to the first that is truncated.
    pub fn records(self) -> impl Iterator<Item = RecordRef<'a>> {
        (payloads(self.payloads).zip(0..)).map(move |(payload, position)| RecordRef {
            kind: self.kind,
            term: self.term,
            // An index that is out of range must reach the caller, which rejects it.
            index: LogIndex(self.first.0.saturating_add(position)),
            payload,
        })
    }

    /// The number of records, or `None` if one is truncated or exceeds [`MAX_PAYLOAD_BYTES`].
    #[must_use]
    pub fn checked_len(&self) -> Option<usize> {
        let (mut count, mut bytes) = (0, 0);
        for payload in payloads(self.payloads).take_while(|it| it.len() <= MAX_PAYLOAD_BYTES) {
            (count, bytes) = (count + 1, bytes + PAYLOAD_PREFIX_BYTES + payload.len());
        }
        (bytes == self.payloads.len()).then_some(count)
    }
}

/// Appends the payload that `write` appends, preceded by its length.
///
/// # Panics
/// If the payload exceeds [`MAX_PAYLOAD_BYTES`].
#[inline]
pub fn encode_payload(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend_from_slice(&[0; PAYLOAD_PREFIX_BYTES]);
    write(out);
    let bytes = out.len() - start - PAYLOAD_PREFIX_BYTES;
    assert!(
        bytes <= MAX_PAYLOAD_BYTES,
        "payload of {bytes} bytes exceeds the limit"
    );
    out[start..][..PAYLOAD_PREFIX_BYTES].copy_from_slice(&(bytes as u16).to_le_bytes());
}

/// The payloads that [`encode_payload`] wrote, up to the first that is truncated.
#[inline]
pub fn payloads(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (length, rest) = bytes.split_first_chunk()?;
        let payload;
        (payload, bytes) = rest.split_at_checked(u16::from_le_bytes(*length).into())?;
        Some(payload)
    })
}
