//! The file `deployed.json`, in which a node's host records the last deployment that reached it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::state::Placement;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub cluster_id: String,
    pub serial: u64,
    /// Names the run, which tells two deployments with the same serial apart.
    pub id: String,
    /// A checksum of the tokens and the credentials, so that an edit during a run gets its own serial.
    pub tokens: String,
    /// The host that has each node's data, by the node's subdirectory of the state directory.
    pub placements: BTreeMap<String, Placement>,
    /// The latest deployments, up to this one. It is only printed. Release 0.1.0 does not write it.
    #[serde(default)]
    pub history: Vec<Deployment>,
}

/// An entry of a record's history.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Deployment {
    pub serial: u64,
    pub id: String,
    /// Each is a phrase such as `removed the credential shop`.
    pub changes: Vec<String>,
}

impl Record {
    /// Whether the two are equal apart from their histories.
    pub fn agrees_with(&self, other: &Self) -> bool {
        self.cluster_id == other.cluster_id
            && self.serial == other.serial
            && self.id == other.id
            && self.tokens == other.tokens
            && self.placements == other.placements
    }
}
