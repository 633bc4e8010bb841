//! The incarnation file: a random id, chosen at the first start, that distinguishes data
//! directories with the same node id.

use std::io;
use std::path::Path;

use crate::admission::Incarnation;
use crate::datadir::OpenOptions;
use crate::datadir::identity::Identity;
use crate::error::OpenError;
use crate::format::{INCARNATION, IncarnationLayout, open_block, seal_block};
use crate::fs::Fs;
use crate::types::Term;

/// The file that a cluster node creates in its data directory at its first start.
pub const INCARNATION_FILE: &str = "incarnation";

/// Reads the data directory's random id, or generates and persists one on the first start.
pub(crate) fn load_or_create(
    dir: &Path,
    identity: &Identity,
    last_term: Term,
    options: &OpenOptions,
) -> Result<Incarnation, OpenError> {
    let path = dir.join(INCARNATION_FILE);
    if let Some(incarnation) = load(&options.fs, dir, identity, last_term)? {
        return Ok(incarnation);
    }
    let layout = IncarnationLayout {
        magic: INCARNATION.magic,
        version: INCARNATION.version,
        crc: 0,
        node_id: identity.node_id.0,
        incarnation: options.new_incarnation.0,
    };
    options
        .fs
        .replace_synced(&path, &seal_block(&layout))
        .map_err(|e| OpenError::io(&path, "write the incarnation", e))?;
    Ok(options.new_incarnation)
}

/// Returns `None` before the first start.
pub(super) fn load(
    fs: &Fs,
    dir: &Path,
    identity: &Identity,
    last_term: Term,
) -> Result<Option<Incarnation>, OpenError> {
    let path = dir.join(INCARNATION_FILE);
    match fs.read(&path) {
        Ok(bytes) => {
            let layout: IncarnationLayout =
                open_block(&bytes, &INCARNATION).map_err(|fault| OpenError::block(&path, fault))?;
            if layout.node_id != identity.node_id.0 {
                return Err(OpenError::corrupt(
                    &path,
                    16,
                    "the file belongs to another node",
                ));
            }
            Ok(Some(Incarnation(layout.incarnation)))
        }
        // The file is created at the first start; if it is missing later, that is corruption.
        // Detect the first start by the log's term being 0, because the start counter also counts
        // failed starts.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            if last_term.0 > 0 {
                return Err(OpenError::corrupt(
                    &path,
                    0,
                    "the file is missing although the log has replicated entries",
                ));
            }
            Ok(None)
        }
        Err(error) => Err(OpenError::io(&path, "read the incarnation", error)),
    }
}
