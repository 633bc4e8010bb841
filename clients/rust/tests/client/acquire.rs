//! Acquires: sent at most once, to the right server, with what is left of the wait; the lease is
//! counted conservatively. Against servers that follow a script.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use ticketing_client::{AcquireError, ErrorCode, Mistake, NotAcquired, Unknown};
use ticketing_harness::fake::{Action, FakeServer, Received, grant_all};
use ticketing_harness::{eventually, millis, secs};
use ticketing_protocol::{Reply, RequestKind};

use crate::support::{acquire, all_up, assert_indeterminate, client_of, cluster_of, not_acquired};

const A: RequestKind = RequestKind::Acquire;
const R: RequestKind = RequestKind::Release;

/// An answer, and what the caller is told.
type Case = (fn(u64) -> Reply, NotAcquired);

/// Answers the first acquires with these, one each, and is generous after that.
fn first(replies: Vec<fn(u64) -> Reply>) -> impl Fn(&Received) -> Action + Send + Sync {
    let (turn, then) = (AtomicUsize::new(0), grant_all());
    move |received| {
        if received.kind == A
            && let Some(reply) = replies.get(turn.fetch_add(1, Ordering::Relaxed))
        {
            return Action::reply(reply(received.id));
        }
        then(received)
    }
}

#[tokio::test]
async fn of_two_connections_to_a_single_server_one_is_used_and_the_other_takes_over() {
    let fake = FakeServer::single(grant_all()).await;
    let client = client_of(fake.address).await;
    all_up(&client, 2).await;
    let used = async |since: usize| {
        for turn in 0..4 {
            let ticket = acquire(&client, &format!("k{turn}")).await;
            ticket.expect("acquired").release().await.expect("released");
        }
        let received = fake.received().split_off(since);
        let first = received[0].connection;
        assert!(
            received.iter().all(|received| received.connection == first),
            "{received:?}"
        );
        first
    };
    let first = used(0).await;
    fake.close(first);
    eventually("the loss is noticed", || client.stats().disconnected == 1).await;
    let started = Instant::now();
    let second = used(fake.received().len()).await;
    assert!(started.elapsed() < millis(90), "no wait for a reconnect");
    assert_ne!(second, first);
    // Whoever is in line on it stays in front of those who come later.
    all_up(&client, 2).await;
    assert_eq!(used(fake.received().len()).await, second);
}

#[tokio::test]
async fn answers_are_matched_by_their_ids_in_any_order() {
    let fake = FakeServer::single(|_| Action::Ignore).await;
    let client = client_of(fake.address).await;
    let calls: Vec<_> = (0..20)
        .map(|turn| {
            let client = client.clone();
            tokio::spawn(async move { acquire(&client, &format!("k{turn}")).await })
        })
        .collect();
    let mut received = fake.wait_received(A, 20).await;
    received.sort_by_key(|received| std::cmp::Reverse(received.id));
    for received in &received {
        let token: u64 = received.keys[0][1..].parse().expect("a number");
        let request_id = received.id;
        fake.send_reply(
            received.connection,
            Reply::Acquired {
                request_id,
                token: token + 100,
            },
        );
    }
    for (turn, call) in calls.into_iter().enumerate() {
        let ticket = call.await.expect("no panic").expect("acquired");
        assert_eq!(
            (ticket.key(), ticket.token()),
            (&*format!("k{turn}"), turn as u64 + 100)
        );
        std::mem::forget(ticket);
    }
}

#[tokio::test]
async fn busy_and_timed_out_are_final_and_come_at_once() {
    let cases: [Case; 2] = [
        (|request_id| Reply::Busy { request_id }, NotAcquired::Busy),
        (
            |request_id| Reply::TimedOut { request_id },
            NotAcquired::TimedOut,
        ),
    ];
    for (reply, expected) in cases {
        let fake = FakeServer::single(first(vec![reply])).await;
        let client = client_of(fake.address).await;
        let started = Instant::now();
        assert_eq!(not_acquired(acquire(&client, "k").await), expected);
        assert!(started.elapsed() < secs(1));
        assert_eq!(fake.received().len(), 1, "not asked again");
    }
}

