//! Thousands of clients contend for one key while misbehaving connections attack the server. Each
//! client must be granted exactly once and in order, and no resources may leak.

mod attackers;
mod clients;

use std::time::{Duration, Instant};

use attackers::Attackers;
use clients::{Burst, Sample};
use procfs::process::FDTarget;
use ticketing_harness::usage::{anonymous_kib, descriptors, raise_open_files};
use ticketing_harness::{Options, RawClient, Server, wait_until};

use crate::sandbox::inspectable;

/// The maximum factor by which attackers may increase the p99 lock handoff latency.
const RATIO_MAX: f64 = 2.0;

/// Only the best of this many rounds is judged, to filter out noise from other load on the machine.
const ROUNDS: usize = 3;

/// Memory that the allocator may keep after all clients have disconnected.
const RETAINED_KIB: u64 = 16 * 1024;

const FIFO_WAITERS: u64 = 200;

const LIMITS: &str = "connections = 19000\nunauthenticated_connections = 16384";

/// This run is too short to measure latency, so it checks correctness only.
#[test]
fn clients_1k_attackers_500() {
    run_contention(1_000, 500, None);
}

#[test]
#[ignore = "slow: make system-test SUITE=bounds"]
fn clients_10k_attackers_5k() {
    run_contention(10_000, 5_000, Some(RATIO_MAX));
}

fn run_contention(clients: usize, attackers: usize, ratio_max: Option<f64>) {
    let needed = (clients + attackers + 256) as u64;
    let open_files = raise_open_files();
    assert!(
        open_files >= needed,
        "needs {needed} open files, but the limit is {open_files}"
    );
    let server = inspectable(|| {
        Server::start(
            Options::shards(2)
                .durability("memory")
                .limits(LIMITS)
                .default_log(),
        )
    });
    let pid = server.pid();
    let sockets = || {
        descriptors(pid)
            .iter()
            .filter(|fd| matches!(fd, FDTarget::Socket(_)))
            .count()
    };
    // Warm up, so that the baseline includes lazily allocated resources.
    check(
        &Burst::run(server.address, "warm", clients).samples,
        clients,
    );
    server.wait_metric("connections", 0);
    let (fds_before, memory_before) = (sockets(), anonymous_kib(pid));

    let mut best = f64::INFINITY;
    let mut rounds = 0;
    for round in 1..=ROUNDS {
        rounds = round;
        let alone = Burst::run(server.address, "alone", clients);
        let p99_alone = check(&alone.samples, clients);
        drop(alone);
        server.wait_metric("connections", 0);

        let attack = Attackers::start(server.address, attackers);
        let burst = Burst::run(server.address, "beside", clients);
        let p99_attacked = check(&burst.samples, clients);
        drop(burst);
        let ratio = p99_attacked.as_secs_f64() / p99_alone.as_secs_f64();
        println!(
            "{clients} clients: handoff p99 {p99_alone:?}; with {attackers} attackers \
             {p99_attacked:?} ({ratio:.2}x)"
        );
        best = best.min(ratio);
        if round == 1 {
            check_fifo_order(&server);
        }
        println!("attackers connected {} times", attack.stop());
        if ratio_max.is_none_or(|max| best <= max) {
            break;
        }
    }

    wait_until("the sockets are closed", || sockets() <= fds_before);
    server.wait_metric("waiting", 0);
    server.wait_metric("locks_held", 0);
    let memory_after = anonymous_kib(pid);
    println!("anonymous memory: {memory_before} KiB before, {memory_after} KiB after");
    assert!(memory_after <= memory_before + RETAINED_KIB);
    assert_eq!(server.metric("grants_rejected"), 0);
    if let Some(max) = ratio_max {
        println!("handoff p99 under attack: {best:.2}x (limit {max:.1}x, best of {rounds} rounds)");
    }
    assert!(
        ratio_max.is_none_or(|max| best <= max),
        "p99 lock handoff latency rose {best:.2}x under attack, which exceeds the limit"
    );
}

/// Checks that every client held the lock once, without overlap. Returns the p99 handoff latency.
fn check(samples: &[Sample], clients: usize) -> Duration {
    assert_eq!(samples.len(), clients, "some clients failed");
    let mut samples: Vec<&Sample> = samples.iter().collect();
    samples.sort_unstable_by_key(|sample| sample.released);
    let mut handoffs = Vec::new();
    for pair in samples.windows(2) {
        let (before, after) = (pair[0], pair[1]);
        assert!(before.token < after.token, "tokens must increase");
        assert!(
            before.released <= after.granted,
            "token {} was granted while token {} still held the key",
            after.token,
            before.token
        );
        handoffs.push(after.granted - before.released);
    }
    handoffs.sort_unstable();
    let percentile = |percent: usize| handoffs[(handoffs.len() - 1) * percent / 100];
    let retries: u32 = samples.iter().map(|sample| sample.tries - 1).sum();
    let slowest = samples.iter().map(|sample| sample.connected_after).max();
    println!(
        "{clients} clients: handoff p50 {:?}, p99 {:?}, max {:?}; slowest connect {slowest:?}; \
         {retries} connect retries",
        percentile(50),
        percentile(99),
        percentile(100)
    );
    percentile(99)
}

/// Queues clients one at a time and checks that they are granted in that order.
fn check_fifo_order(server: &Server) {
    let started = Instant::now();
    let mut holder = RawClient::connect(server.address);
    let first = holder.hold("command", 250);
    let mut waiters: Vec<RawClient> = (0..FIFO_WAITERS)
        .map(|_| RawClient::connect(server.address))
        .collect();
    for (position, client) in waiters.iter_mut().enumerate() {
        client.send_acquire("command", 255, 250);
        server.wait_metric("waiting", position as u64 + 1);
    }
    holder.release_held("command", first);
    let mut last = first;
    for (position, client) in waiters.iter_mut().enumerate() {
        // If a different waiter was granted the lock, this read times out.
        match client.reply() {
            ticketing_protocol::Reply::Acquired { token, .. } => {
                assert!(token > last, "waiter {position} should get a higher token");
                last = token;
                client.release_held("command", token);
            }
            other => panic!("waiter {position}: {other:?}"),
        }
    }
    println!(
        "{FIFO_WAITERS} waiters granted in FIFO order in {:?}",
        started.elapsed()
    );
}
