//! The replicated part of a draw (`docs/reference/draw.md`).

use serde::{Deserialize, Serialize};
use ticketing_protocol::extension::{Draw, DrawSeed, Drawn};

use super::shuffle::Shuffle;
use crate::bug;

/// The numbers from `first` until the opening get random places. A room has at most one draw.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DrawSetting {
    pub seed: DrawSeed,
    pub first: u64,
    /// How many numbers are in the draw. The update that opens the room sets it.
    pub count: Option<u64>,
}

/// A draw as operators and visitors see it. Bytes are in hex.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrawStatus {
    pub seed_sha256: String,
    pub first_number: u64,
    /// `None` until the opening, as is `count`.
    pub seed: Option<String>,
    pub count: Option<u64>,
}

impl DrawSetting {
    /// The facts that are public now, which exclude the seed until the opening.
    pub fn public(&self) -> Draw {
        let count = self.count.or(bug::RevealsSeedEarly.injected().then_some(0));
        Draw {
            seed_sha256: self.seed.sha256(),
            first: self.first,
            drawn: count.map(|count| Drawn {
                seed: self.seed,
                count,
            }),
        }
    }

    /// Whether `number` is still waiting for its place.
    pub(super) fn is_pending_for(&self, number: u64) -> bool {
        self.count.is_none() && number >= self.first
    }

    /// `None` until the opening.
    pub(super) fn shuffle(&self) -> Option<Shuffle> {
        Some(Shuffle::new(&self.seed, self.first, self.count?))
    }
}

impl DrawStatus {
    /// The mapping from numbers to places. `None` until the opening, or if the seed is not 32 bytes of hex.
    pub fn shuffle(&self) -> Option<Shuffle> {
        let seed = DrawSeed(hex::decode(self.seed.as_ref()?).ok()?.try_into().ok()?);
        Some(Shuffle::new(&seed, self.first_number, self.count?))
    }
}

impl From<Draw> for DrawStatus {
    fn from(draw: Draw) -> Self {
        Self {
            seed_sha256: hex::encode(draw.seed_sha256),
            first_number: draw.first,
            seed: draw.drawn.map(|drawn| hex::encode(drawn.seed.0)),
            count: draw.drawn.map(|drawn| drawn.count),
        }
    }
}
