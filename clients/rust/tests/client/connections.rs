//! Connections: retried for ever, inside the published back-off; dropped when the server breaks
//! the protocol, stalls or falls silent; refusals are told apart and surfaced.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use ticketing_client::{
    AcquireError, Client, ErrorCode, Fault, Fingerprint, LinkError, Mistake, Unknown,
};
use ticketing_harness::fake::{Action, FINGERPRINT, FakeServer, Handshake, encoded, grant_all};
use ticketing_harness::{eventually, millis, secs};
use ticketing_protocol::{Reply, RequestKind};

use crate::support::{acquire, all_up, assert_indeterminate, client_of, cluster_of, stats_until};

const A: RequestKind = RequestKind::Acquire;

fn unready(address: SocketAddr) -> Client {
    let client = Client::single(address.to_string()).connect();
    client.expect("a valid configuration")
}

/// What every connection of a client that got no further failed for.
async fn problem(client: &Client) -> LinkError {
    let settled = |client: &Client| {
        client.links().iter().all(|link| {
            link.problem
                .as_ref()
                .is_some_and(|problem| !matches!(problem, LinkError::Connecting { .. }))
        })
    };
    eventually("every connection has failed", || settled(client)).await;
    client.links()[0].problem.clone().expect("it failed")
}

#[tokio::test]
async fn reconnects_double_from_100_ms_with_jitter_in_the_upper_half() {
    let mut handshake = Handshake::single();
    handshake.closes = true;
    let fake = FakeServer::start(handshake, grant_all()).await;
    let client = unready(fake.address);
    eventually("two connections try six times", || {
        fake.accepted().len() >= 12
    })
    .await;
    // Two connections start together; the n-th attempts of both lie in one window.
    let accepted = fake.accepted();
    let mut earliest = Duration::ZERO;
    let mut latest = millis(60);
    for (turn, pause) in [100_u64, 200, 400, 800, 1_600].into_iter().enumerate() {
        earliest += millis(pause / 2);
        latest += millis(pause + 40);
        for attempt in &accepted[2 * turn + 2..2 * turn + 4] {
            let at = *attempt - accepted[0];
            assert!(at >= earliest && at <= latest, "attempt {turn}: {at:?}");
        }
    }
    assert!(matches!(
        problem(&client).await,
        LinkError::ClosedByServer { .. }
    ));
    fake.set_handshake(Handshake::single());
    client.ready(secs(10)).await.expect("it is never given up");
    drop(acquire(&client, "k").await.expect("acquired"));
}

#[tokio::test]
async fn a_single_server_gets_two_connections_or_the_one_that_was_asked_for() {
    for count in [1, 2] {
        let fake = FakeServer::single(grant_all()).await;
        let builder = Client::single(fake.address.to_string());
        let builder = match count {
            1 => builder.one_connection(),
            _ => builder,
        };
        let client = builder.connect().expect("a valid configuration");
        all_up(&client, count).await;
        drop(acquire(&client, "k").await.expect("acquired"));
        assert_eq!(
            (client.links().len(), fake.accepted().len()),
            (count, count)
        );
    }
}

#[tokio::test]
async fn after_a_common_loss_no_two_clients_come_back_together() {
    let fake = FakeServer::single(grant_all()).await;
    let mut clients = Vec::new();
    for _ in 0..20 {
        clients.push(client_of(fake.address).await);
    }
    eventually("all are connected", || fake.open() == 40).await;
    let lost = Instant::now();
    (0..40).for_each(|connection| fake.close(connection));
    eventually("all are back", || fake.accepted().len() >= 80).await;
    assert_spread(lost, &fake.accepted()[40..80]);
}

#[tokio::test]
async fn attempts_that_fail_together_are_not_repeated_together() {
    let mut handshake = Handshake::single();
    handshake.closes = true;
    let fake = FakeServer::start(handshake, grant_all()).await;
    let started = Instant::now();
    let _clients: Vec<_> = (0..20).map(|_| unready(fake.address)).collect();
    eventually("all try again", || fake.accepted().len() >= 80).await;
    assert_spread(started, &fake.accepted()[40..80]);
}

/// Forty connections that come back after a common loss: none at once, and no crowd of them.
fn assert_spread(lost: Instant, accepted: &[Instant]) {
    let mut pauses: Vec<_> = accepted.iter().map(|at| *at - lost).collect();
    pauses.sort();
    assert!(
        pauses[0] >= millis(45),
        "{:?} is before the back-off",
        pauses[0]
    );
    let in_one_window = |pause: &Duration| {
        pauses
            .iter()
            .filter(|other| **other >= *pause && **other < *pause + millis(5))
            .count()
    };
    let crowd = pauses.iter().map(in_one_window).max().expect("some");
    assert!(crowd < 20, "{crowd} of 40 came back within 5 ms");
}

