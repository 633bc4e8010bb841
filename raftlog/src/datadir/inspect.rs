//! Predicts whether a data directory will open, without locking or changing it.

use std::io;
use std::path::Path;

use super::hardstate::{self, STATE_FILE};
use super::peers_file::PeersFile;
use super::{
    CREATING_FILE, DataDir, LOCK_FILE, LOG_DIR, OpenOptions, identity, incarnation, parent_of,
    refuse_foreign, retired, versions,
};
use crate::error::OpenError;
use crate::fs::Fs;
use crate::raft::Config;
use crate::recovery::reader::LogReader;
use crate::recovery::repair::is_lost;
use crate::snapshot::SNAPSHOT_DIR;
use crate::types::{Mode, NodeId};
use crate::wal::segment;

impl DataDir {
    /// Runs the checks of opening a directory that need no write. If it `is_in_use`, this leaves the log to the
    /// running node, which scrubs it. Returns a cluster node's id and its snapshot's membership, if any. Blocks.
    ///
    /// # Errors
    /// As for [`DataDir::open_single`] or [`DataDir::open_member`].
    pub fn inspect(
        dir: &Path,
        mode: Mode,
        is_in_use: bool,
        options: &OpenOptions,
    ) -> Result<Option<(NodeId, Config)>, OpenError> {
        let (fs, owned) = (&options.fs, || dir.to_path_buf());
        options.check()?;
        let is_unfinished = fs
            .exists(&dir.join(CREATING_FILE))
            .map_err(|e| OpenError::io(dir, "read the directory", e))?;
        let identity = if is_unfinished {
            None
        } else {
            identity::load(fs, dir)?
        };
        let Some(identity) = identity else {
            return match mode {
                Mode::Single => check_creatable(dir, options).map(|()| None),
                Mode::Cluster => Err(OpenError::NotInitialized { dir: owned() }),
            };
        };
        check_writable(fs, dir)?;
        versions::check(fs, dir)?;
        if identity.mode != mode {
            return Err(OpenError::WrongMode {
                dir: owned(),
                found: identity.mode,
            });
        }
        let state = hardstate::read_only(fs, dir)?;
        let is_lost = is_lost(&state, state.boot_id == options.boot_id);
        if mode == Mode::Single {
            retired::check_single(fs, dir)?;
        } else {
            retired::check(fs, dir)?;
            PeersFile::read(fs, dir, identity.cluster_id, identity.node_id)?;
            if is_lost {
                return Err(OpenError::MemoryLogLost { dir: owned() });
            }
        }
        let reader = LogReader::open(fs, dir)?;
        let last_term = match is_in_use || is_lost {
            true => Default::default(),
            false => reader.check_recoverable(options.boot_id)?,
        };
        if mode == Mode::Single {
            return Ok(None);
        }
        incarnation::load(fs, dir, &identity, last_term)?;
        // A running node may delete the snapshot meanwhile.
        let snapshot = reader.snapshot().ok().flatten();
        Ok(snapshot.map(|it| (identity.node_id, it.config().config)))
    }
}

pub(super) fn check_creatable(dir: &Path, options: &OpenOptions) -> Result<(), OpenError> {
    let fs = &options.fs;
    let failed = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound => OpenError::NoParent {
            dir: dir.to_path_buf(),
        },
        _ => OpenError::io(dir, "create the data directory", error),
    };
    let existing = if fs.exists(dir).map_err(failed)? {
        refuse_foreign(fs, dir)?;
        dir
    } else {
        let siblings = fs.list(parent_of(dir)).map_err(failed)?;
        // The name is taken by a dangling symbolic link.
        if siblings.iter().any(|it| it.file_name() == dir.file_name()) {
            return Err(failed(io::ErrorKind::NotADirectory.into()));
        }
        parent_of(dir)
    };
    fs.check_access(existing).map_err(failed)?;
    if fs.space(existing).map_err(failed)?.free_bytes <= options.segment_bytes.into() {
        return Err(failed(io::ErrorKind::StorageFull.into()));
    }
    Ok(())
}

/// Ignores missing files, which their readers report.
fn check_writable(fs: &Fs, dir: &Path) -> Result<(), OpenError> {
    let check = |path: &Path, result: io::Result<()>| match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.map_err(|e| OpenError::io(path, "open it for writing", e)),
    };
    let log_dir = dir.join(LOG_DIR);
    for path in [dir, &log_dir, &dir.join(SNAPSHOT_DIR)] {
        check(path, fs.check_access(path))?;
    }
    let ids = segment::list(fs, &log_dir).unwrap_or_default().into_iter();
    ids.map(|id| log_dir.join(segment::file_name(id)))
        .chain([LOCK_FILE, STATE_FILE].map(|name| dir.join(name)))
        .try_for_each(|path| check(&path, fs.open_for_writing(&path).map(drop)))
}
