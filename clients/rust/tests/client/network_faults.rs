//! Broken paths: black holes, cuts in the middle of a frame, resets. A request that was sent is
//! unknown, is never sent again, and costs nobody else more than it must.

use std::time::Instant;

use ticketing_harness::fake::{Action, FakeServer, grant_all};
use ticketing_harness::{FaultProxy, NetworkFault, eventually, millis, secs};
use ticketing_protocol::{Reply, RequestKind};

use crate::support::{acquire, all_up, assert_indeterminate, client_of, cluster_of, stats_until};

const A: RequestKind = RequestKind::Acquire;

#[tokio::test]
async fn a_black_hole_costs_one_caller_its_answer_and_the_next_goes_around_it() {
    let fake = FakeServer::single(grant_all()).await;
    let proxy = FaultProxy::to(fake.address).await;
    let client = client_of(proxy.address).await;
    all_up(&client, 2).await;
    proxy.set(NetworkFault::BlackHole);
    let started = Instant::now();
    assert_indeterminate(client.acquire("k", secs(1), secs(30), secs(1)).await);
    assert!(started.elapsed() < millis(1_600));
    assert_eq!(
        client.stats().disconnected,
        0,
        "a local deadline closes nothing"
    );
    proxy.set(NetworkFault::None);
    // The other connection is asked now, as often as it takes.
    for _ in 0..4 {
        let started = Instant::now();
        drop(
            client
                .acquire("other", secs(2), secs(30), secs(1))
                .await
                .expect("acquired"),
        );
        assert!(started.elapsed() < secs(1));
    }
    // Three seconds after the answer was due the silent connection is closed as dead.
    stats_until(&client, "the dead one", |stats| stats.disconnected == 1).await;
    assert!(
        started.elapsed() >= millis(3_900),
        "{:?}",
        started.elapsed()
    );
    all_up(&client, 2).await;
    assert_eq!(
        fake.received_of(A)
            .iter()
            .filter(|received| received.keys[0] == "k")
            .count(),
        0
    );
}

#[tokio::test]
async fn a_connection_that_speaks_is_not_called_dead_over_one_answer() {
    let (fakes, client) = cluster_of(|_, received| match (received.kind, &*received.keys[0]) {
        (A, "forgotten") => Action::Ignore,
        _ => grant_all()(received),
    })
    .await;
    let says_so = || fakes[1].send_reply(0, Reply::Leader { slot: 1 });
    says_so();
    eventually("it leads", || client.links()[1].is_leader).await;
    let until = Instant::now() + secs(6);
    let forgotten = client.acquire("forgotten", secs(1), secs(30), secs(1));
    let others = async {
        while Instant::now() < until {
            says_so();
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
async fn a_cut_in_the_middle_of_an_answer_leaves_it_unknown() {
    for bytes in [1, 2, 3, 10, 18] {
        let fake = FakeServer::single(grant_all()).await;
        let proxy = FaultProxy::to(fake.address).await;
        let client = client_of(proxy.address).await;
        all_up(&client, 2).await;
        proxy.set(NetworkFault::TruncateReplies(bytes));
        assert_indeterminate(acquire(&client, "k").await);
        proxy.set(NetworkFault::None);
        drop(acquire(&client, "next").await.expect("acquired"));
        assert_eq!(
            fake.received_of(A)
                .iter()
                .filter(|received| received.keys[0] == "k")
                .count(),
            1
        );
    }
}

#[tokio::test]
async fn a_cut_in_the_middle_of_a_request_leaves_it_unknown_and_it_is_not_sent_again() {
    for bytes in [1, 3, 12] {
        let fake = FakeServer::single(grant_all()).await;
        let proxy = FaultProxy::to(fake.address).await;
        let client = client_of(proxy.address).await;
        all_up(&client, 2).await;
        proxy.set(NetworkFault::TruncateRequests(bytes));
        assert_indeterminate(acquire(&client, "k").await);
        proxy.set(NetworkFault::None);
        drop(acquire(&client, "next").await.expect("acquired"));
        assert_eq!(
            fake.received_of(A)
                .iter()
                .filter(|received| received.keys[0] == "k")
                .count(),
            0
        );
    }
}

#[tokio::test]
async fn a_reset_leaves_all_that_was_sent_unknown_and_the_client_usable() {
    let fake = FakeServer::single(|received| match &*received.keys[0] {
        "after" => grant_all()(received),
        _ => Action::Ignore,
    })
    .await;
    let proxy = FaultProxy::to(fake.address).await;
    let client = client_of(proxy.address).await;
    all_up(&client, 2).await;
    let calls: Vec<_> = (0..50)
        .map(|turn| {
            let client = client.clone();
            tokio::spawn(async move { acquire(&client, &format!("k{turn}")).await })
        })
        .collect();
    fake.wait_received(A, 50).await;
    proxy.reset_all();
    for call in calls {
        assert_indeterminate(call.await.expect("no panic"));
    }
    drop(acquire(&client, "after").await.expect("acquired"));
    assert_eq!(fake.received_of(A).len(), 51);
    assert_eq!(client.stats().lost, 50);
}
