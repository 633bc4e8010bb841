//! The `ticketing` binary.

use std::process::ExitCode;

fn main() -> ExitCode {
    // The release build sets this. Only this file is recompiled when it changes.
    if let Some(commit) = option_env!("TICKETING_COMMIT").filter(|it| !it.is_empty()) {
        ticketing_console::version::set_commit(commit);
    }
    ticketing::run()
}
