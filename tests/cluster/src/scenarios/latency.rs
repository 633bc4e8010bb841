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
/// Maximum p99 latency while a node is being replaced, as a multiple of the control's or the baseline.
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
///
/// The new node takes a core while it replays the log, which slows everything on a small machine.
/// The control is therefore a second cluster with the same load, measured over the same period. The
/// clusters swap roles in each round.
pub fn replace_node(binary: &Path, nodes: usize, rounds: usize) -> Result<(), String> {
    const ROLES: [&str; 2] = ["a follower", "the leader"];
    let mut clusters = [
        Cluster::start(binary, nodes)?,
        Cluster::start_second(binary, nodes)?,
    ];
    let [first, second] = clusters.each_ref().map(|it| Load::start(&it.full_load()));
    let mut loads = [first?, second?];
    std::thread::sleep(WARM_UP);
    let mut ratios = ROLES.map(|_| (Vec::new(), Vec::new()));
    for round in 1..=rounds {
        clusters.reverse();
        loads.reverse();
        let ([cluster, control_cluster], [load, control]) = (&mut clusters, &loads);
        for (role, (to_control, to_baseline)) in ROLES.into_iter().zip(&mut ratios) {
            let leader = cluster.leader()?;
            let slot = match role {
                "the leader" => leader,
                _ => (leader + 1) % nodes,
            };
            // Create the new data directory before measuring: its writes would slow the disk that
            // all nodes share.
            let replacement = cluster.add_node(slot)?;
            let before = measure_p99(load, BASELINE_WINDOW);
            let began = Instant::now();
            cluster
                .promote(replacement)
                .inspect_err(|_| cluster.print_logs())?;
            let elapsed = began.elapsed();
            if slot == leader {
                // Any leader change pauses the grants, and `failover` bounds that pause.
                control_cluster.make_leader((control_cluster.leader()? + 1) % nodes)?;
            }
            control.wait_for_turnover()?;
            let [(during, grants), (in_control, _)] = [load, control].map(|it| it.p99(began));
            println!(
                "round {round}: replaced {role} in {:.0} ms; p99 {:.1} ms before, {:.1} ms during \
                 ({grants} grants), {:.1} ms in the control; longest gap {:.1} ms",
                ms(elapsed),
                ms(before),
                ms(during),
                ms(in_control),
                ms(load.longest_gap(began))
            );
            to_control.push(during.div_duration_f64(in_control));
            to_baseline.push(during.div_duration_f64(before));
            load.check_no_failures()
                .inspect_err(|_| cluster.print_logs())?;
            control.check_no_failures()?;
        }
    }
    // Each node has two busy executors, and each load has two busy threads.
    let cores_needed = 2 * (2 * nodes + 2);
    let has_cores = std::thread::available_parallelism().is_ok_and(|it| it.get() >= cores_needed);
    let mut result = Ok(());
    for (role, (to_control, to_baseline)) in ROLES.into_iter().zip(&mut ratios) {
        let (to_control, to_baseline) = (median(to_control), median(to_baseline));
        let summary = format!(
            "replacing {role}: the median p99 was {to_control:.2}x the control's (bound \
             {REPLACE_SLOWDOWN_MAX}x) and {to_baseline:.2}x the baseline (the same bound with \
             {cores_needed} cores or more)"
        );
        println!("{summary}");
        if to_control > REPLACE_SLOWDOWN_MAX || (has_cores && to_baseline > REPLACE_SLOWDOWN_MAX) {
            result = Err(summary);
        }
    }
    result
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
