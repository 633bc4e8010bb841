//! The marker file that permanently prevents a node from starting.

use std::io;
use std::path::Path;

use crate::error::OpenError;
use crate::fs::Fs;

/// Maximum bytes read from the `retired` file, which says why a node must never start again.
const MAX_RETIRED_BYTES: u64 = 4 << 10;

/// The file that [`retire`] leaves in the data directory.
pub const RETIRED_FILE: &str = "retired";

/// Durably marks a data directory as unusable, because its node was replaced, was refused by a
/// majority, or diverged. Later starts fail with exit code `code`. Blocks.
///
/// # Errors
/// Any I/O error. The directory may then remain usable.
pub fn retire(fs: &Fs, dir: &Path, code: u8, reason: &str) -> io::Result<()> {
    let path = dir.join(RETIRED_FILE);
    if fs.exists(&path)? {
        return Ok(());
    }
    fs.replace_synced(&path, format!("{code} {reason}\n").as_bytes())
}

/// Fails if the directory contains the `retired` marker file.
pub(crate) fn check(fs: &Fs, dir: &Path) -> Result<(), OpenError> {
    let path = dir.join(RETIRED_FILE);
    let io_error = |error| OpenError::io(&path, "read the retirement marker", error);
    if !fs.exists(&path).map_err(io_error)? {
        return Ok(());
    }
    let file = fs.open(&path).map_err(io_error)?;
    let bytes = file.read_at_most(MAX_RETIRED_BYTES).map_err(io_error)?;
    let text = String::from_utf8_lossy(&bytes);
    let (code, reason) = text.trim_end().split_once(' ').unwrap_or_default();
    Err(OpenError::Retired {
        dir: dir.to_path_buf(),
        // The `retired` file prevents startup even if the exit code stored in it cannot be parsed.
        code: code.parse().ok(),
        reason: reason.to_owned(),
    })
}

/// Like [`check`], for a single node. Only the move of its data to a cluster retires one.
pub(crate) fn check_single(fs: &Fs, dir: &Path) -> Result<(), OpenError> {
    check(fs, dir).map_err(|error| match error {
        OpenError::Retired { dir, reason, .. } => OpenError::Moved { dir, reason },
        error => error,
    })
}
