//! `ticketing completions` and `ticketing man`

use std::fs;
use std::path::PathBuf;

use clap_complete::Shell;

use super::Failure;

/// Print a shell completion script.
#[derive(Debug, clap::Args)]
pub(super) struct Completions {
    /// The shell to generate completions for.
    #[arg(value_name = "SHELL")]
    shell: Shell,
}

/// Write a man page for each command.
#[derive(Debug, clap::Args)]
pub(super) struct Man {
    /// Output directory; created if missing.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
}

pub(super) fn completions(args: &Completions, cli: &mut clap::Command) -> Result<(), Failure> {
    // `generate` panics if its writer fails.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, cli, "ticketing", &mut script);
    super::write_unescaped(&String::from_utf8_lossy(&script));
    Ok(())
}

pub(super) fn man(args: &Man, cli: clap::Command) -> Result<(), Failure> {
    fs::create_dir_all(&args.dir)
        .and_then(|()| clap_mangen::generate_to(cli, &args.dir))
        .map_err(|error| Failure::at(&args.dir, error))
}
