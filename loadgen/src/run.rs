//! Runs one scenario of the `loadgen` binary with the history checker and statistics attached.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ticketing_client::Client;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::args::{Common, Scenario};
use crate::assessment::Assessment;
use crate::capacity::Capacity;
use crate::chaos::{Chaos, leader};
use crate::checker::{Disturbance, HistoryChecker, Pending, QueueChecker};
use crate::clock::{millis, now_ns, seconds, unix_offset_ns};
use crate::connect::{self, Target};
use crate::engine::{Engine, Observer, Op, Outcome, Params, Release};
use crate::history::Writer;
use crate::progress::Progress;
use crate::report::{Failover, Report, Service};
use crate::sale::Seating;
use crate::saturation::{Load, Meter, Schedule};
use crate::scheduling::Probe;
use crate::signals::Signals;
use crate::stats::{RELEASE_UNKNOWN, Stats};
use crate::workloads::{self, Crowd, Keys};

const SALE_TIMEOUT: Duration = Duration::from_secs(3_600);
/// Catches the acquires that were on their way when their seat was sold. It is short because the next
/// run uses the same keys.
const SEAT_DISMISSAL: Duration = Duration::from_secs(1);
/// Stands in for the end of a capacity search, which is not known in advance.
const FAR_FUTURE: Duration = Duration::from_secs(365 * 86_400);
/// How long in-flight operations may continue after an interrupt.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(6);
/// How long the service may take to show that it still replies. This allows for an election.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// An apparent violation can be a false alarm caused by a stall or disconnect. After the run, wait
/// up to this long for such a cause to be reported.
const SETTLE_TIMEOUT: Duration = Duration::from_millis(4_500);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// If a poll runs this much later than planned, this process is considered to have stalled.
const STALL_THRESHOLD_NS: u64 = 100_000_000;

/// The invariants that every run checks.
const CHECKED: [&str; 5] = [
    "mutual exclusion",
    "increasing and unique tokens",
    "FIFO order",
    "replies within the wait timeout",
    "no early lease expiry",
];

