//! Every alert rule fires on a real cluster when what it is for happens, and at no other time.
//!
//! Prometheus runs the rules as they are delivered, but with every duration divided by [`DIVISOR`], since some wait
//! for ten minutes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use server::limits::SEGMENT_BYTES_DEFAULT;
use ticketing_harness::cluster::extend_config;
use ticketing_harness::{RawClient, TIMEOUT, raw};
use ticketing_protocol::Reply;

use crate::clients::Clients;
use crate::disks::{Disk, SLOW_FROZEN, SLOW_THAWED};
use crate::load::{Load, Shape};
use crate::nodes::Cluster;
use crate::prometheus::{Prometheus, State, shorten};
use crate::{dashboard, diverged, held};

const NODES: usize = 3;
/// The shortest windows are a minute: four scrapes are left of it.
const DIVISOR: u32 = 15;
/// How long the cluster is watched before anything is done to it, and again with clients.
const QUIET: Duration = Duration::from_secs(6);
/// The longest window and waiting time of a rule is over by then, and what made it fire too.
const CHANGES_WITHIN: Duration = Duration::from_secs(80);
const LOOKS_EVERY: Duration = Duration::from_millis(200);

/// What a node allows.
const CONNECTIONS: usize = 64;
/// What a node allows on one connection.
const IN_FLIGHT: usize = 640;
/// Segments are short, so that a full disk is met soon: all but the first, which `cluster init` makes.
const SEGMENT_BYTES: usize = 1 << 20;
/// What uses that one up is sets of so many keys of so many bytes, so many at once.
const BIG_SET: (usize, usize, usize) = (16, 120, 256);
/// Held while the disk is full: a snapshot of them needs more room than a segment. A small one would let old
/// segments be used again, and end the trouble at once.
const KEPT_LOCKS: usize = 20_000;
/// Of the lock that one node alone holds.
const LONE_LEASE_MS: u32 = 1_000;
/// More than the rule's three.
const LEADER_CHANGES: usize = 5;
/// As the rule has it.
const RESTARTS: usize = 3;
/// Two scrapes see each start.
const BETWEEN_RESTARTS: Duration = Duration::from_millis(2_200);
/// Acquired and given back, they are more entries than the rule's 100,000.
const MISSED_LOCKS: usize = 60_000;

/// Runs it: `rules` and `dashboard` are the files that are delivered.
pub fn run(binary: &Path, rules: &Path, dashboard: &Path) -> Result<(), String> {
    let text = std::fs::read_to_string(rules);
    let text = text.map_err(|error| format!("{}: {error}", rules.display()))?;
    let rules = shorten(&text, DIVISOR)?;
    let mut cluster = Cluster::create(binary, NODES)?;
    diverged::add_a_lock(&cluster, LONE_LEASE_MS)?;
    let disks = Disk::for_each(&cluster)?;
    let config = format!(
        "\n[limits]\nconnections = {CONNECTIONS}\nrequests_in_flight = {IN_FLIGHT}\n\n\
         [log]\nsegment_bytes = {SEGMENT_BYTES}\n"
    );
    for slot in 0..NODES {
        extend_config(&cluster.node_dir(slot), &config)?;
    }
    // The one with the lone lock comes last, and follows.
    for slot in (0..NODES).filter(|&slot| slot != diverged::SLOT) {
        cluster.spawn(slot)?;
    }
    cluster.leader()?;
    cluster.spawn(diverged::SLOT)?;
    cluster.wait_listening(diverged::SLOT)?;
    let done = provoke_all(&mut cluster, &disks, &rules, dashboard);
    done.inspect_err(|_| cluster.print_logs())
}

