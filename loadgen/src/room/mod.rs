//! The `waiting-room` workload: buyers poll gateways for one of a key's permits.
//!
//! It does not use the [`crate::engine`], whose acquire is one call that ends with its outcome.

mod buyer;
mod gateways;

use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use serde_json::json;
use ticketing_args::values::{self, MILLISECONDS, SECONDS, duration, number};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use self::buyer::Buyer;
use self::gateways::Gateways;
use crate::args::{Output, check_keys};
use crate::checker::{RoomChecker, RoomSummary, Violation};
use crate::clock::{now_ns, seconds, unix_offset_ns};
use crate::progress::Progress;
use crate::report::Report;
use crate::run::{drain, shortened};
use crate::scheduling::Probe;
use crate::signals::Signals;
use crate::stats::Stats;
use crate::verdict::Verdict;

const RETRY_DELAY: Duration = Duration::from_millis(250);
/// How long the key may stay held after the last buyer, while gateways release unused grants.
const EMPTY_TIMEOUT: Duration = Duration::from_secs(10);
/// The run ends if calls fail after this long without a successful one. It exceeds any advised interval.
const OUTAGE_MAX: Duration = Duration::from_secs(40);

const CHECKED: [&str; 5] = [
    "the number of holders",
    "one permit per id",
    "no lost place",
    "arrival order",
    "no permit held at the end",
];

#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// The gateways, or a proxy in front of them. Requests go to them in round-robin order.
    #[arg(long, value_name = "URL", required = true, value_delimiter = ',', value_parser = url)]
    gateway: Vec<String>,
    /// File with the gateways' bearer token; TICKETING_GATEWAY_TOKEN takes precedence.
    #[arg(long, value_name = "FILE")]
    bearer_token_file: Option<PathBuf>,
    /// For https, trust the certificates in this PEM file.
    #[arg(long, value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// The most calls at once, and so the most connections to each gateway.
    #[arg(long, value_name = "N", default_value_t = 32, value_parser = number(2_u16..=500))]
    connections: u16,
    /// Number of buyers.
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = number(1_u32..=1_000_000))]
    buyers: u32,
    /// The period over which buyers arrive; a number means seconds.
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = duration(0.0..=86_400.0, SECONDS))]
    seconds: Duration,
    /// Admit no buyer until all have arrived, or for one lease.
    #[arg(long)]
    open_late: bool,
    /// How many buyers are admitted at a time.
    #[arg(long, value_name = "N", default_value_t = 200, value_parser = number(1..=u16::MAX))]
    permits: u16,
    /// How long each buyer holds its permit; a number means milliseconds.
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = duration(0.0..=200_000.0, MILLISECONDS))]
    hold: Duration,
    /// How long each buyer waits, up to 2h; a number means seconds.
    #[arg(long, value_name = "DURATION", default_value = "2h", value_parser = duration(1.0..=7_200.0, SECONDS))]
    wait: Duration,
    /// The lease: 1s to 250s; a number means seconds.
    #[arg(long, value_name = "DURATION", default_value = "250s", value_parser = values::lease())]
    lease: Duration,
    /// The share of buyers, from 0 to 1, that leave silently at a random position.
    #[arg(long, value_name = "X", default_value_t = 0.0, value_parser = number(0.0..=1.0))]
    leave: f64,
    /// The share of buyers that sleep once, at a random position.
    #[arg(long, value_name = "X", default_value_t = 0.0, value_parser = number(0.0..=1.0))]
    sleep: f64,
    /// How long a sleep delays a poll; a number means seconds.
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = duration(0.0..=7_200.0, SECONDS))]
    sleep_for: Duration,
    /// The share of buyers that send every poll twice at once.
    #[arg(long, value_name = "X", default_value_t = 0.0, value_parser = number(0.0..=1.0))]
    double_click: f64,
    /// The share of buyers that lose half of the responses to their polls, and retry by id.
    #[arg(long, value_name = "X", default_value_t = 0.0, value_parser = number(0.0..=1.0))]
    lose_responses: f64,
    /// Sell out after N buyers, and dismiss the others for 60 s.
    #[arg(long, value_name = "N", value_parser = number(1_u32..=1_000_000))]
    stock: Option<u32>,
    /// The key is PREFIX-0. No other client may use it.
    #[arg(long, value_name = "TEXT", default_value = "room")]
    prefix: String,
    /// Fail if more buyers than this are overtaken while present. Raise it if you kill a gateway.
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = number(0..=u64::MAX))]
    overtaken_at_most: u64,
    /// Fail if more than this many calls fail.
    #[arg(long, value_name = "N", value_parser = number(0..=u64::MAX))]
    failed_at_most: Option<u64>,
    #[command(flatten)]
    pub output: Output,
}

