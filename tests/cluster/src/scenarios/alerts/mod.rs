//! Each alert rule is inactive on a healthy cluster and fires when its fault is injected.
//!
//! Prometheus runs the shipped rules with all durations divided by [`DIVISOR`], because some take
//! ten minutes to fire.

mod certificates;
mod gateways;
mod grafana;
mod prometheus;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use ticketing_harness::cluster::extend_config;
use ticketing_harness::{Certificate, RawClient, TIMEOUT, raw};
use ticketing_protocol::Reply;
use ticketing_protocol::extension::{ClientId, HealthFailure, RoomReply, RoomRequest};

use self::prometheus::{Prometheus, State, shorten};
use super::divergence;
use crate::disks::{Disk, SLOW_FROZEN, SLOW_THAWED};
use crate::load::{Load, Workload};
use crate::locks;
use crate::nodes::Cluster;

const NODES: usize = 3;
/// Speeds up the alert rules by dividing their durations by this. The shortest rule window, one
/// minute, still spans four scrapes afterward.
const DIVISOR: u32 = 15;
/// How long a healthy cluster is watched for false alerts.
const QUIET: Duration = Duration::from_secs(6);
/// How long an alert may take to fire: more than any rule's window plus `for` duration, after
/// dividing by [`DIVISOR`].
const ALERT_TIMEOUT: Duration = Duration::from_secs(80);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The nodes' connection limit.
const CONNECTIONS: usize = 64;
/// The nodes' per-connection request limit.
const IN_FLIGHT: usize = 640;
/// High enough that a slow machine does not shed the acquires that fill the log.
const QUEUE_DELAY_MS: u32 = 10_000;
/// A small log segment size, so that a node soon needs a new segment and notices its full disk.
/// Does not apply to the first segment, which has the default size.
const SEGMENT_BYTES: usize = 1 << 20;

/// How many locks the test holds, so that a snapshot is too large for the full disk. A small
/// snapshot would succeed, and log compaction would free space before the alert fires.
const KEPT_LOCKS: usize = 20_000;
/// Must outlast the first election: if the diverged node wins it, it could expire the lock.
const EXTRA_LOCK_LEASE_MS: u32 = 10_000;
/// Exceeds the `TicketingFrequentLeaderChanges` threshold of three.
const LEADER_CHANGES: usize = 5;
/// The threshold of `TicketingFrequentRestarts`.
const RESTARTS: usize = 3;
/// Long enough for two scrapes to see each restart.
const BETWEEN_RESTARTS: Duration = Duration::from_millis(2_200);
/// Long enough for a hung disk to be noticed and scraped, and for its alerts to fire.
const HANG_DURATION: Duration = Duration::from_secs(8);
/// `deploy/alerts/ticketing_test.yml` triggers these. This scenario checks only that they are quiet
/// on a healthy cluster.
const NOT_INJECTED: [&str; 6] = [
    "TicketingNoMetrics",
    "TicketingAcquiresTimingOut",
    "TicketingMembersDiffer",
    "TicketingNodeNotScraped",
    "TicketingRequestsFailing",
    "TicketingSlowAcquires",
];

pub fn run(binary: &Path, rules: &Path, dashboard: &Path) -> Result<(), String> {
    let text = std::fs::read_to_string(rules);
    let text = text.map_err(|error| format!("{}: {error}", rules.display()))?;
    let rules = shorten(&text, DIVISOR)?;
    let mut cluster = Cluster::create(binary, NODES)?;
    divergence::inject_lock(&cluster, EXTRA_LOCK_LEASE_MS)?;
    let disks = Disk::for_each(&cluster)?;
    let config = format!(
        "\n[limits]\nconnections = {CONNECTIONS}\nrequests_in_flight = {IN_FLIGHT}\n\
         queue_delay_ms = {QUEUE_DELAY_MS}\nroom_numbers = 2000\n\n\
         [log]\nsegment_bytes = {SEGMENT_BYTES}\nscrub_interval_ms = 1000\n\
         scrub_bytes_per_second = 16777216\n"
    );
    for slot in 0..NODES {
        extend_config(&cluster.node_dir(slot), &config)?;
    }
    cluster.add_gateway_credential(&["tour"])?;
    let certificate = certificates::enable_peer_tls(&cluster)?;
    cluster.bootstrap()?;
    // Start the diverged node last, so that it is a follower.
    for slot in (0..NODES).filter(|&slot| slot != divergence::SLOT) {
        cluster.spawn(slot)?;
    }
    cluster.leader()?;
    cluster.spawn(divergence::SLOT)?;
    cluster.wait_listening(divergence::SLOT)?;
    let result = trigger_all(&mut cluster, &disks, &certificate, &rules, dashboard);
    result.inspect_err(|_| cluster.print_logs())
}

