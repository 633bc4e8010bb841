//! A server that stops reading: what fits the sockets is unknown, the rest was never sent; deadlines
//! hold, bounds hold, and the client is usable after it.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::time::Instant;

use ticketing_client::{AcquireError, Client, LinkError, NotAcquired, TicketSet, Unknown, limits};
use ticketing_harness::fake::{Action, FakeServer, Handshake, Received, grant_all};
use ticketing_harness::{FaultProxy, NetworkFault, eventually, millis, secs};
use ticketing_protocol::{Reply, RequestKind};
use tokio::task::JoinSet;

use crate::support::{all_up, client_of_cluster, not_acquired, stats_until};

/// More than the sockets of a connection take.
const PENDING: usize = 8_192;
const S: RequestKind = RequestKind::AcquireSet;

/// 16 keys of 120 bytes: some thousand such requests are more than the kernel takes for a socket.
fn keys(turn: usize) -> Vec<String> {
    (0..16)
        .map(|key| format!("{turn:05}-{key:0>114}"))
        .collect()
}

/// Says nothing to those, and is generous otherwise: an answer would meet a client that has gone.
fn silent() -> impl Fn(&Received) -> Action + Send + Sync + 'static {
    let then = grant_all();
    move |received| match received.kind {
        S => Action::Ignore,
        _ => then(received),
    }
}

type Outcome = Result<TicketSet, AcquireError>;

/// Asks for those sets at once; what each ended with, and when the last did.
async fn ask(client: &Client, turns: Range<usize>, wait_s: u64) -> HashMap<usize, Outcome> {
    let mut calls = JoinSet::new();
    for turn in turns {
        let client = client.clone();
        calls.spawn(async move {
            let lease = secs(wait_s + 30);
            let keys = keys(turn);
            let result = client.acquire_set(&keys, secs(wait_s), lease, secs(1));
            (turn, result.await)
        });
    }
    let mut outcomes = HashMap::new();
    while let Some(done) = calls.join_next().await {
        let (turn, outcome) = done.expect("no panic");
        outcomes.insert(turn, outcome);
    }
    outcomes
}

/// The requests that have come, each of them once.
fn arrived(fake: &FakeServer) -> HashSet<usize> {
    let received = fake.received_of(S);
    let turn = |received: &Received| received.keys[0][..5].parse().expect("a number");
    let turns: HashSet<usize> = received.iter().map(turn).collect();
    assert_eq!(turns.len(), received.len(), "one was sent twice");
    turns
}

/// Waits until the proxy has passed on all that the kernel had taken before the connections ended.
async fn settled(fake: &FakeServer) -> HashSet<usize> {
    let mut before = 0;
    loop {
        tokio::time::sleep(millis(300)).await;
        let now = fake.received_of(S).len();
        if now == before {
            return arrived(fake);
        }
        before = now;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deadlines_and_bounds_hold_while_nothing_is_read() {
    let fake = FakeServer::single(silent()).await;
    let proxy = FaultProxy::to(fake.address).await;
    let client = Client::single(proxy.address.to_string()).max_pending(PENDING);
    let client = client.connect().expect("a valid configuration");
    all_up(&client, 2).await;
    proxy.set(NetworkFault::Stall);
    let started = Instant::now();
    let asked = {
        let client = client.clone();
        tokio::spawn(async move { ask(&client, 0..PENDING, 2).await })
    };
    stats_until(&client, "as many as there may be", |stats| {
        stats.in_flight == PENDING
    })
    .await;
    // Beyond the bound they wait for room, and are refused.
    for (_, outcome) in ask(&client, PENDING..PENDING + 500, 1).await {
        assert_eq!(not_acquired(outcome), NotAcquired::ClientFull);
        assert_eq!(client.stats().in_flight, PENDING);
    }
    let outcomes = asked.await.expect("no panic");
    let took = started.elapsed();
    assert!(took >= secs(2) && took < millis(2_900), "{took:?}");
    let (mut unknown, mut unsent) = (HashSet::new(), HashSet::new());
    for (turn, outcome) in outcomes {
        match outcome {
            Err(AcquireError::Indeterminate(Unknown::NoAnswer)) => {
                unknown.insert(turn);
            }
            Err(AcquireError::NotAcquired(NotAcquired::NotConnected { last })) => {
                assert!(matches!(last, LinkError::Stalled { .. }), "{last}");
                unsent.insert(turn);
            }
            other => panic!("{other:?}"),
        }
    }
    assert!(unknown.len() > 100 && unsent.len() > 100);
    // The connection ends for it, and what nobody wants any more is forgotten with it.
    let stats = stats_until(&client, "its end", |stats| stats.disconnected == 1).await;
    assert!(
        started.elapsed() >= millis(2_900),
        "{:?}",
        started.elapsed()
    );
    assert_eq!((stats.in_flight, stats.releases_pending), (0, 0));
    proxy.set(NetworkFault::None);
    // What the kernel had taken arrives after all; what was called unsent never does.
    let came = settled(&fake).await;
    assert!(came.len() > 100 && came.is_disjoint(&unsent));
    assert!(came.is_subset(&unknown));
    // What was put together for a write and not taken is called unknown too.
    let more = unknown.len() - came.len();
    assert!(more <= limits::WRITE_CHUNK / 1_900 + 2, "{more}");
    all_up(&client, 2).await;
    let next = client.acquire("k", secs(5), secs(30), secs(1)).await;
    next.expect("acquired").release().await.expect("released");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_the_socket_did_not_take_goes_to_another_server_after_three_seconds() {
    let mut fakes = vec![FakeServer::start(Handshake::slot(0), silent()).await];
    for slot in 1..3 {
        fakes.push(FakeServer::start(Handshake::slot(slot), grant_all()).await);
    }
    let proxy = FaultProxy::to(fakes[0].address).await;
    let client = client_of_cluster(vec![proxy.address, fakes[1].address, fakes[2].address]);
    all_up(&client, 3).await;
    fakes[0].send_reply(0, Reply::Leader { slot: 0 });
    eventually("it leads", || client.links()[0].is_leader).await;
    proxy.set(NetworkFault::Stall);
    let started = Instant::now();
    let outcomes = ask(&client, 0..4_000, 10).await;
    let took = started.elapsed();
    assert!(took >= millis(2_900) && took < secs(6), "{took:?}");
    let (mut unknown, mut granted) = (HashSet::new(), HashSet::new());
    for (turn, outcome) in &outcomes {
        match outcome {
            Ok(_) => granted.insert(*turn),
            Err(AcquireError::Indeterminate(Unknown::ConnectionLost(LinkError::Stalled {
                ..
            }))) => unknown.insert(*turn),
            other => panic!("{other:?}"),
        };
    }
    assert!(unknown.len() > 100 && granted.len() > 100);
    proxy.set(NetworkFault::None);
    let came = settled(&fakes[0]).await;
    // Exactly what the socket had taken is unknown: whole frames, and at most the beginning of one.
    assert!(came.is_disjoint(&granted) && came.is_subset(&unknown));
    assert!(
        unknown.len() - came.len() <= 1,
        "{} of {}",
        came.len(),
        unknown.len()
    );
    let elsewhere: HashSet<_> = &arrived(&fakes[1]) | &arrived(&fakes[2]);
    assert_eq!(elsewhere, granted, "asked there, and only these");
}
