//! The `man` command.

use std::fs;
use std::path::PathBuf;

/// Write a man page for each command.
#[derive(Debug, clap::Args)]
pub struct Man {
    /// Output directory; created if missing.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
}

impl Man {
    /// Writes `NAME.1` for `cli`, and `NAME-COMMAND.1` for each of its commands.
    ///
    /// # Errors
    /// The directory or a page cannot be written.
    pub fn write(&self, cli: clap::Command) -> Result<(), String> {
        fs::create_dir_all(&self.dir)
            .and_then(|()| clap_mangen::generate_to(cli, &self.dir))
            .map_err(|error| format!("{}: {error}", self.dir.display()))
    }
}