fn trigger_all(
    cluster: &mut Cluster,
    disks: &[Disk],
    certificate: &Certificate,
    rules: &str,
    dashboard: &Path,
) -> Result<(), String> {
    let began = Instant::now();
    let targets: Vec<String> = cluster.admins().split(',').map(str::to_owned).collect();
    let prometheus = Arc::new(Prometheus::start(&targets, rules)?);
    let mut watch = Watch::start(&prometheus)?;
    watch.stays_quiet()?;

    // This step needs a node with a diverged lock table, so run it first. The next state hash
    // comparison (every 65,536 entries) makes that node exit.
    reject_grant(cluster, &mut watch)?;
    let damaged = watch.expect_alerts(&["TicketingStorageDamaged"], "damaged a log segment")?;
    disks[0].damage_log()?;
    watch.wait_firing(damaged)?;
    change_leaders(cluster, &mut watch)?;
    let load = Load::start(&Workload {
        workers: 8,
        ..cluster.workload()
    })?;
    watch.stays_quiet()?;
    gateways::use_and_kill(cluster, &mut watch)?;
    stall_a_room(cluster, &mut watch)?;
    fill_a_room(cluster, &mut watch)?;
    certificates::expire(cluster, certificate, &mut watch)?;
    restart_often(cluster, disks, &mut watch)?;
    client_and_disk_faults(cluster, disks, &mut watch)?;
    lose_a_follower(cluster, disks, &mut watch)?;
    let (panels, queries) = grafana::check_queries(&prometheus, dashboard, began)?;
    println!("alerts: all {queries} queries of the {panels} Grafana panels return data");
    lose_the_majority(cluster, &mut watch)?;

    load.wait_for_grant(TIMEOUT)?;
    let healed = Instant::now();
    watch.all_fired()?;
    watch.wait_quiet(&watch.names())?;
    println!(
        "alerts: all {} fired and resolved within {:.0} s of the last fault; total {:.0} s",
        watch.fired.len(),
        healed.elapsed().as_secs_f64(),
        began.elapsed().as_secs_f64()
    );
    load.check()
}

/// Acquires a key that only the diverged node believes is held, so that node rejects the grant.
fn reject_grant(cluster: &Cluster, watch: &mut Watch) -> Result<(), String> {
    let description = "granted a key that one node already held";
    let fault = watch.expect_alerts(&["TicketingGrantRejected"], description)?;
    let mut client = cluster.connect_leader()?;
    acquire_and_release(&mut client, 0)?;
    watch.wait_firing(fault)
}