/// Runs the scenario until it ends or is interrupted.
///
/// # Errors
///
/// Fails if the run cannot start. Later failures are part of the assessment.
pub async fn run(
    scenario: &Scenario,
    target: &Target,
    service: Service,
    mut chaos: Option<Chaos>,
    history: Option<Writer>,
    signals: &Signals,
    progress: &Progress,
) -> Result<Assessment, String> {
    let common = scenario.common();
    let shares = target.shares(common.connections);
    connect::raise_file_limit(shares.iter().sum())?;
    let clients = tokio::select! {
        clients = target.connect(&shares) => clients?,
        () = signals.wait_for(1) => return Err("interrupted while connecting".to_owned()),
    };
    let connections = connect::count_connections(&clients);
    let inventory = scenario.inventory().map(Arc::new);
    let [warm_up, duration] = [common.warm_up, common.seconds];
    let (from, until, planned) = match scenario {
        // A sale has no warm-up and lasts until the last buyer is done.
        Scenario::Sale { .. } => (Duration::ZERO, SALE_TIMEOUT, Some(duration)),
        Scenario::Capacity { .. } => (Duration::ZERO, FAR_FUTURE, None),
        _ => (warm_up, warm_up + duration, Some(warm_up + duration)),
    };
    let mut keys =
        (scenario.key_space()).map_or(Keys::new(1, 0.0), |it| Keys::new(it.count, it.skew));
    let probe = Probe::start();
    let (start_ns, unix_offset_ns) = (now_ns(), unix_offset_ns());
    let at = |offset: Duration| start_ns + offset.as_nanos() as u64;
    let params = Params {
        prefix: common.prefix.clone(),
        wait: common.wait,
        lease: common.lease,
        hold: common.hold,
        max_holders: scenario.max_holders(),
        reports_queued: true,
        dismissal: match inventory.as_ref().map(|it| it.seating) {
            Some(Seating::Checked) => SEAT_DISMISSAL,
            _ => Duration::ZERO,
        },
        ..Params::default()
    };
    let monitor = Monitor {
        wait_ns: params.wait.as_nanos() as u64,
        queues: QueueChecker::new(params.wait),
        stats: Stats::new((at(from), at(until)), unix_offset_ns),
        checker: HistoryChecker::default(),
        meter: Meter::default(),
        hold_ns: params.hold.as_nanos() as u64,
        held_until_ns: matches!(scenario, Scenario::Mixed { .. }).then(AtomicU64::default),
        history,
        last_poll: Mutex::new((start_ns, disruptions(&clients))),
    };
    let engine = Engine::new(clients.clone(), params, monitor);
    let monitor = &engine.observer;
    let Monitor {
        stats,
        checker,
        queues,
        ..
    } = monitor;
    queues.measure_stalls_from(at(from));

    let probe_key = format!("{}-probe", common.prefix);
    let is_lost =
        || async { !connect::is_serving(&clients, &probe_key, shortened(PROBE_TIMEOUT)).await };
    let (mut load, mut capacity, mut lost_service) = (None, None, false);
    let workload = async {
        let running = match *scenario {
            Scenario::Steady { rate, .. } => {
                load = Some(offer(&engine, common, rate, start_ns, &mut keys, signals).await?);
                return Ok(());
            }
            Scenario::Capacity {
                p99,
                min_rate,
                max_rate,
                ..
            } => {
                let search = capacity.insert(Capacity::new(p99, min_rate..=max_rate));
                while let Some(rate) = search.next_rate() {
                    let step = offer(&engine, common, rate, now_ns(), &mut keys, signals).await?;
                    if engine.is_stopping() {
                        break;
                    }
                    lost_service = step.failed > 0 && is_lost().await;
                    if lost_service {
                        break;
                    }
                    progress.print(&format!(
                        "{rate} acquires/s: {}.",
                        search.add(step).result()
                    ));
                }
                return Ok(());
            }
            Scenario::HotKey { tasks, keys, .. } => engine
                .closed_loop(tasks as usize, move |task, iteration| {
                    Some(vec![((task + iteration) % keys as usize) as u32])
                }),
            Scenario::Mixed { tasks, .. } => crate::mixed::start(&engine, tasks as usize),
            Scenario::Uncontended { tasks, .. } => {
                engine.closed_loop(tasks as usize, |task, _| Some(vec![task as u32]))
            }
            Scenario::Sale {
                buyers, half_life, ..
            } => {
                let inventory = inventory.as_ref().expect("a sale has an inventory");
                let crowd = Crowd {
                    buyers,
                    period_ns: start_ns..at(duration),
                    half_life,
                };
                let running = workloads::sale(&engine, inventory, &crowd).await?;
                stats.end_of_demand(inventory.sold_out_ns().unwrap_or_else(now_ns));
                running
            }
        };
        drain(running, signals, stats).await
    };
    let mut failover = None;
    let fault = async {
        let Some(chaos) = &mut chaos else {
            return Ok(());
        };
        let delay = common.chaos_at.unwrap_or(duration / 2);
        engine.sleep_until(at(from + delay)).await;
        if engine.is_stopping() {
            return Ok(());
        }
        let slot = leader(&clients, None).await?;
        let waiting = queues.waiting();
        let (fault, at_ns) = (chaos.fault, chaos.inject(slot).await?);
        failover = Some(Failover {
            fault,
            slot,
            at_unix_ms: (at_ns + unix_offset_ns) / 1_000_000,
            waiting,
            gap_ms: 0.0,
        });
        let name = fault.name();
        progress.print(&format!(
            "Slot {slot}: {name} while {waiting} acquires were waiting."
        ));
        tokio::select! {
            next = leader(&clients, Some(slot)) => progress.print(&match next {
                Ok(next) => format!("Slot {next} is the new leader."),
                Err(error) => format!("Warning: {error}."),
            }),
            () = signals.wait_for(1) => {}
        }
        Ok(())
    };
    let stop = async {
        tokio::select! {
            () = sleep(until) => {}
            () = signals.wait_for(1) => stats.end(now_ns()),
        }
        stats.end_of_demand(now_ns());
        engine.stop();
    };
    let poll = async {
        loop {
            monitor.poll(&clients).await;
        }
    };
    let status = || {
        inventory
            .as_ref()
            .map(|inventory| inventory.result().status())
    };
    let display = progress.show(stats, planned, status);
    let error = tokio::select! {
        result = async { tokio::try_join!(workload, fault) } => result.err(),
        _ = async { tokio::join!(stop, poll, display) } => unreachable!("polling never ends"),
    };
    progress.clear();
    let mut scheduling = probe.finish();
    scheduling.slow_machine |= load.as_ref().is_some_and(|load| load.short_of_cpu);
    let history_error = monitor.finish(&clients).await.err();

    let sale = inventory.map(|inventory| inventory.result());
    let mut summary = queues.summary();
    summary.failed_calls -= sale.as_ref().map_or(0, |sale| sale.overload_retries);
    // An interrupt cancels the acquires that would have failed later.
    if !lost_service && (summary.failed_calls > 0 || signals.received()) {
        lost_service = is_lost().await;
    }
    if lost_service && let Some(load) = &mut load {
        (load.saturated, load.bottleneck) = (false, None);
    }
    let (totals, violations) = (
        stats.totals(),
        checker.violations().with(queues.violations()),
    );
    let gap_ms = millis(totals.gaps.longest_ns);
    let oversold = sale.as_ref().map_or(0, |sale| sale.oversold) as usize;
    let mut violation_examples = violations.examples().to_vec();
    if oversold > 0 {
        violation_examples.push(format!("oversold: {oversold} seats were sold twice"));
    }
    let mut assessment = Assessment::judge(Report {
        scheduling,
        service,
        connections,
        interrupted: signals.received() || (sale.is_some() && engine.is_stopping()),
        lost_service,
        disconnected: clients.iter().map(|it| it.stats().disconnected).sum(),
        disturbed_s: seconds(checker.disturbed_ns()),
        queues: summary,
        failover: failover.map(|it| Failover { gap_ms, ..it }),
        sale,
        load,
        capacity,
        violations: violations.count() + oversold,
        violation_examples,
        checked: CHECKED.map(str::to_owned).into(),
        history: common.history.clone(),
        ..Report::new(scenario.name(), totals)
    });
    error
        .into_iter()
        .chain(history_error)
        .for_each(|it| assessment.fail(it));
    let (stall_ms, max) = (summary.longest_stall_ms.ceil() as u64, common.stall_at_most);
    assessment.limit(stall_ms, "ms was the longest stall", "--stall-at-most", max);
    let max = common.failed_at_most;
    assessment.limit(
        summary.failed_calls,
        "calls failed",
        "--failed-at-most",
        max,
    );
    connect::close(clients, shortened(CLOSE_TIMEOUT)).await;
    Ok(assessment)
}

