//! Reads and writes the files that the configuration refers to. A failed read says how to fix the problem.

use std::borrow::Cow;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

use rustls::pki_types::PrivateKeyDer;
use ticketing_console::redact;
use ticketing_core::auth::token::AuthToken;
use ticketing_input::{file, pem};

/// Reads a file. `what` describes it in errors.
///
/// # Errors
/// A message with the path, the cause and a remedy.
pub fn read(what: &str, path: &Path) -> Result<Vec<u8>, String> {
    file::read(path).map_err(|error| unreadable(what, path, &error))
}

/// Reads a text file.
///
/// # Errors
/// As [`read`], and when it is not UTF-8.
pub fn read_text(what: &str, path: &Path) -> Result<String, String> {
    file::read_text(path).map_err(|error| unreadable(what, path, &error))
}

/// Reads the private key in a PEM file that only its owner may read.
///
/// # Errors
/// As [`read`], and when others may read it, or it has no usable key.
pub fn read_key(path: &Path) -> Result<PrivateKeyDer<'static>, String> {
    pem::private_key(&read_secret("key file", path)?)
        .map_err(|error| format!("key file {}: {error}", path.display()))
}

/// Reads a file that only its owner may read, and also its group if the owner is root.
fn read_secret(what: &str, path: &Path) -> Result<Vec<u8>, String> {
    let metadata = fs::metadata(path).map_err(|error| unreadable(what, path, &error))?;
    let mode = metadata.mode();
    // A file that is too large is the wrong one, whatever its mode.
    let bytes = read(what, path)?;
    if metadata.is_file() && !is_private(mode, metadata.uid()) {
        let shown = path.display();
        return Err(format!(
            "{what} {shown} is accessible to others (mode {:04o}): chmod 600 {shown}, or 440 if root \
             owns it and this process is in its group",
            mode & 0o7777
        ));
    }
    Ok(bytes)
}

/// Whether a second read of the file would block or find nothing.
pub(super) fn is_pipe(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|it| !it.is_file() && !it.is_dir())
}

/// Platforms mount a secret as root, and grant it to a service through the group. PostgreSQL has the
/// same rule for its key.
fn is_private(mode: u32, owner: u32) -> bool {
    mode & if owner == 0 { 0o037 } else { 0o077 } == 0
}

/// Reads a token from a file that only its owner may read.
///
/// # Errors
/// As [`read`], and when others may read it, or the token is invalid.
pub fn read_token(path: &Path) -> Result<AuthToken, String> {
    let bytes = read_secret("token file", path)?;
    AuthToken::new(&bytes, &format!("file {}", path.display()))
}

/// Creates or replaces a file atomically and durably, with the permission bits `mode`.
///
/// # Errors
/// The file has its old contents or the new ones, which may not be durable.
pub fn write(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let temporary = path.with_added_extension("new");
    // An interrupted run may have left the temporary file behind.
    let _ = fs::remove_file(&temporary);
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&temporary, &path)?;
    File::open(path.parent().unwrap_or(&path))?.sync_all()
}

/// Whether the file is known not to exist. An unreadable file is not deleted.
#[must_use]
pub fn is_deleted(path: &Path) -> bool {
    matches!(path.try_exists(), Ok(false))
}

fn unreadable(what: &str, path: &Path, error: &io::Error) -> String {
    let remedy = match error.kind() {
        io::ErrorKind::NotFound => {
            "create the file or correct the path (relative paths in a config file start at its \
             directory)"
        }
        io::ErrorKind::PermissionDenied => {
            "use sudo, or give the user running ticketing access to the file and its parent \
             directories (the systemd units hide /home and /root)"
        }
        io::ErrorKind::IsADirectory | io::ErrorKind::NotADirectory => "the path must name a file",
        io::ErrorKind::FileTooLarge => "check that it is the right file",
        // The error has its own remedy.
        io::ErrorKind::InvalidData => return format!("{what} {}: {error}", path.display()),
        _ => "check the disk",
    };
    // Prefer the name of the flag or the setting, if `redact::watch_path` has been told it.
    let shown = match redact::scrub(&path.to_string_lossy()) {
        Cow::Owned(scrubbed) => scrubbed,
        Cow::Borrowed(_) => redact::path(path, "file name").display().to_string(),
    };
    format!("{what} {shown}: {error}; {remedy}")
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn only_root_may_let_the_group_read() {
        assert!(is_private(0o440, 0) && is_private(0o640, 0));
        assert!(!is_private(0o440, 1_000));
    }

    #[test]
    fn rejects_tokens_readable_by_others() {
        let file = tempfile::NamedTempFile::new().expect("temp file");
        fs::write(&file, b"0123456789abcdef").expect("written");
        assert!(read_token(file.path()).is_ok());
        for mode in [0o444, 0o604, 0o660, 0o644] {
            fs::set_permissions(&file, fs::Permissions::from_mode(mode)).expect("mode set");
            let refused = read_token(file.path()).expect_err("others can read the file");
            assert!(refused.contains("chmod 600"), "{refused}");
        }
    }
}
