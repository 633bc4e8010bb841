//! Reads the files that the configuration refers to. Each error says how to fix the problem.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use ticketing_core::auth::token::AuthToken;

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

/// Reads a token from a file that only its owner may read.
///
/// # Errors
/// As [`read_secret`], and when the token is too short.
pub fn read_token(path: &Path) -> Result<AuthToken, String> {
    let bytes = read_secret("token file", path)?;
    AuthToken::new(&bytes, &format!("file {}", path.display()))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_tokens_readable_by_others() {
        let file = tempfile::NamedTempFile::new().expect("temp file");
        fs::write(&file, b"0123456789abcdef").expect("written");
        assert!(read_token(file.path()).is_ok());
        for mode in [0o640, 0o604, 0o660, 0o644] {
            fs::set_permissions(&file, fs::Permissions::from_mode(mode)).expect("mode set");
            let refused = read_token(file.path()).expect_err("others can read the file");
            assert!(refused.contains("chmod 600"), "{refused}");
        }
    }
}