/// Opens a room whose only gateway is silent, lets its visitor in, and then fails its health check.
fn stall_a_room(cluster: &Cluster, watch: &mut Watch) -> Result<(), String> {
    let fault = watch.expect_alerts(&["TicketingRoomStalled"], "silenced a room's gateway")?;
    let admins = cluster.admins();
    let room =
        |args: &[&str]| cluster.command(&[&["room"], args, &["tour", "--admin", &admins]].concat());
    room(&["create", "--rate", "600/min"])?;
    room(&["pause"])?;
    let mut gateway = cluster.connect_as_gateway(cluster.leader()?)?;
    gateway.hello(ClientId([1; 16]), "gateway");
    let room_id = gateway.room_id("tour");
    gateway.room(
        "tour",
        RoomRequest::Join {
            room_id,
            address: [192, 0, 2, 1].into(),
        },
    );
    room(&["resume"])?;
    watch.wait_firing(fault)?;
    gateway.room(
        "tour",
        RoomRequest::Poll {
            room_id,
            number: 1,
            issued_s: 0,
        },
    );

    let fault = watch.expect_alerts(&["TicketingRoomSuspended"], "failed a room's health check")?;
    room(&[
        "set",
        "--health-url=http://127.0.0.1:1/",
        "--health-timeout=100ms",
    ])?;
    let RoomReply::Info(info) = gateway.room("tour", RoomRequest::Heartbeat) else {
        return Err("the room is gone".to_owned());
    };
    let failed = RoomRequest::Checked {
        check_id: info.health_check_id,
        failure: Some(HealthFailure::Unreachable),
        duration_ms: 1,
        detail: "",
    };
    gateway.room_requests("tour", failed, 2);
    watch.wait_firing(fault)?;
    room(&["set", "--health-url=none"]).map(drop)
}

fn fill_a_room(cluster: &Cluster, watch: &mut Watch) -> Result<(), String> {
    let fault = watch.expect_alerts(&["TicketingRoomFull"], "flooded a room")?;
    let admins = format!("--admin={}", cluster.admins());
    cluster.command(&["room", "set", "tour", "--network-share=off", &admins])?;
    cluster.command(&["room", "pause", "tour", &admins])?;
    let mut gateway = cluster.connect_as_gateway(cluster.leader()?)?;
    gateway.hello(ClientId([1; 16]), "gateway");
    let join = RoomRequest::Join {
        room_id: gateway.room_id("tour"),
        address: [192, 0, 2, 1].into(),
    };
    // The alert needs refusals in several scrapes.
    for _ in 0..20 {
        gateway.room_requests("tour", join, 500);
        std::thread::sleep(POLL_INTERVAL);
    }
    watch.wait_firing(fault)
}

/// Moves leadership back and forth between two nodes to trigger the frequent leader change alert.
fn change_leaders(cluster: &Cluster, watch: &mut Watch) -> Result<(), String> {
    let description = format!("transferred leadership {LEADER_CHANGES} times");
    let fault = watch.expect_alerts(&["TicketingFrequentLeaderChanges"], &description)?;
    for change in 0..LEADER_CHANGES {
        let to = match change % 2 {
            0 => divergence::SLOT,
            _ => (divergence::SLOT + 1) % NODES,
        };
        cluster.make_leader(to)?;
        if change == 0 {
            // Wait for the diverged node, now leader, to expire the lock that only it considers
            // held. After that, all nodes have the same state again.
            acquire_and_release(&mut cluster.connect_leader()?, 20)?;
        }
    }
    watch.wait_firing(fault)
}

fn acquire_and_release(client: &mut RawClient, wait_s: u8) -> Result<(), String> {
    client.send_acquire(divergence::KEY, wait_s, 10);
    let reply = client.try_reply(TIMEOUT);
    let Ok(Reply::Acquired { token, .. }) = reply else {
        return Err(format!("{} was not granted: {reply:?}", divergence::KEY));
    };
    client.send_release(divergence::KEY, token);
    match client.try_reply(TIMEOUT) {
        Ok(Reply::Released { .. }) => Ok(()),
        other => Err(format!("{} was not released: {other:?}", divergence::KEY)),
    }
}

fn restart_often(cluster: &mut Cluster, disks: &[Disk], watch: &mut Watch) -> Result<(), String> {
    let description = format!("restarted a follower {RESTARTS} times on a nobarrier mount");
    let fault = watch.expect_alerts(
        &["TicketingFrequentRestarts", "TicketingStorageNotDurable"],
        &description,
    )?;
    let slot = follower(cluster)?;
    disks[slot].remount("nobarrier")?;
    for _ in 0..RESTARTS {
        cluster.kill(slot)?;
        cluster.spawn(slot)?;
        cluster.wait_listening(slot)?;
        std::thread::sleep(BETWEEN_RESTARTS);
    }
    watch.wait_firing(fault)?;
    disks[slot].remount("barrier")?;
    cluster.kill(slot)?;
    cluster.spawn(slot)?;
    cluster.wait_listening(slot)
}

