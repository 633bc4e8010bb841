//! `ticketing lock`

mod child;
mod servers;

use std::ffi::OsString;
use std::future::Future;
use std::time::Duration;

use ticketing_client::{AcquireError, AcquireOptions, Client, NotAcquired, Released, Ticket};
use tokio::runtime;
use tokio::signal::unix::{Signal, SignalKind, signal};

use self::child::{Child, Exit};
use super::{BAD_USAGE, FAILED, Failure};
use crate::limits::{LOCK_LEASE_S, LOCK_STOP_MARGIN, LOCK_WAIT_S};

/// The key is held and --wait was 0, or the server is at capacity.
const BUSY: u8 = 120;
const TIMED_OUT: u8 = 121;
/// Exit code: it is unknown whether the lock was granted.
const INDETERMINATE: u8 = 122;
/// Exit code when the command had to be stopped because its lease was about to expire.
const LEASE_ENDS: u8 = 123;
/// 126 and 127 follow the convention of shells and timeout(1).
const CANNOT_RUN: u8 = 126;
const NOT_FOUND: u8 = 127;
/// If a signal kills the command, the exit code is this plus the signal number, as in a shell.
const BY_SIGNAL: u8 = 128;

/// Run a command while holding a lock
///
/// The command receives the fencing token in TICKETING_TOKEN. Pass it to the database with every
/// write.
///
/// Leases cannot be renewed. A command still running shortly before the lease expires gets SIGTERM,
/// then SIGKILL. Unless stdin is a terminal, both signals go to its whole process group.
/// If an operator force-releases the lock, the command keeps running, and only a warning is printed
/// when it exits.
///
/// A waiting request keeps its place in the queue if its connection or the leader fails.
/// Signals cancel the wait, or are forwarded to the command once it runs.
///
/// The exit code is the command's (128 + N if signal N killed it), or:
/// - 120: busy
/// - 121: timed out
/// - 122: indeterminate; the command was not run, but the key may be held until the lease expires
/// - 123: the command was stopped because the lease was about to expire
/// - 126, 127: the command is not executable, or was not found
/// - 1: no server was available
/// - 2: bad usage
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(super) struct Args {
    /// The key: 1 to 128 bytes of UTF-8 without spaces or line breaks.
    key: String,
    /// Seconds to wait for the lock, 0 to 255; 0 tries once.
    #[arg(long, value_name = "S", default_value_t = LOCK_WAIT_S)]
    wait: u8,
    /// Lease in seconds, counted from the grant, 1 to 250.
    #[arg(long, value_name = "S", default_value_t = LOCK_LEASE_S)]
    lease: u8,
    #[command(flatten)]
    servers: servers::Servers,
    /// The command and its arguments, after `--`.
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// Runs the command and returns the exit code for this process.
pub(super) fn run(args: &Args) -> Result<u8, Failure> {
    let longest = ticketing_protocol::limits::LEASE_S_MAX;
    if !(1..=longest).contains(&args.lease) {
        return Err(Failure::bad_usage(format!(
            "--lease {}: must be 1 to {longest} seconds",
            args.lease
        )));
    }
    let runtime = runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(Failure::failed)?;
    runtime.block_on(async {
        let client = args.servers.connect()?;
        let result = hold_and_run(args, &client).await;
        // Let background releases finish before exiting.
        client.close().await;
        result
    })
}

async fn hold_and_run(args: &Args, client: &Client) -> Result<u8, Failure> {
    let mut signals = Signals::new().map_err(Failure::failed)?;
    let seconds = |s: u8| Duration::from_secs(s.into());
    let lease = seconds(args.lease);
    // Require a quarter of the lease to remain, or the command could be stopped as soon as it
    // starts.
    let options = AcquireOptions::lease(lease)
        .wait(seconds(args.wait))
        .min_work(lease / 4);
    let acquire = client.acquire(&*args.key, options);
    let ticket = tokio::select! {
        result = acquire => result.map_err(|error| not_acquired(&args.key, &error))?,
        number = signals.next() => return Ok(BY_SIGNAL + number),
    };
    let mut child = match Child::start(&args.command, ticket.token()) {
        Ok(child) => child,
        Err(error) => {
            release(&args.key, ticket).await;
            let code = match error.kind() {
                std::io::ErrorKind::NotFound => NOT_FOUND,
                _ => CANNOT_RUN,
            };
            let name = args.command[0].to_string_lossy();
            return Err(Failure::with_code(code, format!("{name}: {error}")));
        }
    };
    let stop_within = LOCK_STOP_MARGIN.min(lease / 4);
    let ended = supervise(&mut child, &mut signals, ticket.ending(stop_within)).await;
    let ended = match ended {
        Some(ended) => ended.map_err(Failure::failed)?,
        None => {
            // The lease is about to expire. Give the command half of the remaining time to exit,
            // which leaves the other half for SIGKILL to take effect.
            let stopped = child.stop(ticket.ending(stop_within / 2)).await;
            stopped.map_err(Failure::failed)?;
            release(&args.key, ticket).await;
            return Err(Failure::with_code(
                LEASE_ENDS,
                format!(
                    "{}: the command was stopped because the lease of {} s was about to expire; \
                     leases cannot be renewed",
                    args.key, args.lease
                ),
            ));
        }
    };
    release(&args.key, ticket).await;
    Ok(match ended {
        Exit::Exited(code) => code,
        Exit::BySignal(number) => BY_SIGNAL + number,
    })
}

/// Waits for the command and forwards signals. Returns `None` if the lease is about to expire.
async fn supervise(
    child: &mut Child,
    signals: &mut Signals,
    ending: impl Future<Output = ()>,
) -> Option<std::io::Result<Exit>> {
    tokio::pin!(ending);
    loop {
        tokio::select! {
            ended = child.wait() => return Some(ended),
            number = signals.next() => child.forward_signal(number),
            () = &mut ending => return None,
        }
    }
}

/// Releases the lock. A failure is reported but does not change the exit code, because the lease
/// will expire anyway.
async fn release(key: &str, ticket: Ticket) {
    match ticket.release().await {
        Ok(Released::Released) => {}
        Ok(Released::NotCurrent) => ticketing_diagnostics::report(format_args!(
            "ticketing: {key}: the lock was lost before the command exited; another holder may \
             have run, so writes are safe only if the database checks TICKETING_TOKEN"
        )),
        Ok(Released::NotCurrentAfterRetry) => ticketing_diagnostics::report(format_args!(
            "ticketing: {key}: the lock is released, but a reply was lost, so it is unknown \
             whether the lock was still held when the command exited"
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
        AcquireError::InvalidArgument(ticketing_client::InvalidArgument::Refused(_)) => FAILED,
        AcquireError::InvalidArgument(_) => BAD_USAGE,
    };
    Failure::with_code(code, format!("{key}: {error}"))
}

/// The signals to forward, with their numbers.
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
            // The cast is lossless: signal numbers are at most 64.
            Ok((kind.as_raw_value() as u8, signal(kind)?))
        };
        kinds
            .into_iter()
            .map(listen)
            .collect::<Result<_, _>>()
            .map(Self)
    }

    /// Waits for a signal and returns its number.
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
