//! Reads the files that the configuration refers to. Each error says how to fix the problem.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// Reads a file. `what` describes it in errors.
///
/// # Errors
/// A message with the path, the cause and a remedy.
pub fn read(what: &str, path: &Path) -> Result<Vec<u8>, String> {
    fs::read(path).map_err(|error| unreadable(what, path, &error))
}

/// Reads a file that only its owner may read.
///
/// # Errors
/// As [`read`], and when others may read it.
pub fn read_secret(what: &str, path: &Path) -> Result<Vec<u8>, String> {
    let metadata = fs::metadata(path).map_err(|error| unreadable(what, path, &error))?;
    let mode = metadata.permissions().mode();
    if metadata.is_file() && mode & 0o077 != 0 {
        let shown = path.display();
        return Err(format!(
            "{what} {shown} can be read by others (mode {:04o}): chmod 600 {shown}",
            mode & 0o7777
        ));
    }
    read(what, path)
}

fn unreadable(what: &str, path: &Path, error: &io::Error) -> String {
    let remedy = match error.kind() {
        io::ErrorKind::NotFound => {
            "create the file or correct the path (relative paths in a config file start at its \
             directory)"
        }
        io::ErrorKind::PermissionDenied => {
            "give the user running ticketing access to the file and its parent directories"
        }
        io::ErrorKind::IsADirectory | io::ErrorKind::NotADirectory => "the path must name a file",
        _ => "check the disk",
    };
    format!("{what} {}: {error}; {remedy}", path.display())
}
