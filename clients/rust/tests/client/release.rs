//! Tests of `Ticket`: explicit release, release on drop, and retries of a failed release.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Waker};
use std::time::Instant;

use ticketing_client::{Client, ErrorCode, ReleaseError, Released, Ticket};
use ticketing_harness::fake::{Action, FakeServer, Received, grant_all};
use ticketing_harness::{eventually, millis, secs, time_limit};
use ticketing_protocol::{Reply, RequestKind};

use crate::support::{acquire, connect, not_acquired, wait_connected, wait_stats};

const RELEASE: RequestKind = RequestKind::Release;

async fn ticket(client: &Client) -> Ticket {
    acquire(client, "k").await.expect("acquired")
}

/// A script that grants every acquire and handles releases with `actions` in order, repeating the last
/// one.
fn releases(actions: Vec<fn(u64) -> Action>) -> impl Fn(&Received) -> Action + Send + Sync {
    let (number, fallback) = (AtomicUsize::new(0), grant_all());
    move |received| match received.kind {
        RELEASE => {
            let number = number.fetch_add(1, Ordering::Relaxed);
            actions[number.min(actions.len() - 1)](received.id)
        }
        _ => fallback(received),
    }
}

/// A server reaction and the result that the caller should see.
type Case = (fn(u64) -> Action, Result<Released, ReleaseError>);

fn released(request_id: u64) -> Action {
    Action::reply(Reply::Released { request_id })
}

fn ignore(_: u64) -> Action {
    Action::Ignore
}

#[tokio::test]
async fn maps_each_reply_to_an_outcome() {
    let cases: [Case; 4] = [
        (released, Ok(Released::Released)),
        (
            |request_id| Action::reply(Reply::NotFound { request_id }),
            Ok(Released::NotCurrent),
        ),
        (
            |request_id| {
                Action::reply(Reply::Error {
                    request_id,
                    code: ErrorCode::BadToken,
                })
            },
            Err(ReleaseError::Rejected(ErrorCode::BadToken)),
        ),
        (
            |request_id| {
                Action::reply(Reply::Error {
                    request_id,
                    code: ErrorCode::GroupMismatch,
                })
            },
            Err(ReleaseError::Rejected(ErrorCode::GroupMismatch)),
        ),
    ];
    for (action, expected) in cases {
        let fake = FakeServer::single(releases(vec![action])).await;
        let client = connect(fake.address).await;
        let ticket = ticket(&client).await;
        let token = ticket.token();
        assert_eq!(ticket.release().await, expected);
        let received = fake.received_of(RELEASE);
        assert_eq!(received.len(), 1, "the release must not be retried");
        assert_eq!((received[0].token, &*received[0].keys[0]), (token, "k"));
    }
}

#[tokio::test]
#[ignore = "slow: make slow-tests"]
async fn release_on_drop_retries_for_five_seconds() {
    let fake = FakeServer::single(releases(vec![
        |request_id| Action::reply(Reply::Indeterminate { request_id }),
        |_| Action::Close,
        released,
    ]))
    .await;
    let client = connect(fake.address).await;
    wait_connected(&client, 2).await;
    let held = ticket(&client).await;
    let token = held.token();
    drop(held);
    let received = fake.wait_received(RELEASE, 3).await;
    assert!(received.iter().all(|received| received.token == token));
    wait_stats(&client, "the release queue is empty", |stats| {
        stats.releases_pending == 0
    })
    .await;
    assert_eq!(client.stats().releases_dropped, 0);

    let fake = FakeServer::single(releases(vec![|request_id| {
        Action::reply(Reply::Error {
            request_id,
            code: ErrorCode::NoLeader,
        })
    }]))
    .await;
    let client = connect(fake.address).await;
    let held = ticket(&client).await;
    let started = Instant::now();
    drop(held);
    wait_stats(&client, "the client gives up on the release", |stats| {
        stats.releases_dropped == 1
    })
    .await;
    let elapsed = started.elapsed();
    assert!(
        elapsed >= millis(4_700) && elapsed < time_limit(millis(5_700)),
        "{elapsed:?}"
    );
    assert_eq!(client.stats().releases_pending, 0);
    let last = fake
        .received_of(RELEASE)
        .last()
        .expect("release was sent")
        .at;
    assert!(last - started <= time_limit(secs(5)));
}

#[tokio::test]
async fn canceled_release_continues_in_the_background() {
    let fake = FakeServer::single(releases(vec![ignore, released])).await;
    let client = connect(fake.address).await;
    let call = tokio::spawn(ticket(&client).await.release());
    let first = &fake.wait_received(RELEASE, 1).await[0];
    call.abort();
    let _ = call.await;
    fake.close(first.connection);
    wait_stats(&client, "the ticket is released", |stats| {
        stats.releases_pending == 0 && stats.released == 1
    })
    .await;
}

#[tokio::test]
async fn ticket_outlives_its_client() {
    let fake = FakeServer::single(grant_all()).await;
    let client = connect(fake.address).await;
    let held = ticket(&client).await;
    drop(client);
    assert!(fake.open() > 0);
    drop(held);
    assert_eq!(fake.wait_received(RELEASE, 1).await.len(), 1);
    eventually("every connection is closed", || fake.open() == 0).await;
}

#[tokio::test]
async fn close_releases_a_grant_that_was_not_polled() {
    let fake = FakeServer::single(grant_all()).await;
    let client = connect(fake.address).await;
    let mut call = Box::pin(acquire(&client, "k"));
    let mut context = Context::from_waker(Waker::noop());
    assert!(call.as_mut().poll(&mut context).is_pending());
    wait_stats(&client, "the grant arrives", |stats| stats.granted == 1).await;
    client.close().await;
    assert_eq!(fake.received_of(RELEASE).len(), 1);
    assert_eq!(
        not_acquired(call.await),
        ticketing_client::NotAcquired::Closed
    );
}
