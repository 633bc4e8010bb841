//! Tests the client against a server that stops reading. Requests already written to the socket
//! must fail as indeterminate, and the rest as never sent. Timeouts and limits must still apply.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::time::Instant;

use ticketing_client::{
    AcquireError, AcquireOptions, Client, LinkError, NotAcquired, TicketSet, Unknown, limits,
};
use ticketing_harness::fake::{Action, FakeServer, Handshake, Received, grant_all};
use ticketing_harness::{FaultProxy, NetworkFault, TIMEOUT, eventually, millis, secs, time_limit};
use ticketing_protocol::{Reply, RequestKind};
use tokio::task::JoinSet;

use crate::support::{connect_cluster, not_acquired, wait_connected, wait_stats};

/// More requests than fit in a connection's socket buffers.
const PENDING: usize = 8_192;
const ACQUIRE_SET: RequestKind = RequestKind::AcquireSet;

/// 16 keys of 120 bytes, so that a few thousand requests fill the socket buffers.
fn keys(number: usize) -> Vec<String> {
    (0..16)
        .map(|key| format!("{number:05}-{key:0>114}"))
        .collect()
}

/// A fake server that never replies to key set acquires. A reply sent after the client has closed
/// would cause a TCP reset, discarding requests that the server has not read yet.
fn silent() -> impl Fn(&Received) -> Action + Send + Sync + 'static {
    let fallback = grant_all();
    move |received| match received.kind {
        ACQUIRE_SET => Action::Ignore,
        _ => fallback(received),
    }
}

type Outcome = Result<TicketSet, AcquireError>;

/// Acquires the numbered key sets concurrently and returns each outcome.
async fn acquire_all(
    client: &Client,
    numbers: Range<usize>,
    wait_s: u64,
) -> HashMap<usize, Outcome> {
    let mut calls = JoinSet::new();
    for number in numbers {
        let client = client.clone();
        calls.spawn(async move {
            let lease = secs(wait_s + 30);
            let keys = keys(number);
            let result = client.acquire_set(&keys, AcquireOptions::lease(lease).wait(secs(wait_s)));
            (number, result.await)
        });
    }
    let mut outcomes = HashMap::new();
    while let Some(done) = calls.join_next().await {
        let (number, outcome) = done.expect("join task");
        outcomes.insert(number, outcome);
    }
    outcomes
}

/// Returns the sequence number of each key set request that the server received. Panics if a
/// request arrived twice.
fn arrived(fake: &FakeServer) -> HashSet<usize> {
    let received = fake.received_of(ACQUIRE_SET);
    let number = |received: &Received| received.keys[0][..5].parse().expect("number");
    let numbers: HashSet<usize> = received.iter().map(number).collect();
    assert_eq!(numbers.len(), received.len(), "a request was sent twice");
    numbers
}

/// Like `arrived`, after waiting for the socket buffers to drain. All `unknown` requests must
/// arrive, except those in the client's last, incomplete write.
async fn arrived_after_drain(fake: &FakeServer, unknown: usize) -> HashSet<usize> {
    eventually("the requests with an unknown outcome arrive", || {
        fake.received_of(ACQUIRE_SET).len() + limits::WRITE_CHUNK / 1_900 + 2 >= unknown
    })
    .await;
    let mut before = 0;
    loop {
        tokio::time::sleep(millis(300)).await;
        let now = fake.received_of(ACQUIRE_SET).len();
        if now == before {
            return arrived(fake);
        }
        before = now;
    }
}