fn provoke_all(
    cluster: &mut Cluster,
    disks: &[Disk],
    rules: &str,
    dashboard: &Path,
) -> Result<(), String> {
    let began = Instant::now();
    let targets: Vec<String> = cluster.admins().split(',').map(str::to_owned).collect();
    let prometheus = Arc::new(Prometheus::start(&targets, rules)?);
    let mut watch = Watch::start(&prometheus)?;
    watch.stays_quiet()?;

    // With next to nothing in the log: where its index is a multiple of 65,536 a node that holds other locks stops.
    refuse_a_grant(cluster, &mut watch)?;
    change_leaders(cluster, &mut watch)?;
    let load = Load::start(&Shape {
        workers: 8,
        ..cluster.shape()
    })?;
    watch.stays_quiet()?;
    restart_often(cluster, &mut watch)?;
    trouble_of_clients_and_disks(cluster, disks, &mut watch)?;
    lose_a_follower(cluster, &mut watch)?;
    let (panels, queries) = dashboard::asks(&prometheus, dashboard, began)?;
    println!("alerts: the {queries} queries of the dashboard's {panels} panels are answered");
    lose_the_majority(cluster, &mut watch)?;

    load.wait_for_grant(TIMEOUT)?;
    let healed = Instant::now();
    watch.all_fired()?;
    watch.wait_quiet(&watch.names())?;
    println!(
        "alerts: all {} fired, each after it was quiet, and are quiet again {:.0} s after the last fault; {:.0} s \
         in all",
        watch.names().len(),
        healed.elapsed().as_secs_f64(),
        began.elapsed().as_secs_f64()
    );
    match load.counts.violation() {
        Some(violation) => Err(violation),
        None => Ok(()),
    }
}

/// A sound log has no grant of a held key, so one node is given a lock that nobody else has: for it the next grant of
/// that key is one.
fn refuse_a_grant(cluster: &Cluster, watch: &mut Watch) -> Result<(), String> {
    let what = "a key was granted that one node held: its snapshot had been given a lock that nobody else has";
    let trouble = watch.before(&["TicketingGrantRejected"], what)?;
    let mut client = Clients::of(cluster)?.connect()?;
    take_and_give_back(&mut client, 0)?;
    watch.fires(trouble)
}

/// Leadership goes to the node with the lone lock, where its lease runs out, and to and fro.
fn change_leaders(cluster: &Cluster, watch: &mut Watch) -> Result<(), String> {
    let what = format!("leadership was handed over {LEADER_CHANGES} times");
    let trouble = watch.before(&["TicketingLeaderChangesOften"], &what)?;
    for change in 0..LEADER_CHANGES {
        let to = match change % 2 {
            0 => diverged::SLOT,
            _ => (diverged::SLOT + 1) % NODES,
        };
        cluster.wait_until("the wanted node leads", || {
            cluster.transfer(to);
            cluster.is_leader(to)
        })?;
        if change == 0 {
            // Granted once the lone lock's lease has run out: then all nodes hold the same again.
            take_and_give_back(&mut Clients::of(cluster)?.connect()?, 10)?;
        }
    }
    watch.fires(trouble)
}

fn take_and_give_back(client: &mut RawClient, wait_s: u8) -> Result<(), String> {
    client.send_acquire(diverged::KEY, wait_s, 10);
    let reply = client.try_reply(TIMEOUT);
    let Ok(Reply::Acquired { token, .. }) = reply else {
        return Err(format!("{} was not granted: {reply:?}", diverged::KEY));
    };
    client.send_release(diverged::KEY, token);
    match client.try_reply(TIMEOUT) {
        Ok(Reply::Released { .. }) => Ok(()),
        other => Err(format!("{} was not given back: {other:?}", diverged::KEY)),
    }
}

fn restart_often(cluster: &mut Cluster, watch: &mut Watch) -> Result<(), String> {
    let what = format!("a follower was killed and started {RESTARTS} times");
    let trouble = watch.before(&["TicketingRestartsOften"], &what)?;
    let slot = follower(cluster)?;
    for _ in 0..RESTARTS {
        cluster.kill(slot)?;
        cluster.spawn(slot)?;
        cluster.wait_listening(slot)?;
        std::thread::sleep(BETWEEN_RESTARTS);
    }
    watch.fires(trouble)
}