#[tokio::test]
async fn a_server_that_cannot_tell_leaves_it_unknown_and_is_not_asked_again() {
    let indeterminate = |request_id| Reply::Indeterminate { request_id };
    let fake = FakeServer::single(first(vec![indeterminate])).await;
    let client = client_of(fake.address).await;
    let result = acquire(&client, "k").await;
    assert_eq!(
        result.err(),
        Some(AcquireError::Indeterminate(Unknown::Server))
    );
    assert_eq!(fake.received().len(), 1);
}

#[tokio::test]
async fn what_proves_that_it_was_not_granted_is_asked_again_after_10_20_40_80_and_100_ms() {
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
    let fake = FakeServer::single(first(replies)).await;
    let client = client_of(fake.address).await;
    drop(acquire(&client, "k").await.expect("acquired in the end"));
    let received = fake.received_of(A);
    assert_eq!(received.len(), 7);
    for (pair, pause) in received.windows(2).zip([10, 20, 40, 80, 100, 100]) {
        let paused = pair[1].at - pair[0].at;
        assert!(
            paused >= millis(pause) && paused < millis(pause + 80),
            "{paused:?}"
        );
    }
    // The first time all of the wait, then what is left, rounded down.
    let waits: Vec<u8> = received.iter().map(|received| received.wait_s).collect();
    assert_eq!(waits, [10, 9, 9, 9, 9, 9, 9]);
}

#[tokio::test]
async fn a_wait_that_runs_out_between_tries_ends_as_not_acquired() {
    let fake = FakeServer::single(|received| {
        Action::reply(Reply::Error {
            request_id: received.id,
            code: ErrorCode::NoLeader,
        })
    })
    .await;
    let client = client_of(fake.address).await;
    let started = Instant::now();
    let result = client.acquire("k", secs(1), secs(30), secs(0)).await;
    assert_eq!(not_acquired(result), NotAcquired::NoLeader);
    assert!(started.elapsed() > millis(800) && started.elapsed() < millis(1_200));
    let waits: Vec<u8> = fake
        .received()
        .iter()
        .map(|received| received.wait_s)
        .collect();
    assert_eq!(waits[0], 1);
    assert!(
        waits.len() > 5 && waits[1..].iter().all(|&wait_s| wait_s == 0),
        "{waits:?}"
    );
}

#[tokio::test]
async fn every_other_error_of_the_server_is_a_mistake_and_final() {
    for code in [ErrorCode::BadKey, ErrorCode::BadLease] {
        let fake = FakeServer::single(move |received| {
            Action::reply(Reply::Error {
                request_id: received.id,
                code,
            })
        })
        .await;
        let client = client_of(fake.address).await;
        let result = acquire(&client, "k").await;
        assert_eq!(
            result.err(),
            Some(AcquireError::Mistake(Mistake::Rejected(code)))
        );
        assert_eq!(fake.received().len(), 1);
    }
}

#[tokio::test]
async fn a_request_that_was_sent_and_lost_is_unknown_and_never_sent_again() {
    let fake = FakeServer::single(|_| Action::Close).await;
    let client = client_of(fake.address).await;
    all_up(&client, 2).await;
    let result = acquire(&client, "k").await;
    assert!(matches!(
        result,
        Err(AcquireError::Indeterminate(Unknown::ConnectionLost(_)))
    ));
    all_up(&client, 2).await;
    assert_eq!(fake.received_of(A).len(), 1);
}

#[tokio::test]
async fn without_a_connection_the_wait_is_waited_and_nothing_was_acquired() {
    let nobody = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = nobody.local_addr().expect("bound");
    drop(nobody);
    let client = ticketing_client::Client::single(address.to_string());
    let client = client.connect().expect("a valid configuration");
    let started = Instant::now();
    let why = not_acquired(client.acquire("k", secs(1), secs(30), secs(1)).await);
    assert!(matches!(why, NotAcquired::NotConnected { .. }), "{why}");
    assert!(why.to_string().contains(&address.to_string()), "{why}");
    assert!(started.elapsed() >= secs(1) && started.elapsed() < millis(1_500));
}

