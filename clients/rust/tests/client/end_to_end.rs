//! Against real servers: at most once through a proxy that breaks connections, proved by the
//! server's log; TLS; a cluster that loses its leader; a server that comes back.

use std::collections::HashMap;
use std::time::Instant;

use ticketing_client::{AcquireError, Client, NotAcquired, Released};
use ticketing_harness::{
    Certificate, Cluster, FaultProxy, NetworkFault, Options, Result, Server, eventually, millis,
    secs,
};
use tokio::task::JoinSet;

use crate::support::{client_of, not_acquired, stats_until};

/// How often each key was granted, as the server's log says.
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

/// Whoever gave a key back asks for it again at once, and whoever got it in the same moment gives it back one turn of the
/// runtime later.
#[tokio::test]
async fn what_is_asked_for_in_a_hand_over_goes_out_in_one_write() {
    const TASKS: u64 = 8;
    const TURNS: u64 = 200;
    let server = Server::start(Options::in_memory());
    let client = client_of(server.address).await;
    let mut tasks = JoinSet::new();
    for _ in 0..TASKS {
        let client = client.clone();
        tasks.spawn(async move {
            for _ in 0..TURNS {
                let ticket = client.acquire("seat", secs(60), secs(90), secs(1)).await;
                tokio::task::yield_now().await;
                ticket.expect("acquired").release().await.expect("released");
            }
        });
    }
    while let Some(done) = tasks.join_next().await {
        done.expect("no panic");
    }
    let (writes, pairs) = (client.stats().writes, TASKS * TURNS);
    assert!(writes < pairs * 3 / 2, "{writes} writes for {pairs} pairs");
}

