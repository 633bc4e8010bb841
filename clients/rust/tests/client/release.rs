//! Releases: exactly key and token, one bounded queue, tried again for at most five seconds, and
//! never taken for done without an answer. And what else a ticket does.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use ticketing_client::{Client, ErrorCode, ReleaseError, Released, Ticket, Unconfirmed};
use ticketing_harness::fake::{Action, FakeServer, Received, grant_all};
use ticketing_harness::{eventually, millis, secs};
use ticketing_protocol::{Reply, RequestKind};

use crate::support::{
    acquire, all_up, assert_indeterminate, client_of, cluster_of, not_acquired, stats_until,
};

const A: RequestKind = RequestKind::Acquire;
const R: RequestKind = RequestKind::Release;

async fn ticket(client: &Client) -> Ticket {
    acquire(client, "k").await.expect("acquired")
}

/// Grants, and answers releases with these, one each; with the last again and again.
fn releases(acts: Vec<fn(u64) -> Action>) -> impl Fn(&Received) -> Action + Send + Sync {
    let (turn, then) = (AtomicUsize::new(0), grant_all());
    move |received| match received.kind {
        R => {
            let turn = turn.fetch_add(1, Ordering::Relaxed);
            acts[turn.min(acts.len() - 1)](received.id)
        }
        _ => then(received),
    }
}

/// An answer, and what the caller is told.
type Case = (fn(u64) -> Action, Result<Released, ReleaseError>);

fn released(request_id: u64) -> Action {
    Action::reply(Reply::Released { request_id })
}

fn nothing(_: u64) -> Action {
    Action::Ignore
}

#[tokio::test]
async fn each_answer_has_an_outcome_of_its_own() {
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
    for (act, expected) in cases {
        let fake = FakeServer::single(releases(vec![act])).await;
        let client = client_of(fake.address).await;
        let ticket = ticket(&client).await;
        let token = ticket.token();
        assert_eq!(ticket.release().await, expected);
        let received = fake.received_of(R);
        assert_eq!(received.len(), 1, "asked once");
        assert_eq!((received[0].token, &*received[0].keys[0]), (token, "k"));
    }
}

#[tokio::test]
async fn what_does_not_settle_it_is_tried_again_with_the_same_key_and_token() {
    let fake = FakeServer::single(releases(vec![
        |request_id| {
            Action::reply(Reply::Moved {
                request_id,
                slot: 255,
            })
        },
        |request_id| Action::reply(Reply::Indeterminate { request_id }),
        |request_id| {
            Action::reply(Reply::Error {
                request_id,
                code: ErrorCode::NoLeader,
            })
        },
        |request_id| {
            Action::reply(Reply::Error {
                request_id,
                code: ErrorCode::NotActive,
            })
        },
        |_| Action::Close,
        released,
    ]))
    .await;
    let client = client_of(fake.address).await;
    all_up(&client, 2).await;
    let ticket = ticket(&client).await;
    let token = ticket.token();
    assert_eq!(ticket.release().await, Ok(Released::Released));
    let received = fake.received_of(R);
    assert_eq!(received.len(), 6);
    assert!(
        received
            .iter()
            .all(|received| (received.token, &*received.keys[0]) == (token, "k"))
    );
}

#[tokio::test]
async fn without_a_positive_answer_it_is_unconfirmed_after_five_seconds() {
    let fake = FakeServer::single(releases(vec![nothing])).await;
    let client = client_of(fake.address).await;
    let ticket = ticket(&client).await;
    let started = Instant::now();
    let result = ticket.release().await;
    assert_eq!(
        result,
        Err(ReleaseError::Unconfirmed(Unconfirmed::NoAnswer))
    );
    let took = started.elapsed();
    assert!(took >= millis(4_500) && took < millis(5_500), "{took:?}");
    let last = fake.received_of(R).last().expect("it was asked").at;
    assert!(last - started < secs(5), "asked after its time was over");
}

