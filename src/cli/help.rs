//! `ticketing completions`

use clap_complete::Shell;

use super::Failure;

/// Print a shell completion script.
#[derive(Debug, clap::Args)]
pub(super) struct Completions {
    /// The shell to generate completions for.
    #[arg(value_name = "SHELL")]
    shell: Shell,
}

pub(super) fn completions(args: &Completions, cli: &mut clap::Command) -> Result<(), Failure> {
    // `generate` panics if its writer fails.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, cli, "ticketing", &mut script);
    super::write_unescaped(&String::from_utf8_lossy(&script));
    Ok(())
}
