//! The command line, one file per subcommand.

/// Like `println!`, but uses [`write_stdout`].
macro_rules! outln {
    ($($arg:tt)+) => {
        $crate::cli::write_stdout(format_args!("{}\n", format_args!($($arg)+)))
    };
}

mod admin;
mod check_config;
mod cluster;
mod gateway;
mod help;
mod lock;
mod locks;
mod log;
mod member;
mod serve;
mod servers;
mod status;

use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use clap::{CommandFactory, Parser, Subcommand};
use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use signal_hook::consts::SIGPIPE;
use signal_hook::flag::register_conditional_shutdown;
use ticketing_diagnostics::{escape, flush, parse_args, report, report_fatal};

/// Exit code of a failed command.
pub const FAILED: u8 = 1;
/// Exit code for invalid arguments or configuration.
pub const BAD_USAGE: u8 = 2;

/// A distributed lock server for ticket-sale spikes.
///
/// Clients wait for a key in a FIFO queue, receive a monotonic fencing token, and lose the lock
/// when its lease expires.
#[derive(Debug, Parser)]
#[command(name = "ticketing", version, disable_help_subcommand = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Serve(serve::Args),
    Gateway(gateway::Args),
    CheckConfig(check_config::Args),
    #[command(subcommand)]
    Cluster(cluster::Command),
    #[command(subcommand)]
    Credential(cluster::credential::Command),
    Status(status::Args),
    Lock(lock::Args),
    #[command(hide = true)]
    LockGuard(lock::guard::Args),
    Locks(locks::Args),
    ForceRelease(locks::ForceRelease),
    #[command(subcommand)]
    Member(member::Command),
    TransferLeader(member::TransferLeader),
    Drain(member::Drain),
    #[command(subcommand)]
    Log(log::Command),
    Completions(help::Completions),
    Man(help::Man),
}

/// An error message with its exit code.
#[derive(Debug)]
pub(crate) struct Failure {
    code: u8,
    message: String,
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)
    }
}

impl Failure {
    pub(crate) fn failed(message: impl std::fmt::Display) -> Self {
        Self {
            code: FAILED,
            message: message.to_string(),
        }
    }

    pub(crate) fn with_code(code: u8, message: impl std::fmt::Display) -> Self {
        Self {
            code,
            message: message.to_string(),
        }
    }

    pub(crate) fn bad_usage(message: impl std::fmt::Display) -> Self {
        Self {
            code: BAD_USAGE,
            message: message.to_string(),
        }
    }
}

/// Prints text that may come from a client or a server, escaping what a terminal would interpret.
fn write_stdout(text: impl std::fmt::Display) {
    write_unescaped(&escape(text));
}

/// Like `print!`, but exits with [`FAILED`] instead of panicking if the write fails.
fn write_unescaped(text: &str) {
    let mut stdout = io::stdout().lock();
    if let Err(error) = write!(stdout, "{text}").and_then(|()| stdout.flush()) {
        report_fatal(format_args!("ticketing: cannot write to stdout: {error}"));
        std::process::exit(FAILED.into());
    }
}

/// Exits quietly when stdout is closed, as in `ticketing status | head -n 1`.
fn exit_on_sigpipe() {
    const ENDED_BY_SIGPIPE: i32 = 128 + SIGPIPE;
    let always = Arc::new(AtomicBool::new(true));
    // If this fails, printing to a closed pipe is reported as an error.
    let _ = register_conditional_shutdown(SIGPIPE, ENDED_BY_SIGPIPE, always);
}

/// Runs the CLI and returns its exit code: 0, [`FAILED`], [`BAD_USAGE`], or a code specific to
/// `ticketing lock`. The server may also exit with a [`ticketing_core::fatal::Fatal`] code.
#[must_use]
pub fn run() -> ExitCode {
    // Keep tokens and TLS keys out of core dumps, and away from the user's other processes.
    if let Err(error) = set_dumpable_behavior(DumpableBehavior::NotDumpable) {
        report(format_args!(
            "ticketing: warning: cannot disable core dumps: {error}"
        ));
    }
    let command = parse_args::<Cli>().command;
    if !matches!(
        command,
        Command::Serve(_) | Command::Gateway(_) | Command::Lock(_) | Command::LockGuard(_)
    ) {
        exit_on_sigpipe();
    }
    let done = match command {
        Command::Serve(args) => serve::run(args),
        Command::Gateway(args) => gateway::run(args),
        Command::CheckConfig(args) => check_config::run(&args),
        Command::Cluster(command) => cluster::run(&command),
        Command::Credential(command) => cluster::credential::run(&command),
        Command::Status(args) => status::run(&args),
        Command::Locks(args) => locks::run(&args),
        Command::ForceRelease(args) => locks::force_release(&args),
        Command::Member(command) => member::run(&command),
        Command::TransferLeader(args) => member::transfer(&args),
        Command::Drain(args) => member::drain(&args),
        Command::Log(command) => log::run(&command),
        Command::Completions(args) => help::completions(&args, &mut Cli::command()),
        Command::Man(args) => help::man(&args, Cli::command()),
        Command::Lock(args) => return finish(lock::run(&args)),
        Command::LockGuard(args) => return finish(lock::guard::run(&args)),
    };
    finish(done.map(|()| 0))
}

fn finish(result: Result<u8, Failure>) -> ExitCode {
    match result {
        Ok(code) => {
            flush();
            ExitCode::from(code)
        }
        Err(failure) => {
            report_fatal(format_args!("ticketing: {failure}"));
            ExitCode::from(failure.code)
        }
    }
}