#[tokio::test]
async fn a_refused_token_is_a_mistake_and_tried_again_slowly() {
    let mut handshake = Handshake::single();
    handshake.token = b"the-servers-own-token".to_vec();
    let fake = FakeServer::start(handshake, grant_all()).await;
    let client = Client::single(fake.address.to_string()).token("another-token-of-20b");
    let client = client.connect().expect("a valid configuration");
    assert!(matches!(problem(&client).await, LinkError::Refused { .. }));
    let started = Instant::now();
    let result = acquire(&client, "k").await;
    let Err(AcquireError::Mistake(Mistake::Refused(why))) = result else {
        panic!("{result:?}");
    };
    assert!(why.to_string().contains("client token"), "{why}");
    assert!(!format!("{why:?}{why}{client:?}").contains("another-token"));
    assert!(client.ready(secs(9)).await.is_err());
    assert!(
        started.elapsed() < secs(1),
        "nobody waits for what cannot come"
    );
    tokio::time::sleep(millis(500)).await;
    assert_eq!(fake.accepted().len(), 2, "each connection asked once");
}

#[tokio::test]
async fn another_server_than_expected_is_refused_with_what_was_found() {
    let hello = |at: usize, byte: u8| {
        let mut hello = ticketing_protocol::handshake::ServerHello::single([1; 16]).encode();
        hello[at] = byte;
        hello.to_vec()
    };
    for (at, byte, says) in [
        (0, b'X', "does not speak"),
        (9, 4, "wire version 4"),
        (10, 1, "slot 255"),
        (10, 9, "unknown mode"),
        (11, 3, "slot 3"),
    ] {
        let mut handshake = Handshake::single();
        handshake.hello = Some(hello(at, byte));
        let fake = FakeServer::start(handshake, grant_all()).await;
        let why = problem(&unready(fake.address)).await;
        assert!(why.is_refusal() && why.to_string().contains(says), "{why}");
    }
    // A node of a cluster where a single server is expected, and a slot in another's place.
    let fake = FakeServer::start(Handshake::slot(0), grant_all()).await;
    let why = problem(&unready(fake.address)).await;
    assert!(matches!(why, LinkError::OtherServer { .. }), "{why}");
    let swapped = [1, 0, 2].map(|slot| FakeServer::start(Handshake::slot(slot), grant_all()));
    let mut fakes = Vec::new();
    for fake in swapped {
        fakes.push(fake.await);
    }
    let addresses = fakes.iter().map(|fake| fake.address.to_string());
    let client = Client::cluster(addresses, Fingerprint::from(FINGERPRINT).to_string());
    let client = client.connect().expect("a valid configuration");
    stats_until(&client, "one of three", |stats| {
        stats.links_up == 1 && stats.refused == 2
    })
    .await;
    // Service goes on where it can.
    drop(acquire(&client, "k").await.expect("acquired"));
    let why = client.links()[0].problem.clone().expect("it is refused");
    assert!(
        why.to_string()
            .contains("expected slot 0 of a cluster, found slot 1"),
        "{why}"
    );
}

#[tokio::test]
async fn a_verdict_that_is_neither_yes_nor_no_is_a_broken_protocol() {
    let mut handshake = Handshake::single();
    handshake.verdict = Some(7);
    let fake = FakeServer::start(handshake, grant_all()).await;
    let why = problem(&unready(fake.address)).await;
    assert!(
        matches!(
            why,
            LinkError::Protocol {
                fault: Fault::Verdict(7),
                ..
            }
        ),
        "{why}"
    );
}

#[tokio::test]
async fn a_server_that_says_nothing_is_given_ten_seconds() {
    let mut handshake = Handshake::single();
    handshake.is_silent = true;
    let fake = FakeServer::start(handshake, grant_all()).await;
    let client = unready(fake.address);
    let started = Instant::now();
    let why = problem(&client).await;
    assert!(matches!(why, LinkError::HandshakeTimeout { .. }), "{why}");
    assert!(started.elapsed() >= millis(9_900) && started.elapsed() < secs(11));
}

/// What the connection ends for if the server answers an acquire with these bytes.
async fn ended_by(answer: impl Fn(u64) -> Vec<u8> + Send + Sync + 'static) -> Fault {
    let fake = FakeServer::single(move |received| match &*received.keys[0] {
        "k" => Action::Bytes(answer(received.id)),
        _ => grant_all()(received),
    })
    .await;
    let client = client_of(fake.address).await;
    all_up(&client, 2).await;
    let result = acquire(&client, "k").await;
    let Err(AcquireError::Indeterminate(Unknown::ConnectionLost(LinkError::Protocol {
        fault,
        ..
    }))) = result
    else {
        panic!("{result:?}");
    };
    assert_eq!(client.stats().protocol_errors, 1);
    // The client is none the worse for it.
    all_up(&client, 2).await;
    drop(acquire(&client, "next").await.expect("acquired"));
    assert_eq!(fake.received_of(A).len(), 2, "it was asked once");
    fault
}

fn bytes(reply: Reply) -> Vec<u8> {
    encoded(&[reply])
}

