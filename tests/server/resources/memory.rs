//! Memory used by connections, locks and waiters, and CPU used while idle.

use ticketing_harness::usage::{anonymous_kib, assert_idle, raise_open_files};
use ticketing_harness::{Options, RawClient, Server, wait_until};
use ticketing_protocol::extension::{ClientId, ExtAcquire, ExtReply, ExtRequest, Target};

/// Allowance for hash tables, which grow by doubling.
const SLACK_KIB: u64 = 8 * 1024;

const BATCH: usize = 8_192;

fn server() -> Server {
    warmed_up(Options::shards(2).default_log(), "")
}

fn warmed_up(options: Options, limits: &str) -> Server {
    let limits = format!("client_silence_ms = 60000\n{limits}");
    let server = Server::start(options.durability("memory").limits(&limits));
    let mut client = RawClient::connect(server.address);
    let keys = numbered("warm", 0, BATCH);
    let tokens = client.hold_all(&keys, 250);
    client.release_all(&keys, &tokens);
    drop(client);
    server.wait_metric("connections", 0);
    server
}

fn numbered(prefix: &str, from: usize, count: usize) -> Vec<String> {
    (from..from + count)
        .map(|n| format!("{prefix}-{n}"))
        .collect()
}

/// Fails if the server's memory grew by more than `bound_kib` since `before_kib`.
fn assert_growth_within(server: &Server, label: &str, before_kib: u64, bound_kib: u64) {
    let now_kib = anonymous_kib(server.pid());
    let grown = now_kib.saturating_sub(before_kib);
    println!("{label}: grew by {grown} KiB from {before_kib} KiB (limit {bound_kib} KiB)");
    assert!(grown <= bound_kib, "{label} take too much memory");
}

fn idle_connections(count: usize, bound_kib: u64) {
    assert!(
        raise_open_files() >= count as u64 + 256,
        "the open file limit is too low; raise `ulimit -n`"
    );
    // With small log segments, preallocation is soon over.
    let server = warmed_up(Options::shards(2), "connections = 19000");
    let before = anonymous_kib(server.pid());
    let clients: Vec<RawClient> = (0..count)
        .map(|_| RawClient::connect(server.address))
        .collect();
    server.wait_metric("connections", count as u64);
    assert_growth_within(&server, &format!("{count} connections"), before, bound_kib);
    assert_idle(server.pid());
    drop(clients);
}

#[test]
#[ignore = "slow: make slow-tests"]
fn idle_connections_2k() {
    idle_connections(2_000, 64 * 1024 / 5);
}

#[test]
#[ignore = "slow: make bounds"]
fn bounds_idle_connections_10k() {
    idle_connections(10_000, 64 * 1024);
}

fn held_keys(count: usize, bound_kib: u64) {
    let server = server();
    let before = anonymous_kib(server.pid());
    let mut client = RawClient::connect(server.address);
    client.hello(ClientId([1; 16]), "holder");
    for from in (0..count).step_by(BATCH) {
        let keys = numbered("held", from, BATCH.min(count - from));
        client.send_ext(keys.iter().zip(from as u64 + 1..).map(|(key, id)| {
            ExtRequest::Acquire(ExtAcquire {
                request_id: id,
                acquire_id: id,
                name: None,
                attempt: 1,
                sequence: None,
                wait_ms: 0,
                lease_s: 250,
                target: Target::Key(key.as_bytes()),
                sharing: Default::default(),
            })
        }));
        for _ in &keys {
            assert!(matches!(client.ext_reply(), ExtReply::Acquired { .. }));
        }
    }
    server.wait_metric("locks_held", count as u64);
    assert_growth_within(&server, &format!("{count} held keys"), before, bound_kib);
}

#[test]
fn held_keys_100k() {
    held_keys(100_000, 300 * 1024 / 10 + SLACK_KIB);
}

#[test]
#[ignore = "slow: make bounds"]
fn bounds_held_keys_1m() {
    held_keys(1_000_000, 300 * 1024);
}

#[test]
fn waiters_100k() {
    const WAITERS: usize = 100_000;
    const PER_CONNECTION: usize = 25_000;
    let server = server();
    let before = anonymous_kib(server.pid());
    let mut holder = RawClient::connect(server.address);
    holder.hold("wanted", 250);
    let mut clients: Vec<RawClient> = (0..WAITERS / PER_CONNECTION)
        .map(|_| RawClient::connect(server.address))
        .collect();
    for client in &mut clients {
        client.send_acquires(&vec!["wanted".to_owned(); PER_CONNECTION], 255, 250);
    }
    server.wait_metric("waiting", WAITERS as u64);
    assert_growth_within(&server, "100000 waiters", before, 64 * 1024);
    drop(clients);
    server.wait_metric("waiting", 0);
}

fn churn(count: usize) {
    let server = server();
    let mut client = RawClient::connect(server.address);
    // Half fill each shard's small index, so that the churn is spread over both tiers. If only a
    // few keys reached the large tier, its preallocated pages would not be resident by the baseline.
    let held = BATCH / 2;
    client.hold_all(&numbered("held", 0, held), 250);
    let mut before = 0;
    for from in (0..count).step_by(BATCH) {
        let keys = numbered("past", from, BATCH.min(count - from));
        let tokens = client.hold_all(&keys, 250);
        client.release_all(&keys, &tokens);
        // Take the baseline after the first 10%, when one-time allocations are done.
        if from <= count / 10 {
            before = anonymous_kib(server.pid());
        }
    }
    // A long run outlasts the leases of the held keys.
    wait_until("all churned keys are released", || {
        server.metric("locks_held") <= held as u64
    });
    assert_growth_within(
        &server,
        &format!("{count} released keys"),
        before,
        SLACK_KIB,
    );
}

#[test]
#[ignore = "slow: make slow-tests"]
fn released_keys_use_no_memory_200k() {
    churn(200_000);
}

#[test]
#[ignore = "slow: make bounds"]
fn bounds_released_keys_use_no_memory_10m() {
    churn(10_000_000);
}
