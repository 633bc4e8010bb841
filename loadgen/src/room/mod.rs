//! The `waiting-room` workload: browsers wait at a URL, enter, and load the shop's pages.
//!
//! It knows only what a visitor can see, so it needs no access to the cluster.

pub mod browser;
pub mod origin;
mod rehearsal;
mod script;
mod visitor;

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use hyper::Uri;
use hyper::header::{HeaderName, HeaderValue};
use ticketing_console::args::values::{SECONDS, duration, number};
use ticketing_console::redact::REDACTED;
use tokio::sync::{Semaphore, SetOnce};
use tokio::task::JoinSet;

use self::origin::{Origin, target_of};
pub(crate) use self::rehearsal::{Rehearsal, Second};
use self::visitor::Visitor;
use crate::args::{CONNECTIONS_MAX, Output};
use crate::assessment::{Assessment, Measurements};
use crate::checker::{NumberChecker, Violations};
use crate::clock::{now_ns, seconds};
use crate::progress::Progress;
use crate::report::Machine;
use crate::scheduling::Probe;
use crate::signals::Signals;

pub(crate) const SCENARIO: &str = "waiting-room";
/// Visitors claim addresses from 198.18.0.0/15, which is reserved for benchmarks (RFC 2544).
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);
const ADDRESSES_MAX: u32 = 100_000;
/// Each has an address in 203.0.113.0/24, which is reserved for documentation (RFC 5737).
const SCRIPTS_MAX: u32 = 250;

#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// A page of your shop that is behind a waiting room.
    #[arg(value_name = "URL", value_parser = url)]
    url: Uri,
    /// Number of visitors.
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = number(1_u32..=1_000_000))]
    visitors: u32,
    /// The period over which visitors arrive; a number means seconds.
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = duration(0.0..=86_400.0, SECONDS))]
    seconds: Duration,
    /// The share of visitors, from 0 to 1, that poll like a hidden tab after their first poll.
    #[arg(long, value_name = "X", default_value_t = 0.0, value_parser = number(0.0..=1.0))]
    slow: f64,
    /// The time between the polls of those visitors; a number means seconds.
    #[arg(long, value_name = "DURATION", default_value = "1m", requires = "slow", value_parser = duration(0.1..=86_400.0, SECONDS))]
    slow_interval: Duration,
    /// The share of visitors that stop waiting at a random time.
    #[arg(long, value_name = "X", default_value_t = 0.0, value_parser = number(0.0..=1.0))]
    leave: f64,
    /// The longest that those visitors wait; a number means seconds.
    #[arg(long, value_name = "DURATION", default_value = "10m", requires = "leave", value_parser = duration(0.0..=86_400.0, SECONDS))]
    leave_within: Duration,
    /// The share of visitors that send one request and never return.
    #[arg(long, value_name = "X", default_value_t = 0.0, value_parser = number(0.0..=1.0))]
    one_shot: f64,
    /// Number of scalpers' scripts. Each has one address, and asks for a new number 50 times a second.
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = number(0..=SCRIPTS_MAX))]
    scripts: u32,
    /// How long the scripts run before the crowd arrives; a number means seconds.
    #[arg(long, value_name = "DURATION", default_value = "0s", requires = "scripts", value_parser = duration(0.0..=86_400.0, SECONDS))]
    head_start: Duration,
    /// Spread the visitors over this many addresses in X-Forwarded-For, which the proxy must trust from
    /// this host. Undo that trust afterwards, because it lets this host forge any address [default: 100000 with
    /// --scripts, and otherwise no such header].
    #[arg(long, value_name = "N", value_parser = number(1..=ADDRESSES_MAX))]
    addresses: Option<u32>,
    /// A page to load after entering, relative to URL; repeat it for more. Defaults to URL itself.
    #[arg(long, value_name = "PATH")]
    page: Vec<String>,
    /// The mean of the random times before each page; a number means seconds.
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = duration(0.0..=3_600.0, SECONDS))]
    think: Duration,
    /// A header for every request, such as the Authorization of a staging site; repeat it for more.
    #[arg(long, value_name = "NAME:VALUE", value_parser = header)]
    header: Vec<(HeaderName, HeaderValue)>,
    /// For https, trust the certificates in this PEM file instead of the system's.
    #[arg(long, value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// The most connections, and so the most requests at once. A quarter are for arrivals.
    #[arg(long, value_name = "N", default_value_t = 512, value_parser = number(4..=CONNECTIONS_MAX))]
    connections: u32,
    /// Fail if more than this many requests fail, in the room and the shop together.
    #[arg(long, value_name = "N", value_parser = number(0..=u64::MAX))]
    failed_at_most: Option<u64>,
    #[command(flatten)]
    pub output: Output,
}

