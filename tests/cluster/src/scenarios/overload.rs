//! More load, or more new connections, than the leader can serve.

use std::io::{BufRead as _, BufReader, Read as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;
use ticketing_client::{Client, ConfigFile};
use ticketing_harness::admin::metric;
use ticketing_harness::process::dying_with_parent;
use ticketing_harness::usage::{anonymous_kib, cpu_time};
use ticketing_harness::{Cgroup, Result, millis, secs};
use ticketing_loadgen::connect::raise_file_limit;
use ticketing_loadgen::latency::Latencies;
use ticketing_loadgen::report::Report;

use crate::load::{Load, Workload};
use crate::nodes::Cluster;

/// The acquire p99 that defines the capacity.
const CAPACITY_P99_MS: u32 = 100;
const GOODPUT_FLOOR: f64 = 0.7;
const POLITE_P99_MAX_MS: f64 = 100.0;
const MEMORY_GROWTH_MAX_KIB: u64 = 64 << 10;
/// The leader must use this much of its quota, or else the load generator was the limit.
const QUOTA_USED_MIN: f64 = 0.9;
/// How long the polite client runs alone before and after the flood.
const QUIET_S: u64 = 8;
const RECOVERY_MS: u64 = 2_000;
/// With three connections each, this many clients fit an open-files limit of 20,000.
const CLIENTS_PER_PROCESS: usize = 5_000;
const STORM_TIMEOUT: Duration = Duration::from_secs(120);
/// Long enough for a stalled node to cause an election.
const STORM_SETTLE: Duration = Duration::from_secs(3);

#[derive(clap::Args)]
pub struct Args {
    /// Duration of the flood.
    #[arg(long, default_value_t = 30)]
    seconds: u64,
    /// Clients that share the flood.
    #[arg(long, default_value_t = 8)]
    clients: usize,
    /// The leader's CPU quota, in percent of one core.
    #[arg(long, default_value_t = 25, value_parser = clap::value_parser!(u32).range(10..))]
    cpu_percent: u32,
    /// The capacity in pairs per second. By default `loadgen capacity` measures it.
    #[arg(long)]
    capacity: Option<f64>,
}

/// Offers twice the capacity, while a polite client measures its own latency.
pub fn flood(binary: &Path, args: &Args) -> Result {
    raise_file_limit(3 * args.clients)?;
    let cluster = Cluster::start_with_tls(binary, 3)?;
    // Let the nodes preallocate their log segments.
    thread::sleep(secs(6));
    let (leader, terms) = (cluster.leader()?, cluster.terms());
    let pid = cluster.pid(leader);
    let _quota = Cgroup::limit_cpu(pid, args.cpu_percent)?;
    let connections = format!("--connections {} --keys 1000000", 3 * args.clients);
    let capacity = match args.capacity {
        Some(capacity) => capacity,
        None => {
            let search = format!(
                "capacity --p99 {CAPACITY_P99_MS} --min-rate 2000 --seconds 3 {connections}"
            );
            let found: Value = loadgen(&cluster, &search)?;
            let capacity = found["capacity"]["pairs_per_s"].as_f64();
            let capacity = capacity.filter(|&capacity| capacity > 0.0);
            capacity.ok_or("no rate met the latency target")?
        }
    };

    let (seconds, memory_before_kib) = (args.seconds, anonymous_kib(pid));
    let polite = format!(
        "steady --rate 200 --connections 30 --prefix polite --warm-up 0 --seconds {}",
        seconds + 2 * QUIET_S + args.clients as u64 / 200
    );
    let rate = (2.0 * capacity) as u64;
    let flood = format!("steady --rate {rate} {connections} --warm-up 0 --seconds {seconds}");
    let (mut memory_kib, mut cpu_samples) = (memory_before_kib, Vec::new());
    let (polite, flood) = thread::scope(|scope| {
        let polite = scope.spawn(|| loadgen(&cluster, &polite));
        thread::sleep(secs(QUIET_S));
        let flood = scope.spawn(|| loadgen(&cluster, &flood));
        while !flood.is_finished() {
            memory_kib = memory_kib.max(anonymous_kib(pid));
            let (began, before) = (Instant::now(), cpu_time(pid));
            thread::sleep(millis(500));
            let used = cpu_time(pid).saturating_sub(before);
            cpu_samples.push(used.div_duration_f64(began.elapsed()));
        }
        let report = |run: thread::ScopedJoinHandle<'_, Result<Value>>| {
            let json = run.join().map_err(|_| "a thread panicked")??;
            serde_json::from_value::<Report>(json).map_err(|error| error.to_string())
        };
        Ok::<_, String>((report(polite)?, report(flood)?))
    })?;

    let (began_ms, ended_ms) = (flood.began_unix_ms, flood.began_unix_ms + seconds * 1_000);
    let start_ms = polite.began_unix_ms;
    let before = latencies(&polite, start_ms + 1_000, start_ms + QUIET_S * 1_000);
    let during = latencies(&polite, began_ms, ended_ms);
    let after = latencies(&polite, ended_ms + RECOVERY_MS, u64::MAX);
    let [before_ms, during_ms, after_ms] =
        [&before, &during, &after].map(|it| it.percentile_ms(99.0));
    let goodput = flood.pairs_per_s / capacity;
    let quota_used = ticketing_bench::median(cpu_samples) * 100.0 / f64::from(args.cpu_percent);
    let growth_kib = memory_kib - memory_before_kib;
    println!(
        "capacity {capacity:.0} pairs/s; offered {rate}/s by {} clients for {seconds} s\n\
         goodput {:.0} pairs/s, {goodput:.2} of capacity; p99 {:.0} ms; acquires: {}\n\
         polite client: p99 {before_ms:.1} ms before, {during_ms:.1} ms during (worst {:.0} ms), \
         {after_ms:.1} ms after; acquires: {}\n\
         leader: {quota_used:.2} of its CPU quota, memory grew by {} MiB, {} acquires shed",
        args.clients,
        flood.pairs_per_s,
        flood.acquire.percentile_ms(99.0),
        flood.outcome_summary(),
        during.max_ms(),
        polite.outcome_summary(),
        growth_kib >> 10,
        metric(cluster.admin(leader), r#"refusals{reason="shed"}"#),
    );
    let only = |report: &Report, outcomes: &[&str]| {
        report.outcomes.keys().all(|it| outcomes.contains(&&**it))
    };
    let checks = [
        (
            quota_used >= QUOTA_USED_MIN && flood.outcomes.contains_key("overloaded"),
            "the leader was not saturated",
        ),
        (goodput >= GOODPUT_FLOOR, "goodput is below its floor"),
        (cluster.terms() == terms, "there was an election"),
        (growth_kib <= MEMORY_GROWTH_MAX_KIB, "memory grew too much"),
        (
            only(&flood, &["granted", "overloaded"]),
            "a flooding call failed",
        ),
        (only(&polite, &["granted"]), "a polite call failed"),
        (during_ms < POLITE_P99_MAX_MS, "the polite p99 is too high"),
        (
            after.count() > 0 && after_ms <= 2.0 * before_ms + 10.0,
            "latency did not recover",
        ),
    ];
    let failed = Vec::from_iter(checks.iter().filter(|it| !it.0).map(|it| it.1));
    match failed.is_empty() {
        true => Ok(()),
        false => Err(failed.join("; ")),
    }
}

/// Connects `clients` TLS clients to all nodes at once during a steady load, transfers leadership,
/// and disconnects them at once. Each step gives a node work for every connection.
pub fn connection_storm(binary: &Path, clients: usize) -> Result {
    let cluster = Cluster::start_with_tls(binary, 3)?;
    let config = cluster.root().join("client/client.toml");
    let target = ConfigFile::load(&config).map_err(|error| error.to_string())?;
    let load = Load::start(&Workload {
        target: target.into(),
        clients: 8,
        keys: 32,
        ..cluster.workload()
    })?;
    let started = Instant::now();
    // Leadership can be transferred only to a node that has served for 4 s.
    thread::sleep(secs(5));
    let (p99_before, _) = load.p99(started);
    let (terms, disconnects) = (cluster.terms(), load.disconnects());

    let began = Instant::now();
    let this = std::env::current_exe().map_err(|error| error.to_string())?;
    let mut hosts = Vec::new();
    for first in (0..clients).step_by(CLIENTS_PER_PROCESS) {
        let count = CLIENTS_PER_PROCESS.min(clients - first).to_string();
        let mut command = dying_with_parent(&this);
        command.args(["connect", &count]).arg(&config);
        let host = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        hosts.push(host.map_err(|error| error.to_string())?);
    }
    for stdout in hosts.iter_mut().filter_map(|host| host.stdout.as_mut()) {
        let line = BufReader::new(stdout).lines().next();
        line.ok_or("some clients did not get in")?
            .map_err(|error| error.to_string())?;
    }
    println!(
        "{clients} clients connected to 3 nodes in {:.1?}; existing clients: p99 {p99_before:.1?} \
         before and {:.1?} during, longest gap between grants {:.0?}",
        began.elapsed(),
        load.p99(began).0,
        load.longest_gap(began)
    );
    let check = |step: &str, terms: &[Option<u64>]| {
        load.wait_for_turnover()?;
        load.check_no_failures()?;
        if cluster.terms() != terms {
            return Err(format!("{step} caused an election"));
        }
        match load.disconnects() == disconnects {
            true => Ok(()),
            false => Err(format!("{step} broke an existing connection")),
        }
    };
    check("connecting", &terms)?;

    let (began, target) = (Instant::now(), (cluster.leader()? + 1) % 3);
    let terms = Vec::from_iter(terms.iter().map(|term| term.map(|term| term + 1)));
    // Do not retry, because a second transfer could start another term.
    cluster.transfer(target);
    thread::sleep(STORM_SETTLE);
    load.wait_for_turnover()?;
    let gap = load.longest_gap(began);
    println!("leadership transfer: longest gap between grants {gap:.0?}");
    check("announcing the new leader", &terms)?;

    let began = Instant::now();
    // Closing a process's stdin disconnects all its clients at once.
    hosts.iter_mut().for_each(|host| host.stdin = None);
    for mut host in hosts {
        host.wait().map_err(|error| error.to_string())?;
    }
    thread::sleep(STORM_SETTLE);
    let gap = load.longest_gap(began);
    println!("all disconnected: longest gap between grants {gap:.0?}");
    check("disconnecting", &terms)
}

/// The client side of [`connection_storm`]. Prints a line once every client is connected to every
/// node, and then waits for the end of stdin.
pub fn connect(count: usize, config: &Path) -> Result {
    raise_file_limit(3 * count)?;
    let runtime = tokio::runtime::Runtime::new().map_err(|error| error.to_string())?;
    let _context = runtime.enter();
    let clients = (0..count).map(|_| Client::from_config_file(config));
    let clients = clients.collect::<std::result::Result<Vec<_>, _>>();
    let clients = clients.map_err(|error| error.to_string())?;
    let deadline = Instant::now() + STORM_TIMEOUT;
    while !clients.iter().all(|client| client.stats().links_up == 3) {
        if Instant::now() > deadline {
            return Err(format!("not all connected within {STORM_TIMEOUT:?}"));
        }
        thread::sleep(millis(50));
    }
    println!("connected");
    let _ = std::io::stdin().read_to_end(&mut Vec::new());
    std::process::exit(0)
}

/// Runs the `loadgen` that is next to this binary, and returns its JSON.
fn loadgen(cluster: &Cluster, args: &str) -> Result<Value> {
    let this = std::env::current_exe().map_err(|error| error.to_string())?;
    let mut command = Command::new(this.with_file_name("loadgen"));
    command
        .args(args.split(' '))
        .args(["--json", "-", "--config"]);
    command.arg(cluster.root().join("client/client.toml"));
    let failed = |error: &dyn std::fmt::Display| format!("loadgen {args}: {error}");
    let output = command.output().map_err(|error| failed(&error))?;
    // Code 3 gives a lower bound of the capacity. That will do, as long as the flood then saturates the leader.
    if !matches!(output.status.code(), Some(0 | 3)) {
        return Err(failed(&String::from_utf8_lossy(&output.stderr)));
    }
    serde_json::from_slice(&output.stdout).map_err(|error| failed(&error))
}

/// The latencies of the grants between two Unix times.
fn latencies(report: &Report, from_ms: u64, until_ms: u64) -> Latencies {
    let (timeline, mut all) = (&report.timeline, Latencies::default());
    let steps = from_ms / timeline.step_ms..until_ms / timeline.step_ms;
    timeline
        .steps
        .range(steps)
        .for_each(|(_, it)| all.merge(it));
    all
}
