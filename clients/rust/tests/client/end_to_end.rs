//! Tests against real servers: at-most-once grants under network faults, TLS, restart and failover.

use std::collections::HashMap;
use std::sync::Arc;

use ticketing_client::{AcquireError, AcquireOptions, Client, NotAcquired, Released};
use ticketing_harness::{
    Certificate, Cluster, FaultProxy, NetworkFault, Options, Result, Server, eventually, secs,
};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::support::{connect, not_acquired, wait_stats};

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
    const ROUNDS: u64 = 200;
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
    const CALLS: usize = 1_500;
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
async fn reconnects_after_a_server_restart() {
    let mut server = Server::start(Options::in_memory());
    let client = connect(server.address).await;
    let ticket = client
        .acquire("k", AcquireOptions::lease(secs(30)).wait(secs(2)))
        .await
        .expect("acquired");
    let token = ticket.token();
    server.kill();
    wait_stats(&client, "both connections are lost", |stats| {
        stats.links_up == 0
    })
    .await;
    let error = not_acquired(
        client
            .acquire("other", AcquireOptions::lease(secs(30)).wait(secs(1)))
            .await,
    );
    assert!(matches!(error, NotAcquired::NotConnected { .. }), "{error}");
    server.restart();
    // The lock survived the restart, so the ticket is still valid.
    client.ready(secs(10)).await.expect("connected again");
    assert_eq!(ticket.release().await, Ok(Released::Released));
    let next = client
        .acquire("k", AcquireOptions::lease(secs(30)).wait(secs(2)))
        .await
        .expect("acquired");
    assert!(next.token() > token);
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_verifies_the_server_name() {
    let certificate = Certificate::new("locks.example");
    let server = Server::start(Options::in_memory().sections(&certificate.client_section()));
    let builder = || Client::single(server.address.to_string()).tls_ca(&certificate.file);
    let client = builder()
        .tls_server_name("locks.example")
        .connect()
        .expect("valid config");
    client.ready(secs(10)).await.expect("ready");
    let mut tasks = JoinSet::new();
    for task in 0..16_u32 {
        let client = client.clone();
        tasks.spawn(async move {
            for round in 0..50_u32 {
                let key = format!("key-{}", (task + round) % 8);
                let ticket = client
                    .acquire(key, AcquireOptions::lease(secs(40)).wait(secs(30)))
                    .await;
                ticket.expect("acquired").release().await.expect("released");
            }
        });
    }
    while let Some(done) = tasks.join_next().await {
        done.expect("join task");
    }
    // Two connections must fail: one by IP address, which the certificate does not list, and one
    // without TLS.
    let wrong_name = builder().connect().expect("valid config");
    let error = wrong_name
        .ready(secs(1))
        .await
        .expect_err("the certificate should be rejected")
        .to_string();
    assert!(
        error.contains("TLS") && error.contains("server name"),
        "{error}"
    );
    let plain = Client::single(server.address.to_string())
        .connect()
        .expect("valid config");
    assert!(plain.ready(secs(1)).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_survives_leader_failover() -> Result {
    let mut cluster = Cluster::start()?;
    let client = Client::cluster(cluster.client_addresses(), cluster.fingerprint_hex())
        .token_file(cluster.node_dir(0).join("client.token"))
        .connect()
        .expect("valid config");
    client.ready(secs(20)).await.expect("ready");
    let first = client
        .acquire("k", AcquireOptions::lease(secs(60)).wait(secs(20)))
        .await
        .expect("acquired");
    assert_eq!(
        client.domain().expect("a cluster").to_string(),
        format!("cluster:{}", cluster.fingerprint_hex())
    );
    let leader = || client.links().iter().position(|link| link.is_leader);
    eventually("the leader is known", || leader().is_some()).await;
    let old_leader = leader().expect("the leader should be known");
    cluster.kill(old_leader)?;
    // The lock stays held after failover, and the new leader accepts its release.
    let attempt = client
        .acquire("k", AcquireOptions::lease(secs(60)).wait(secs(1)))
        .await;
    assert!(
        !matches!(attempt, Ok(_) | Err(AcquireError::InvalidArgument(_))),
        "{attempt:?}"
    );
    let token = first.token();
    assert_eq!(first.release().await, Ok(Released::Released));
    let second = client
        .acquire("k", AcquireOptions::lease(secs(60)).wait(secs(10)))
        .await
        .expect("acquired");
    assert!(second.token() > token && leader() != Some(old_leader));
    cluster.spawn(old_leader)?;
    wait_stats(&client, "all three nodes are connected", |stats| {
        stats.links_up == 3
    })
    .await;
    Ok(())
}
