//! `ticketing lock`

mod child;
mod servers;

use std::ffi::OsString;
use std::future::Future;
use std::time::Duration;

use ticketing_client::{AcquireError, Client, NotAcquired, Released, Ticket};
use tokio::runtime;
use tokio::signal::unix::{Signal, SignalKind, signal};

use self::child::{Child, Ended};
use super::{BAD_USAGE, FAILED, Failure};
use crate::limits::{LOCK_LEASE_S, LOCK_STOP_AT_MOST, LOCK_WAIT_S};

/// The key is held, and --wait was 0; or its line or the server is full.
const BUSY: u8 = 120;
/// The wait ran out.
const TIMED_OUT: u8 = 121;
/// Nobody can tell whether the key was granted.
const INDETERMINATE: u8 = 122;
/// The lease was about to end, and the command was stopped.
const LEASE_ENDS: u8 = 123;
/// As shells and timeout(1) have it: the command is there and cannot be run, or is not there.
const CANNOT_RUN: u8 = 126;
const NOT_FOUND: u8 = 127;
/// What shells add to the number of the signal that ended a command.
const BY_SIGNAL: u8 = 128;

/// Run a command while holding a key.
///
/// The command gets the fencing token in TICKETING_TOKEN: hand it to the database with every write. Its exit
/// code is passed on (128 + N if signal N ended it). Otherwise: 120 busy, 121 timed out, 122 nobody can tell
/// whether the key was granted (the command was not run, and the key may be held until the lease ends), 123 the
/// lease was about to end and the command was stopped, 126 and 127 it could not be run, 1 no server could be
/// asked, 2 bad usage.
///
/// A lease cannot be made longer: a command that is not done shortly before its end gets SIGTERM, then SIGKILL,
/// and with it, unless standard input is a terminal, everything that it has started and that is still in its
/// process group. The lease counts from before the wait, so it has to be longer than that.
///
/// Signals that this program gets are passed on to the command; while it waits for the key they end the wait.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(super) struct Args {
    /// The key: 1 to 128 bytes of UTF-8 without spaces and line ends.
    key: String,
    /// How many seconds to wait for the key, 0 to 249; 0 is one try.
    #[arg(long, value_name = "S", default_value_t = LOCK_WAIT_S)]
    wait: u8,
    /// How many seconds the key is held at most, from before the wait on, 1 to 250.
    #[arg(long, value_name = "S", default_value_t = LOCK_LEASE_S)]
    lease: u8,
    #[command(flatten)]
    servers: servers::Servers,
    /// The command and its arguments, behind `--`.
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// Runs the command; gives the exit code to end with.
pub(super) fn run(args: &Args) -> Result<u8, Failure> {
    let longest = ticketing_protocol::limits::LEASE_S_MAX;
    if !(1..=longest).contains(&args.lease) {
        return Err(Failure::bad_usage(format!(
            "--lease {}: 1 to {longest} seconds",
            args.lease
        )));
    }
    if args.wait >= args.lease {
        return Err(Failure::bad_usage(format!(
            "--wait {} --lease {}: the lease counts from before the wait and has to be longer than that \
             (it is at most {longest} s)",
            args.wait, args.lease
        )));
    }
    let runtime = runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(Failure::failed)?;
    runtime.block_on(async {
        let client = args.servers.connect()?;
        let result = hold_and_run(args, &client).await;
        // What was abandoned or dropped is given back before this program ends.
        client.close().await;
        result
    })
}