#[tokio::test]
async fn an_acquire_that_waits_for_a_connection_goes_out_as_soon_as_there_is_one() {
    let fake = FakeServer::single(grant_all()).await;
    let client = client_of(fake.address).await;
    all_up(&client, 2).await;
    fake.close(0);
    fake.close(1);
    eventually("both are lost", || client.stats().disconnected == 2).await;
    let ticket = client.acquire("k", secs(3), secs(30), secs(1)).await;
    drop(ticket.expect("acquired after the reconnect"));
    let received = fake.received_of(A);
    assert_eq!(received.len(), 1);
    // It was held up for longer than a moment, so its wait is rounded down.
    assert_eq!(received[0].wait_s, 2);
}

#[tokio::test]
async fn the_leader_is_asked_first_once_it_is_known_and_the_others_in_turn_before() {
    // Slot 2 leads; slots 0 and 1 say so.
    let (fakes, client) = cluster_of(|slot, received| match (slot, received.kind) {
        (2, _) => grant_all()(received),
        _ => Action::reply(Reply::Moved {
            request_id: received.id,
            slot: 2,
        }),
    })
    .await;
    for _ in 0..6 {
        acquire(&client, "k")
            .await
            .expect("acquired")
            .release()
            .await
            .expect("released");
    }
    let followers = fakes[0].received().len() + fakes[1].received().len();
    assert!(followers <= 1, "{followers} requests went to followers");
    assert!(fakes[2].received_of(A).len() == 6 && client.links()[2].is_leader);
}

#[tokio::test]
async fn a_pushed_leader_is_remembered_and_an_unknown_one_forgotten() {
    let (fakes, client) = cluster_of(|_, received| grant_all()(received)).await;
    for slot in [1, 0, 2] {
        fakes[0].send_reply(0, Reply::Leader { slot });
        eventually("it is remembered", || {
            client.links()[usize::from(slot)].is_leader
        })
        .await;
        let before: Vec<_> = fakes.iter().map(|fake| fake.received_of(A).len()).collect();
        for _ in 0..4 {
            std::mem::forget(acquire(&client, "k").await.expect("acquired"));
        }
        let leader = usize::from(slot);
        assert_eq!(fakes[leader].received_of(A).len(), before[leader] + 4);
    }
    fakes[0].send_reply(0, Reply::Leader { slot: 255 });
    eventually("it is forgotten", || {
        client.links().iter().all(|link| !link.is_leader)
    })
    .await;
    let before: Vec<_> = fakes.iter().map(|fake| fake.received_of(A).len()).collect();
    for _ in 0..6 {
        std::mem::forget(acquire(&client, "k").await.expect("acquired"));
    }
    for (fake, before) in fakes.iter().zip(before) {
        assert_eq!(fake.received_of(A).len(), before + 2, "each had its turns");
    }
}

#[tokio::test]
async fn the_lease_is_counted_from_just_before_the_request_was_sent() {
    let fake = FakeServer::single(|_| Action::Ignore).await;
    let client = client_of(fake.address).await;
    let before = Instant::now();
    let call = {
        let client = client.clone();
        tokio::spawn(async move { client.acquire("k", secs(10), secs(5), secs(1)).await })
    };
    let received = fake.wait_received(A, 1).await;
    tokio::time::sleep(millis(700)).await;
    fake.send_reply(
        received[0].connection,
        Reply::Acquired {
            request_id: received[0].id,
            token: 7,
        },
    );
    let ticket = call.await.expect("no panic").expect("acquired");
    assert!(
        ticket.valid_until() >= before + secs(5),
        "not counted from before the call"
    );
    assert!(
        ticket.valid_until() <= received[0].at + secs(5),
        "not counted from the answer"
    );
    assert!(ticket.time_left() <= millis(4_300));
    std::mem::forget(ticket);
}