fn url(text: &str) -> Result<Uri, &'static str> {
    const EXPECTED: &str = "expected a URL such as https://shop.example/tickets";
    let url: Uri = text.parse().map_err(|_| EXPECTED)?;
    match (url.scheme_str(), url.authority()) {
        (_, Some(it)) if it.as_str().contains('@') => {
            Err("give credentials with --header 'Authorization: Basic ...'")
        }
        (_, Some(it)) if it.port().is_none() && it.as_str() != it.host() => {
            Err("the port must be a number up to 65535")
        }
        (Some("http" | "https"), Some(it)) if !it.host().is_empty() => Ok(url),
        _ => Err(EXPECTED),
    }
}

/// A URL for the output. Its query may be a secret, such as an invitation.
fn without_query(url: impl ToString) -> String {
    let url = url.to_string();
    match url.split_once('?') {
        Some((page, _)) => format!("{page}?{REDACTED}"),
        None => url,
    }
}

fn header(text: &str) -> Result<(HeaderName, HeaderValue), &'static str> {
    text.split_once(':')
        .and_then(|(name, value)| name.parse().ok().zip(value.trim().parse().ok()))
        .ok_or("expected a header such as 'Accept-Language: de'")
}

/// The state that all visitors share.
struct Crowd {
    options: Options,
    origin: Origin,
    /// The path and query of the URL, and of each `--page`.
    entrance: String,
    pages: Vec<String>,
    /// The connections for all requests but each visitor's first. Arrivals have their own, so that
    /// neither can starve the other.
    connections: Semaphore,
    start_ns: u64,
    observed: Mutex<Observed>,
    /// Why the run cannot continue.
    fatal: SetOnce<String>,
}

#[derive(Default)]
struct Observed {
    report: Rehearsal,
    checker: NumberChecker,
    violations: Violations,
    has_seen_room: bool,
    /// Since when every poll has failed.
    failing_since_ns: Option<u64>,
}

/// Runs the workload until the last visitor is done, or until it is interrupted.
///
/// # Errors
/// Fails if the run cannot start. Later failures are part of the assessment.
pub async fn run(
    options: &Options,
    signals: &Signals,
    progress: &Progress,
) -> Result<Assessment, String> {
    let crowd = match Crowd::new(options) {
        Ok(crowd) => Arc::new(crowd),
        Err(reason) => return Ok(Assessment::bad_usage(reason)),
    };
    crate::connect::raise_file_limit(options.connections as usize)?;
    let (visitors, url, period_s) = (
        options.visitors,
        without_query(&options.url),
        options.seconds.as_secs_f64(),
    );
    progress.print(&format!(
        "Waiting room: {visitors} visitors arrive at {url} over {period_s} s."
    ));
    let (probe, mut running) = (Probe::start(), JoinSet::new());
    tokio::select! {
        () = crowd.visit(&mut running) => {}
        _ = crowd.fatal.wait() => {}
        () = signals.wait_for(1) => {}
        () = progress.show_status(None, |_| crowd.observed().report.progress()) => {}
    }
    progress.clear();
    let (scheduling, measured_s) = (probe.finish(), crowd.elapsed_s());
    running.shutdown().await;

    let Observed {
        mut report,
        violations,
        has_seen_room,
        ..
    } = std::mem::take(&mut *crowd.observed());
    let fatal = crowd.fatal.get().cloned();
    if !has_seen_room {
        return Err(fatal.unwrap_or(format!("interrupted before {url} responded")));
    }
    report.scripts.count = options.scripts;
    report.finish(measured_s);
    let failures = report.failures(violations.count());
    let failed = report.room_errors.count + report.shop_errors.count;
    let mut assessment = Assessment::new(Some(Measurements::Room(Box::new(Rehearsal {
        scenario: SCENARIO,
        url,
        machines: vec![Machine::detect()],
        scheduling,
        connections: options.connections,
        interrupted: signals.received(),
        violations: violations.count(),
        violation_examples: violations.examples().to_vec(),
        ..report
    }))));
    fatal
        .into_iter()
        .chain(failures)
        .for_each(|it| assessment.fail(it));
    assessment.limit(
        failed,
        "requests failed",
        "--failed-at-most",
        options.failed_at_most,
    );
    Ok(assessment)
}