#[tokio::test]
async fn deadlines_and_limits_hold_while_stalled() {
    let fake = FakeServer::single(silent()).await;
    let proxy = FaultProxy::to(fake.address).await;
    let client = Client::single(proxy.address.to_string()).max_pending(PENDING);
    let client = client.connect().expect("valid config");
    wait_connected(&client, 2).await;
    proxy.set(NetworkFault::Stall);
    let started = Instant::now();
    // A paused clock advances only when all tasks are idle. The acquires therefore share one
    // deadline, and it precedes the silence timeout even on a loaded machine.
    tokio::time::pause();
    let calls = {
        let client = client.clone();
        tokio::spawn(async move { acquire_all(&client, 0..PENDING, 2).await })
    };
    while client.stats().in_flight < PENDING {
        assert!(
            started.elapsed() < TIMEOUT,
            "the pending limit was never reached"
        );
        tokio::task::yield_now().await;
    }
    let started = tokio::time::Instant::now();
    // Further calls wait for capacity and then fail.
    for (_, outcome) in acquire_all(&client, PENDING..PENDING + 500, 1).await {
        assert_eq!(not_acquired(outcome), NotAcquired::ClientFull);
    }
    assert_eq!(client.stats().in_flight, PENDING);
    let outcomes = calls.await.expect("join task");
    let elapsed = started.elapsed();
    assert!(
        elapsed >= secs(2) && elapsed < time_limit(millis(2_900)),
        "{elapsed:?}"
    );
    let (mut unknown, mut unsent) = (HashSet::new(), HashSet::new());
    for (number, outcome) in outcomes {
        match outcome {
            Err(AcquireError::Indeterminate(Unknown::NoReply)) => {
                unknown.insert(number);
            }
            Err(AcquireError::NotAcquired(NotAcquired::NotConnected { last })) => {
                assert!(matches!(last, LinkError::Stalled { .. }), "{last}");
                unsent.insert(number);
            }
            other => panic!("{other:?}"),
        }
    }
    assert!(unknown.len() > 100 && unsent.len() > 100);
    tokio::time::sleep_until(started + millis(2_950)).await;
    assert_eq!(client.stats().disconnected, 0);
    // The client must close the stalled connection and stop tracking the requests on it.
    wait_stats(&client, "both stalled connections are closed", |stats| {
        stats.disconnected == 2
    })
    .await;
    tokio::time::resume();
    proxy.set(NetworkFault::None);
    wait_stats(&client, "all Cancels are answered", |stats| {
        stats.in_flight == 0
    })
    .await;
    // Requests in the socket buffer still arrive; those reported as unsent never do.
    let delivered = arrived_after_drain(&fake, unknown.len()).await;
    assert!(delivered.len() > 100 && delivered.is_disjoint(&unsent));
    assert!(delivered.is_subset(&unknown));
    wait_connected(&client, 2).await;
    let next = client
        .acquire("k", AcquireOptions::lease(secs(30)).wait(secs(5)))
        .await;
    next.expect("acquired").release().await.expect("released");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make slow-tests"]
async fn unsent_requests_fail_over_after_three_seconds() {
    let mut fakes = vec![FakeServer::start(Handshake::slot(0), silent()).await];
    for slot in 1..3 {
        fakes.push(FakeServer::start(Handshake::slot(slot), grant_all()).await);
    }
    let proxy = FaultProxy::to(fakes[0].address).await;
    let client = connect_cluster(vec![proxy.address, fakes[1].address, fakes[2].address]);
    wait_connected(&client, 3).await;
    fakes[0].send_reply(0, Reply::Leader { slot: 0 });
    eventually("the client records the leader", || {
        client.links()[0].is_leader
    })
    .await;
    proxy.set(NetworkFault::Stall);
    let started = Instant::now();
    let outcomes = acquire_all(&client, 0..4_000, 10).await;
    let elapsed = started.elapsed();
    assert!(
        elapsed >= millis(2_900) && elapsed < time_limit(secs(6)),
        "{elapsed:?}"
    );
    let (mut unknown, mut granted) = (HashSet::new(), HashSet::new());
    for (number, outcome) in &outcomes {
        match outcome {
            Ok(_) => granted.insert(*number),
            Err(AcquireError::Indeterminate(Unknown::ConnectionLost(LinkError::Silent {
                ..
            }))) => unknown.insert(*number),
            other => panic!("{other:?}"),
        };
    }
    assert!(unknown.len() > 100 && granted.len() > 100);
    // A Pong would make the closed socket reset, and discard the rest of its buffer.
    proxy.set(NetworkFault::DelayReplies(secs(600)));
    let delivered = arrived_after_drain(&fakes[0], unknown.len()).await;
    assert!(delivered.is_disjoint(&granted) && delivered.is_subset(&unknown));
    let elsewhere: HashSet<_> = &arrived(&fakes[1]) | &arrived(&fakes[2]);
    assert_eq!(
        elsewhere, granted,
        "the other nodes must receive exactly the granted requests"
    );
}
