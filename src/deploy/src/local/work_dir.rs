//! The run's private temporary directory. It may have secrets, so a signal removes it too.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::{env, process, thread};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use tempfile::TempDir;

use super::LocalError;

/// Creates the directory, and starts a thread that removes it and exits if the process gets a signal to end.
pub(crate) fn create() -> Result<TempDir, LocalError> {
    let private = Permissions::from_mode(0o700);
    let parent = parent_for_sockets(env::temp_dir());
    let dir = tempfile::Builder::new()
        .permissions(private)
        .tempdir_in(&parent);
    let dir = dir.map_err(LocalError::at(parent))?;
    let path = dir.path().to_owned();
    let mut signals = Signals::new([SIGHUP, SIGINT, SIGTERM]).map_err(LocalError::Signals)?;
    thread::spawn(move || {
        let signal = signals.forever().next().unwrap_or_default();
        let _ = fs::remove_dir_all(path);
        process::exit(128 + signal)
    });
    Ok(dir)
}

/// The directory has the control sockets of `ssh`. A socket's path has at most 107 bytes, and `ssh` expands `%` and `$`
/// in it. So this returns `/tmp` in place of a `temp_dir` that would not work.
fn parent_for_sockets(temp_dir: PathBuf) -> PathBuf {
    const PATH_BYTES_MAX: usize = 60;
    let text = temp_dir.to_string_lossy();
    match text.len() > PATH_BYTES_MAX || text.contains(['%', '$']) {
        true => "/tmp".into(),
        false => temp_dir,
    }
}
