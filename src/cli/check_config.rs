//! `ticketing check-config`

use std::path::PathBuf;

use ticketing_node::config::{self, Config};

use super::Failure;

/// Validate a config file and print "ok" or the problems found.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The file to check.
    #[arg(value_name = "FILE", required_unless_present = "reference")]
    file: Option<PathBuf>,
    /// Print a template with every setting, its default and its range.
    #[arg(long, conflicts_with = "file")]
    reference: bool,
}

pub(super) fn run(args: &Args) -> Result<(), Failure> {
    let Some(file) = &args.file else {
        super::write_stdout(config::reference());
        return Ok(());
    };
    let problems = match Config::from_file(file) {
        Ok(config) => {
            let expiries = config
                .certificates()
                .into_iter()
                .filter_map(|it| it.warning());
            for warning in expiries.chain(config.cleartext_warnings()) {
                ticketing_diagnostics::report(format_args!("ticketing: warning: {warning}"));
            }
            outln!("ok");
            return Ok(());
        }
        Err(problems) => problems,
    };
    let lines: Vec<&str> = problems.iter().collect();
    Err(Failure::bad_usage(lines.join("\nticketing: ")))
}
