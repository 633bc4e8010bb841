//! Tests the client with dropped traffic and connection resets. A request that
//! was already sent must fail as indeterminate and never be resent, and later requests must work.

use std::time::Instant;

use ticketing_client::AcquireOptions;
use ticketing_harness::fake::{Action, FakeServer, grant_all};
use ticketing_harness::{FaultProxy, NetworkFault, eventually, millis, secs, time_limit};
use ticketing_protocol::{Reply, RequestKind};

use crate::support::{
    acquire, assert_indeterminate, connect, fake_cluster, wait_connected, wait_stats,
};

const ACQUIRE: RequestKind = RequestKind::Acquire;

#[tokio::test]
async fn routes_around_a_black_holed_connection() {
    let fake = FakeServer::single(grant_all()).await;
    let proxy = FaultProxy::to(fake.address).await;
    let client = connect(proxy.address).await;
    wait_connected(&client, 2).await;
    proxy.set(NetworkFault::BlackHole);
    let started = Instant::now();
    assert_indeterminate(
        client
            .acquire("k", AcquireOptions::lease(secs(30)).wait(secs(1)))
            .await,
    );
    assert!(started.elapsed() < time_limit(millis(1_600)));
    assert_eq!(
        client.stats().disconnected,
        0,
        "a local timeout must not close the connection"
    );
    wait_stats(&client, "the silent connection is closed", |stats| {
        stats.disconnected == 1
    })
    .await;
    assert!(started.elapsed() >= secs(3), "{:?}", started.elapsed());
    proxy.set(NetworkFault::None);
    drop(acquire(&client, "other").await.expect("acquired"));
    assert_eq!(
        fake.received_of(ACQUIRE)
            .iter()
            .filter(|received| received.keys[0] == "k")
            .count(),
        0
    );
}

#[tokio::test]
async fn one_missing_reply_does_not_close_an_active_connection() {
    let (fakes, client) = fake_cluster(|_, received| match (received.kind, &*received.keys[0]) {
        (ACQUIRE, "forgotten") => Action::Ignore,
        _ => grant_all()(received),
    })
    .await;
    let announce_leader = || fakes[1].send_reply(0, Reply::Leader { slot: 1 });
    announce_leader();
    eventually("the client marks the announced node as leader", || {
        client.links()[1].is_leader
    })
    .await;
    let until = Instant::now() + secs(6);
    let forgotten = client.acquire("forgotten", AcquireOptions::lease(secs(30)).wait(secs(1)));
    let others = async {
        while Instant::now() < until {
            announce_leader();
            drop(acquire(&client, "other").await.expect("acquired"));
            tokio::time::sleep(millis(100)).await;
        }
    };
    let (forgotten, ()) = tokio::join!(forgotten, others);
    assert_indeterminate(forgotten);
    let stats = client.stats();
    assert_eq!((stats.disconnected, stats.in_flight_abandoned), (0, 1));
}

#[tokio::test]
async fn reset_makes_all_sent_requests_indeterminate() {
    let fake = FakeServer::single(|received| match &*received.keys[0] {
        "after" => grant_all()(received),
        _ => Action::Ignore,
    })
    .await;
    let proxy = FaultProxy::to(fake.address).await;
    let client = connect(proxy.address).await;
    wait_connected(&client, 2).await;
    let calls: Vec<_> = (0..50)
        .map(|number| {
            let client = client.clone();
            tokio::spawn(async move { acquire(&client, &format!("k{number}")).await })
        })
        .collect();
    fake.wait_received(ACQUIRE, 50).await;
    proxy.reset_all();
    for call in calls {
        assert_indeterminate(call.await.expect("join task"));
    }
    drop(acquire(&client, "after").await.expect("acquired"));
    assert_eq!(fake.received_of(ACQUIRE).len(), 51);
    assert_eq!(client.stats().lost, 50);
}
