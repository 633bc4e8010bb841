//! Ends the process after a fatal error.

use std::fmt::Display;

use ticketing_core::fatal::{Fatal, FatalError};

/// Logs the reason and exits. A blocked stderr delays the exit by at most one second.
///
/// No destructors run: acknowledged entries are already persisted, and nothing more should be
/// written after a fatal error.
pub(super) fn exit(kind: Fatal, reason: impl Display) -> ! {
    tracing::error!(code = kind.code(), "stopping: {reason}");
    ticketing_console::report_fatal(format_args!("ticketing: {reason}"));
    std::process::exit(kind.code());
}

pub(super) fn exit_with(error: FatalError) -> ! {
    exit(error.kind, error.message)
}