/// What takes long to fire, all at once.
fn trouble_of_clients_and_disks(
    cluster: &Cluster,
    disks: &[Disk],
    watch: &mut Watch,
) -> Result<(), String> {
    let slot = follower(cluster)?;
    let (address, shape) = (cluster.client_address(slot), cluster.shape());
    let mut troubles = Vec::new();

    let what = "a client came again and again with a wrong token";
    troubles.push(watch.before(&["TicketingWrongTokens"], what)?);
    let guesses =
        Repeated::start(
            Duration::from_millis(250),
            move || match RawClient::try_connect_to(address, b"not-the-token", &shape.fingerprint) {
                Ok(_) => Err("a wrong token was let in".to_owned()),
                Err(_) => Ok(()),
            },
        );

    let what = format!("{} connections at once, of {CONNECTIONS}", 2 * CONNECTIONS);
    troubles.push(watch.before(&["TicketingConnectionsTurnedAway"], &what)?);
    let crowd = Repeated::start(Duration::from_millis(500), move || {
        let all: Result<Vec<_>, _> = (0..2 * CONNECTIONS).map(|_| raw::open(address)).collect();
        all.map(drop).map_err(|error| error.to_string())
    });

    let what = format!(
        "{} acquires at once on a connection, of {IN_FLIGHT}, and nothing given back",
        2 * IN_FLIGHT
    );
    troubles.push(watch.before(&["TicketingOverloaded", "TicketingLeasesRunOut"], &what)?);
    let mut client = Clients::of(cluster)?.connect()?;
    let mut number = 0;
    let greed = Repeated::start(Duration::from_millis(500), move || {
        let mut bytes = Vec::new();
        for _ in 0..2 * IN_FLIGHT {
            number += 1;
            bytes.extend(raw::acquire(number, &format!("lost-{number}"), 0, 1));
        }
        client.send_bytes(&bytes);
        for _ in 0..2 * IN_FLIGHT {
            client
                .try_reply(TIMEOUT)
                .map_err(|error| format!("no answer: {error}"))?;
        }
        Ok(())
    });

    use_up_a_segment(cluster)?;
    let kept = held::acquire(cluster, "kept", KEPT_LOCKS)?;
    let what = "a follower's disk was filled";
    troubles.push(watch.before(&["TicketingDiskFilling"], what)?);
    let full = watch.before(&["TicketingLogFull"], what)?;
    disks[slot].fill()?;
    // Before the disks are slow: the next segment is due after some hundred writes.
    watch.fires(full)?;

    let what = format!(
        "all disks stood still for {SLOW_FROZEN:?} of every {:?}",
        SLOW_FROZEN + SLOW_THAWED
    );
    troubles.push(watch.before(&["TicketingSlowDisk", "TicketingSlowReleases"], &what)?);
    let slow = AtomicBool::new(true);
    std::thread::scope(|scope| {
        let all: Vec<_> = disks
            .iter()
            .map(|disk| {
                scope.spawn(|| {
                    while slow.load(Ordering::Relaxed) {
                        disk.bad_for(SLOW_FROZEN, SLOW_FROZEN, SLOW_THAWED)?;
                    }
                    Ok::<(), String>(())
                })
            })
            .collect();
        let fired = troubles.into_iter().try_for_each(|one| watch.fires(one));
        slow.store(false, Ordering::Relaxed);
        for disk in all {
            disk.join().map_err(|_| "a disk's thread panicked")??;
        }
        fired
    })?;
    disks[slot].make_room()?;
    held::give_all_back(cluster, &kept)?;
    guesses.end()?;
    crowd.end()?;
    greed.end()
}

