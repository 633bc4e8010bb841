//! Turns panics and SIGBUS into exit codes.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use ticketing_core::fatal::Fatal;

use super::exit::exit;

/// Makes a panic on any thread exit the process. An executor that lost a task would otherwise keep
/// serving with inconsistent state.
pub fn exit_on_panic() {
    // Do not call the default panic hook: it would block if the stderr pipe were full.
    std::panic::set_hook(Box::new(|info| {
        if crate::runtime::is_catching_panic() {
            return;
        }
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            ticketing_console::report(backtrace);
        }
        exit(
            Fatal::Panic,
            format_args!(
                "internal error ({info}); acknowledged state is safe; restart the node and report \
             this bug"
            ),
        );
    }));
}

/// Makes SIGBUS, raised by a failed read of the mapped log, exit with [`Fatal::MappedRead`].
///
/// # Errors
/// The signal handler cannot be installed.
pub fn exit_on_failed_mapping() -> std::io::Result<()> {
    let always = Arc::new(AtomicBool::new(true));
    signal_hook::flag::register_conditional_shutdown(
        signal_hook::consts::SIGBUS,
        Fatal::MappedRead.code(),
        always,
    )
    .map(|_| ())
}