/// Injects several client and disk faults at once, because their alerts are slow to fire.
fn client_and_disk_faults(
    cluster: &Cluster,
    disks: &[Disk],
    watch: &mut Watch,
) -> Result<(), String> {
    let slot = follower(cluster)?;
    // The node may have just been restarted.
    cluster.wait_listening(slot)?;
    let (address, fingerprint) = (cluster.client_address(slot), cluster.fingerprint());
    let mut faults = Vec::new();

    let description = "connected repeatedly with a wrong token";
    faults.push(watch.expect_alerts(&["TicketingAuthenticationFailures"], description)?);
    let bad_tokens =
        Repeated::start(
            Duration::from_millis(250),
            move || match RawClient::try_connect_to(address, b"not-the-token", &fingerprint) {
                Ok(_) => Err("a wrong token was accepted".to_owned()),
                Err(_) => Ok(()),
            },
        );

    let description = format!(
        "opened {} connections (limit {CONNECTIONS})",
        2 * CONNECTIONS
    );
    faults.push(watch.expect_alerts(&["TicketingConnectionsRejected"], &description)?);
    // Each batch stays open until the next. A busy node could otherwise see only closed connections.
    let mut open = Vec::new();
    let connection_flood = Repeated::start(Duration::from_millis(500), move || {
        open.clear();
        for _ in 0..2 * CONNECTIONS {
            open.push(raw::open(address).map_err(|error| error.to_string())?);
        }
        Ok(())
    });

    let description = format!(
        "pipelined {} acquires (limit {IN_FLIGHT}) and released none",
        2 * IN_FLIGHT
    );
    faults.push(watch.expect_alerts(
        &["TicketingOverloaded", "TicketingLeasesExpiring"],
        &description,
    )?);
    let mut client = cluster.connect_leader()?;
    let mut number = 0;
    let request_flood = Repeated::start(Duration::from_millis(500), move || {
        let mut bytes = Vec::new();
        for _ in 0..2 * IN_FLIGHT {
            number += 1;
            bytes.extend(raw::acquire(number, &format!("lost-{number}"), 0, 1));
        }
        client.send_bytes(&bytes);
        for _ in 0..2 * IN_FLIGHT {
            client
                .try_reply(TIMEOUT)
                .map_err(|error| format!("no reply: {error}"))?;
        }
        Ok(())
    });

    locks::fill_first_segment(cluster)?;
    let kept = locks::acquire(cluster, "kept", KEPT_LOCKS)?;
    let description = "filled a follower's disk";
    faults.push(watch.expect_alerts(&["TicketingDiskFilling"], description)?);
    let full = watch.expect_alerts(&["TicketingLogFull"], description)?;
    disks[slot].fill()?;
    // The log becomes full only after hundreds more writes, so wait for that alert before slowing
    // the disks down.
    watch.wait_firing(full)?;

    let description = format!(
        "repeatedly froze all disks, for {SLOW_FROZEN:?} out of every {:?}",
        SLOW_FROZEN + SLOW_THAWED
    );
    faults.push(watch.expect_alerts(
        &["TicketingSlowDisk", "TicketingSlowReleases"],
        &description,
    )?);
    let slow = AtomicBool::new(true);
    std::thread::scope(|scope| {
        let all: Vec<_> = disks
            .iter()
            .map(|disk| {
                scope.spawn(|| {
                    while slow.load(Ordering::Relaxed) {
                        disk.throttle(SLOW_FROZEN, SLOW_FROZEN, SLOW_THAWED)?;
                    }
                    Ok::<(), String>(())
                })
            })
            .collect();
        let fired = faults
            .into_iter()
            .try_for_each(|fault| watch.wait_firing(fault));
        slow.store(false, Ordering::Relaxed);
        for disk in all {
            disk.join()
                .map_err(|_| "a disk-freezing thread panicked")??;
        }
        fired
    })?;
    disks[slot].free_space()?;
    locks::release_all(cluster, &kept)?;
    bad_tokens.stop()?;
    connection_flood.stop()?;
    request_flood.stop()
}