/// Writes as much into the log as a segment of the usual size has room for.
pub fn use_up_a_segment(cluster: &Cluster) -> Result<(), String> {
    let (keys, key_bytes, at_once) = BIG_SET;
    let mut client = Clients::of(cluster)?.connect()?;
    let mut written = 0;
    while written < SEGMENT_BYTES_DEFAULT as usize {
        let sets: Vec<Vec<String>> = (0..at_once)
            .map(|set| {
                let key = |key| format!("{set}-{key}-{:0>key_bytes$}", 0);
                (0..keys)
                    .map(|number| key(number)[..key_bytes].to_owned())
                    .collect()
            })
            .collect();
        let mut tokens = vec![0; at_once];
        for releases in [false, true] {
            let first = client.new_id() + 1;
            let mut bytes = Vec::new();
            for (set, token) in sets.iter().zip(&tokens) {
                let set: Vec<&str> = set.iter().map(String::as_str).collect();
                let id = client.new_id();
                bytes.extend(match releases {
                    true => raw::release_set(id, &set, *token),
                    false => raw::acquire_set(id, &set, 0, 250),
                });
            }
            client.send_bytes(&bytes);
            written += bytes.len();
            for _ in &sets {
                match client.try_reply(TIMEOUT) {
                    Ok(Reply::SetAcquired { request_id, token }) => {
                        tokens[(request_id - first) as usize] = token;
                    }
                    Ok(Reply::SetReleased { .. }) => {}
                    other => return Err(format!("a set was not served: {other:?}")),
                }
            }
        }
    }
    Ok(())
}

fn lose_a_follower(cluster: &mut Cluster, watch: &mut Watch) -> Result<(), String> {
    let slot = follower(cluster)?;
    cluster.wait_caught_up(slot)?;
    let down = watch.before(
        &["TicketingNodeDown", "TicketingMemberAway"],
        "a follower was killed",
    )?;
    let what = format!("and missed that {MISSED_LOCKS} locks were taken and given back");
    let behind = watch.before(&["TicketingMemberBehind"], &what)?;
    cluster.kill(slot)?;
    let held = held::acquire(cluster, "missed", MISSED_LOCKS)?;
    held::give_all_back(cluster, &held)?;
    watch.fires(down)?;
    watch.fires(behind)?;
    cluster.spawn(slot)?;
    cluster.wait_listening(slot)?;
    cluster.wait_caught_up(slot)
}

fn lose_the_majority(cluster: &Cluster, watch: &mut Watch) -> Result<(), String> {
    let trouble = watch.before(&["TicketingNobodyLeads"], "both followers were stopped")?;
    let leader = cluster.leader()?;
    let others: Vec<usize> = (0..NODES).filter(|&slot| slot != leader).collect();
    for &slot in &others {
        cluster.signal(slot, Signal::STOP)?;
    }
    let fired = watch.fires(trouble);
    for &slot in &others {
        cluster.signal(slot, Signal::CONT)?;
    }
    fired
}

fn follower(cluster: &Cluster) -> Result<usize, String> {
    cluster.leader().map(|leader| (leader + 1) % NODES)
}

/// Does something again and again until it is told to end.
struct Repeated {
    wanted: Arc<AtomicBool>,
    thread: JoinHandle<Result<(), String>>,
}

impl Repeated {
    fn start(
        every: Duration,
        mut what: impl FnMut() -> Result<(), String> + Send + 'static,
    ) -> Self {
        let wanted = Arc::new(AtomicBool::new(true));
        let goes_on = Arc::clone(&wanted);
        let thread = std::thread::spawn(move || {
            while goes_on.load(Ordering::Relaxed) {
                what()?;
                std::thread::sleep(every);
            }
            Ok(())
        });
        Self { wanted, thread }
    }

    fn end(self) -> Result<(), String> {
        self.wanted.store(false, Ordering::Relaxed);
        let ended = self.thread.join();
        ended.map_err(|_| "a client's thread panicked")?
    }
}

/// What is about to be done, and which alerts it is to make fire.
struct Trouble {
    what: String,
    alerts: Vec<String>,
    began: Instant,
}

/// Looks at Prometheus all the time, and knows since when which alert fires.
struct Watch {
    seen: Arc<Mutex<Seen>>,
    wanted: Arc<AtomicBool>,
    /// Holds Prometheus, which ends with its last holder.
    thread: Option<JoinHandle<()>>,
    fired: BTreeSet<String>,
}

#[derive(Default)]
struct Seen {
    states: BTreeMap<String, State>,
    firing_since: BTreeMap<String, Instant>,
    failed: Option<String>,
}

