//! Reconnect backoff, handshake failures and protocol violations.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use ticketing_client::{AcquireError, AcquireOptions, Client, Fault, InvalidArgument, LinkError};
use ticketing_harness::fake::{Action, FakeServer, Handshake, grant_all};
use ticketing_harness::{eventually, millis, secs, time_limit};
use ticketing_protocol::{Reply, RequestKind};

use crate::support::{
    acquire, assert_indeterminate, connect, use_load_independent_clock, wait_connected, wait_stats,
};

const ACQUIRE: RequestKind = RequestKind::Acquire;

fn connect_without_waiting(address: SocketAddr) -> Client {
    let client = Client::single(address.to_string())
        .own_thread(false)
        .connect();
    client.expect("valid config")
}

/// Waits until every connection has failed and returns the first connection's error.
async fn problem(client: &Client) -> LinkError {
    let settled = |client: &Client| {
        client.links().iter().all(|link| {
            link.problem
                .as_ref()
                .is_some_and(|problem| !matches!(problem, LinkError::Connecting { .. }))
        })
    };
    eventually("every connection has failed", || settled(client)).await;
    client.links()[0].problem.clone().expect("connection error")
}

#[tokio::test]
#[ignore = "slow: make slow-tests"]
async fn reconnect_backoff_doubles_with_jitter() {
    let mut handshake = Handshake::single();
    handshake.closes = true;
    let fake = FakeServer::start(handshake, grant_all()).await;
    let client = connect_without_waiting(fake.address);
    eventually("both connections have made six attempts", || {
        fake.accepted().len() >= 12
    })
    .await;
    // Both connections start together and use the same backoff, so their retries arrive in pairs.
    let accepted = fake.accepted();
    let mut earliest = Duration::ZERO;
    let mut latest = millis(60);
    for (number, pause) in [100_u64, 200, 400, 800, 1_600].into_iter().enumerate() {
        earliest += millis(pause / 2);
        latest += millis(pause + 40);
        for attempt in &accepted[2 * number + 2..2 * number + 4] {
            let at = *attempt - accepted[0];
            assert!(
                at >= earliest && at <= time_limit(latest),
                "attempt {number}: {at:?}"
            );
        }
    }
    assert!(matches!(
        problem(&client).await,
        LinkError::ClosedByServer { .. }
    ));
    fake.set_handshake(Handshake::single());
    client
        .ready(secs(10))
        .await
        .expect("the client should reconnect");
    drop(acquire(&client, "k").await.expect("acquired"));
}

#[tokio::test]
async fn opens_two_connections_unless_limited_to_one() {
    for count in [1, 2] {
        let fake = FakeServer::single(grant_all()).await;
        let builder = Client::single(fake.address.to_string());
        let builder = match count {
            1 => builder.one_connection(),
            _ => builder,
        };
        let client = builder.connect().expect("valid config");
        wait_connected(&client, count).await;
        drop(acquire(&client, "k").await.expect("acquired"));
        assert_eq!(
            (client.links().len(), fake.accepted().len()),
            (count, count)
        );
    }
}

#[tokio::test]
async fn reconnects_are_jittered_after_a_shared_disconnect() {
    use_load_independent_clock();
    let fake = FakeServer::single(grant_all()).await;
    let mut clients = Vec::new();
    for _ in 0..20 {
        clients.push(connect(fake.address).await);
    }
    eventually("all clients are connected", || fake.open() == 40).await;
    let lost = Instant::now();
    (0..40).for_each(|connection| fake.close(connection));
    eventually("all clients have reconnected", || {
        fake.accepted().len() >= 80
    })
    .await;
    assert_spread(lost, &fake.accepted()[40..80]);
}

#[tokio::test]
async fn retries_are_jittered_after_a_shared_failure() {
    use_load_independent_clock();
    let mut handshake = Handshake::single();
    handshake.closes = true;
    let fake = FakeServer::start(handshake, grant_all()).await;
    let started = Instant::now();
    let _clients: Vec<_> = (0..20)
        .map(|_| connect_without_waiting(fake.address))
        .collect();
    eventually("all clients have retried", || fake.accepted().len() >= 80).await;
    assert_spread(started, &fake.accepted()[40..80]);
}

/// Asserts that 40 reconnects all waited for the backoff and did not form a thundering herd.
fn assert_spread(lost: Instant, accepted: &[Instant]) {
    let mut pauses: Vec<_> = accepted.iter().map(|at| *at - lost).collect();
    pauses.sort();
    assert!(
        pauses[0] >= millis(45),
        "reconnected after only {:?}",
        pauses[0]
    );
    let in_one_window = |pause: &Duration| {
        pauses
            .iter()
            .filter(|other| **other >= *pause && **other < *pause + millis(5))
            .count()
    };
    let peak = pauses.iter().map(in_one_window).max().expect("not empty");

    assert!(
        peak < 20,
        "reconnects should be spread out by jitter, but {peak} of 40 fell within 5 ms"
    );
}