impl Options {
    /// `None` if all visitors have this host's address.
    fn address_of(&self, visitor: u32) -> Option<Ipv4Addr> {
        let addresses = self
            .addresses
            .or((self.scripts > 0).then_some(ADDRESSES_MAX))?;
        Some((FIRST_ADDRESS.to_bits() + visitor % addresses).into())
    }

    fn arrival_connections(&self) -> u32 {
        self.connections / 4
    }
}

impl Crowd {
    fn new(options: &Options) -> Result<Self, String> {
        let headers = options.header.iter().cloned().collect();
        let origin = Origin::new(&options.url, options.tls_ca.as_deref(), headers)?;
        let entrance = target_of(&options.url);
        let resolve = |page: &String| {
            let target = origin
                .resolve(&entrance, page)
                .filter(|it| origin.request(it).is_ok());
            target.ok_or(format!(
                "--page {page} must be a path on the same site, such as /cart"
            ))
        };
        let pages = match options.page.is_empty() {
            true => vec![entrance.clone()],
            false => options.page.iter().map(resolve).collect::<Result<_, _>>()?,
        };
        Ok(Self {
            options: options.clone(),
            origin,
            entrance,
            pages,
            connections: Semaphore::new(
                (options.connections - options.arrival_connections()) as usize,
            ),
            start_ns: now_ns(),
            observed: Mutex::default(),
            fatal: SetOnce::new(),
        })
    }

    /// Starts each visitor at its time, and waits for all of them. The scripts stop with the last one.
    async fn visit(self: &Arc<Self>, running: &mut JoinSet<()>) {
        let (options, all) = (&self.options, self.options.arrival_connections());
        let arrivals = Arc::new(Semaphore::new(all as usize));
        let mut scripts = JoinSet::new();
        for index in 0..options.visitors {
            let delay =
                options.head_start * index.min(1) + options.seconds * index / options.visitors;
            let due_ns = self.start_ns + delay.as_nanos() as u64;
            sleep_until(due_ns).await;
            let connection = Arc::clone(&arrivals)
                .acquire_owned()
                .await
                .expect("never closed");
            running.spawn(Visitor::run(Arc::clone(self), index, due_ns, connection));
            if index > 0 {
                continue;
            }
            // The first visitor arrives alone, so that a shop without a room is spared the crowd.
            drop(arrivals.acquire_many(all).await);
            if self.fatal.initialized() {
                return;
            }
            for host in 1..=options.scripts as u8 {
                scripts.spawn(script::run(Arc::clone(self), [203, 0, 113, host].into()));
            }
        }
        while let Some(result) = running.join_next().await {
            result.unwrap_or_else(|error| self.abort(error.to_string()));
        }
    }

    fn abort(&self, reason: String) {
        // Only the first reason is reported.
        let _ = self.fatal.set(reason);
    }

    fn elapsed_s(&self) -> f64 {
        seconds(now_ns() - self.start_ns)
    }

    fn observed(&self) -> MutexGuard<'_, Observed> {
        crate::locked(&self.observed)
    }
}

async fn sleep_until(due_ns: u64) {
    if let Some(left_ns) = due_ns.checked_sub(now_ns()) {
        tokio::time::sleep(Duration::from_nanos(left_ns)).await;
    }
}
