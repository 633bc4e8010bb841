//! The run's private temporary directory. It may have secrets, so a signal removes it too.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::{env, process, thread};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use tempfile::TempDir;

use super::LocalError;

/// Creates the directory, and starts a thread that removes it and exits if the process gets a signal to end.
pub(crate) fn create() -> Result<TempDir, LocalError> {
    let private = Permissions::from_mode(0o700);
    let dir = tempfile::Builder::new().permissions(private).tempdir();
    let dir = dir.map_err(LocalError::at(env::temp_dir()))?;
    let path = dir.path().to_owned();
    let mut signals = Signals::new([SIGHUP, SIGINT, SIGTERM]).map_err(LocalError::Signals)?;
    thread::spawn(move || {
        let signal = signals.forever().next().unwrap_or_default();
        let _ = fs::remove_dir_all(path);
        process::exit(128 + signal)
    });
    Ok(dir)
}