fn lose_a_follower(cluster: &mut Cluster, disks: &[Disk], watch: &mut Watch) -> Result<(), String> {
    let slot = follower(cluster)?;
    cluster.wait_caught_up(slot)?;
    let alerts = ["TicketingNodeUnhealthy", "TicketingRedundancyLost"];
    let hung = watch.expect_alerts(&alerts, "froze a follower's disk")?;
    let frozen = disks[slot].freeze_for(HANG_DURATION)?;
    let fired = watch.wait_firing(hung);
    frozen.wait()?;
    fired?;
    let alerts = ["TicketingNodeDown", "TicketingRedundancyLost"];
    let down = watch.expect_alerts(&alerts, "killed a follower")?;
    cluster.kill(slot)?;
    watch.wait_firing(down)?;
    cluster.spawn(slot)?;
    cluster.wait_listening(slot)?;
    cluster.wait_caught_up(slot)
}

fn lose_the_majority(cluster: &Cluster, watch: &mut Watch) -> Result<(), String> {
    let fault = watch.expect_alerts(&["TicketingNoLeader"], "paused both followers")?;
    let leader = cluster.leader()?;
    let others: Vec<usize> = (0..NODES).filter(|&slot| slot != leader).collect();
    for &slot in &others {
        cluster.signal(slot, Signal::STOP)?;
    }
    let fired = watch.wait_firing(fault);
    for &slot in &others {
        cluster.signal(slot, Signal::CONT)?;
    }
    fired
}

fn follower(cluster: &Cluster) -> Result<usize, String> {
    cluster.leader().map(|leader| (leader + 1) % NODES)
}

/// Repeats an action on a background thread until it is stopped.
struct Repeated {
    running: Arc<AtomicBool>,
    thread: JoinHandle<Result<(), String>>,
}

impl Repeated {
    fn start(
        interval: Duration,
        mut action: impl FnMut() -> Result<(), String> + Send + 'static,
    ) -> Self {
        let running = Arc::new(AtomicBool::new(true));
        let keep_running = Arc::clone(&running);
        let thread = std::thread::spawn(move || {
            while keep_running.load(Ordering::Relaxed) {
                // The scenario may time out on the missing fault before it collects this error.
                action().inspect_err(|error| eprintln!("alerts: a client failed: {error}"))?;
                std::thread::sleep(interval);
            }
            Ok(())
        });
        Self { running, thread }
    }

    fn stop(self) -> Result<(), String> {
        self.running.store(false, Ordering::Relaxed);
        let ended = self.thread.join();
        ended.map_err(|_| "a client thread panicked")?
    }
}

/// A fault about to be injected, and the alerts it should trigger.
struct Fault {
    description: String,
    alerts: Vec<String>,
    began: Instant,
}

/// Polls Prometheus in the background and records when each alert started firing.
struct Watch {
    observed: Arc<Mutex<Observed>>,
    running: Arc<AtomicBool>,
    /// The polling thread. It is joined on drop, because it holds a reference that keeps Prometheus
    /// running.
    thread: Option<JoinHandle<()>>,
    fired: BTreeSet<String>,
}

#[derive(Default)]
struct Observed {
    states: BTreeMap<String, State>,
    firing_since: BTreeMap<String, Instant>,
    failed: Option<String>,
}

impl Watch {
    fn start(prometheus: &Arc<Prometheus>) -> Result<Self, String> {
        let mut watch = Self {
            observed: Arc::default(),
            running: Arc::new(AtomicBool::new(true)),
            thread: None,
            fired: BTreeSet::new(),
        };
        watch.observed().states = prometheus.states()?;
        let (observed, running) = (Arc::clone(&watch.observed), Arc::clone(&watch.running));
        let prometheus = Arc::clone(prometheus);
        watch.thread = Some(std::thread::spawn(move || {
            while running.load(Ordering::Relaxed) {
                let states = prometheus.states();
                let mut observed = observed.lock().unwrap_or_else(PoisonError::into_inner);
                match states {
                    Ok(states) => observed.update(states),
                    Err(error) => observed.failed = Some(error),
                }
                drop(observed);
                std::thread::sleep(POLL_INTERVAL);
            }
        }));
        Ok(watch)
    }

