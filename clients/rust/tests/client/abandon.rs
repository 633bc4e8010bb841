//! Calls that time out or are canceled before their reply. The connection stays open, and a late
//! grant is released immediately.

use std::time::Instant;

use ticketing_client::{AcquireError, AcquireOptions, Unknown};
use ticketing_harness::fake::{Action, FakeServer, grant_all};
use ticketing_harness::{eventually, millis, secs, time_limit};
use ticketing_protocol::{Reply, RequestKind};

use crate::support::{acquire, connect, wait_connected};

const ACQUIRE: RequestKind = RequestKind::Acquire;
const RELEASE: RequestKind = RequestKind::Release;

#[tokio::test]
async fn local_timeout_affects_only_its_own_request() {
    let fake = FakeServer::single(|received| match (received.kind, &*received.keys[0]) {
        (ACQUIRE, "ignored" | "late") => Action::Ignore,
        _ => grant_all()(received),
    })
    .await;
    let client = connect(fake.address).await;
    wait_connected(&client, 2).await;
    let other = {
        let client = client.clone();
        tokio::spawn(async move {
            client
                .acquire("late", AcquireOptions::lease(secs(30)).wait(secs(10)))
                .await
        })
    };
    fake.wait_received(ACQUIRE, 1).await;
    let started = Instant::now();
    let result = client
        .acquire("ignored", AcquireOptions::lease(secs(30)).wait(secs(1)))
        .await;
    assert_eq!(
        result.err(),
        Some(AcquireError::Indeterminate(Unknown::NoReply))
    );
    let elapsed = started.elapsed();
    assert!(
        elapsed >= secs(1) && elapsed < time_limit(millis(1_500)),
        "{elapsed:?}"
    );
    assert_eq!(client.stats().in_flight_abandoned, 1);
    // Both connections stay open, so the other request still gets its reply.
    assert_eq!((client.stats().disconnected, fake.open()), (0, 2));
    let received = fake.received_of(ACQUIRE);
    let late = received
        .iter()
        .find(|received| received.keys[0] == "late")
        .expect("request was sent");
    fake.send_reply(
        late.connection,
        Reply::Acquired {
            request_id: late.id,
            token: 5,
        },
    );
    let ticket = other.await.expect("join task").expect("acquired");
    std::mem::forget(ticket);
    // A late grant for the abandoned request is released.
    let ignored = received
        .iter()
        .find(|received| received.keys[0] == "ignored")
        .expect("request was sent");
    fake.send_reply(
        ignored.connection,
        Reply::Acquired {
            request_id: ignored.id,
            token: 66,
        },
    );
    let released = fake.wait_received(RELEASE, 1).await;
    assert_eq!((released[0].token, &*released[0].keys[0]), (66, "ignored"));
    assert_eq!(client.stats().unwanted_grants, 1);
}

#[tokio::test]
async fn request_canceled_while_queued_is_never_sent() {
    let fake = FakeServer::single(grant_all()).await;
    let client = connect(fake.address).await;
    {
        // One poll queues the request. The connection task has not run yet, so it is not sent.
        let mut call = std::pin::pin!(acquire(&client, "never"));
        let polled = std::future::poll_fn(|cx| std::task::Poll::Ready(call.as_mut().poll(cx)));
        assert!(polled.await.is_pending());
    }
    drop(acquire(&client, "after").await.expect("acquired"));
    drop(acquire(&client, "again").await.expect("acquired"));
    assert!(
        fake.received_of(ACQUIRE)
            .iter()
            .all(|received| received.keys[0] != "never")
    );
    assert_eq!(client.stats().cancelled, 1);
}

#[tokio::test]
async fn releases_a_grant_that_the_caller_never_took() {
    let fake = FakeServer::single(grant_all()).await;
    let client = connect(fake.address).await;
    let mut call = Box::pin(acquire(&client, "k"));
    let polled = std::future::poll_fn(|cx| std::task::Poll::Ready(call.as_mut().poll(cx)));
    assert!(polled.await.is_pending());
    eventually("the grant has arrived", || client.stats().granted == 1).await;
    drop(call);
    fake.wait_received(RELEASE, 1).await;
    assert_eq!(client.stats().cancels_sent, 0);
}
