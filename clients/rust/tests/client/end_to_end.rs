//! Tests against real servers: at-most-once grants under network faults, with and without TLS.

use std::collections::HashMap;
use std::sync::Arc;

use ticketing_client::{AcquireError, AcquireOptions, Client, Released};
use ticketing_harness::{Certificate, FaultProxy, NetworkFault, Options, Result, Server, secs};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::support::connect;

/// Counts the grants of each key in a log dump.
fn grants(log: &str) -> HashMap<&str, usize> {
    let mut grants = HashMap::new();
    for line in log.lines() {
        if let Some((_, rest)) = line.split_once(" grant ") {
            let key = rest.split(' ').next().unwrap_or_default();
            *grants.entry(key).or_default() += 1;
        }
    }
    grants
}

/// After a lock handoff the previous holder acquires again at once, and the new holder releases one
/// scheduler tick later. The two requests should share a write.
#[tokio::test]
async fn coalesces_writes_during_lock_handoff() {
    const TASKS: u64 = 8;
    const ROUNDS: u64 = 50;
    let server = Server::start(Options::in_memory());
    let client = connect(server.address).await;
    let mut tasks = JoinSet::new();
    for _ in 0..TASKS {
        let client = client.clone();
        tasks.spawn(async move {
            for _ in 0..ROUNDS {
                let ticket = client
                    .acquire("seat", AcquireOptions::lease(secs(90)).wait(secs(60)))
                    .await;
                tokio::task::yield_now().await;
                ticket.expect("acquired").release().await.expect("released");
            }
        });
    }
    while let Some(done) = tasks.join_next().await {
        done.expect("join task");
    }
    let (writes, pairs) = (client.stats().writes, TASKS * ROUNDS);
    assert!(writes < pairs * 3 / 2, "{writes} writes for {pairs} pairs");
}

#[tokio::test(flavor = "multi_thread")]
async fn grants_at_most_once_under_resets() {
    let server = Server::start(Options::in_memory());
    let proxy = FaultProxy::to(server.address).await;
    let client = connect(proxy.address).await;
    at_most_once(server, &proxy, &client, 1_200).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn grants_at_most_once_under_resets_with_tls() {
    let certificate = Certificate::new("locks.example");
    let server = Server::start(Options::in_memory().sections(&certificate.client_section()));
    let proxy = FaultProxy::to(server.address).await;
    let client = Client::single(proxy.address.to_string())
        .tls_ca(&certificate.file)
        .tls_server_name("locks.example")
        .connect()
        .expect("valid config");
    client.ready(secs(10)).await.expect("ready");
    // Allow more bytes per connection: TLS adds about 1,500 for the handshake and 22 per frame.
    at_most_once(server, &proxy, &client, 4_500).await;
}

/// Runs many acquires while the proxy resets each connection within `below` bytes, then checks
/// every outcome against the server's log.
async fn at_most_once(mut server: Server, proxy: &FaultProxy, client: &Client, below: u64) {
    const CALLS: usize = 500;
    proxy.set(NetworkFault::Chaos { seed: 7, below });
    // Limit concurrency, so that each reset loses only a few requests even on a slow machine.
    let permits = Arc::new(Semaphore::new(4));
    let mut calls = JoinSet::new();
    for number in 0..CALLS {
        let client = client.clone();
        let permit = Arc::clone(&permits).acquire_owned().await;
        calls.spawn(async move {
            let _permit = permit;
            let key = format!("once-{number}");
            let result = client
                .acquire(key.as_str(), AcquireOptions::lease(secs(30)).wait(secs(3)))
                .await;
            // Keep the ticket until the end, so that the log contains no releases.
            (key, result)
        });
    }
    let mut outcomes = Vec::new();
    while let Some(done) = calls.join_next().await {
        outcomes.push(done.expect("join task"));
    }
    proxy.set(NetworkFault::None);
    let stats = client.stats();
    assert!(
        stats.disconnected > 15,
        "too few connections were reset: {stats:?}"
    );
    let log = server.kill_and_dump_log();
    let grants = grants(&log);
    let (mut granted, mut unknown) = (0, 0);
    for (key, result) in &outcomes {
        let times = grants.get(key.as_str()).copied().unwrap_or(0);
        match result {
            Ok(ticket) => {
                granted += 1;
                assert_eq!(times, 1, "{key}");
                let parts = [
                    format!(" grant {key} "),
                    format!(" token={} ", ticket.token()),
                ];
                let is_grant = |line: &str| parts.iter().all(|part| line.contains(part));
                assert!(log.lines().any(is_grant), "the log lacks {parts:?}");
            }
            Err(AcquireError::NotAcquired(error)) => assert_eq!(times, 0, "{key}: {error}"),
            Err(AcquireError::Indeterminate(_)) => {
                unknown += 1;
                assert!(times <= 1, "{key} was granted {times} times");
            }
            Err(AcquireError::InvalidArgument(error)) => panic!("{key}: {error}"),
        }
    }
    println!(
        "{granted} granted, {unknown} unknown, {} connections lost",
        stats.disconnected
    );
    assert!(
        granted > CALLS / 2 && unknown > 0,
        "{granted} granted, {unknown} unknown"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_version_3_gets_no_queue_position() -> Result<(), Box<dyn std::error::Error>> {
    const LONG: AcquireOptions = AcquireOptions::lease(secs(200)).wait(secs(30));
    let server = Server::start(Options::in_memory());
    let client = Client::single(server.address.to_string())
        .plain_v3()
        .connect()?;
    let held = client.acquire_set(&["k", "z"], LONG).await?;
    let waiter = tokio::spawn(async move { client.acquire("k", LONG).await });
    server.wait_metric("waiting", 1);
    assert_eq!(held.release().await?, Released::Released);
    assert_eq!(waiter.await??.queue_position(), None);
    Ok(())
}