#[tokio::test]
async fn a_dropped_ticket_is_given_back_and_tried_again_for_five_seconds_only() {
    let fake = FakeServer::single(releases(vec![
        |request_id| Action::reply(Reply::Indeterminate { request_id }),
        |_| Action::Close,
        released,
    ]))
    .await;
    let client = client_of(fake.address).await;
    all_up(&client, 2).await;
    let held = ticket(&client).await;
    let token = held.token();
    drop(held);
    let received = fake.wait_received(R, 3).await;
    assert!(received.iter().all(|received| received.token == token));
    stats_until(&client, "an empty queue", |stats| {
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
    let client = client_of(fake.address).await;
    let held = ticket(&client).await;
    let started = Instant::now();
    drop(held);
    stats_until(&client, "giving up", |stats| stats.releases_dropped == 1).await;
    let took = started.elapsed();
    assert!(took >= millis(4_700) && took < millis(5_700), "{took:?}");
    assert_eq!(client.stats().releases_pending, 0);
    let last = fake.received_of(R).last().expect("it was asked").at;
    assert!(last - started <= secs(5));
}

#[tokio::test]
async fn a_release_whose_future_is_dropped_goes_on_in_the_background() {
    let fake = FakeServer::single(releases(vec![
        |request_id| Action::reply(Reply::Indeterminate { request_id }),
        nothing,
        released,
    ]))
    .await;
    let client = client_of(fake.address).await;
    for seen_before in [0, 1] {
        // Dropped in the pause after the first try, then with a try in flight.
        let held = ticket(&client).await;
        let call = tokio::spawn(held.release());
        fake.wait_received(R, seen_before + 1).await;
        call.abort();
        let _ = call.await;
    }
    stats_until(&client, "both released", |stats| {
        stats.releases_pending == 0 && stats.released == 2
    })
    .await;
}

#[tokio::test]
async fn a_release_that_gets_no_answer_goes_to_another_server() {
    let (fakes, client) = cluster_of(|slot, received| match (slot, received.kind) {
        (1, R) => Action::Ignore,
        _ => grant_all()(received),
    })
    .await;
    fakes[0].send_reply(0, Reply::Leader { slot: 1 });
    eventually("it leads", || client.links()[1].is_leader).await;
    let held = ticket(&client).await;
    let started = Instant::now();
    assert_eq!(held.release().await, Ok(Released::Released));
    let took = started.elapsed();
    assert!(took >= millis(1_900) && took < millis(2_600), "{took:?}");
}

#[tokio::test]
async fn a_lease_about_to_end_is_noticed_in_time() {
    let fake = FakeServer::single(grant_all()).await;
    let client = client_of(fake.address).await;
    let held = client
        .acquire("k", secs(1), secs(2), secs(1))
        .await
        .expect("acquired");
    let ending = held.ending(millis(1_500));
    let started = Instant::now();
    ending.await;
    let took = started.elapsed();
    assert!(took > millis(350) && took < millis(700), "{took:?}");
    assert!(held.time_left() <= millis(1_500));
    // What is past is over at once.
    held.ending(secs(60)).await;
    held.ending(millis(0)).await;
    assert_eq!(held.time_left(), millis(0));
}

#[tokio::test]
async fn a_set_is_acquired_and_released_as_one() {
    let fake = FakeServer::single(grant_all()).await;
    let client = client_of(fake.address).await;
    let keys = ["seat/B", "seat/A"];
    let set = client.acquire_set(&keys, secs(2), secs(30), secs(1)).await;
    let set = set.expect("acquired");
    let token = set.token();
    assert_eq!(set.keys().collect::<Vec<_>>(), ["seat/A", "seat/B"]);
    assert_eq!(set.release().await, Ok(Released::Released));
    drop(
        client
            .acquire_set(&keys, secs(2), secs(30), secs(1))
            .await
            .expect("acquired"),
    );
    let received = fake.wait_received(RequestKind::ReleaseSet, 2).await;
    assert_eq!((received[0].token, received[0].keys.len()), (token, 2));
    assert!(fake.received_of(A).is_empty() && fake.received_of(R).is_empty());
}

#[tokio::test]
async fn a_cancelled_sets_grant_goes_back_as_a_set() {
    let fake = FakeServer::single(|_| Action::Ignore).await;
    let client = client_of(fake.address).await;
    let call = {
        let client = client.clone();
        tokio::spawn(async move {
            client
                .acquire_set(&["a", "b"], secs(9), secs(30), secs(1))
                .await
        })
    };
    let received = fake.wait_received(RequestKind::AcquireSet, 1).await;
    call.abort();
    let _ = call.await;
    fake.send_reply(
        received[0].connection,
        Reply::SetAcquired {
            request_id: received[0].id,
            token: 3,
        },
    );
    let back = fake.wait_received(RequestKind::ReleaseSet, 1).await;
    assert_eq!(
        (back[0].token, back[0].keys.join("+")),
        (3, "a+b".to_owned())
    );
}

#[tokio::test]
async fn closing_sees_releases_through_and_ends_every_call_and_connection() {
    let fake = FakeServer::single(|received| match (received.kind, &*received.keys[0]) {
        (A, "waits") => Action::Ignore,
        _ => grant_all()(received),
    })
    .await;
    let client = client_of(fake.address).await;
    all_up(&client, 2).await;
    let held = ticket(&client).await;
    let waiting = {
        let client = client.clone();
        tokio::spawn(async move { acquire(&client, "waits").await })
    };
    fake.wait_received(A, 2).await;
    drop(held);
    client.close().await;
    assert_indeterminate(waiting.await.expect("no panic"));
    assert_eq!(fake.received_of(R).len(), 1);
    assert_eq!(
        not_acquired(acquire(&client, "k").await),
        ticketing_client::NotAcquired::Closed
    );
    eventually("every connection is closed", || fake.open() == 0).await;
}

#[tokio::test]
async fn the_last_ticket_keeps_the_connections_and_is_given_back() {
    let fake = FakeServer::single(grant_all()).await;
    let client = client_of(fake.address).await;
    let held = ticket(&client).await;
    drop(client);
    assert!(fake.open() > 0);
    drop(held);
    assert_eq!(fake.wait_received(R, 1).await.len(), 1);
    eventually("every connection is closed", || fake.open() == 0).await;
}
