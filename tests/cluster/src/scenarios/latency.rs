//! Leader stability and latency under full load: with no faults, during node replacement, and with
//! slow or hung disks.

use std::path::Path;
use std::time::{Duration, Instant};

use ticketing_harness::TIMEOUT;

use crate::disks::{self, Disk};
use crate::load::Load;
use crate::nodes::Cluster;

const WARM_UP: Duration = Duration::from_secs(3);
const BASELINE_WINDOW: Duration = Duration::from_secs(6);
/// Maximum p99 latency while a node is being replaced, as a multiple of the baseline p99.
const REPLACE_SLOWDOWN_MAX: f64 = 3.0;
/// Limit on p99 latency while a follower's disk is degraded, relative to the baseline.
const DISK_SLOWDOWN_MAX: f64 = 1.5;
/// A leader whose disk hangs must step down within this time.
const STEP_DOWN_MAX: Duration = Duration::from_secs(1);
/// The longest that grants may pause when the leader's disk hangs. To meet this, the old leader
/// must redirect its clients without disk I/O.
const GAP_MAX: Duration = Duration::from_millis(1_500);
/// Longer than the election timeout and every other timer.
const HANG_DURATION: Duration = Duration::from_secs(4);

/// Fails if there is an election or a failed request within `seconds`.
pub fn stable_leader(binary: &Path, nodes: usize, seconds: u64) -> Result<(), String> {
    let cluster = Cluster::start(binary, nodes)?;
    let load = Load::start(&cluster.full_load())?;
    std::thread::sleep(WARM_UP);
    let leader = cluster.leader()?;
    let before = cluster.terms();
    let began = Instant::now();
    std::thread::sleep(Duration::from_secs(seconds));
    let longest = load.longest_gap(began);
    let (after, now) = (cluster.terms(), cluster.leader()?);
    println!(
        "stable-leader: {nodes} nodes, {seconds} s: terms {before:?} before, {after:?} after; \
         longest gap {:.1} ms; {}",
        ms(longest),
        load.summary()
    );
    let is_stable = before.iter().all(Option::is_some) && before == after && leader == now;
    if !is_stable {
        cluster.print_logs();
        return Err("the term or the leader changed under load".to_owned());
    }
    load.check_no_failures()
}

/// Replaces a follower and then the leader under load, `rounds` times.
pub fn replace_node(binary: &Path, nodes: usize, rounds: usize) -> Result<(), String> {
    let mut cluster = Cluster::start(binary, nodes)?;
    let load = Load::start(&cluster.full_load())?;
    std::thread::sleep(WARM_UP);
    let mut ratios = [Vec::new(), Vec::new()];
    for round in 1..=rounds {
        for (role, ratios) in ["a follower", "the leader"].into_iter().zip(&mut ratios) {
            let leader = cluster.leader()?;
            let slot = match role {
                "the leader" => leader,
                _ => (leader + 1) % nodes,
            };
            // Create the new data directory before measuring: its writes would slow the disk that
            // all nodes share.
            let replacement = cluster.add_node(slot)?;
            let began = Instant::now();
            std::thread::sleep(BASELINE_WINDOW);
            let (before, _) = load.p99(began);
            let began = Instant::now();
            cluster
                .promote(replacement)
                .inspect_err(|_| cluster.print_logs())?;
            let elapsed = began.elapsed();
            let (during, grants) = load.p99(began);
            let longest = load.longest_gap(began);
            let ratio = during.as_secs_f64() / before.as_secs_f64();
            println!(
                "round {round}: replaced {role} in {:.0} ms; p99 {:.1} ms before, {:.1} ms \
                 during ({ratio:.2}x, {grants} grants); longest gap {:.1} ms; {} failed requests",
                ms(elapsed),
                ms(before),
                ms(during),
                ms(longest),
                load.failures()
            );
            ratios.push(ratio);
            load.check_no_failures()
                .inspect_err(|_| cluster.print_logs())?;
        }
    }
    println!("replace: {}", load.summary());
    for (role, ratios) in ["a follower", "the leader"].into_iter().zip(&mut ratios) {
        let median = median(ratios);
        println!("replace: {role}: median {median:.2}x (bound {REPLACE_SLOWDOWN_MAX}x)");
        if median > REPLACE_SLOWDOWN_MAX {
            return Err(format!("replacing {role} raised p99 latency {median:.2}x"));
        }
    }
    Ok(())
}

/// Hangs and slows a follower's disk, then hangs the leader's.
pub fn slow_disk(binary: &Path, rounds: usize) -> Result<(), String> {
    const NODES: usize = 3;
    let mut cluster = Cluster::create(binary, NODES)?;
    let all = Disk::for_each(&cluster)?;
    cluster.start_all()?;
    let load = Load::start(&cluster.full_load())?;
    std::thread::sleep(WARM_UP);
    for (state, freeze, thaw) in [
        ("hung", HANG_DURATION, Duration::ZERO),
        ("slow", disks::SLOW_FROZEN, disks::SLOW_THAWED),
    ] {
        let mut ratios = Vec::new();
        for round in 1..=rounds {
            let follower = (cluster.leader()? + 1) % NODES;
            let before = measure_p99(&load, BASELINE_WINDOW / 2);
            let began = Instant::now();
            all[follower].throttle(HANG_DURATION, freeze, thaw)?;
            let (during, _) = load.p99(began);
            cluster.wait_caught_up(follower)?;
            let after = measure_p99(&load, BASELINE_WINDOW / 2);
            let baseline = before.max(after);
            let ratio = during.as_secs_f64() / baseline.as_secs_f64();
            println!(
                "follower disk {state}, round {round}: p99 {:.1} ms before, {:.1} ms during, \
                 {:.1} ms after ({ratio:.2}x)",
                ms(before),
                ms(during),
                ms(after)
            );
            ratios.push(ratio);
        }
        let median = median(&mut ratios);
        println!(
            "follower disk {state}: p99 latency was {median:.2}x the baseline (median of all \
         rounds; limit {DISK_SLOWDOWN_MAX}x)"
        );
        load.check_no_failures()
            .inspect_err(|_| cluster.print_logs())?;
        if median > DISK_SLOWDOWN_MAX {
            return Err(format!(
                "a {state} follower disk raised p99 latency {median:.2}x"
            ));
        }
    }
    for round in 1..=rounds {
        let leader = cluster.leader()?;
        let began = Instant::now();
        let mut stepped_down = None;
        let frozen = all[leader].freeze_for(HANG_DURATION)?;
        while began.elapsed() < HANG_DURATION && stepped_down.is_none() {
            if !cluster.is_leader(leader) {
                stepped_down = Some(began.elapsed());
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        frozen.wait()?;
        let longest = load.longest_gap(began);
        println!(
            "leader disk hung, round {round}: stepped down after {:.0} ms; longest gap {:.0} ms",
            stepped_down.map_or(f64::NAN, ms),
            ms(longest)
        );
        if stepped_down.is_none_or(|after| after > STEP_DOWN_MAX) {
            cluster.print_logs();
            return Err(format!(
                "the leader did not step down within {STEP_DOWN_MAX:?}"
            ));
        }
        if longest > GAP_MAX {
            cluster.print_logs();
            return Err(format!("no lock was granted for {longest:?}"));
        }
        cluster.wait_caught_up(leader)?;
        load.wait_for_grant(TIMEOUT)?;
    }
    println!("slow-disk: {}", load.summary());
    load.check()
}

fn measure_p99(load: &Load, duration: Duration) -> Duration {
    let began = Instant::now();
    std::thread::sleep(duration);
    load.p99(began).0
}

fn median(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

fn ms(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1_000.0
}
