//! Names, lists and deletes snapshot files.

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};

use crate::fs::Fs;
use crate::types::LogIndex;

/// The name of the snapshot directory inside the data directory.
pub const SNAPSHOT_DIR: &str = "snapshots";

pub(crate) fn path_of(dir: &Path, index: LogIndex) -> PathBuf {
    dir.join(format!("{:016x}.snap", index.0))
}

pub(super) fn temp_path_of(dir: &Path, index: LogIndex) -> PathBuf {
    dir.join(format!("{:016x}.new", index.0))
}

/// The file in which a snapshot from the leader is assembled.
pub(crate) fn received_path(dir: &Path) -> PathBuf {
    dir.join("received")
}

/// The indexes of the snapshots in `dir`, ascending. Empty if `dir` does not exist.
pub(crate) fn list(fs: &Fs, dir: &Path) -> io::Result<Vec<LogIndex>> {
    let mut found = Vec::new();
    let paths = match fs.list(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(found),
        paths => paths?,
    };
    for path in paths {
        let name = path.file_name().and_then(|name| name.to_str());
        let Some(digits) = name.and_then(|name| name.strip_suffix(".snap")) else {
            continue;
        };
        if let Ok(index) = u64::from_str_radix(digits, 16)
            && format!("{index:016x}") == digits
        {
            found.push(LogIndex(index));
        }
    }
    found.sort_unstable();
    Ok(found)
}

/// Deletes the snapshots before `index`. Leaves temporary files alone, because a node can write its
/// own snapshot while installing a received one.
pub(crate) fn remove_older(fs: &Fs, dir: &Path, index: LogIndex) -> io::Result<()> {
    for older in list(fs, dir)?.into_iter().filter(|older| *older < index) {
        fs.discard(&path_of(dir, older))?;
    }
    fs.sync_dir(dir)
}

/// Durably deletes every snapshot.
pub(crate) fn remove_all(fs: &Fs, dir: &Path) -> io::Result<()> {
    let all = list(fs, dir)?;
    for index in &all {
        fs.remove_if_present(&path_of(dir, *index))?;
    }
    if !all.is_empty() {
        fs.sync_dir(dir)?;
    }
    Ok(())
}

/// Deletes incomplete snapshots. Safe only at startup, when no writer is active.
pub(crate) fn remove_temp_files(fs: &Fs, dir: &Path) -> io::Result<()> {
    for path in fs.list(dir)? {
        if path.extension() == Some(OsStr::new("new")) {
            fs.remove_if_present(&path)?;
        }
    }
    Ok(())
}
