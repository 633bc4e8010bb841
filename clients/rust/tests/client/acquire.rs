//! Routing, retries and lease accounting of acquires, against fake servers.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use ticketing_client::{
    AcquireError, AcquireOptions, ErrorCode, InvalidArgument, NotAcquired, Unknown,
};
use ticketing_harness::fake::{Action, FakeServer, Received, grant_all};
use ticketing_harness::{eventually, millis, secs, time_limit};
use ticketing_protocol::{Reply, RequestKind};

use crate::support::{
    acquire, assert_indeterminate, connect, fake_cluster, not_acquired, use_load_independent_clock,
    wait_connected,
};

const ACQUIRE: RequestKind = RequestKind::Acquire;
const RELEASE: RequestKind = RequestKind::Release;

/// A server reply and the error that the caller should see.
type Case = (fn(u64) -> Reply, NotAcquired);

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
async fn matches_out_of_order_replies_by_id() {
    let fake = FakeServer::single(|_| Action::Ignore).await;
    let client = connect(fake.address).await;
    let calls: Vec<_> = (0..20)
        .map(|number| {
            let client = client.clone();
            tokio::spawn(async move { acquire(&client, &format!("k{number}")).await })
        })
        .collect();
    let mut received = fake.wait_received(ACQUIRE, 20).await;
    received.sort_by_key(|received| std::cmp::Reverse(received.id));
    for received in &received {
        let token: u64 = received.keys[0][1..].parse().expect("number");
        let request_id = received.id;
        fake.send_reply(
            received.connection,
            Reply::Acquired {
                request_id,
                token: token + 100,
            },
        );
    }
    for (number, call) in calls.into_iter().enumerate() {
        let ticket = call.await.expect("join task").expect("acquired");
        assert_eq!(
            (ticket.key(), ticket.token()),
            (&*format!("k{number}"), number as u64 + 100)
        );
        std::mem::forget(ticket);
    }
}

#[tokio::test]
async fn busy_and_timeout_are_not_retried() {
    let cases: [Case; 2] = [
        (|request_id| Reply::Busy { request_id }, NotAcquired::Busy),
        (
            |request_id| Reply::TimedOut { request_id },
            NotAcquired::TimedOut,
        ),
    ];
    for (reply, expected) in cases {
        let fake = FakeServer::single(reply_first(vec![reply])).await;
        let client = connect(fake.address).await;
        let started = Instant::now();
        assert_eq!(not_acquired(acquire(&client, "k").await), expected);
        assert!(started.elapsed() < time_limit(secs(1)));
        assert_eq!(fake.received().len(), 1, "the request must not be retried");
    }
}

#[tokio::test]
async fn indeterminate_reply_is_not_retried() {
    let indeterminate = |request_id| Reply::Indeterminate { request_id };
    let fake = FakeServer::single(reply_first(vec![indeterminate])).await;
    let client = connect(fake.address).await;
    let result = acquire(&client, "k").await;
    assert_eq!(
        result.err(),
        Some(AcquireError::Indeterminate(Unknown::Server))
    );
    assert_eq!(fake.received().len(), 1);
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
async fn invalid_argument_replies_are_not_retried() {
    for code in [ErrorCode::BadKey, ErrorCode::BadLease] {
        let fake = FakeServer::single(move |received| {
            Action::reply(Reply::Error {
                request_id: received.id,
                code,
            })
        })
        .await;
        let client = connect(fake.address).await;
        let result = acquire(&client, "k").await;
        assert_eq!(
            result.err(),
            Some(AcquireError::InvalidArgument(InvalidArgument::Rejected(
                code
            )))
        );
        assert_eq!(fake.received().len(), 1);
    }
}

#[tokio::test]
async fn lost_request_is_indeterminate_and_not_resent() {
    let fake = FakeServer::single(|_| Action::Close).await;
    let client = connect(fake.address).await;
    wait_connected(&client, 2).await;
    let result = acquire(&client, "k").await;
    assert!(matches!(
        result,
        Err(AcquireError::Indeterminate(Unknown::ConnectionLost(_)))
    ));
    wait_connected(&client, 2).await;
    assert_eq!(fake.received_of(ACQUIRE).len(), 1);
}

#[tokio::test]
async fn waits_for_a_connection_then_fails_as_not_acquired() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("bind");
    let address = listener.local_addr().expect("local address");
    drop(listener);
    let client = ticketing_client::Client::single(address.to_string());
    let client = client.connect().expect("valid config");
    let started = Instant::now();
    let error = not_acquired(
        client
            .acquire("k", AcquireOptions::lease(secs(30)).wait(secs(1)))
            .await,
    );
    assert!(matches!(error, NotAcquired::NotConnected { .. }), "{error}");
    assert!(error.to_string().contains(&address.to_string()), "{error}");
    assert!(started.elapsed() >= secs(1) && started.elapsed() < time_limit(millis(1_500)));
}

