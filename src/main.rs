//! The `ticketing` binary.

use std::process::ExitCode;

fn main() -> ExitCode {
    // `make build` and `make dist` set this. Only this file is recompiled when it changes.
    if let Some(commit) = option_env!("TICKETING_COMMIT").filter(|it| !it.is_empty()) {
        ticketing_console::version::set_commit(commit);
    }
    ticketing::cli::run()
}
