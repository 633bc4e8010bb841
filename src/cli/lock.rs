//! `ticketing lock`
//!
//! This process, the wrapper, holds the lock. It starts a [`guard`] process, which starts the
//! command. Both know when the lease expires and both adopt orphans, so if either is killed or
//! stopped, the other still ends all of the command's processes in time.

mod descendants;
pub(super) mod guard;
mod signals;

use std::convert::Infallible;
use std::ffi::OsString;
use std::time::Duration;

use rustix::process::kill_process;
use ticketing_client::{AcquireError, AcquireOptions, Client, NotAcquired, Released, Ticket};
use ticketing_console::args::Servers;
use ticketing_console::args::values::{self, number};
use tokio::time::sleep;

use self::descendants::{Descendants, Lease, exit_code, now_ms};
use self::signals::Signals;
use super::{BAD_USAGE, FAILED, Failure, servers};

/// `ticketing lock` sends its command SIGTERM this long before the lease expires (at most a quarter
/// of the lease). SIGKILL follows halfway between SIGTERM and expiry.
const LOCK_STOP_MARGIN: Duration = Duration::from_secs(5);

/// The command succeeded, but the lock was lost before it exited.
const LOCK_LOST: u8 = 118;
/// The server is overloaded or at a limit.
const OVERLOADED: u8 = 119;
/// The key is held and --wait was 0.
const HELD: u8 = 120;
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
/// How often the connections are checked during the wait.
const CONNECTION_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// This many failed checks in a row are reported. Together they outlast a usual failover.
const OUTAGE_POLLS: u32 = 6;

/// Run a command while holding a lock
///
/// The command receives the fencing token in TICKETING_TOKEN. Pass it to the database with every
/// write.
///
/// The command runs once at a time, not only once: each caller that gets the lock runs it.
///
/// Leases cannot be renewed. The command and all its descendants get SIGTERM, then SIGKILL, shortly
/// before the lease expires or if this process is killed. So do descendants that outlive the command.
/// If an operator force-releases the lock, the command keeps running, and the loss is reported when
/// it exits.
///
/// A waiting request keeps its place in the queue if its connection or the leader fails. An outage
/// is reported within a second, and connecting is retried until the wait ends, or for 4.5 s
/// with `--wait 0`.
/// Signals cancel the wait, or are forwarded to the command once it runs.
///
/// The exit code is the command's (128 + N if signal N killed it), or:
/// - 118: the command succeeded, but the lock was lost before it exited
/// - 119: the server is overloaded
/// - 120: the key is held
/// - 121: timed out
/// - 122: indeterminate; the command was not run, but the key may be held until the lease expires
/// - 123: the command was stopped because the lease was about to expire
/// - 126, 127: the command is not executable, or was not found
/// - 1: no server was available
/// - 2: bad usage
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(super) struct Args {
    /// The key: 1 to 128 bytes of UTF-8 without spaces or line breaks, compared as bytes.
    key: String,
    /// How long to wait for the lock, up to 255s; a number means seconds, and 0 tries once.
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = values::wait())]
    wait: Duration,
    /// The lease, counted from the grant: 1s to 250s; a number means seconds.
    #[arg(long, value_name = "DURATION", default_value = "250s", value_parser = values::lease())]
    lease: Duration,
    /// Share the key with other holders, as far as their own modes allow.
    #[arg(long, conflicts_with = "permits")]
    shared: bool,
    /// Take one of N permits, 1 to 65535. The default makes the lock exclusive.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = number(1..=u16::MAX))]
    permits: u16,
    #[command(flatten)]
    servers: Servers,
    /// The command and its arguments, after `--`.
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// Runs the command and returns the exit code for this process.
pub(super) fn run(args: &Args) -> Result<u8, Failure> {
    let runtime = super::runtime()?;
    let signals = Signals::new().map_err(Failure::failed)?;
    let interrupt = signals::Interrupt::watch().map_err(Failure::failed)?;
    let result = runtime.block_on(async {
        let client = servers::builder(&args.servers)?
            .connect()
            .map_err(Failure::bad_usage)?;
        let result = hold_and_run(args, &client, signals).await;
        // Let background releases finish before exiting.
        client.close().await;
        result
    });
    // Do not wait for a slow host name lookup.
    runtime.shutdown_background();
    if matches!(result, Ok(code) if code == BY_SIGNAL + libc::SIGINT as u8) {
        interrupt.propagate();
    }
    result
}

