//! The format versions that a binary supports, as `ticketing formats` prints them.
//!
//! A deployment reads the output of older and newer releases, so fields may only be added.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Formats {
    /// Two nodes can share a cluster if they have a version in common.
    pub peer_protocol: Supported,
    /// The formats of the data that outlasts a process, by name.
    pub stored: BTreeMap<String, Supported>,
}

/// An inclusive range of versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Supported {
    pub oldest: u32,
    pub newest: u32,
}

impl Formats {
    /// Release 0.1.0 has no `formats` command, so it is known by `version`, a `RELEASE-CHECKSUM`. Builds of
    /// earlier commits have the same release number, but other formats.
    pub(crate) fn of_first_release(version: &str) -> Option<Self> {
        if !version.starts_with("0.1.0+87ee4872") && !version.starts_with("0.1.0-") {
            return None;
        }
        let stored = [
            ("identity", 1),
            ("incarnation", 1),
            ("peers", 1),
            ("room_cookie", 1),
            ("segment", 5),
            ("snapshot", 1),
            ("state", 2),
        ];
        Some(Self {
            peer_protocol: Supported::only(1),
            stored: (stored.into_iter())
                .map(|(name, version)| (name.to_owned(), Supported::only(version)))
                .collect(),
        })
    }
}

impl Supported {
    #[must_use]
    pub const fn only(version: u32) -> Self {
        Self {
            oldest: version,
            newest: version,
        }
    }

    pub(crate) fn overlaps(self, other: Self) -> bool {
        self.oldest <= other.newest && other.oldest <= self.newest
    }
}

impl fmt::Display for Supported {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.oldest == self.newest {
            true => write!(f, "version {}", self.oldest),
            false => write!(f, "versions {} to {}", self.oldest, self.newest),
        }
    }
}
