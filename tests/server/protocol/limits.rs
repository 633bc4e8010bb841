//! Per-connection and per-shard limits, and the timing of wait timeouts.

use std::time::{Duration, Instant};

use ticketing_harness::raw::acquire;
use ticketing_harness::{Options, RawClient, Server, Signal, time_limit, wait_until};
use ticketing_protocol::Reply;

fn assert_counted_and_logged(server: &Server, setting: &str, refusals: u64) {
    assert_eq!(server.refusals(setting), refusals);
    wait_until("the limit is logged", || server.stderr().contains(setting));
}

#[test]
fn in_flight_limit_rejects_acquires_but_not_releases() {
    let server = Server::start(Options::shards(2).limits("requests_in_flight = 3"));
    let mut holder = RawClient::connect(server.address);
    let token = holder.hold("held", 60);
    let mut client = RawClient::connect(server.address);
    let waiters: Vec<u64> = (0..3)
        .map(|_| client.send_acquire("held", 60, 60))
        .collect();
    server.wait_metric("waiting", 3);
    // A fourth acquire is rejected even though its key is free.
    let reply = client.acquire("free", 60, 60);
    assert!(matches!(reply, Reply::Busy { .. }), "{reply:?}");
    // Despite reaching its request limit, this client can still send releases, and other
    // connections can still acquire.
    client.assert_usable();
    RawClient::connect(server.address).hold("free", 60);

    holder.release_held("held", token);
    match client.reply() {
        Reply::Acquired { request_id, .. } => assert_eq!(request_id, waiters[0]),
        other => panic!("{other:?}"),
    }
    // Two requests remain in flight, so the limit allows exactly one more.
    client.send_acquire("held", 60, 60);
    server.wait_metric("waiting", 3);
    let reply = client.acquire("also-free", 0, 60);
    assert!(matches!(reply, Reply::Busy { .. }), "{reply:?}");
    assert_counted_and_logged(&server, "requests_in_flight", 2);
}

#[test]
fn lock_table_limits_are_counted_and_logged() {
    let limits = "waiters_per_key = 1\nwaiters_per_shard = 2\nlocks_per_shard = 3";
    let server = Server::start(Options::shards(1).limits(limits));
    let mut client = RawClient::connect(server.address);
    client.hold_all(&["a", "b", "c"].map(String::from), 60);
    let assert_busy = |key, wait_s| {
        let reply = RawClient::connect(server.address).acquire(key, wait_s, 60);
        assert!(matches!(reply, Reply::Busy { .. }), "{key}: {reply:?}");
    };
    assert_busy("a", 0);
    assert_eq!(server.refusals("key_held"), 1);
    assert_busy("d", 60);
    assert_counted_and_logged(&server, "locks_per_shard", 1);

    client.send_acquire("a", 60, 60);
    server.wait_metric("waiting", 1);
    assert_busy("a", 60);
    assert_counted_and_logged(&server, "waiters_per_key", 1);

    client.send_acquire("b", 60, 60);
    server.wait_metric("waiting", 2);
    assert_busy("c", 60);
    assert_counted_and_logged(&server, "waiters_per_shard", 1);
}

