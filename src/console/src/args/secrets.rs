//! Keeps a secret on the command line out of the usage errors and the later output.

use std::path::PathBuf;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{ArgMatches, Command};

use crate::redact::{self, REDACTED};

/// Any part of a URL or a header may be its secret, however short.
const SENSITIVE_VALUES: [&str; 2] = ["<URL>", "<NAME:VALUE>"];

/// Passes the value of each flag that takes a path to [`redact::watch_path`].
pub(super) fn watch_paths(command: &Command, matches: &ArgMatches) {
    for arg in command.get_arguments() {
        let id = arg.get_id().as_str();
        let name = match arg.get_long() {
            Some(long) => format!("--{long}"),
            None => id.to_uppercase(),
        };
        let paths = matches.try_get_many::<PathBuf>(id).ok().flatten();
        for path in paths.into_iter().flatten() {
            redact::watch_path(path, &name);
        }
    }
    if let Some((name, matches)) = matches.subcommand()
        && let Some(command) = command.find_subcommand(name)
    {
        watch_paths(command, matches);
    }
}

/// The message of a usage error, without the offending word if that could be a secret.
#[must_use]
pub fn usage_message(error: &clap::Error) -> String {
    let mut message = error.to_string().trim_end().to_owned();
    let context = match error.kind() {
        ErrorKind::UnknownArgument => ContextKind::InvalidArg,
        ErrorKind::InvalidSubcommand => ContextKind::InvalidSubcommand,
        _ => ContextKind::InvalidValue,
    };
    let Some(ContextValue::String(word)) = error.get(context) else {
        return message;
    };
    let is_flag = word
        .strip_prefix("--")
        .is_some_and(|name| (name.bytes()).all(|byte| byte.is_ascii_lowercase() || byte == b'-'));
    let arg = error.get(ContextKind::InvalidArg).map(ToString::to_string);
    if arg.is_some_and(|arg| SENSITIVE_VALUES.iter().any(|name| arg.ends_with(name))) {
        message = message.replacen(&format!("'{word}'"), &format!("'{REDACTED}'"), 1);
    } else if !is_flag && redact::value(word) == REDACTED {
        for form in redact::forms(word) {
            message = message.replace(&form, REDACTED);
        }
    }
    message
}
