//! Checks the format version of every file before recovery changes anything.

use std::io;
use std::path::Path;

use crate::datadir::LOG_DIR;
use crate::datadir::hardstate::STATE_FILE;
use crate::datadir::identity::IDENTITY_FILE;
use crate::datadir::incarnation::INCARNATION_FILE;
use crate::datadir::peers_file::PEERS_FILE;
use crate::error::OpenError;
use crate::format::{
    BlockFault, FileKind, IDENTITY, INCARNATION, PEERS, SEGMENT, SNAPSHOT, STATE, validate_block,
};
use crate::fs::Fs;
use crate::limits::BLOCK_BYTES;
use crate::snapshot::{self, SNAPSHOT_DIR};
use crate::wal::segment;

/// Fails if any intact header has an unsupported version. Missing or corrupt files are reported
/// later, by the code that reads them.
pub(crate) fn check(fs: &Fs, dir: &Path) -> Result<(), OpenError> {
    let single = [
        (IDENTITY_FILE, &IDENTITY, 1),
        (STATE_FILE, &STATE, 2),
        (PEERS_FILE, &PEERS, 1),
        (INCARNATION_FILE, &INCARNATION, 1),
    ];
    for (name, kind, blocks) in single {
        check_file(fs, &dir.join(name), kind, blocks)?;
    }
    let (log_dir, snapshot_dir) = (dir.join(LOG_DIR), dir.join(SNAPSHOT_DIR));
    for segment_id in listed(&log_dir, segment::list(fs, &log_dir))? {
        check_file(
            fs,
            &log_dir.join(segment::file_name(segment_id)),
            &SEGMENT,
            1,
        )?;
    }
    for index in listed(&snapshot_dir, snapshot::list(fs, &snapshot_dir))? {
        check_file(fs, &snapshot::path_of(&snapshot_dir, index), &SNAPSHOT, 1)?;
    }
    Ok(())
}

fn listed<T>(dir: &Path, found: io::Result<Vec<T>>) -> Result<Vec<T>, OpenError> {
    match found {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        found => found.map_err(|e| OpenError::io(dir, "read the directory", e)),
    }
}

fn check_file(fs: &Fs, path: &Path, kind: &FileKind, blocks: u64) -> Result<(), OpenError> {
    let failed = |e| OpenError::io(path, "read the file's version", e);
    let file = match fs.open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        file => file.map_err(failed)?,
    };
    let size = file.size().map_err(failed)?;
    let mut block = [0; BLOCK_BYTES];
    for at in (0..blocks).map(|number| number * BLOCK_BYTES as u64) {
        if at + BLOCK_BYTES as u64 > size {
            return Ok(());
        }
        file.read_exact_at(&mut block, at).map_err(failed)?;
        if let Err(fault @ BlockFault::Version { .. }) = validate_block(&block, kind) {
            return Err(OpenError::block(path, fault));
        }
    }
    Ok(())
}
