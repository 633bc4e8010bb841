//! The format versions that a binary supports, as `ticketing formats` prints them.
//!
//! A deployment reads the output of older and newer releases, so fields may only be added.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

/// A shell script that asks the binary `$1` for its formats, and prints at most one line.
///
/// Release 0.1.0 has no such command, and its version number alone may be that of any earlier commit. All builds with
/// that number that have the `deploy` command have its formats.
pub(crate) const QUERY: &str = concat!(
    r#""$1" formats || case $("$1" --version) in "ticketing 0.1.0" | "ticketing 0.1.0+"*) "#,
    r#""$1" deploy --help > /dev/null && echo 0.1.0 ;; esac"#
);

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
    /// Reads the output of [`QUERY`].
    pub(crate) fn parse(reply: &str) -> Option<Self> {
        match reply.trim() {
            "0.1.0" => Some(Self::of_first_release()),
            json => serde_json::from_str(json).ok(),
        }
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
