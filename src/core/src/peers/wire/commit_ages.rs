//! The body of a CommitAges frame.

use super::fields::{Reader, put_u32, put_u64};

const AGE_BYTES: usize = 12;

/// States that every entry with at most this token committed at least this long ago. Layout: token
/// u64, age u32.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommitAge {
    /// The token of the last entry covered.
    pub token: u64,
    /// The age when the frame was sent.
    pub age_ms: u32,
}

impl CommitAge {
    pub fn encode(self, out: &mut Vec<u8>) {
        put_u64(out, self.token);
        put_u32(out, self.age_ms);
    }
}

/// Concatenated [`CommitAge`] encodings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommitAges<'a>(pub &'a [u8]);

impl<'a> CommitAges<'a> {
    pub fn iter(self) -> impl Iterator<Item = CommitAge> {
        let mut reader = Reader(self.0);
        std::iter::from_fn(move || {
            Some(CommitAge {
                token: reader.u64()?,
                age_ms: reader.u32()?,
            })
        })
    }

    pub(super) fn read(reader: &mut Reader<'a>) -> Option<Self> {
        let bytes = reader.rest();
        bytes.len().is_multiple_of(AGE_BYTES).then_some(Self(bytes))
    }
}