fn url(text: &str) -> Result<String, &'static str> {
    let uri = text.parse::<ureq::http::Uri>().ok();
    uri.filter(|it| matches!(it.scheme_str(), Some("http" | "https")))
        .map(|_| text.trim_end_matches('/').to_owned())
        .ok_or("expected a URL such as http://127.0.0.1:8225")
}

/// The state that the buyers share.
struct Room {
    options: Options,
    gateways: Arc<Gateways>,
    key: String,
    /// Makes the buyers' ids unique to this run.
    run_id: u64,
    checker: Mutex<RoomChecker>,
    stats: Stats,
    signals: Signals,
    sold: AtomicU32,
    /// By when the gateways will have given up the places of the buyers that left.
    leavers_gone_ns: AtomicU64,
}

/// Runs the workload until the last buyer is done, or until it is interrupted.
///
/// # Errors
/// Fails if the run cannot start. Later failures are part of the verdict.
pub async fn run(
    options: &Options,
    signals: &Signals,
    progress: &Progress,
) -> Result<Verdict, String> {
    let checked = check_keys(&options.prefix, options.hold, options.lease);
    let gateways = match checked.and_then(|()| Gateways::new(options)) {
        Ok(gateways) => Arc::new(gateways),
        Err(reason) => return Ok(Verdict::bad_usage(reason)),
    };
    crate::connect::raise_file_limit(usize::from(options.connections) * options.gateway.len())?;
    let start_ns = now_ns();
    let room = Arc::new(Room {
        options: options.clone(),
        gateways,
        key: format!("{}-0", options.prefix),
        run_id: fastrand::u64(..),
        checker: Mutex::new(RoomChecker::new(options.permits, start_ns)),
        stats: Stats::new((start_ns, u64::MAX), unix_offset_ns()),
        signals: signals.clone(),
        sold: AtomicU32::new(0),
        leavers_gone_ns: AtomicU64::new(0),
    });
    let token = match room.close(0).await {
        Ok(Some(token)) => token,
        Ok(None) => return Err(format!("{} is in use; pass another --prefix", room.key)),
        Err(reason) => return Err(format!("cannot acquire {}: {reason}", room.key)),
    };
    let (buyers, permits) = (options.buyers, options.permits);
    progress.print(&format!(
        "Waiting room: {buyers} buyers poll for {permits} permits."
    ));

    let (probe, stats) = (Probe::start(), &room.stats);
    let mut result = tokio::select! {
        result = async { drain(room.arrive(token, progress).await, signals, stats).await } => result,
        () = room.outage() => Ok(()),
        () = progress.show(stats, None, || Some(room.checker().status())) => unreachable!("it never ends"),
    };
    progress.clear();
    stats.end(now_ns());
    let (scheduling, lost_service) = (probe.finish(), room.is_down());
    if result.is_ok() && !lost_service {
        result = room.check_empty().await;
    }

    let (checker, totals) = (room.checker(), stats.totals());
    let measured_s = seconds(totals.measured_ns.1 - start_ns).max(1e-9);
    let mut verdict = Verdict::judge(Report {
        scheduling,
        connections: options.connections.into(),
        interrupted: signals.received(),
        lost_service,
        queues: checker.queues,
        room: Some(RoomSummary {
            polls_per_s: checker.room.polls as f64 / measured_s,
            ..checker.room.clone()
        }),
        violations: checker.violations.count(),
        violation_examples: checker.violations.examples().to_vec(),
        checked: CHECKED.map(str::to_owned).into(),
        ..Report::new("waiting-room", totals)
    });
    result.unwrap_or_else(|reason| verdict.fail(reason));
    let (queues, max) = (checker.queues, Some(options.overtaken_at_most));
    verdict.limit(
        queues.overtaken,
        "buyers were overtaken",
        "--overtaken-at-most",
        max,
    );
    let max = options.failed_at_most;
    verdict.limit(queues.failed_calls, "calls failed", "--failed-at-most", max);
    Ok(verdict)
}

