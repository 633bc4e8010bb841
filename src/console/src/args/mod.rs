//! The flags and value parsers that `ticketing` and `loadgen` share, so that a flag means the same in
//! both.
//!
//! Give every numeric flag a parser from [`values`]. clap's own would report the range of the
//! field's type.

mod man;
mod secrets;
#[cfg(feature = "client")]
mod servers;
pub mod values;

use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::{Arg, Command, Parser};
pub use man::Man;
pub use secrets::usage_message;
#[cfg(feature = "client")]
pub use servers::{ConfigKind, Servers};

/// The value of `--json` that stands for stdout.
pub const STDOUT: &str = "-";

/// Like [`Parser::parse`], but never blocks on stderr.
#[must_use]
pub fn parse<T: Parser>() -> T {
    try_parse().unwrap_or_else(|error| {
        if !error.use_stderr() {
            error.exit();
        }
        crate::report_fatal(usage_message(&error));
        std::process::exit(error.exit_code())
    })
}

/// Like [`Parser::try_parse`], but `help` also works after a command that has no subcommands.
///
/// # Errors
/// Bad usage, or a request for help or the version.
pub fn try_parse<T: Parser>() -> Result<T, clap::Error> {
    let mut words = Vec::from_iter(std::env::args_os());
    let mut command = allow_negative_values(T::command());
    let error = match command.try_get_matches_from_mut(&words) {
        Ok(matches) => {
            secrets::watch_paths(&command, &matches);
            return T::from_arg_matches(&matches);
        }
        Err(error) => error,
    };
    if error.use_stderr() && words.pop().is_some_and(|last| last == "help") {
        words.push("--help".into());
        let help = command.try_get_matches_from(words).err();
        return Err(help
            .filter(|it| it.kind() == ErrorKind::DisplayHelp)
            .unwrap_or(error));
    }
    Err(error)
}

/// Lets `-1` and `-1s` reach a flag's parser, whose error gives the range.
fn allow_negative_values(command: Command) -> Command {
    let allow = |arg: Arg| match arg.get_value_names() {
        _ if !arg.get_action().takes_values() => arg,
        Some([name]) if name == "DURATION" => arg.allow_hyphen_values(true),
        _ => arg.allow_negative_numbers(true),
    };
    command
        .mut_args(allow)
        .mut_subcommands(allow_negative_values)
}

/// Defines `--json [FILE]`, for use with `mut_arg`. The bare flag has the value [`STDOUT`].
#[must_use]
pub fn json_flag(arg: Arg) -> Arg {
    arg.help("Print JSON instead of text, or also write it to FILE")
        .value_name("FILE")
        .num_args(0..=1)
        .default_missing_value(STDOUT)
        .value_parser(output_file)
}

/// Parses the path of a file to write.
///
/// # Errors
/// The path is mistyped, which is better found before the work than after it.
pub fn output_file(text: &str) -> Result<PathBuf, String> {
    let path = PathBuf::from(text);
    match path.parent().filter(|dir| !dir.as_os_str().is_empty()) {
        _ if path.is_dir() || text.ends_with('/') => Err("is a directory; name a file".to_owned()),
        Some(dir) if !dir.is_dir() => Err(format!("create the directory {} first", dir.display())),
        _ => Ok(path),
    }
}