    fn observed(&self) -> std::sync::MutexGuard<'_, Observed> {
        self.observed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn names(&self) -> Vec<String> {
        self.observed().states.keys().cloned().collect()
    }

    /// Watches for [`QUIET`], and fails if any alert fires without its fault having been injected.
    fn stays_quiet(&self) -> Result<(), String> {
        std::thread::sleep(QUIET);
        let observed = self.observed();
        let mut firing = observed.firing_since.keys();
        match firing.find(|alert| !self.fired.contains(*alert)) {
            Some(alert) => Err(format!("{alert} fires on a healthy cluster")),
            None => observed.failed.clone().map_or(Ok(()), Err),
        }
    }

    /// Waits until none of `alerts` is active. Call this just before injecting the fault that
    /// should trigger them.
    fn expect_alerts(&self, alerts: &[&str], description: &str) -> Result<Fault, String> {
        let alerts: Vec<String> = alerts.iter().map(|&alert| alert.to_owned()).collect();
        self.wait_quiet(&alerts)?;
        Ok(Fault {
            description: description.to_owned(),
            alerts,
            began: Instant::now(),
        })
    }

    /// Waits until the fault's alerts fire, and prints how long each took.
    fn wait_firing(&mut self, fault: Fault) -> Result<(), String> {
        for alert in &fault.alerts {
            let mut since = None;
            self.wait(|observed| {
                since = observed.firing_since.get(alert).copied();
                since.is_some()
            })
            .map_err(|error| {
                format!(
                    "{alert} did not fire (fault: {}): {error}",
                    fault.description
                )
            })?;
            let after = since.map(|since| since.saturating_duration_since(fault.began));
            println!(
                "alerts: {alert:30} fired after {:4.1} s: {}",
                after.unwrap_or_default().as_secs_f64(),
                fault.description
            );
            self.fired.insert(alert.clone());
        }
        Ok(())
    }

    /// Fails if the scenario did not cover every alert.
    fn all_fired(&self) -> Result<(), String> {
        let mut names = self.names();
        names.retain(|name| !NOT_INJECTED.contains(&name.as_str()));
        match names.iter().find(|name| !self.fired.contains(*name)) {
            Some(name) => Err(format!("no fault in this scenario triggers {name}")),
            None => Ok(()),
        }
    }

    fn wait_quiet(&self, alerts: &[String]) -> Result<(), String> {
        self.wait(|observed| {
            alerts
                .iter()
                .all(|alert| observed.states.get(alert) == Some(&State::Inactive))
        })
        .map_err(|error| format!("alerts {alerts:?} did not all resolve: {error}"))
    }

    fn wait(&self, mut condition: impl FnMut(&Observed) -> bool) -> Result<(), String> {
        let deadline = Instant::now() + ALERT_TIMEOUT;
        loop {
            let observed = self.observed();
            if condition(&observed) {
                return Ok(());
            }
            if Instant::now() > deadline {
                return Err(format!(
                    "timed out after {ALERT_TIMEOUT:?}; alert states: {:?}; last query error: \
                     {:?}",
                    observed.states, observed.failed
                ));
            }
            drop(observed);
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.running.store(false, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // A panic in the thread has already been printed.
            let _ = thread.join();
        }
    }
}

impl Observed {
    fn update(&mut self, states: BTreeMap<String, State>) {
        let now = Instant::now();
        self.firing_since
            .retain(|alert, _| states.get(alert) == Some(&State::Firing));
        for (alert, state) in &states {
            if *state == State::Firing {
                self.firing_since.entry(alert.clone()).or_insert(now);
            }
        }
        self.states = states;
    }
}