/// Lets a test of an unresponsive service skip most of a timeout at the end of the run.
pub(crate) fn shortened(timeout: Duration) -> Duration {
    match std::env::var_os("LOADGEN_TEST_SHORT_TIMEOUTS") {
        Some(_) => timeout / 20,
        None => timeout,
    }
}

/// Offers a fixed rate from `start_ns` on, and waits until the backlog has drained.
async fn offer(
    engine: &Arc<Engine<Client, Monitor>>,
    common: &Common,
    rate: u64,
    start_ns: u64,
    keys: &mut Keys,
    signals: &Signals,
) -> Result<Load, String> {
    let Monitor { meter, stats, .. } = &engine.observer;
    let [warm_up, duration] = [common.warm_up, common.seconds];
    let schedule = Schedule::new(rate, start_ns, warm_up, duration);
    let probe = Probe::start();
    let running = workloads::steady(engine, meter, schedule, keys).await?;
    drain(running, signals, stats).await?;
    Ok(meter.load(common.hold, probe.finish()))
}

/// Waits for all tasks, aborting them shortly after an interrupt.
pub(crate) async fn drain(
    mut running: JoinSet<()>,
    signals: &Signals,
    stats: &Stats,
) -> Result<(), String> {
    let mut deadline = std::pin::pin!(async {
        signals.wait_for(1).await;
        sleep(shortened(DRAIN_TIMEOUT)).await;
    });
    loop {
        tokio::select! {
            result = running.join_next() => match result {
                Some(result) => result.map_err(|error| error.to_string())?,
                None => return Ok(()),
            },
            () = &mut deadline => {
                stats.canceled(running.len() as u64);
                running.shutdown().await;
                return Ok(());
            }
        }
    }
}

/// Feeds operations to the checker, the statistics and the history file.
struct Monitor {
    wait_ns: u64,
    hold_ns: u64,
    /// When the latest hold of any key ends. Kept only for workloads with key sets, which could deadlock.
    held_until_ns: Option<AtomicU64>,
    queues: QueueChecker,
    stats: Stats,
    meter: Meter,
    checker: HistoryChecker,
    history: Option<Writer>,
    /// When the clients were last polled, and their total of connection disruptions at that time.
    last_poll: Mutex<(u64, u64)>,
}

