//! The state directory on disk. [`crate::state`] describes its contents.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use ticketing_input::file::read_up_to;
use ticketing_security::files::is_deleted;

use super::{BINARY_MIB_MAX, LocalError, files, process};
use crate::state::{Files, is_token};

pub(crate) struct StateDir {
    /// It need not exist yet.
    pub path: PathBuf,
}

impl StateDir {
    /// Copies it into `work_dir`, so that a dry run can edit it.
    pub fn copy_into(&self, work_dir: &Path) -> Result<Self, LocalError> {
        let path = work_dir.join("state");
        if self.path.exists() {
            process::run(
                Command::new("cp").arg("-RLp").args([&self.path, &path]),
                &[],
            )?;
        }
        Ok(Self { path })
    }

    /// Fails if it has a node or a client of another cluster. `ticketing` is the path of a binary that can tell.
    pub fn check_belongs_to_one_cluster(&self, ticketing: &Path) -> Result<(), LocalError> {
        if self.path.join("cluster.json").exists() {
            let mut command = Command::new(ticketing);
            command.args(["cluster", "fingerprint", "--dir"]);
            process::run(command.arg(&self.path), &[])?;
        }
        Ok(())
    }

    /// Reads its files and those of its subdirectories. A node's data directory becomes one empty file.
    pub fn read(&self) -> Result<Files, LocalError> {
        let mut all = Files::new();
        if is_deleted(&self.path) {
            return Ok(all);
        }
        for name in files::list(&self.path, 2)? {
            let path = self.path.join(&name);
            if path.is_file() {
                let bytes = read_up_to(&path, BINARY_MIB_MAX).map_err(LocalError::at(&path))?;
                all.insert(name, bytes);
            } else if name.ends_with("/data") {
                all.insert(name, Vec::new());
            }
        }
        Ok(all)
    }

    /// Writes a file, which is private if it is a token.
    pub fn save(&self, name: &str, bytes: &[u8]) -> Result<(), LocalError> {
        let mode = if is_token(name) { 0o600 } else { 0o644 };
        files::write(&self.path.join(name), bytes, mode)
    }

    /// Removes a file, or a directory with its contents.
    pub fn delete(&self, name: &str) -> Result<(), LocalError> {
        let path = self.path.join(name);
        let removed = match path.is_dir() {
            true => fs::remove_dir_all(&path),
            false => fs::remove_file(&path),
        };
        removed.map_err(LocalError::at(path))
    }
}