#[tokio::test]
async fn a_grant_with_too_little_lease_left_is_given_back_and_reported() {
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
        tokio::spawn(async move { client.acquire("k", secs(10), secs(2), millis(1_500)).await })
    };
    let received = fake.wait_received(A, 1).await;
    tokio::time::sleep(millis(600)).await;
    fake.send_reply(
        received[0].connection,
        Reply::Acquired {
            request_id: received[0].id,
            token: 77,
        },
    );
    let why = not_acquired(call.await.expect("no panic"));
    let NotAcquired::LeaseTooShort { left, needed } = why else {
        panic!("{why}");
    };
    assert!(left < needed && needed == millis(1_500));
    let released = fake.wait_received(R, 1).await;
    assert_eq!((released[0].token, &*released[0].keys[0]), (77, "k"));
}

#[tokio::test]
async fn a_try_without_wait_is_given_five_seconds_and_then_unknown() {
    let fake = FakeServer::single(|_| Action::Ignore).await;
    let client = client_of(fake.address).await;
    let started = Instant::now();
    assert_indeterminate(client.acquire("k", secs(0), secs(30), secs(1)).await);
    let took = started.elapsed();
    assert!(took >= secs(5) && took < millis(5_500), "{took:?}");
    assert_eq!(fake.received_of(A)[0].wait_s, 0);
}

#[tokio::test]
async fn times_are_rounded_up_and_refused_out_of_bounds() {
    let fake = FakeServer::single(grant_all()).await;
    let client = client_of(fake.address).await;
    let attempt = async |wait, lease, work| client.acquire("k", wait, lease, work).await.map(drop);
    for (wait, lease) in [
        (millis(1), millis(1)),
        (secs(255), secs(250)),
        (secs(0), secs(1)),
    ] {
        assert_eq!(attempt(wait, lease, secs(0)).await, Ok(()));
    }
    let sent: Vec<_> = fake
        .received_of(A)
        .iter()
        .map(|received| (received.wait_s, received.lease_s))
        .collect();
    assert_eq!(sent, [(1, 1), (255, 250), (0, 1)]);
    let bad = [
        (millis(255_001), secs(1), secs(0)),
        (secs(1), secs(0), secs(0)),
        (secs(1), millis(250_001), secs(0)),
        (secs(1), secs(5), millis(5_001)),
    ];
    for (wait, lease, work) in bad {
        let refused = attempt(wait, lease, work).await;
        assert!(
            matches!(refused, Err(AcquireError::Mistake(_))),
            "{refused:?}"
        );
    }
    assert!(matches!(
        client.acquire("no key", secs(1), secs(1), secs(0)).await,
        Err(AcquireError::Mistake(Mistake::Key(_)))
    ));
    assert_eq!(fake.received_of(A).len(), 3, "nothing of it was sent");
}

#[tokio::test]
async fn no_more_acquires_than_configured_are_sent_and_the_next_waits_its_turn() {
    let fake = FakeServer::single(|_| Action::Ignore).await;
    let client = ticketing_client::Client::single(fake.address.to_string()).max_pending(2);
    let client = client.connect().expect("a valid configuration");
    let call = |key: &'static str, wait| {
        let client = client.clone();
        tokio::spawn(async move { client.acquire(key, wait, secs(30), secs(1)).await })
    };
    let (_a, _b) = (call("a", secs(10)), call("b", secs(10)));
    let received = fake.wait_received(A, 2).await;
    let why = not_acquired(call("full", secs(1)).await.expect("no panic"));
    assert_eq!(why, NotAcquired::ClientFull);
    let c = call("c", secs(10));
    fake.send_reply(
        received[0].connection,
        Reply::Busy {
            request_id: received[0].id,
        },
    );
    let received = fake.wait_received(A, 3).await;
    assert_eq!(received[2].keys[0], "c");
    c.abort();
}
