//! Ids, indexes and other basic types.

use std::fmt;

/// A Raft term. 0 is the term before the first election.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Term(pub u64);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct LogIndex(pub u64);

impl LogIndex {
    #[must_use]
    pub fn next(self) -> Self {
        self.plus(1)
    }

    /// The index before this one; 0 stays 0.
    #[must_use]
    pub fn previous(self) -> Self {
        Self(self.0.saturating_sub(1))
    }

    /// Returns this index plus `count`.
    ///
    /// # Panics
    /// If the result exceeds [`crate::limits::MAX_INDEX`].
    #[must_use]
    pub fn plus(self, count: u64) -> Self {
        let index = self.0.saturating_add(count);
        assert!(
            index <= crate::limits::MAX_INDEX,
            "log indexes exhausted at {}",
            self.0
        );
        Self(index)
    }
}

/// A cluster member's id: 128 random bits, never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct NodeId(pub [u8; 16]);

/// A cluster's id: 128 random bits. A node in single mode has one too.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ClusterId(pub [u8; 16]);

/// The kernel's boot id (`/proc/sys/kernel/random/boot_id`).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct BootId(pub [u8; 16]);

/// A reading of the machine's boot clock, which keeps running across process restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct BootTime {
    /// Identifies the clock, and so changes at every reboot. 0 if the clock is unknown.
    pub clock_id: u64,
    /// Milliseconds since the machine booted.
    pub ms: u64,
}

impl BootTime {
    /// Whether both readings come from one clock, and this one is not the later.
    #[must_use]
    pub fn precedes(self, now: Self) -> bool {
        self.clock_id != 0 && self.clock_id == now.clock_id && self.ms <= now.ms
    }
}

/// A segment's sequence number. A recycled file gets a new id, which invalidates its old contents.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct SegmentId(pub u32);

/// A byte position in the log: segment id and file offset. Positions sort in write order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Position(u64);

impl Position {
    /// Sorts before every real position.
    pub const ZERO: Self = Self(0);

    /// The position `offset` bytes into a segment.
    #[must_use]
    pub const fn new(segment_id: SegmentId, offset: u32) -> Self {
        Self((segment_id.0 as u64) << 32 | offset as u64)
    }

    /// Decodes the on-disk form. See [`Position::as_u64`].
    #[must_use]
    pub const fn from_u64(raw: u64) -> Self {
        Self(raw)
    }

    /// The on-disk form: segment id in the high 32 bits, offset in the low 32 bits.
    #[must_use]
    pub const fn as_u64(self) -> u64 {
        self.0
    }

    #[must_use]
    pub const fn segment_id(self) -> SegmentId {
        SegmentId((self.0 >> 32) as u32)
    }

    /// The offset in the segment's file, in bytes.
    #[must_use]
    pub const fn offset(self) -> u32 {
        self.0 as u32
    }
}

/// Raft's persistent state: current term and vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HardState {
    /// The latest term this node has seen.
    pub term: Term,
    /// The candidate this node voted for in that term.
    pub voted_for: Option<NodeId>,
}

/// When an appended entry counts as persisted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Durability {
    /// An entry counts as persisted once it is synced to disk.
    #[default]
    Sync,
    /// An entry counts as persisted once it is in the page cache, where it survives a process crash
    /// but not a machine crash.
    Memory,
}

/// Whether a node runs alone or in a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    Single,
    /// One of 3 or 5 voters, or a learner.
    Cluster,
}

macro_rules! hex_id {
    ($name:ident) => {
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self)
            }
        }
    };
}

fn parse_id(text: &str) -> Option<[u8; 16]> {
    let is_digit = |c: char| matches!(c, '0'..='9' | 'a'..='f');
    if text.len() != 32 || !text.chars().all(is_digit) {
        return None;
    }
    u128::from_str_radix(text, 16).ok().map(u128::to_be_bytes)
}

impl NodeId {
    /// Parses the `Display` form: 32 lower-case hex digits. `None` for anything else.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        parse_id(text).map(Self)
    }
}

impl ClusterId {
    /// Parses the `Display` form: 32 lower-case hex digits. `None` for anything else.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        parse_id(text).map(Self)
    }
}

hex_id!(NodeId);
hex_id!(ClusterId);
hex_id!(BootId);

impl BootId {
    /// Parses the kernel's text: 32 hex digits, dashes and white space ignored.
    ///
    /// Gives `None` for anything else.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let mut bytes = [0; 16];
        let mut digits = 0;
        for c in text
            .chars()
            .filter(|c| *c != '-' && !c.is_ascii_whitespace())
        {
            let digit = u8::try_from(c.to_digit(16)?).ok()?;
            let byte = bytes.get_mut(digits / 2)?;
            *byte = *byte << 4 | digit;
            digits += 1;
        }
        (digits == 32).then_some(Self(bytes))
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for LogIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for SegmentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Position({}+{})", self.segment_id().0, self.offset())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_boot_id() {
        let id = BootId::parse("0f1e2d3c-4b5a-6978-8796-a5b4c3d2e1f0\n").unwrap();
        assert_eq!(id.to_string(), "0f1e2d3c4b5a69788796a5b4c3d2e1f0");
        assert_eq!(BootId::parse("0f1e2d3c-4b5a-6978-8796-a5b4c3d2e1f"), None);
        assert_eq!(BootId::parse("0f1e2d3c-4b5a-6978-8796-a5b4c3d2e1f00"), None);
        assert_eq!(BootId::parse("zf1e2d3c-4b5a-6978-8796-a5b4c3d2e1f0"), None);
    }

    #[test]
    fn positions_order_by_segment_then_offset() {
        let a = Position::new(SegmentId(1), u32::MAX);
        let b = Position::new(SegmentId(2), 0);
        assert!(Position::ZERO < a && a < b);
        assert_eq!((a.segment_id(), a.offset()), (SegmentId(1), u32::MAX));
        assert_eq!(Position::from_u64(b.as_u64()), b);
    }

    #[test]
    fn log_index_is_bounded() {
        let last = LogIndex(crate::limits::MAX_INDEX);
        assert_eq!(last.previous().next(), last);
        assert!(std::panic::catch_unwind(|| last.next()).is_err());
        assert_eq!(LogIndex(0).previous(), LogIndex(0));
    }
}