#[test]
#[ignore = "slow: make slow-tests"]
fn a_burst_for_one_key_is_queued_in_order_whatever_the_shards() {
    const ACQUIRES: usize = 100_000;
    /// Every handoff takes a commit, so only the head of the queue is served.
    const SERVED: usize = 2_000;
    let server = Server::start(Options::shards(8).durability("memory").default_log());
    let mut holder = RawClient::connect(server.address);
    for connections in [1, 20, 1_000] {
        let key = format!("hot-{connections}");
        let token = holder.hold(&key, 250);
        let keys = vec![key.clone(); ACQUIRES / connections];
        let mut clients =
            Vec::from_iter((0..connections).map(|_| RawClient::connect(server.address)));
        // The sockets buffer the burst, which then reaches the shards all at once.
        if connections > 1 {
            server.signal(Signal::STOP);
        }
        std::thread::scope(|scope| {
            for some in clients.chunks_mut(connections.div_ceil(20)) {
                scope.spawn(|| {
                    some.iter_mut()
                        .for_each(|it| _ = it.send_acquires(&keys, 255, 250))
                });
            }
            std::thread::sleep(Duration::from_millis(100));
            server.signal(Signal::CONT);
        });
        wait_until("every acquire is queued or refused", || {
            server.metric("waiting") + server.metric(r#"replies{kind="busy"}"#) >= ACQUIRES as u64
        });
        assert_eq!(
            server.metric("waiting"),
            ACQUIRES as u64,
            "{}",
            server.stderr()
        );

        let mut first = clients.swap_remove(0);
        drop(clients);
        server.wait_metric("waiting", keys.len() as u64);
        holder.release_held(&key, token);
        for expected in 1..=keys.len().min(SERVED) as u64 {
            let Reply::Acquired { request_id, token } = first.reply() else {
                panic!("acquire {expected} was not granted");
            };
            assert_eq!(request_id, expected);
            holder.release_held(&key, token);
        }
        drop(first);
        server.wait_metric("waiting", 0);
    }
}

/// The server sends a timeout this long before the wait ends, so that it reaches the client in
/// time.
const MARGIN: Duration = Duration::from_millis(50);
const MARGIN_LEFT_MIN: Duration = Duration::from_millis(15);
/// The server's clock has millisecond resolution.
const ROUNDING: Duration = Duration::from_millis(2);
/// A busy machine can delay a reply, so the test tries this many times before it fails.
const ATTEMPTS: u32 = 8;

#[test]
#[ignore = "slow: make bounds"]
fn bounds_timeout_arrives_just_before_the_wait_ends() {
    let second = Duration::from_secs(1);
    // During its first 5 s, a new leader shortens waits longer than 1 s by one second.
    let in_time = (0..ATTEMPTS).find_map(|_| {
        let server = Server::start(Options::shards(2));
        RawClient::connect(server.address).hold("key", 250);
        let expected = [(1, second), (2, second), (3, 2 * second)];
        timeouts_are_punctual(&server, &expected).then_some(server)
    });
    let server = in_time.unwrap_or_else(|| panic!("timeouts were late in all {ATTEMPTS} attempts"));
    // A leader times out waits early during its first 5 s. Sleep until that period is over.
    std::thread::sleep(Duration::from_millis(3_200));
    let in_time =
        (0..ATTEMPTS).any(|_| timeouts_are_punctual(&server, &[(1, second), (2, 2 * second)]));
    assert!(in_time, "timeouts were late in all {ATTEMPTS} attempts");
}

/// Sends an acquire for each (wait, expected deadline) pair. Panics if a timeout arrives early, and
/// returns false if one arrives late.
fn timeouts_are_punctual(server: &Server, expected: &[(u8, Duration)]) -> bool {
    let mut client = RawClient::connect(server.address);
    let started = Instant::now();
    let mut bytes = Vec::new();
    for &(wait_s, _) in expected {
        bytes.extend(acquire(u64::from(wait_s), "key", wait_s, 10));
    }
    client.send_bytes(&bytes);
    let mut all_in_time = true;
    for _ in expected {
        let reply = client.reply();
        let elapsed = started.elapsed();
        let Reply::TimedOut { request_id } = reply else {
            panic!("{reply:?}");
        };
        let case = expected
            .iter()
            .find(|&&(wait_s, _)| u64::from(wait_s) == request_id);
        let &(wait_s, deadline) = case.expect("known request ID");
        assert!(
            elapsed + ROUNDING >= deadline - MARGIN,
            "wait {wait_s} s: timed out too early, after {elapsed:?}"
        );
        println!("wait {wait_s} s: timed out after {elapsed:?}");
        all_in_time &= elapsed + MARGIN_LEFT_MIN < time_limit(deadline);
    }
    all_in_time
}