#[tokio::test(flavor = "multi_thread")]
async fn each_acquire_is_granted_at_most_once_whatever_breaks() {
    let server = Server::start(Options::in_memory());
    let proxy = FaultProxy::to(server.address).await;
    let client = client_of(proxy.address).await;
    at_most_once(server, &proxy, &client, 1_200).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_acquire_is_granted_at_most_once_under_tls_whatever_breaks() {
    let certificate = Certificate::new("locks.example");
    let server = Server::start(Options::in_memory().sections(&certificate.client_section()));
    let proxy = FaultProxy::to(server.address).await;
    let client = Client::single(proxy.address.to_string())
        .tls_ca_file(&certificate.file)
        .tls_server_name("locks.example")
        .connect()
        .expect("valid");
    client.ready(secs(10)).await.expect("ready");
    // A handshake alone takes some 1,500 bytes, and each frame 22 more.
    at_most_once(server, &proxy, &client, 4_500).await;
}

/// Many acquires while connections are reset after fewer bytes than `below`, judged by the server's log.
async fn at_most_once(mut server: Server, proxy: &FaultProxy, client: &Client, below: u64) {
    const CALLS: usize = 1_500;
    proxy.set(NetworkFault::Chaos { seed: 7, below });
    let mut calls = JoinSet::new();
    for turn in 0..CALLS {
        let client = client.clone();
        calls.spawn(async move {
            tokio::time::sleep(millis(turn as u64 * 2)).await;
            let key = format!("once-{turn}");
            let result = client
                .acquire(key.as_str(), secs(3), secs(30), secs(1))
                .await;
            // Held until the end, so that a second grant could not hide behind a release.
            (key, result)
        });
    }
    let mut outcomes = Vec::new();
    while let Some(done) = calls.join_next().await {
        outcomes.push(done.expect("no panic"));
    }
    proxy.set(NetworkFault::None);
    let stats = client.stats();
    assert!(stats.disconnected > 15, "too little broke: {stats:?}");
    let log = server.kill_and_dump_log();
    let grants = grants(&log);
    let (mut granted, mut unknown) = (0, 0);
    for (key, result) in &outcomes {
        let times = grants.get(key.as_str()).copied().unwrap_or(0);
        match result {
            Ok(ticket) => {
                granted += 1;
                assert_eq!(times, 1, "{key}");
                let line = format!("{} term=1 grant {key} ", ticket.token());
                assert!(log.contains(&line), "no {line}");
            }
            Err(AcquireError::NotAcquired(why)) => assert_eq!(times, 0, "{key}: {why}"),
            Err(AcquireError::Indeterminate(_)) => {
                unknown += 1;
                assert!(times <= 1, "{key} was granted {times} times");
            }
            Err(AcquireError::Mistake(why)) => panic!("{key}: {why}"),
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
async fn a_server_that_dies_and_comes_back_is_used_again() {
    let mut server = Server::start(Options::in_memory());
    let client = client_of(server.address).await;
    let ticket = client
        .acquire("k", secs(2), secs(30), secs(1))
        .await
        .expect("acquired");
    let token = ticket.token();
    server.kill();
    stats_until(&client, "the loss of both", |stats| stats.links_up == 0).await;
    let why = not_acquired(client.acquire("other", secs(1), secs(30), secs(1)).await);
    assert!(matches!(why, NotAcquired::NotConnected { .. }), "{why}");
    server.restart();
    // The lock outlived its server, and so did the ticket.
    client.ready(secs(10)).await.expect("connected again");
    assert_eq!(ticket.release().await, Ok(Released::Released));
    let next = client
        .acquire("k", secs(2), secs(30), secs(1))
        .await
        .expect("acquired");
    assert!(next.token() > token);
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_and_trying_end_as_they_should() {
    let server = Server::start(Options::in_memory());
    let client = client_of(server.address).await;
    let held = client
        .acquire("k", secs(0), secs(30), secs(1))
        .await
        .expect("acquired");
    let tried = client.acquire("k", secs(0), secs(30), secs(1)).await;
    assert_eq!(not_acquired(tried), NotAcquired::Busy);
    let started = Instant::now();
    let waited = client.acquire("k", secs(1), secs(30), secs(1)).await;
    assert_eq!(not_acquired(waited), NotAcquired::TimedOut);
    assert!(started.elapsed() > millis(900) && started.elapsed() < millis(1_200));
    // The line: first come, first served.
    let (order, mut served) = tokio::sync::mpsc::unbounded_channel();
    for turn in 0..5_usize {
        let (waiter, order) = (client.clone(), order.clone());
        tokio::spawn(async move {
            let ticket = waiter.acquire("k", secs(9), secs(30), secs(1)).await;
            let _ = order.send(turn);
            drop(ticket);
        });
        stats_until(&client, "it stands in line", |stats| {
            stats.in_flight == turn + 1
        })
        .await;
        eventually("the server has it", || {
            server.metric("waiting") == turn as u64 + 1
        })
        .await;
    }
    held.release().await.expect("released");
    for turn in 0..5 {
        assert_eq!(served.recv().await, Some(turn));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn under_tls_the_certificate_and_its_name_are_checked() {
    let certificate = Certificate::new("locks.example");
    let server = Server::start(Options::in_memory().sections(&certificate.client_section()));
    let here = || Client::single(server.address.to_string()).tls_ca_file(&certificate.file);
    let client = here()
        .tls_server_name("locks.example")
        .connect()
        .expect("valid");
    client.ready(secs(10)).await.expect("ready");
    let mut tasks = JoinSet::new();
    for task in 0..16_u32 {
        let client = client.clone();
        tasks.spawn(async move {
            for round in 0..50_u32 {
                let key = format!("key-{}", (task + round) % 8);
                let ticket = client.acquire(key, secs(30), secs(40), secs(1)).await;
                ticket.expect("acquired").release().await.expect("released");
            }
        });
    }
    while let Some(done) = tasks.join_next().await {
        done.expect("no panic");
    }
    // The address is not in the certificate; and a certificate of somebody else.
    let wrong_name = here().connect().expect("valid");
    let why = wrong_name
        .ready(secs(1))
        .await
        .expect_err("not trusted")
        .to_string();
    assert!(why.contains("TLS") && why.contains("server name"), "{why}");
    let plain = Client::single(server.address.to_string())
        .connect()
        .expect("valid");
    assert!(plain.ready(secs(1)).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_loses_its_leader_goes_on_and_nothing_is_granted_twice() -> Result {
    let mut cluster = Cluster::start()?;
    let client = Client::cluster(cluster.client_addresses(), cluster.fingerprint_hex())
        .token_file(cluster.node_dir(0).join("client.token"))
        .connect()
        .expect("a valid configuration");
    client.ready(secs(20)).await.expect("ready");
    let first = client
        .acquire("k", secs(20), secs(60), secs(1))
        .await
        .expect("acquired");
    assert_eq!(
        client.domain().to_string(),
        format!("cluster:{}", cluster.fingerprint_hex())
    );
    let leader = || client.links().iter().position(|link| link.is_leader);
    eventually("the leader is known", || leader().is_some()).await;
    let was = leader().expect("known");
    cluster.kill(was)?;
    // The lock outlives the leader: nobody else gets it, and its ticket is good with the next one.
    let tried = client.acquire("k", secs(1), secs(60), secs(1)).await;
    assert!(
        !matches!(tried, Ok(_) | Err(AcquireError::Mistake(_))),
        "{tried:?}"
    );
    let token = first.token();
    assert_eq!(first.release().await, Ok(Released::Released));
    let second = client
        .acquire("k", secs(10), secs(60), secs(1))
        .await
        .expect("acquired");
    assert!(second.token() > token && leader() != Some(was));
    cluster.spawn(was)?;
    stats_until(&client, "all three", |stats| stats.links_up == 3).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_set_is_held_as_one_and_given_back_as_one() {
    let server = Server::start(Options::in_memory());
    let client = client_of(server.address).await;
    let keys = ["b", "a", "d", "c", "f", "e"];
    let set = client
        .acquire_set(&keys, secs(2), secs(30), secs(1))
        .await
        .expect("acquired");
    for key in keys {
        let tried = client.acquire(key, secs(0), secs(30), secs(1)).await;
        let is_busy = matches!(tried, Err(AcquireError::NotAcquired(NotAcquired::Busy)));
        assert!(is_busy, "{key}: {tried:?}");
    }
    let token = set.token();
    assert_eq!(set.release().await, Ok(Released::Released));
    for key in keys {
        let ticket = client.acquire(key, secs(0), secs(30), secs(1)).await;
        assert!(ticket.expect("acquired").token() > token);
    }
    assert_eq!(client.stats().disconnected, 0);
}