#[tokio::test]
async fn rejected_token_fails_fast_and_retries_slowly() {
    let mut handshake = Handshake::single();
    handshake.token = b"the-servers-own-token".to_vec();
    let fake = FakeServer::start(handshake, grant_all()).await;
    let client = Client::single(fake.address.to_string()).token("another-token-of-20b");
    let client = client.connect().expect("valid config");
    assert!(matches!(problem(&client).await, LinkError::Refused { .. }));
    let started = Instant::now();
    let result = acquire(&client, "k").await;
    let Err(AcquireError::InvalidArgument(InvalidArgument::Refused(error))) = result else {
        panic!("{result:?}");
    };
    assert!(error.to_string().contains("client token"), "{error}");
    assert!(!format!("{error:?}{error}{client:?}").contains("another-token"));
    assert!(client.ready(secs(9)).await.is_err());
    assert!(
        started.elapsed() < time_limit(secs(1)),
        "calls did not fail fast"
    );
    tokio::time::sleep(millis(500)).await;
    let accepted = fake.accepted();
    let early = accepted
        .iter()
        .filter(|&&at| at < accepted[0] + millis(450));
    assert!(early.count() <= 2, "expected one attempt per connection");
}

#[tokio::test]
async fn unexpected_hello_is_reported_in_detail() {
    let hello = |at: usize, byte: u8| {
        let mut hello = ticketing_protocol::handshake::ServerHello::single([1; 16]).encode();
        hello[at] = byte;
        hello.to_vec()
    };
    for (at, byte, message) in [
        (0, b'X', "does not speak"),
        (9, 4, "wire version 4"),
        (10, 1, "slot 255"),
        (10, 9, "unknown mode"),
        (11, 3, "slot 3"),
    ] {
        let mut handshake = Handshake::single();
        handshake.hello = Some(hello(at, byte));
        let fake = FakeServer::start(handshake, grant_all()).await;
        let error = problem(&connect_without_waiting(fake.address)).await;
        assert!(
            error.is_refusal() && error.to_string().contains(message),
            "{error}"
        );
    }
    // Connect to a cluster node as if it were a single server.
    let fake = FakeServer::start(Handshake::slot(0), grant_all()).await;
    let error = problem(&connect_without_waiting(fake.address)).await;
    assert!(matches!(error, LinkError::OtherServer { .. }), "{error}");
}

#[tokio::test]
async fn invalid_handshake_verdict_is_a_protocol_error() {
    let mut handshake = Handshake::single();
    handshake.verdict = Some(7);
    let fake = FakeServer::start(handshake, grant_all()).await;
    let error = problem(&connect_without_waiting(fake.address)).await;
    assert!(
        matches!(
            error,
            LinkError::Protocol {
                fault: Fault::Verdict(7),
                ..
            }
        ),
        "{error}"
    );
}

#[tokio::test]
async fn handshake_times_out_after_ten_seconds() {
    let mut handshake = Handshake::single();
    handshake.is_silent = true;
    let started = tokio::time::Instant::now();
    let fake = FakeServer::start(handshake, grant_all()).await;
    let client = connect_without_waiting(fake.address);
    eventually("the client has connected", || fake.accepted().len() == 2).await;
    tokio::time::pause();
    tokio::time::sleep_until(started + millis(9_900)).await;
    let is_connecting = |it: &ticketing_client::LinkStatus| {
        matches!(it.problem, Some(LinkError::Connecting { .. }))
    };
    assert!(client.links().iter().all(is_connecting));
    let error = problem(&client).await;
    assert!(
        matches!(error, LinkError::HandshakeTimeout { .. }),
        "{error}"
    );
    assert!(started.elapsed() < time_limit(secs(11)));
}

#[tokio::test]
async fn duplicate_reply_closes_the_connection() {
    let fake = FakeServer::single(|received| match received.kind {
        ACQUIRE => Action::Reply(vec![
            Reply::Acquired {
                request_id: received.id,
                token: 8
            };
            2
        ]),
        _ => grant_all()(received),
    })
    .await;
    let client = connect(fake.address).await;
    let ticket = acquire(&client, "k").await;
    wait_stats(&client, "a protocol error is counted", |stats| {
        stats.protocol_errors == 1
    })
    .await;
    // The protocol error does not invalidate the grant that arrived before it.
    ticket.expect("acquired").release().await.expect("released");
    assert_eq!(client.stats().granted, 1);
}

#[tokio::test]
async fn connect_fails_outside_a_runtime() {
    let refused = std::thread::spawn(|| Client::single("127.0.0.1:1").connect().map(drop))
        .join()
        .expect("join task");
    assert!(matches!(
        refused,
        Err(ticketing_client::ConfigError::NoRuntime)
    ));
}

#[test]
fn runtime_shutdown_wakes_pending_calls() {
    let client_runtime = tokio::runtime::Runtime::new().expect("start runtime");
    let other = tokio::runtime::Runtime::new().expect("start runtime");
    let fake = other.block_on(FakeServer::single(|_| Action::Ignore));
    let client = client_runtime.block_on(connect(fake.address));
    let call = {
        let client = client.clone();
        other.spawn(async move {
            client
                .acquire("k", AcquireOptions::lease(secs(250)).wait(secs(200)))
                .await
        })
    };
    other.block_on(fake.wait_received(ACQUIRE, 1));
    client_runtime.shutdown_background();
    let result = other.block_on(async { tokio::time::timeout(secs(10), call).await });
    assert_indeterminate(result.expect("the call should return").expect("join task"));
}
