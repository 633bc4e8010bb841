//! Calls that end before their answer comes: the request id is given up, never the connection,
//! and a grant that comes after all goes straight back.

use std::time::Instant;

use ticketing_client::limits::ABANDONED_MAX;
use ticketing_client::{AcquireError, Unknown};
use ticketing_harness::fake::{Action, FakeServer, grant_all};
use ticketing_harness::{eventually, millis, secs};
use ticketing_protocol::{Reply, RequestKind};
use tokio::task::JoinSet;

use crate::support::{acquire, all_up, client_of};

const A: RequestKind = RequestKind::Acquire;
const R: RequestKind = RequestKind::Release;

#[tokio::test]
async fn a_local_deadline_abandons_its_request_and_nothing_else() {
    let fake = FakeServer::single(|received| match (received.kind, &*received.keys[0]) {
        (A, "ignored" | "late") => Action::Ignore,
        _ => grant_all()(received),
    })
    .await;
    let client = client_of(fake.address).await;
    all_up(&client, 2).await;
    let other = {
        let client = client.clone();
        tokio::spawn(async move { client.acquire("late", secs(10), secs(30), secs(1)).await })
    };
    fake.wait_received(A, 1).await;
    let started = Instant::now();
    let result = client.acquire("ignored", secs(1), secs(30), secs(1)).await;
    assert_eq!(
        result.err(),
        Some(AcquireError::Indeterminate(Unknown::NoAnswer))
    );
    let took = started.elapsed();
    assert!(took >= secs(1) && took < millis(1_500), "{took:?}");
    assert_eq!(client.stats().in_flight_abandoned, 1);
    // Both connections live on, and the other request gets its answer on the one it is on.
    assert_eq!((client.stats().disconnected, fake.open()), (0, 2));
    let received = fake.received_of(A);
    let late = received
        .iter()
        .find(|received| received.keys[0] == "late")
        .expect("it was sent");
    fake.send_reply(
        late.connection,
        Reply::Acquired {
            request_id: late.id,
            token: 5,
        },
    );
    let ticket = other.await.expect("no panic").expect("acquired");
    std::mem::forget(ticket);
    // A grant that comes after all goes straight back.
    let ignored = received
        .iter()
        .find(|received| received.keys[0] == "ignored")
        .expect("it was sent");
    fake.send_reply(
        ignored.connection,
        Reply::Acquired {
            request_id: ignored.id,
            token: 66,
        },
    );
    let released = fake.wait_received(R, 1).await;
    assert_eq!((released[0].token, &*released[0].keys[0]), (66, "ignored"));
    assert_eq!(client.stats().unwanted_grants, 1);
}

#[tokio::test]
async fn a_connection_that_is_full_of_cancelled_requests_is_left_for_the_other_one() {
    let fake = FakeServer::single(|received| match &*received.keys[0] {
        "held" => Action::Ignore,
        _ => grant_all()(received),
    })
    .await;
    let client = client_of(fake.address).await;
    all_up(&client, 2).await;
    let mut calls = JoinSet::new();
    for _ in 0..ABANDONED_MAX {
        let client = client.clone();
        calls.spawn(async move { client.acquire("held", secs(100), secs(130), secs(1)).await });
    }
    fake.wait_received(A, ABANDONED_MAX).await;
    calls.shutdown().await;
    assert_eq!(client.stats().in_flight_abandoned, ABANDONED_MAX);
    let ticket = acquire(&client, "free").await;
    ticket.expect("acquired").release().await.expect("released");
}

#[tokio::test]
async fn a_cancelled_request_keeps_its_id_until_the_answer_and_a_grant_goes_back() {
    let fake = FakeServer::single(|received| match received.kind {
        A => Action::Ignore,
        _ => Action::reply(Reply::Released {
            request_id: received.id,
        }),
    })
    .await;
    let client = client_of(fake.address).await;
    let call = {
        let client = client.clone();
        tokio::spawn(async move { acquire(&client, "k").await })
    };
    let received = fake.wait_received(A, 1).await;
    call.abort();
    assert!(call.await.is_err_and(|error| error.is_cancelled()));
    let stats = client.stats();
    assert_eq!((stats.in_flight_abandoned, stats.cancelled), (1, 1));
    fake.send_reply(
        received[0].connection,
        Reply::Acquired {
            request_id: received[0].id,
            token: 9,
        },
    );
    assert_eq!(fake.wait_received(R, 1).await[0].token, 9);
    eventually("nothing is in flight", || client.stats().in_flight == 0).await;
}

#[tokio::test]
async fn a_request_that_is_cancelled_before_it_is_sent_is_never_sent() {
    let fake = FakeServer::single(grant_all()).await;
    let client = client_of(fake.address).await;
    {
        // Polled once, the request is queued; the connection's task has not run yet.
        let mut call = std::pin::pin!(acquire(&client, "never"));
        let polled = std::future::poll_fn(|cx| std::task::Poll::Ready(call.as_mut().poll(cx)));
        assert!(polled.await.is_pending());
    }
    drop(acquire(&client, "after").await.expect("acquired"));
    drop(acquire(&client, "again").await.expect("acquired"));
    assert!(
        fake.received_of(A)
            .iter()
            .all(|received| received.keys[0] != "never")
    );
    assert_eq!(client.stats().cancelled, 1);
}
