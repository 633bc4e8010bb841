//! Reads, writes and lists files on this machine.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use super::LocalError;

pub(crate) fn read_text(path: &Path) -> Result<String, LocalError> {
    ticketing_input::file::read_text(path).map_err(LocalError::at(path))
}

/// Replaces the file atomically. Any directory that it creates is private.
pub(crate) fn write(path: &Path, bytes: &[u8], mode: u32) -> Result<(), LocalError> {
    let dir = path.parent().unwrap_or(path);
    let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created.map_err(LocalError::at(dir))?;
    ticketing_security::files::write(path, bytes, mode).map_err(LocalError::at(path))
}

/// The relative paths below `dir`, down to `depth`. A directory precedes its contents. Hidden ones are not entered.
pub(crate) fn list(dir: &Path, depth: usize) -> Result<Vec<String>, LocalError> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir).map_err(LocalError::at(dir))? {
        let entry = entry.map_err(LocalError::at(dir))?;
        let name = entry.file_name().display().to_string();
        paths.push(name.clone());
        let is_hidden = name.starts_with('.') || name == "lost+found";
        if depth > 1 && entry.path().is_dir() && !is_hidden {
            for inner in list(&entry.path(), depth - 1)? {
                paths.push(format!("{name}/{inner}"));
            }
        }
    }
    Ok(paths)
}
