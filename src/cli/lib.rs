//! The command line of Ticketing, with one module for each subcommand.
//! `ticketing serve` runs [`ticketing_node`], and `ticketing gateway` runs [`ticketing_gateway`].

// `eprintln!` can block or panic; use `ticketing_console`.
#![deny(clippy::print_stderr)]
// `println!` panics if the write fails; use `write_stdout`.
#![cfg_attr(not(test), deny(clippy::print_stdout))]

/// Like `println!`, but uses [`write_stdout`].
macro_rules! outln {
    ($($arg:tt)+) => {
        $crate::write_stdout(format_args!("{}\n", format_args!($($arg)+)))
    };
}

mod admin;
mod check_config;
mod cluster;
mod formats;
mod gateway;
mod help;
mod lock;
mod locks;
mod log;
mod member;
mod output;
mod room;
mod serve;
mod servers;
mod status;
mod table;

use std::fmt::Display;
use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use clap::{CommandFactory, Parser, Subcommand};
use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use signal_hook::consts::SIGPIPE;
use signal_hook::flag::register_conditional_shutdown;
use ticketing_console::args::{ConfigKind, Man};
use ticketing_console::{escape, flush, report, report_fatal};
use ticketing_protocol::limits::SLOT_MAX;

/// Exit code of a failed command.
pub const FAILED: u8 = 1;
/// Exit code for invalid arguments or configuration.
pub const BAD_USAGE: u8 = 2;
/// Where `make deploy` and the Debian package put a node's config.
const DEPLOYED_CONFIG: &str = "/etc/ticketing/ticketing.toml";

/// A distributed lock server for ticket-sale spikes.
///
/// Clients wait for a key in a FIFO queue, receive a monotonic fencing token, and lose the lock
/// when its lease expires.
///
/// A DURATION is written like 30s, 5ms or 1m30s.
#[derive(Debug, Parser)]
#[command(name = "ticketing", version = ticketing_console::version::get())]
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
    Room(room::Command),
    #[command(subcommand)]
    Member(member::Command),
    TransferLeader(member::TransferLeader),
    Drain(member::Drain),
    AcceptDataLoss(member::AcceptDataLoss),
    ClearRefusals(member::ClearRefusals),
    #[command(subcommand)]
    Log(log::Command),
    #[command(hide = true)]
    Deploy(ticketing_deploy::Args),
    #[command(subcommand, hide = true)]
    Setup(cluster::setup::Command),
    /// Print the versions of the peer protocol and the stored formats that this binary supports, as JSON.
    Formats,
    Completions(help::Completions),
    Man(Man),
}

/// An error message with its exit code.
#[derive(Debug)]
pub(crate) struct Failure {
    code: u8,
    message: String,
}

impl Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)
    }
}

impl Failure {
    pub(crate) fn with_code(code: u8, message: impl Display) -> Self {
        Self {
            code,
            message: message.to_string(),
        }
    }

    pub(crate) fn failed(message: impl Display) -> Self {
        Self::with_code(FAILED, message)
    }

    pub(crate) fn bad_usage(message: impl Display) -> Self {
        Self::with_code(BAD_USAGE, message)
    }

    /// A failure that concerns a file or directory.
    fn at(path: &Path, problem: impl Display) -> Self {
        Self::failed(format_args!("{}: {problem}", path.display()))
    }
}

/// Rejects a client's config as the `--config` of a command that needs more than the client port.
fn node_config(path: &Path) -> Result<&Path, Failure> {
    if ConfigKind::of(path) != Some(ConfigKind::Client) {
        return Ok(path);
    }
    // `cluster init` writes the clients' directories beside those of the nodes.
    let sibling = path.parent().and_then(Path::parent);
    let sibling = sibling.map(|dir| dir.join("slot-0/ticketing.toml"));
    let example = sibling.filter(|it| it.exists());
    Err(Failure::bad_usage(format!(
        "{} is a client's config, which describes only the client port; this command needs a \
         node's, such as --config {}",
        path.display(),
        example.unwrap_or(DEPLOYED_CONFIG.into()).display()
    )))
}

/// Parses a slot. Only the cluster knows whether it has three or five.
fn slot(text: &str) -> Result<u8, &'static str> {
    let slot = text.trim().parse().ok().filter(|&it| it <= SLOT_MAX);
    slot.ok_or("must be 0 to 2, or 0 to 4 in a cluster of five")
}

fn runtime() -> Result<tokio::runtime::Runtime, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    runtime.map_err(|error| Failure::failed(format!("cannot start the runtime: {error}")))
}

/// Prints text that may come from a client or a server, escaping what a terminal would interpret.
fn write_stdout(text: impl Display) {
    write_unescaped(&escape(text));
}

/// Like `print!`, but exits with [`FAILED`] instead of panicking if the write fails.
fn write_unescaped(text: &str) {
    let mut stdout = io::stdout().lock();
    if let Err(error) = write!(stdout, "{text}").and_then(|()| stdout.flush()) {
        exit_unwritable("stdout", &error);
    }
}

fn exit_unwritable(name: impl Display, error: &io::Error) -> ! {
    report_fatal(format_args!("ticketing: cannot write to {name}: {error}"));
    std::process::exit(FAILED.into())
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
    let command = ticketing_console::args::parse::<Cli>().command;
    if !matches!(
        command,
        Command::Serve(_)
            | Command::Gateway(_)
            | Command::Deploy(_)
            | Command::Lock(_)
            | Command::LockGuard(_)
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
        Command::Room(command) => room::run(command),
        Command::Locks(args) => locks::run(&args),
        Command::ForceRelease(args) => locks::force_release(&args),
        Command::Member(command) => member::run(&command),
        Command::TransferLeader(args) => member::transfer(&args),
        Command::Drain(args) => member::drain(&args),
        Command::AcceptDataLoss(args) => member::accept_data_loss(&args),
        Command::ClearRefusals(args) => member::clear_refusals(&args),
        Command::Log(command) => log::run(&command),
        Command::Deploy(args) => match ticketing_deploy::run(&args) {
            Ok(()) => Ok(()),
            // Each line names its own host, so none gets the binary's name.
            Err(error) => {
                report_fatal(ticketing_console::escape(error));
                return ExitCode::from(FAILED);
            }
        },
        Command::Setup(command) => cluster::setup::run(&command),
        Command::Formats => formats::run(),
        Command::Completions(args) => help::completions(&args, &mut Cli::command()),
        Command::Man(args) => args.write(Cli::command()).map_err(Failure::failed),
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