impl Monitor {
    /// Sleeps for one interval, then reports any stall or disconnect to the checker.
    async fn poll(&self, clients: &[Client]) {
        sleep(POLL_INTERVAL).await;
        // This runs on the main thread, but a long run queue on the workers also delays replies.
        workloads::wait_for_workers().await;
        let Self {
            checker, last_poll, ..
        } = self;
        let (now_ns, count) = (now_ns(), disruptions(clients));
        let mut last_poll = crate::locked(last_poll);
        let (last_ns, last_count) = std::mem::replace(&mut *last_poll, (now_ns, count));
        if now_ns - last_ns > POLL_INTERVAL.as_nanos() as u64 + STALL_THRESHOLD_NS {
            checker.disturbed(last_ns, now_ns, Disturbance::Stalled);
        }
        if count != last_count {
            checker.disturbed(last_ns, now_ns, Disturbance::Disconnected);
        }
        self.queues.prune(now_ns);
        checker.settle(now_ns);
    }

    /// Ends the measurement, confirms or dismisses any suspected violations, and completes the
    /// history file.
    async fn finish(&self, clients: &[Client]) -> Result<(), String> {
        self.stats.end(now_ns());
        self.stats.end_of_demand(now_ns());
        let deadline = Instant::now() + shortened(SETTLE_TIMEOUT);
        self.poll(clients).await;
        while self.checker.has_suspects() && Instant::now() < deadline {
            self.poll(clients).await;
        }
        self.checker.settle(u64::MAX);
        let written = self.history.iter().try_for_each(Writer::finish);
        written.map_err(|error| format!("cannot write the --history file: {error}"))
    }
}

impl Observer for Monitor {
    type Pending = (u32, Vec<Pending>);

    fn requested(&self, op: &Op) -> Self::Pending {
        self.meter.requested(op);
        let key = self.queues.requested(op);
        let pending = op.modes().map(|(each, mode)| {
            self.checker
                .requested(each, op.sent_ns, self.wait_ns)
                .with_mode(mode, each == key)
        });
        (key, pending.collect())
    }

    fn canceled(&self, (key, pending): Self::Pending) {
        self.queues.canceled(key);
        pending.iter().for_each(|it| self.checker.canceled(it));
    }

    fn replied(&self, (key, pending): Self::Pending, op: &Op) {
        let Self { checker, stats, .. } = self;
        self.meter.replied(op);
        self.queues.replied(key, op);
        if let Some(token) = op.token {
            for key in &pending {
                checker.granted(key, token, op.replied_ns, op.valid_until_ns);
            }
            if let Some(until_ns) = &self.held_until_ns {
                until_ns.fetch_max(op.replied_ns + self.hold_ns, Ordering::Relaxed);
            }
            stats.granted(op.scheduled_ns, op.replied_ns);
            return;
        }
        pending
            .iter()
            .for_each(|it| checker.not_granted(it, op.replied_ns));
        match op.outcome {
            Outcome::Invalid => checker.acquire_rejected(op.error.clone()),
            Outcome::NoReply => checker.no_reply(&pending[0], op.replied_ns),
            Outcome::Dismissed if op.terms.dismissible => return,
            Outcome::Dismissed => checker.acquire_rejected(op.error.clone()),
            Outcome::TimedOut => {
                if let Some(until_ns) = &self.held_until_ns {
                    checker.timed_out(&pending[0], until_ns.load(Ordering::Relaxed), op.replied_ns);
                }
            }
            _ => {}
        }
        stats.failed(op.outcome.name(), &op.error);
    }

    fn releasing(&self, op: &Op) {
        if let Some(token) = op.token {
            for (key, mode) in op.modes() {
                self.checker.releasing(key, token, mode);
            }
        }
        self.queues.releasing(op);
        if let Some(history) = &self.history {
            history.add(op);
        }
    }

    fn finished(&self, op: &Op) {
        if let (Release::NotCurrent, Some(token)) = (op.release, op.token) {
            self.checker
                .release_rejected(op.keys[0], token, op.done_ns, op.valid_until_ns);
        }
        if let Release::Failed(_) = op.release {
            self.stats.failed(RELEASE_UNKNOWN, &op.error);
        }
        self.meter.finished(op);
        self.queues.finished(op);
        self.stats.done(op);
    }
}

/// Counts the events that may have cost a request its reply.
fn disruptions(clients: &[Client]) -> u64 {
    let stats = clients.iter().map(Client::stats);
    stats
        .map(|it| it.disconnected + it.moved + it.errors + it.indeterminate + it.resumed)
        .sum()
}
