//! Derives fencing tokens from log indexes (`docs/adr/0021-tokens-follow-the-clock.md`).
//!
//! An entry's token is its index plus the *token offset* of its term. Each leader chooses the offset
//! and records it in its no-op: never below the previous offset, and high enough for the tokens to
//! reach the wall clock. Tokens therefore keep rising even if the log is rolled back or lost.

use std::collections::BTreeMap;
use std::ops::Range;

use ticketing_raftlog::limits::MAX_INDEX;
use ticketing_raftlog::raft::EntryId;
use ticketing_raftlog::{LogIndex, RecordKind, RecordRef, SnapshotReader, Term};

/// The rate at which the clock raises tokens. A log that grows faster gets ahead of the clock.
pub const TOKENS_PER_SECOND: u64 = 1 << 20;

/// The Unix times from 2025 to 2099. A later time is ignored: tokens never fall, so following it
/// would keep them ahead of the corrected clock for good.
pub const PLAUSIBLE_UNIX_MS: Range<u64> = 1_735_689_600_000..4_102_444_800_000;

pub(crate) const OFFSET_MAX: u64 = PLAUSIBLE_UNIX_MS.end / 1_000 * TOKENS_PER_SECOND;

// No clock and no log takes a token to 2^53, from where a double cannot represent every integer.
const _: () = assert!(OFFSET_MAX + MAX_INDEX < 1 << 53);

/// The token that corresponds to a wall-clock time, or `None` if the time is too far in the future.
#[must_use]
pub fn token_at(unix_ms: u64) -> Option<u64> {
    (unix_ms < PLAUSIBLE_UNIX_MS.end).then(|| unix_ms * TOKENS_PER_SECOND / 1_000)
}

/// The payload of a no-op: two little-endian `u64`s.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Noop {
    /// The token offset of the no-op's term.
    pub offset: u64,
    /// The offset of the preceding entry, for `log dump`: that term's no-op may be compacted.
    pub previous_offset: u64,
}

impl Noop {
    /// The no-op that a leader appends at `index`.
    #[must_use]
    pub fn new(index: LogIndex, previous_offset: u64, unix_ms: u64) -> Self {
        let to_clock = token_at(unix_ms).map_or(0, |token| token.saturating_sub(index.0));
        Self {
            offset: previous_offset.max(to_clock),
            previous_offset,
        }
    }

    /// The entry's payload.
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        [self.offset, self.previous_offset]
            .map(u64::to_le_bytes)
            .concat()
    }

    /// Returns `None` unless `record` is a valid no-op.
    #[must_use]
    pub fn of(record: &RecordRef<'_>) -> Option<Self> {
        let (RecordKind::Noop, (&[offset, previous], [])) =
            (record.kind, record.payload.as_chunks())
        else {
            return None;
        };
        let [offset, previous_offset] = [offset, previous].map(u64::from_le_bytes);
        (previous_offset <= offset && offset <= OFFSET_MAX).then_some(Self {
            offset,
            previous_offset,
        })
    }
}

/// The token offset of each term. A term has only one no-op, so truncations do not affect this map.
#[derive(Debug, Default)]
pub struct TokenOffsets(BTreeMap<Term, u64>);

impl TokenOffsets {
    /// Records the offset that `record` sets, if it is a no-op.
    pub fn add_record(&mut self, record: &RecordRef<'_>) {
        if let Some(noop) = Noop::of(record) {
            self.insert(record.term, noop.offset);
        }
    }

    /// Records the offset of the snapshot's last term.
    pub fn add_snapshot(&mut self, snapshot: &SnapshotReader) {
        self.insert(snapshot.meta().term, snapshot.token_offset());
    }

    pub fn insert(&mut self, term: Term, offset: u64) {
        self.0.insert(term, offset);
    }

    pub fn forget_before(&mut self, term: Term) {
        self.0 = self.0.split_off(&term);
    }

    /// The offset of `term`, if known.
    #[must_use]
    pub fn get(&self, term: Term) -> Option<u64> {
        self.0.get(&term).copied()
    }

    /// The known terms and their offsets, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = (Term, u64)> {
        self.0.iter().map(|(term, offset)| (*term, *offset))
    }

    /// The token of an entry in this node's log. Only the start of a new log has no offset.
    #[must_use]
    pub fn token(&self, entry: EntryId) -> u64 {
        entry.index.0 + self.get(entry.term).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INDEX: LogIndex = LogIndex(5_000);
    const NOW_MS: u64 = 1_800_000_000_000;

    fn decoded(payload: &[u8]) -> Option<Noop> {
        Noop::of(&RecordRef {
            kind: RecordKind::Noop,
            term: Term(1),
            index: INDEX,
            payload,
        })
    }

    #[test]
    fn follows_the_clock_to_the_millisecond() {
        let token = |unix_ms| INDEX.0 + Noop::new(INDEX, 0, unix_ms).offset;
        assert_eq!(token(NOW_MS), NOW_MS / 1_000 * TOKENS_PER_SECOND);
        assert_eq!(token(NOW_MS + 1) - token(NOW_MS), 1_048);
    }

    #[test]
    fn wrong_clocks_keep_the_offset() {
        let offset = Noop::new(INDEX, 0, NOW_MS).offset;
        for unix_ms in [0, NOW_MS - 1, PLAUSIBLE_UNIX_MS.end, u64::MAX] {
            assert_eq!(Noop::new(INDEX, offset, unix_ms).offset, offset);
        }
    }

    #[test]
    fn decodes_only_valid_offsets() {
        let highest = Noop::new(LogIndex(0), 7, PLAUSIBLE_UNIX_MS.end - 1);
        assert_eq!(decoded(&highest.encode()), Some(highest));
        assert_eq!(decoded(&highest.encode()[..15]), None);
        for (offset, previous_offset) in [(OFFSET_MAX + 1, 0), (6, 7)] {
            let noop = Noop {
                offset,
                previous_offset,
            };
            assert_eq!(decoded(&noop.encode()), None);
        }
    }
}
