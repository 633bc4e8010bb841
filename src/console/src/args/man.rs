//! The `man` command.

use std::path::PathBuf;
use std::{fs, io};

use clap::Command;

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
    pub fn write(&self, cli: Command) -> Result<(), String> {
        let release = format!("{} {}", cli.get_name(), env!("CARGO_PKG_VERSION"));
        let mut cli = cli.disable_help_subcommand(true);
        cli.build();
        fs::create_dir_all(&self.dir)
            .and_then(|()| self.write_pages(cli, &release))
            .map_err(|error| format!("{}: {error}", self.dir.display()))
    }

    fn write_pages(&self, mut command: Command, release: &str) -> io::Result<()> {
        for child in command.get_subcommands().filter(|it| !it.is_hide_set()) {
            self.write_pages(child.clone(), release)?;
        }
        // clap_mangen's own synopsis omits the options' values, so use the usage line of `--help`.
        let usage = command.render_usage().to_string();
        let command = command.override_usage(usage.trim_start_matches("Usage: ").to_owned());
        let page = clap_mangen::Man::new(command).source(release);
        page.generate_to(&self.dir).map(drop)
    }
}