async fn hold_and_run(args: &Args, client: &Client, mut signals: Signals) -> Result<u8, Failure> {
    let descendants = Descendants::adopt()?;
    let lease = args.lease;
    // Require a quarter of the lease to remain, or the command could be stopped as soon as it
    // starts.
    let options = AcquireOptions::lease(lease)
        .wait(args.wait)
        .min_work(lease / 4);
    let options = match args.shared {
        true => options.shared(),
        false => options.permits(args.permits.into()),
    };
    let acquire = client.acquire(&*args.key, options);
    let ticket = tokio::select! {
        result = acquire => result.map_err(|error| not_acquired(&args.key, &error))?,
        never = report_outages(client) => match never {},
        signal = signals.next() => {
            return Ok(BY_SIGNAL + signal.map_err(Failure::failed)?.as_raw() as u8);
        }
    };
    let expires_ms = now_ms() + ticket.time_left().as_millis() as u64;
    let guard = guard::Args::new(
        Lease {
            expires_ms,
            margin_ms: LOCK_STOP_MARGIN.min(lease / 4).as_millis() as u64,
        },
        args.command.clone(),
    );
    let token = ticket.token();
    // Use another thread, so that the client keeps its connections alive.
    let result =
        tokio::task::spawn_blocking(move || supervise(&guard, token, &descendants, signals));
    let result = result.await;
    // The ticket's own clock stops while the machine is suspended.
    let is_late = now_ms() >= expires_ms;
    let is_lost = release(&args.key, ticket, is_late).await;
    match result.map_err(Failure::failed)? {
        Ok(0) if is_lost => Ok(LOCK_LOST),
        result => result,
    }
}

/// Reports each time that no server, or the known leader, has been unreachable for a while.
async fn report_outages(client: &Client) -> Infallible {
    let mut failed_polls = 0;
    loop {
        sleep(CONNECTION_POLL_INTERVAL).await;
        let leader = client.links().into_iter().find(|link| link.is_leader);
        let problem = client.ready(Duration::ZERO).await.err();
        let Some(problem) = problem.or(leader.and_then(|link| link.problem)) else {
            failed_polls = 0;
            continue;
        };
        failed_polls += 1;
        if failed_polls == OUTAGE_POLLS {
            ticketing_console::report(format_args!(
                "ticketing: cannot connect to {problem}; retrying"
            ));
        }
    }
}

/// Runs the guard, and returns once no descendant is left or the lease has expired.
fn supervise(
    guard: &guard::Args,
    token: u64,
    descendants: &Descendants,
    mut signals: Signals,
) -> Result<u8, Failure> {
    let pid = guard.spawn(token)?;
    let result = loop {
        if let Some(status) = descendants.reap(pid) {
            break match status.terminating_signal() {
                None => Ok(exit_code(status)),
                Some(signal) => Err(Failure::with_code(
                    exit_code(status),
                    format!(
                        "the command was stopped because signal {signal} killed its guard process"
                    ),
                )),
            };
        }
        if now_ms() >= guard.lease.takeover_ms() {
            break Err(lease_ends());
        }
        for signal in signals.wait(guard.lease.takeover_ms()) {
            let _ = kill_process(pid, signal);
        }
    };
    descendants.stop(guard.lease)?;
    result
}

fn lease_ends() -> Failure {
    Failure::with_code(
        LEASE_ENDS,
        "the command was stopped because its lease was about to expire; leases cannot be renewed",
    )
}

/// Releases the lock, and returns whether it was lost by the table in `docs/reference/clients.md`.
/// Reports a loss and a failed release.
async fn release(key: &str, ticket: Ticket, is_late: bool) -> bool {
    let is_lost = match ticket.release().await {
        Ok(Released::Released) => false,
        Ok(Released::NotCurrent) => true,
        Ok(Released::NotCurrentAfterRetry) => is_late,
        Err(error) => {
            ticketing_console::report(format_args!("ticketing: {key}: {error}"));
            is_late
        }
    };
    if is_lost {
        ticketing_console::report(format_args!(
            "ticketing: {key}: the lock was lost before the command exited; another holder may \
             have run, so writes are safe only if the database checks TICKETING_TOKEN"
        ));
    }
    is_lost
}

fn not_acquired(key: &str, error: &AcquireError) -> Failure {
    let code = match error {
        AcquireError::NotAcquired(NotAcquired::Held) => HELD,
        AcquireError::NotAcquired(NotAcquired::Overloaded) => OVERLOADED,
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
