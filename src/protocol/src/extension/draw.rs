//! The public facts of a waiting room's draw (`docs/reference/draw.md`).

use std::fmt;

use sha2::{Digest as _, Sha256};

use super::Fields;
use crate::frame::Malformed;

/// Lets visitors verify that the order was fixed before they came.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Draw {
    pub seed_sha256: [u8; 32],
    /// The lowest number in the draw.
    pub first: u64,
    /// `None` until the opening has committed.
    pub drawn: Option<Drawn>,
}

/// The inputs of a draw that become known at the opening.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Drawn {
    pub seed: DrawSeed,
    /// How many consecutive numbers are in the draw.
    pub count: u64,
}

/// The random bytes that decide a draw. `Debug` hides them, because they are secret until the opening.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct DrawSeed(pub [u8; 32]);

impl DrawSeed {
    pub fn sha256(&self) -> [u8; 32] {
        Sha256::digest(self.0).into()
    }
}

impl fmt::Debug for DrawSeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<redacted>")
    }
}

impl Draw {
    pub(super) const BYTES_MAX: usize = 2 * (32 + 8);

    /// Whether `number` gets or got a random place.
    pub fn includes(&self, number: u64) -> bool {
        number >= self.first
            && self
                .drawn
                .is_none_or(|drawn| number - self.first < drawn.count)
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.seed_sha256);
        out.extend(self.first.to_be_bytes());
        if let Some(drawn) = self.drawn {
            out.extend(drawn.seed.0);
            out.extend(drawn.count.to_be_bytes());
        }
    }

    /// Parses the end of a frame, which is empty if the room has no draw.
    pub(super) fn parse(fields: &mut Fields<'_>) -> Result<Option<Self>, Malformed> {
        if fields.0.is_empty() {
            return Ok(None);
        }
        let mut draw = Self {
            seed_sha256: fields.bytes()?,
            first: fields.u64()?,
            drawn: None,
        };
        if !fields.0.is_empty() {
            draw.drawn = Some(Drawn {
                seed: DrawSeed(fields.bytes()?),
                count: fields.u64()?,
            });
        }
        Ok(Some(draw))
    }
}