#[tokio::test]
async fn queued_acquire_is_sent_on_reconnect() {
    use_load_independent_clock();
    let fake = FakeServer::single(grant_all()).await;
    let client = connect(fake.address).await;
    wait_connected(&client, 2).await;
    fake.close(0);
    fake.close(1);
    eventually("both connections are lost", || {
        client.stats().disconnected == 2
    })
    .await;
    let ticket = client
        .acquire("k", AcquireOptions::lease(secs(30)).wait(secs(3)))
        .await;
    drop(ticket.expect("acquired after the reconnect"));
    let received = fake.received_of(ACQUIRE);
    assert_eq!(received.len(), 1);
    // Reconnecting used part of the 3 s wait, so the client sends the time left.
    assert!((2_000..2_990).contains(&received[0].wait_ms));
}

#[tokio::test]
async fn follows_redirect_and_remembers_the_leader() {
    // Slot 2 is the leader; slots 0 and 1 redirect to it.
    let (fakes, client) = fake_cluster(|slot, received| match (slot, received.kind) {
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
    assert!(fakes[2].received_of(ACQUIRE).len() == 6 && client.links()[2].is_leader);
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
async fn lease_is_counted_from_send_time() {
    let fake = FakeServer::single(|_| Action::Ignore).await;
    let client = connect(fake.address).await;
    let before = Instant::now();
    let call = {
        let client = client.clone();
        tokio::spawn(async move {
            client
                .acquire("k", AcquireOptions::lease(secs(5)).wait(secs(10)))
                .await
        })
    };
    let received = fake.wait_received(ACQUIRE, 1).await;
    tokio::time::sleep(millis(700)).await;
    fake.send_reply(
        received[0].connection,
        Reply::Acquired {
            request_id: received[0].id,
            token: 7,
        },
    );
    let ticket = call.await.expect("join task").expect("acquired");
    assert!(
        ticket.valid_until() >= before + secs(5),
        "the lease must not be counted from before the call"
    );
    assert!(
        ticket.valid_until() <= received[0].at + secs(5),
        "the lease must be counted from the request, not the reply"
    );
    assert!(ticket.time_left() <= millis(4_300));
    std::mem::forget(ticket);
}

#[tokio::test]
async fn releases_grant_with_too_little_lease_left() {
    let fake = FakeServer::single(|received| match received.kind {
        ACQUIRE => Action::Ignore,
        _ => Action::reply(Reply::Released {
            request_id: received.id,
        }),
    })
    .await;
    let client = connect(fake.address).await;
    let call = {
        let client = client.clone();
        tokio::spawn(async move {
            client
                .acquire(
                    "k",
                    AcquireOptions::lease(secs(2))
                        .wait(secs(10))
                        .min_work(millis(1_500)),
                )
                .await
        })
    };
    let received = fake.wait_received(ACQUIRE, 1).await;
    tokio::time::sleep(millis(600)).await;
    fake.send_reply(
        received[0].connection,
        Reply::Acquired {
            request_id: received[0].id,
            token: 77,
        },
    );
    let error = not_acquired(call.await.expect("join task"));
    let NotAcquired::LeaseTooShort { left, needed } = error else {
        panic!("{error}");
    };
    assert!(left < needed && needed == millis(1_500));
    let released = fake.wait_received(RELEASE, 1).await;
    assert_eq!((released[0].token, &*released[0].keys[0]), (77, "k"));
}

#[tokio::test]
async fn zero_wait_is_indeterminate_after_five_seconds() {
    let fake = FakeServer::single(|_| Action::Ignore).await;
    let client = connect(fake.address).await;
    let started = Instant::now();
    assert_indeterminate(client.acquire("k", AcquireOptions::lease(secs(30))).await);
    let elapsed = started.elapsed();
    assert!(
        elapsed >= secs(5) && elapsed < time_limit(millis(5_500)),
        "{elapsed:?}"
    );
    assert_eq!(fake.received_of(ACQUIRE)[0].wait_ms, 0);
}

#[tokio::test]
async fn rounds_durations_up_and_rejects_invalid_arguments() {
    use_load_independent_clock();
    let fake = FakeServer::single(grant_all()).await;
    let client = connect(fake.address).await;
    let attempt = async |wait, lease, work| {
        client
            .acquire("k", AcquireOptions::lease(lease).wait(wait).min_work(work))
            .await
            .map(drop)
    };
    for (wait, lease) in [
        (millis(1), millis(1)),
        (secs(255), secs(250)),
        (secs(0), secs(1)),
    ] {
        assert_eq!(attempt(wait, lease, secs(0)).await, Ok(()));
    }
    let sent: Vec<_> = fake
        .received_of(ACQUIRE)
        .iter()
        .map(|received| (received.wait_ms.div_ceil(1_000), received.lease_s))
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
            matches!(refused, Err(AcquireError::InvalidArgument(_))),
            "{refused:?}"
        );
    }
    assert!(matches!(
        client
            .acquire("no key", AcquireOptions::lease(secs(1)).wait(secs(1)))
            .await,
        Err(AcquireError::InvalidArgument(InvalidArgument::Key(_)))
    ));
    assert_eq!(
        fake.received_of(ACQUIRE).len(),
        3,
        "invalid requests must not be sent"
    );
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