#[tokio::test]
async fn a_reply_that_cannot_be_drops_the_connection() {
    let unknown = |id: u64| {
        bytes(Reply::Busy {
            request_id: id + (1 << 32),
        })
    };
    assert!(matches!(ended_by(unknown).await, Fault::UnknownRequest(_)));
    let unknown = |id: u64| {
        bytes(Reply::Moved {
            request_id: id + 1,
            slot: 255,
        })
    };
    assert!(matches!(ended_by(unknown).await, Fault::UnknownRequest(_)));
    let kinds: [fn(u64) -> Reply; 5] = [
        |request_id| Reply::Released { request_id },
        |request_id| Reply::SetAcquired {
            request_id,
            token: 1,
        },
        |request_id| Reply::NotFound { request_id },
        |request_id| Reply::Error {
            request_id,
            code: ErrorCode::BadToken,
        },
        |request_id| Reply::Error {
            request_id,
            code: ErrorCode::BadKeySet,
        },
    ];
    for reply in kinds {
        assert!(matches!(
            ended_by(move |id| bytes(reply(id))).await,
            Fault::WrongKind(_)
        ));
    }
    let slots: [fn(u64) -> Reply; 2] = [
        |request_id| Reply::Moved {
            request_id,
            slot: 0,
        },
        |_| Reply::Leader { slot: 255 },
    ];
    for reply in slots {
        assert_eq!(ended_by(move |id| bytes(reply(id))).await, Fault::Slot);
    }
    let mut zero_token = bytes(Reply::Acquired {
        request_id: 1,
        token: 1,
    });
    zero_token[18] = 0;
    for frame in [
        b"Z\0\x08".to_vec(),
        b"A\0\x11".to_vec(),
        b"A\0\x0f".to_vec(),
        zero_token,
    ] {
        let fault = ended_by(move |_| frame.clone()).await;
        assert!(matches!(fault, Fault::Frame(_)), "{fault}");
    }
}

#[tokio::test]
async fn a_leader_at_a_slot_that_no_address_has_drops_the_connection() {
    for slot in [3, 4, 5, 254] {
        let (fakes, client) = cluster_of(|_, received| grant_all()(received)).await;
        fakes[1].send_reply(0, Reply::Leader { slot });
        stats_until(&client, "the drop", |stats| stats.protocol_errors == 1).await;
        assert!(client.links().iter().all(|link| !link.is_leader));
    }
}

#[tokio::test]
async fn a_second_answer_to_one_request_drops_the_connection_and_grants_nothing() {
    let fake = FakeServer::single(|received| match received.kind {
        A => Action::Reply(vec![
            Reply::Acquired {
                request_id: received.id,
                token: 8
            };
            2
        ]),
        _ => grant_all()(received),
    })
    .await;
    let client = client_of(fake.address).await;
    let ticket = acquire(&client, "k").await;
    stats_until(&client, "the drop", |stats| stats.protocol_errors == 1).await;
    // The first answer counts, whichever way: a ticket that can be released.
    ticket.expect("acquired").release().await.expect("released");
    assert_eq!(client.stats().granted, 1);
}

#[tokio::test]
async fn a_reply_that_stops_halfway_ends_the_connection_after_three_seconds() {
    let half = bytes(Reply::Busy { request_id: 1 })[..5].to_vec();
    let fake = FakeServer::single(move |_| Action::Bytes(half.clone())).await;
    let client = client_of(fake.address).await;
    all_up(&client, 2).await;
    let started = Instant::now();
    let result = acquire(&client, "k").await;
    assert!(matches!(
        result,
        Err(AcquireError::Indeterminate(Unknown::ConnectionLost(
            LinkError::Stalled { .. }
        )))
    ));
    let took = started.elapsed();
    assert!(took >= millis(2_950) && took < millis(3_500), "{took:?}");
}

#[tokio::test]
async fn a_reply_in_small_pieces_is_read() {
    let fake = FakeServer::single(|_| Action::Ignore).await;
    let client = client_of(fake.address).await;
    let call = {
        let client = client.clone();
        tokio::spawn(async move { acquire(&client, "k").await })
    };
    let received = fake.wait_received(A, 1).await;
    for byte in bytes(Reply::Acquired {
        request_id: received[0].id,
        token: 5,
    }) {
        fake.send(received[0].connection, vec![byte]);
        tokio::time::sleep(millis(20)).await;
    }
    assert_eq!(call.await.expect("no panic").expect("acquired").token(), 5);
}

#[tokio::test]
async fn outside_a_runtime_nothing_connects() {
    let refused = std::thread::spawn(|| Client::single("127.0.0.1:1").connect().map(drop))
        .join()
        .expect("no panic");
    assert!(matches!(
        refused,
        Err(ticketing_client::ConfigError::NoRuntime)
    ));
}

#[test]
fn a_runtime_that_ends_leaves_nobody_waiting() {
    let one = tokio::runtime::Runtime::new().expect("a runtime");
    let other = tokio::runtime::Runtime::new().expect("a runtime");
    let fake = other.block_on(FakeServer::single(|_| Action::Ignore));
    let client = one.block_on(client_of(fake.address));
    let call = {
        let client = client.clone();
        other.spawn(async move { client.acquire("k", secs(200), secs(250), secs(1)).await })
    };
    other.block_on(fake.wait_received(A, 1));
    one.shutdown_background();
    let result = other.block_on(async { tokio::time::timeout(secs(10), call).await });
    assert_indeterminate(result.expect("nobody waits").expect("no panic"));
}