async fn hold_and_run(args: &Args, client: &Client) -> Result<u8, Failure> {
    let mut signals = Signals::new().map_err(Failure::failed)?;
    let seconds = |s: u8| Duration::from_secs(s.into());
    let lease = seconds(args.lease);
    // Less would be over before the command is.
    let min_work = lease / 4;
    let acquire = client.acquire(&*args.key, seconds(args.wait), lease, min_work);
    let ticket = tokio::select! {
        result = acquire => result.map_err(|error| not_acquired(&args.key, &error))?,
        number = signals.next() => return Ok(BY_SIGNAL + number),
    };
    let mut child = match Child::start(&args.command, ticket.token()) {
        Ok(child) => child,
        Err(error) => {
            give_back(&args.key, ticket).await;
            let code = match error.kind() {
                std::io::ErrorKind::NotFound => NOT_FOUND,
                _ => CANNOT_RUN,
            };
            let name = args.command[0].to_string_lossy();
            return Err(Failure::with_code(code, format!("{name}: {error}")));
        }
    };
    let stop_within = LOCK_STOP_AT_MOST.min(lease / 4);
    let ended = supervise(&mut child, &mut signals, ticket.ending(stop_within)).await;
    let ended = match ended {
        Some(ended) => ended.map_err(Failure::failed)?,
        None => {
            // Half of what is left is for the command to end by itself, the rest for the kernel to end it.
            let stopped = child.stop(ticket.ending(stop_within / 2)).await;
            stopped.map_err(Failure::failed)?;
            give_back(&args.key, ticket).await;
            return Err(Failure::with_code(
                LEASE_ENDS,
                format!(
                    "{}: the lease of {} s was about to end, and the command was stopped: longer work is not \
                     supported",
                    args.key, args.lease
                ),
            ));
        }
    };
    give_back(&args.key, ticket).await;
    Ok(match ended {
        Ended::Exited(code) => code,
        Ended::BySignal(number) => BY_SIGNAL + number,
    })
}

/// Waits for the command, passing signals on; `None` when the lease is about to end.
async fn supervise(
    child: &mut Child,
    signals: &mut Signals,
    ending: impl Future<Output = ()>,
) -> Option<std::io::Result<Ended>> {
    tokio::pin!(ending);
    loop {
        tokio::select! {
            ended = child.wait() => return Some(ended),
            number = signals.next() => child.pass_on(number),
            () = &mut ending => return None,
        }
    }
}

/// Gives the key back. That it may not have been is told, and changes no exit code: the lease ends it.
async fn give_back(key: &str, ticket: Ticket) {
    match ticket.release().await {
        Ok(Released::Released) => {}
        Ok(Released::NotCurrent) => ticketing_diagnostics::report(format_args!(
            "ticketing: {key}: it was not held any more when the command had ended: others may have had it \
             meanwhile, which only a check of TICKETING_TOKEN at the database tells"
        )),
        Err(error) => ticketing_diagnostics::report(format_args!("ticketing: {key}: {error}")),
    }
}

fn not_acquired(key: &str, error: &AcquireError) -> Failure {
    let code = match error {
        AcquireError::NotAcquired(NotAcquired::Busy) => BUSY,
        AcquireError::NotAcquired(NotAcquired::TimedOut | NotAcquired::LeaseTooShort { .. }) => {
            TIMED_OUT
        }
        AcquireError::Indeterminate(_) => INDETERMINATE,
        AcquireError::NotAcquired(_) => FAILED,
        AcquireError::Mistake(ticketing_client::Mistake::Refused(_)) => FAILED,
        AcquireError::Mistake(_) => BAD_USAGE,
    };
    Failure::with_code(code, format!("{key}: {error}"))
}

/// The signals that are passed on.
struct Signals(Vec<(u8, Signal)>);

impl Signals {
    fn new() -> std::io::Result<Self> {
        let kinds = [
            SignalKind::hangup(),
            SignalKind::interrupt(),
            SignalKind::quit(),
            SignalKind::user_defined1(),
            SignalKind::user_defined2(),
            SignalKind::terminate(),
        ];
        let listen = |kind: SignalKind| {
            // Signals have numbers up to 64.
            Ok((kind.as_raw_value() as u8, signal(kind)?))
        };
        kinds
            .into_iter()
            .map(listen)
            .collect::<Result<_, _>>()
            .map(Self)
    }

    /// The number of the next one.
    async fn next(&mut self) -> u8 {
        std::future::poll_fn(|cx| {
            for (number, signal) in &mut self.0 {
                if signal.poll_recv(cx).is_ready() {
                    return std::task::Poll::Ready(*number);
                }
            }
            std::task::Poll::Pending
        })
        .await
    }
}
