//! What a node writes while nodes of an older program are about, or may have to come back (`docs/guide/deploying.md`,
//! `docs/adr/0013-formats.md`).

use std::ops::RangeInclusive;

use ticketing_raftlog::format::SEGMENT;

/// Everything that a node writes in more than one version, as one number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Formats(u32);

/// The version of log segments that each number from 1 on stands for. Of all else there has been one version so far.
const SEGMENT_VERSIONS: [u32; 2] = [1, 2];

impl Formats {
    /// Every number that there is.
    pub const ALL: RangeInclusive<u32> = 1..=SEGMENT_VERSIONS.len() as u32;

    /// What this program writes unless it is told otherwise.
    pub const NEWEST: Self = Self(SEGMENT_VERSIONS.len() as u32);

    /// The formats of that number; `None` when this program cannot write them.
    #[must_use]
    pub fn new(number: u32) -> Option<Self> {
        Self::ALL.contains(&number).then_some(Self(number))
    }

    /// The number.
    #[must_use]
    pub const fn number(self) -> u32 {
        self.0
    }

    /// The version of log segments.
    #[must_use]
    pub const fn segment_version(self) -> u32 {
        SEGMENT_VERSIONS[self.0 as usize - 1]
    }
}

// What is written is read, and nothing newer than that is.
const _: () = assert!(
    SEGMENT.reads(Formats(1).segment_version())
        && Formats::NEWEST.segment_version() == SEGMENT.newest
);