impl Watch {
    fn start(prometheus: &Arc<Prometheus>) -> Result<Self, String> {
        let mut watch = Self {
            seen: Arc::default(),
            wanted: Arc::new(AtomicBool::new(true)),
            thread: None,
            fired: BTreeSet::new(),
        };
        watch.seen().states = prometheus.states()?;
        let (seen, wanted) = (Arc::clone(&watch.seen), Arc::clone(&watch.wanted));
        let prometheus = Arc::clone(prometheus);
        watch.thread = Some(std::thread::spawn(move || {
            while wanted.load(Ordering::Relaxed) {
                let states = prometheus.states();
                let mut seen = seen.lock().unwrap_or_else(PoisonError::into_inner);
                match states {
                    Ok(states) => seen.take(states),
                    Err(why) => seen.failed = Some(why),
                }
                drop(seen);
                std::thread::sleep(LOOKS_EVERY);
            }
        }));
        Ok(watch)
    }

    fn seen(&self) -> std::sync::MutexGuard<'_, Seen> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Every alert there is.
    fn names(&self) -> Vec<String> {
        self.seen().states.keys().cloned().collect()
    }

    /// Fails if an alert fires though nothing was done for it.
    fn stays_quiet(&self) -> Result<(), String> {
        std::thread::sleep(QUIET);
        let seen = self.seen();
        let mut firing = seen.firing_since.keys();
        match firing.find(|alert| !self.fired.contains(*alert)) {
            Some(alert) => Err(format!("{alert} fires though nothing has happened")),
            None => seen.failed.clone().map_or(Ok(()), Err),
        }
    }

    /// Waits until these alerts are quiet: what is done next is to make them fire.
    fn before(&self, alerts: &[&str], what: &str) -> Result<Trouble, String> {
        let alerts: Vec<String> = alerts.iter().map(|&alert| alert.to_owned()).collect();
        self.wait_quiet(&alerts)?;
        Ok(Trouble {
            what: what.to_owned(),
            alerts,
            began: Instant::now(),
        })
    }

    /// Waits until the trouble's alerts have fired, and says when each did.
    fn fires(&mut self, trouble: Trouble) -> Result<(), String> {
        for alert in &trouble.alerts {
            let mut since = None;
            self.wait(|seen| {
                since = seen.firing_since.get(alert).copied();
                since.is_some()
            })
            .map_err(|why| format!("{alert} does not fire, though {}; {why}", trouble.what))?;
            let after = since.map(|since| since.saturating_duration_since(trouble.began));
            println!(
                "alerts: {alert:30} fired after {:4.1} s: {}",
                after.unwrap_or_default().as_secs_f64(),
                trouble.what
            );
            self.fired.insert(alert.clone());
        }
        Ok(())
    }

    /// Fails if nothing was done to make some alert fire.
    fn all_fired(&self) -> Result<(), String> {
        let names = self.names();
        match names.iter().find(|name| !self.fired.contains(*name)) {
            Some(name) => Err(format!("nothing here makes {name} fire")),
            None => Ok(()),
        }
    }

    fn wait_quiet(&self, alerts: &[String]) -> Result<(), String> {
        self.wait(|seen| {
            alerts
                .iter()
                .all(|alert| seen.states.get(alert) == Some(&State::Quiet))
        })
        .map_err(|why| format!("not quiet: one of {alerts:?}; {why}"))
    }

    fn wait(&self, mut holds: impl FnMut(&Seen) -> bool) -> Result<(), String> {
        let until = Instant::now() + CHANGES_WITHIN;
        loop {
            let seen = self.seen();
            if holds(&seen) {
                return Ok(());
            }
            if Instant::now() > until {
                return Err(format!(
                    "after {CHANGES_WITHIN:?} the rules say {:?}; last failure to ask them: {:?}",
                    seen.states, seen.failed
                ));
            }
            drop(seen);
            std::thread::sleep(LOOKS_EVERY);
        }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.wanted.store(false, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // A panic in it has been printed.
            let _ = thread.join();
        }
    }
}

impl Seen {
    fn take(&mut self, states: BTreeMap<String, State>) {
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
