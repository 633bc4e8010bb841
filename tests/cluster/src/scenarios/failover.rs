//! Measures the gap in grants when the cluster loses its leader.

use std::path::Path;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use ticketing_harness::TIMEOUT;
use ticketing_loadgen::engine::Outcome;

use crate::load::{Load, Workload};
use crate::network;
use crate::nodes::Cluster;

/// How the leader is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// The leader is killed with SIGKILL.
    Killed,
    /// The leader is partitioned from its peers, but clients can still reach it.
    Partition,
    /// Graceful shutdown.
    Stopped,
}

/// Limits on how long grants may pause during a failover.
struct Bound {
    p50: Option<Duration>,
    worst: Duration,
}

impl Event {
    pub const ALL: [Event; 3] = [Event::Killed, Event::Partition, Event::Stopped];

    fn name(self) -> &'static str {
        match self {
            Self::Killed => "leader killed",
            Self::Partition => "leader partitioned",
            Self::Stopped => "leader shut down gracefully",
        }
    }

    fn bound(self, slack: u32) -> Bound {
        match self {
            Self::Killed => Bound {
                p50: Some(slack * Duration::from_millis(100)),
                worst: slack * Duration::from_millis(500),
            },
            Self::Partition => Bound {
                p50: None,
                worst: slack * Duration::from_secs(1),
            },
            Self::Stopped => Bound {
                p50: None,
                worst: slack * Duration::from_millis(100),
            },
        }
    }
}

/// A killed node is restarted within this time.
const RESTART_WITHIN: Duration = Duration::from_secs(3);
const OBSERVATION: Duration = Duration::from_millis(2_000);
/// Time for clients to reconnect to a restarted node.
const SETTLE: Duration = Duration::from_millis(4_500);

/// Triggers each kind of failover `rounds` times. `slack` multiplies the allowed recovery times.
pub fn run(binary: &Path, nodes: usize, rounds: usize, slack: u32) -> Result<(), String> {
    let mut cluster = Cluster::start(binary, nodes)?;
    // Give each worker a fixed key. A grant whose reply is lost blocks its key for a whole lease.
    // If workers switched keys, all would soon be stuck on that key, which would look like an
    // outage.
    let load = Load::start(&Workload {
        pinned: true,
        ..cluster.workload()
    })?;
    let mut failed = Vec::new();
    for event in Event::ALL {
        let mut gaps = Vec::new();
        let mut blocked = 0;
        let before = load.summary();
        for round in 0..rounds {
            std::thread::sleep(SETTLE);
            load.wait_for_grant(TIMEOUT)
                .inspect_err(|_| cluster.print_logs())?;
            let (gap, blocked_now) =
                run_round(&mut cluster, &load, event).inspect_err(|_| cluster.print_logs())?;
            println!("{}, round {}: {:.1} ms", event.name(), round + 1, ms(gap));
            blocked += blocked_now;
            if gap > event.bound(slack).worst {
                println!("{}", load.recent_ops());
                cluster.print_logs();
            }
            gaps.push(gap);
        }
        gaps.sort_unstable();
        let (p50, worst) = (gaps[gaps.len() / 2], gaps[gaps.len() - 1]);
        let bound = event.bound(slack);
        let passed = worst < bound.worst && bound.p50.is_none_or(|max| p50 < max);
        println!(
            "{}: p50 {:.1} ms, worst {:.1} ms of {rounds} rounds (bound: {}worst {:.0} ms): {}",
            event.name(),
            ms(p50),
            ms(worst),
            bound
                .p50
                .map_or(String::new(), |p50| format!("p50 {:.0} ms, ", ms(p50))),
            ms(bound.worst),
            if passed { "ok" } else { "FAILED" }
        );
        println!("  keys blocked by an undelivered grant: {blocked}");
        println!("  before: {before}");
        println!("  now:    {}", load.summary());
        if !passed {
            failed.push(event.name());
        }
    }
    load.check()?;
    match failed.is_empty() {
        true => Ok(()),
        false => Err(format!(
            "grants paused for longer than allowed: {}",
            failed.join(", ")
        )),
    }
}

/// Triggers one failover. Returns the longest pause in grants, and the number of keys that got no
/// grant in the second half of the observation period.
fn run_round(
    cluster: &mut Cluster,
    load: &Load,
    event: Event,
) -> Result<(Duration, usize), String> {
    let leader = cluster.leader()?;
    let indeterminate = load.failed(Outcome::Unknown);
    // Wait for all client connections, so that the measured gap does not include reconnect backoff.
    let is_connected = |slot| cluster.status(slot).is_some_and(|s| s["connections"] != 0);
    cluster.wait_until("the client is connected to every node", || {
        (0..cluster.slots()).all(is_connected)
    })?;
    let began = Instant::now();
    match event {
        Event::Killed => cluster.kill(leader)?,
        Event::Partition => network::isolate(leader, cluster.slots())?,
        Event::Stopped => cluster.signal(leader, Signal::TERM)?,
    }
    std::thread::sleep(OBSERVATION);
    let blocked = load.keys_not_granted(began + OBSERVATION / 2);
    let gap = measure_gap(load, began)?;
    match event {
        Event::Killed => {
            std::thread::sleep(
                (began + RESTART_WITHIN).saturating_duration_since(Instant::now()) / 2,
            );
            cluster.spawn(leader)?;
        }
        Event::Partition => network::heal()?,
        Event::Stopped => {
            let status = cluster.wait_exit(leader)?;
            if !status.success() {
                return Err(format!("graceful shutdown failed ({status})"));
            }
            let now = load.failed(Outcome::Unknown);
            if now != indeterminate {
                return Err(format!(
                    "{} requests ended with an unknown outcome during a graceful shutdown; \
                     expected none",
                    now - indeterminate
                ));
            }
            cluster.spawn(leader)?;
        }
    }
    cluster.wait_listening(leader)?;
    Ok((gap, blocked))
}

fn measure_gap(load: &Load, began: Instant) -> Result<Duration, String> {
    load.wait_for_grant(TIMEOUT)?;
    Ok(load.longest_gap(began))
}

fn ms(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1_000.0
}
