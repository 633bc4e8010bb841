//! The identity file, written once when the data directory is created.

use std::io;
use std::path::Path;

use crate::error::OpenError;
use crate::format::{IDENTITY, IdentityLayout, open_block, seal_block};
use crate::fs::Fs;
use crate::types::{ClusterId, LogIndex, Mode, NodeId};

pub(crate) const IDENTITY_FILE: &str = "identity";
/// Its name in a member that must not start yet; see [`super::founding`].
pub(crate) const PENDING_IDENTITY_FILE: &str = "identity.pending";

/// The cluster and node that a data directory belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// Single or cluster.
    pub mode: Mode,
    /// The cluster id. A standalone node also has a unique cluster id.
    pub cluster_id: ClusterId,
    pub node_id: NodeId,
    /// The log's first index when the directory was created.
    pub first_index: LogIndex,
    pub created_unix_s: u64,
}

/// Returns `None` if the file does not exist.
pub(crate) fn load(fs: &Fs, dir: &Path) -> Result<Option<Identity>, OpenError> {
    let path = dir.join(IDENTITY_FILE);
    match fs.read(&path) {
        Ok(bytes) => decode(&bytes, &path).map(Some),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            refuse_pending(fs, dir).map(|()| None)
        }
        Err(error) => Err(OpenError::io(&path, "read the identity", error)),
    }
}

/// Names the cause if the identity file is missing because it is still pending.
pub(crate) fn refuse_pending(fs: &Fs, dir: &Path) -> Result<(), OpenError> {
    match fs.exists(&dir.join(PENDING_IDENTITY_FILE)) {
        Ok(true) => Err(OpenError::Pending {
            dir: dir.to_owned(),
        }),
        _ => Ok(()),
    }
}

pub fn encode(identity: &Identity) -> Vec<u8> {
    seal_block(&IdentityLayout {
        magic: IDENTITY.magic,
        version: IDENTITY.version,
        crc: 0,
        cluster_id: identity.cluster_id.0,
        node_id: identity.node_id.0,
        first_index: identity.first_index.0,
        created_unix_s: identity.created_unix_s,
        mode: match identity.mode {
            Mode::Single => 1,
            Mode::Cluster => 2,
        },
        reserved: 0,
    })
}

pub fn decode(bytes: &[u8], path: &Path) -> Result<Identity, OpenError> {
    let layout: IdentityLayout =
        open_block(bytes, &IDENTITY).map_err(|fault| OpenError::block(path, fault))?;
    let mode = match layout.mode {
        1 => Mode::Single,
        2 => Mode::Cluster,
        _ => return Err(OpenError::corrupt(path, 64, "unknown mode")),
    };
    Ok(Identity {
        mode,
        cluster_id: ClusterId(layout.cluster_id),
        node_id: NodeId(layout.node_id),
        first_index: LogIndex(layout.first_index),
        created_unix_s: layout.created_unix_s,
    })
}
