//! Routing and retries of acquires, against fake servers.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use ticketing_client::{AcquireOptions, ErrorCode, NotAcquired};
use ticketing_harness::fake::{Action, FakeServer, Received, grant_all};
use ticketing_harness::{eventually, millis, secs, time_limit};
use ticketing_protocol::{Reply, RequestKind};

use crate::support::{
    acquire, connect, fake_cluster, not_acquired, use_load_independent_clock, wait_connected,
};

const ACQUIRE: RequestKind = RequestKind::Acquire;

/// A script that sends `replies` to the first acquires, one each, and then grants everything.
fn reply_first(replies: Vec<fn(u64) -> Reply>) -> impl Fn(&Received) -> Action + Send + Sync {
    let (number, fallback) = (AtomicUsize::new(0), grant_all());
    move |received| {
        if received.kind == ACQUIRE
            && let Some(reply) = replies.get(number.fetch_add(1, Ordering::Relaxed))
        {
            return Action::reply(reply(received.id));
        }
        fallback(received)
    }
}

#[tokio::test]
async fn uses_one_connection_and_fails_over_to_the_spare() {
    let fake = FakeServer::single(grant_all()).await;
    let client = connect(fake.address).await;
    wait_connected(&client, 2).await;
    let used = async |skip: usize| {
        for number in 0..4 {
            let ticket = acquire(&client, &format!("k{number}")).await;
            ticket.expect("acquired").release().await.expect("released");
        }
        let received = fake.received().split_off(skip);
        let first = received[0].connection;
        assert!(
            received.iter().all(|received| received.connection == first),
            "{received:?}"
        );
        first
    };
    let first = used(0).await;
    fake.close(first);
    eventually("the client notices the disconnect", || {
        client.stats().disconnected == 1
    })
    .await;
    let started = Instant::now();
    let second = used(fake.received().len()).await;
    assert!(
        started.elapsed() < time_limit(millis(90)),
        "failover must not wait for a reconnect"
    );
    assert_ne!(second, first);
    // The client stays on the second connection: switching back could let new requests overtake
    // queued ones.
    wait_connected(&client, 2).await;
    assert_eq!(used(fake.received().len()).await, second);
}

#[tokio::test]
async fn retries_definite_failures_with_backoff() {
    use_load_independent_clock();
    let replies: Vec<fn(u64) -> Reply> = vec![
        |request_id| Reply::Moved {
            request_id,
            slot: 255,
        },
        |request_id| Reply::Error {
            request_id,
            code: ErrorCode::NotActive,
        },
        |request_id| Reply::Error {
            request_id,
            code: ErrorCode::NoLeader,
        },
        |request_id| Reply::Moved {
            request_id,
            slot: 255,
        },
        |request_id| Reply::Error {
            request_id,
            code: ErrorCode::NoLeader,
        },
        |request_id| Reply::Error {
            request_id,
            code: ErrorCode::NoLeader,
        },
    ];
    let fake = FakeServer::single(reply_first(replies)).await;
    let client = connect(fake.address).await;
    drop(acquire(&client, "k").await.expect("acquired after retries"));
    let received = fake.received_of(ACQUIRE);
    assert_eq!(received.len(), 7);
    for (pair, pause) in received.windows(2).zip([10, 20, 40, 80, 100, 100]) {
        let paused = pair[1].at - pair[0].at;
        assert!(
            paused >= millis(pause) && paused < time_limit(millis(pause + 80)),
            "{paused:?}"
        );
    }
    // Retries carry the remaining wait.
    assert!(received.is_sorted_by(|earlier, later| earlier.wait_ms > later.wait_ms));
}

#[tokio::test]
async fn wait_expiring_between_retries_is_not_acquired() {
    use_load_independent_clock();
    let fake = FakeServer::single(|received| {
        Action::reply(Reply::Error {
            request_id: received.id,
            code: ErrorCode::NoLeader,
        })
    })
    .await;
    let client = connect(fake.address).await;
    let started = Instant::now();
    let result = client
        .acquire("k", AcquireOptions::lease(secs(30)).wait(secs(1)))
        .await;
    assert_eq!(not_acquired(result), NotAcquired::NoLeader);
    assert!(started.elapsed() > millis(800) && started.elapsed() < time_limit(millis(1_200)));
    let received = fake.received();
    assert!(received.len() > 5 && received.iter().all(|it| it.wait_ms > 0));
}

#[tokio::test]
async fn tracks_leader_notifications() {
    let (fakes, client) = fake_cluster(|_, received| grant_all()(received)).await;
    for slot in [1, 0, 2] {
        fakes[0].send_reply(0, Reply::Leader { slot });
        eventually("the client marks the announced node as leader", || {
            client.links()[usize::from(slot)].is_leader
        })
        .await;
        let before: Vec<_> = fakes
            .iter()
            .map(|fake| fake.received_of(ACQUIRE).len())
            .collect();
        for _ in 0..4 {
            std::mem::forget(acquire(&client, "k").await.expect("acquired"));
        }
        let leader = usize::from(slot);
        assert_eq!(fakes[leader].received_of(ACQUIRE).len(), before[leader] + 4);
    }
    fakes[2].send_reply(0, Reply::Leader { slot: 255 });
    eventually("the client forgets the leader", || {
        client.links().iter().all(|link| !link.is_leader)
    })
    .await;
    drop(acquire(&client, "k").await.expect("acquired"));
}

#[tokio::test]
async fn max_pending_applies_backpressure() {
    let fake = FakeServer::single(|_| Action::Ignore).await;
    let client = ticketing_client::Client::single(fake.address.to_string()).max_pending(2);
    let client = client.connect().expect("valid config");
    let call = |key: &'static str, wait| {
        let client = client.clone();
        tokio::spawn(async move {
            client
                .acquire(key, AcquireOptions::lease(secs(30)).wait(wait))
                .await
        })
    };
    let (_a, _b) = (call("a", secs(10)), call("b", secs(10)));
    let received = fake.wait_received(ACQUIRE, 2).await;
    let error = not_acquired(call("full", secs(1)).await.expect("join task"));
    assert_eq!(error, NotAcquired::ClientFull);
    let c = call("c", secs(10));
    fake.send_reply(
        received[0].connection,
        Reply::Busy {
            request_id: received[0].id,
        },
    );
    let received = fake.wait_received(ACQUIRE, 3).await;
    assert_eq!(received[2].keys[0], "c");
    c.abort();
}
