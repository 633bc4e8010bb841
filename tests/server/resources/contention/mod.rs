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

/// With fewer cores, the attackers take CPU time from the server and its clients whichever server
/// they attack, so the latency without attackers is no fair baseline.
const UNCONTENDED_CORES_MIN: usize = 8;

/// Noise only adds latency, so each condition is judged by its best of this many rounds.
const ROUNDS: usize = 5;

/// Memory that the allocator may keep after all clients have disconnected.
const RETAINED_KIB: u64 = 16 * 1024;

const FIFO_WAITERS: u64 = 200;

const LIMITS: &str = "connections = 19000\nunauthenticated_connections = 16384";

#[test]
#[ignore = "slow: make slow-tests"]
fn clients_1k_attackers_500() {
    check_contention(1_000, 500);
}

#[test]
#[ignore = "slow: make bounds"]
fn bounds_clients_10k_attackers_5k() {
    let (clients, attackers) = (10_000, 5_000);
    let (server, decoy) = (check_contention(clients, attackers), start_server());
    // The control is an attack on another server, which competes for the same cores.
    let targets = [None, Some(decoy.address), Some(server.address)];
    let mut best = [Duration::MAX; 3];
    for round in 0..ROUNDS {
        for condition in (0..targets.len()).map(|turn| (round + turn) % targets.len()) {
            let attack = targets[condition].map(|target| Attackers::start(target, attackers));
            print!("{}: ", ["alone", "control", "attacked"][condition]);
            best[condition] = best[condition].min(handoff_p99(&server, clients));
            attack.map(Attackers::stop);
            server.wait_metric("connections", 0);
            decoy.wait_metric("connections", 0);
        }
    }
    let [alone, control, attacked] = best;
    println!("handoff p99: {alone:?} alone, {control:?} in the control, {attacked:?} under attack");
    assert!(
        attacked <= control.mul_f64(RATIO_MAX),
        "slower than the control"
    );
    if std::thread::available_parallelism().unwrap().get() >= UNCONTENDED_CORES_MIN {
        assert!(attacked <= alone.mul_f64(RATIO_MAX), "slower than alone");
    }
}

fn start_server() -> Server {
    let options = Options::shards(2).durability("memory");
    inspectable(|| Server::start(options.limits(LIMITS).default_log()))
}

/// Checks order, exclusion and leaks under attack, and returns the idle server.
fn check_contention(clients: usize, attackers: usize) -> Server {
    let needed = (clients + attackers + 256) as u64;
    let open_files = raise_open_files();
    assert!(
        open_files >= needed,
        "needs {needed} open files, but the limit is {open_files}"
    );
    let server = start_server();
    let pid = server.pid();
    let sockets = || {
        descriptors(pid)
            .iter()
            .filter(|fd| matches!(fd, FDTarget::Socket(_)))
            .count()
    };
    // Warm up, so that the baseline includes lazily allocated resources.
    handoff_p99(&server, clients);
    server.wait_metric("connections", 0);
    let (fds_before, memory_before) = (sockets(), anonymous_kib(pid));

    let attack = Attackers::start(server.address, attackers);
    handoff_p99(&server, clients);
    check_fifo_order(&server);
    println!("attackers connected {} times", attack.stop());

    wait_until("the sockets are closed", || sockets() <= fds_before);
    server.wait_metric("waiting", 0);
    server.wait_metric("locks_held", 0);
    let memory_after = anonymous_kib(pid);
    println!("anonymous memory: {memory_before} KiB before, {memory_after} KiB after");
    assert!(memory_after <= memory_before + RETAINED_KIB);
    assert_eq!(server.metric("grants_rejected"), 0);
    server
}

/// Runs a burst, checks that every client held the lock once and without overlap, and returns the
/// p99 handoff latency.
fn handoff_p99(server: &Server, clients: usize) -> Duration {
    let burst = Burst::run(server.address, "hot", clients);
    let samples = &burst.samples;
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