impl Room {
    /// Starts the buyers. Arrivals get half of the connections at most, so that they cannot delay the
    /// polls of earlier buyers.
    async fn arrive(self: &Arc<Self>, closed_by: u64, progress: &Progress) -> JoinSet<()> {
        let open = async || {
            self.checker().open(now_ns());
            self.release(closed_by, None).await;
            progress.print("The room is open.");
        };
        if !self.options.open_late {
            open().await;
        }
        let (options, start_ns, mut running) = (&self.options, now_ns(), JoinSet::new());
        let arrivals = Arc::new(Semaphore::new(usize::from(options.connections / 2)));
        for number in 0..options.buyers {
            let scheduled_ns =
                start_ns + (options.seconds * number / options.buyers).as_nanos() as u64;
            let early = Duration::from_nanos(scheduled_ns.saturating_sub(now_ns()));
            if !self.pause(early).await {
                break;
            }
            let arriving = Arc::clone(&arrivals).acquire_owned().await;
            let (room, arriving) = (Arc::clone(self), arriving.expect("never closed"));
            running
                .spawn(async move { Buyer::new(&room, number, scheduled_ns).run(arriving).await });
        }
        if options.open_late {
            let _all = arrivals
                .acquire_many((options.connections / 2).into())
                .await;
            open().await;
        }
        running
    }

    /// Returns once the service is considered lost.
    async fn outage(&self) {
        while !self.is_down() {
            sleep(RETRY_DELAY).await;
        }
    }

    fn is_down(&self) -> bool {
        let served_ns = self.gateways.served_ns.load(Relaxed);
        self.gateways.failed_ns.load(Relaxed) > served_ns + shortened(OUTAGE_MAX).as_nanos() as u64
    }

    async fn check_empty(&self) -> Result<(), String> {
        let deadline_ns = now_ns() + shortened(EMPTY_TIMEOUT).as_nanos() as u64;
        let deadline_ns = deadline_ns.max(self.leavers_gone_ns.load(Relaxed));
        for attempt in 1.. {
            let is_last = now_ns() > deadline_ns;
            match self.close(attempt).await {
                Ok(Some(token)) => {
                    self.release(token, None).await;
                    break;
                }
                Ok(None) if is_last => self.violation(&Violation::LeakedPermit),
                Err(reason) if is_last => {
                    return Err(format!("the final acquire failed: {reason}"));
                }
                _ => {}
            }
            if is_last || !self.pause(RETRY_DELAY).await {
                break;
            }
        }
        Ok(())
    }

    /// Locks the key exclusively, unless it has a holder or a waiter. Returns the token.
    async fn close(&self, probe: u32) -> Result<Option<u64>, String> {
        let (id, lease_s) = (
            format!("{}-probe", self.run_id),
            self.options.lease.as_secs_f64(),
        );
        let body = json!({"key": self.key, "lease_s": lease_s, "id": id, "attempt": probe + 1});
        let response = self.gateways.call("acquire", body.to_string()).await;
        match buyer::token(&response) {
            None if response.code != "held" => {
                Err(format!("{}: {}", response.code, response.detail))
            }
            token => Ok(token),
        }
    }

    /// Returns `false`, at once, if the run is interrupted.
    async fn pause(&self, duration: Duration) -> bool {
        if !duration.is_zero() {
            let _ = timeout(duration, self.signals.wait_for(1)).await;
        }
        !self.signals.received()
    }

    fn is_sold_out(&self) -> bool {
        (self.options.stock).is_some_and(|stock| self.sold.load(Relaxed) >= stock)
    }

    fn failed(&self, outcome: &'static str, reason: &str) {
        self.stats.failed(outcome, reason);
        self.checker().queues.failed_calls += 1;
    }

    fn violation(&self, violation: &Violation) {
        self.checker().violations.add(violation);
    }

    fn checker(&self) -> MutexGuard<'_, RoomChecker> {
        crate::locked(&self.checker)
    }
}
