//! The command line, one file per subcommand.

mod admin;
mod check_config;
mod cluster;
mod help;
mod lock;
mod locks;
mod log;
mod member;
mod serve;
mod status;

use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use clap::{CommandFactory, Parser, Subcommand};
use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use signal_hook::consts::SIGPIPE;
use signal_hook::flag::register_conditional_shutdown;
use ticketing_diagnostics::{flush, parse_args, report, report_fatal};

/// Something that was asked for did not work.
pub const FAILED: u8 = 1;
/// What was asked for makes no sense: bad usage, or a bad configuration.
pub const BAD_USAGE: u8 = 2;

/// A distributed lock server for the moment a ticket sale opens.
///
/// It puts everybody who wants a key in a fair line, lets one through at a
/// time, gives each a fencing token that only grows, and takes the key back
/// when its lease runs out.
#[derive(Debug, Parser)]
#[command(name = "ticketing", version, disable_help_subcommand = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Serve(serve::Args),
    CheckConfig(check_config::Args),
    #[command(subcommand)]
    Cluster(cluster::Command),
    Status(status::Args),
    Lock(lock::Args),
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

/// Why a command did not do what it was asked to.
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

    /// With an exit code of its own.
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

/// Ends the program when nobody reads on what it prints (`ticketing status | head -n 1`), as other tools do.
fn end_with_the_reader() {
    const ENDED_BY_SIGPIPE: i32 = 128 + SIGPIPE;
    let always = Arc::new(AtomicBool::new(true));
    // Without it such a print is a panic, which is no more than ugly.
    let _ = register_conditional_shutdown(SIGPIPE, ENDED_BY_SIGPIPE, always);
}

/// Runs the command line; the exit code is 0, 1 (failed), 2 (bad usage or
/// configuration), one of [`crate::runtime::fatal::Fatal`], or what `ticketing lock` says in its help.
#[must_use]
pub fn run() -> ExitCode {
    // Tokens and keys of TLS are in memory: no core dump has them, and no other process of this account looks in.
    if let Err(error) = set_dumpable_behavior(DumpableBehavior::NotDumpable) {
        report(format_args!(
            "ticketing: warning: core dumps cannot be switched off: {error}"
        ));
    }
    let command = parse_args::<Cli>().command;
    if !matches!(command, Command::Serve(_) | Command::Lock(_)) {
        end_with_the_reader();
    }
    let done = match command {
        Command::Serve(args) => serve::run(args),
        Command::CheckConfig(args) => check_config::run(&args),
        Command::Cluster(command) => cluster::run(&command),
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
