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
    /// Asks a binary for its formats. `run` runs it with the given arguments, and returns its output if it succeeds.
    ///
    /// Release 0.1.0 has no such command, and its version number alone may be that of any earlier commit. All builds
    /// with that number that have the `deploy` command have its formats.
    pub(crate) fn query(run: impl Fn(&[&str]) -> Option<String>) -> Option<Self> {
        if let Some(json) = run(&["formats"]) {
            return serde_json::from_str(&json).ok();
        }
        let version = run(&["--version"])?;
        let without_commit = version.trim().split('+').next()?;
        let is_first_release =
            without_commit == "ticketing 0.1.0" && run(&["deploy", "--help"]).is_some();
        is_first_release.then(Self::of_first_release)
    }

    pub(crate) fn of_first_release() -> Self {
        let stored = [
            ("identity", 1),
            ("incarnation", 1),
            ("peers", 1),
            ("room_cookie", 1),
            ("segment", 5),
            ("snapshot", 1),
            ("state", 2),
        ];
        Self {
            peer_protocol: Supported::only(1),
            stored: (stored.into_iter())
                .map(|(name, version)| (name.to_owned(), Supported::only(version)))
                .collect(),
        }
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
